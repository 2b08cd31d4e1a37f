//! Adds the `[paths]` of the fleet settings to the inventory.

use std::sync::Arc;

use mtxfleet_config_reader::{ClusterKey, Credentials};
use mtxfleet_paths::{Fields, NODE_KEY, Paths, keys, source};
use percent_encoding::percent_decode_str;
use url::Url;

use super::{Camera, Entries, FLEET_SETTINGS_LABEL, Inventory, MARK_KEY, path_name};

/// Further settings of a camera's path. They may contain passwords.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct Extra(pub Fields);

impl std::fmt::Debug for Extra {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl Inventory {
    /// Adds the pulled paths as cameras. The path with a camera's name, and the defaults, apply to
    /// that camera. `for_node` adapts a path's settings to this node, which must not change the
    /// inventory's hash.
    #[must_use]
    pub fn with_paths(
        mut self,
        paths: &Paths,
        for_node: impl Fn(Fields) -> Fields,
        key: &ClusterKey,
    ) -> Self {
        if *paths == Paths::default() {
            return self;
        }

        for (name, camera) in &mut self.cameras {
            let own = camera.path_settings("");
            let mut fields = paths.effective(name.as_str());
            fields.retain(|key, _| own.get(key).is_none() && key != NODE_KEY);
            *camera = camera.with_extra(fields, key);
        }
        for name in paths.pulled().filter_map(|name| path_name(name).ok()) {
            let fields = paths.effective(name.as_str());
            match Camera::of_path(name.clone(), &fields) {
                Some(camera) => {
                    _ = self
                        .cameras
                        .entry(name)
                        .or_insert_with(|| camera.with_extra(fields, key))
                }
                None => _ = self.invalid.insert(name),
            }
        }

        let entries = Entries {
            cameras: self.cameras,
            invalid: self.invalid,
            has_nameless: self.has_nameless,
            has_files: self.has_password_files,
            errors: self.problems.into_errors(),
        };
        let mut inventory = Self::of(entries, FLEET_SETTINGS_LABEL, key);
        for camera in inventory.cameras.values_mut() {
            let local = for_node(camera.extra.0.clone());
            if local != camera.extra.0 {
                *camera = camera.with_extra(local, key);
            }
        }
        inventory
    }
}

impl Camera {
    fn with_extra(&self, mut fields: Fields, key: &ClusterKey) -> Arc<Self> {
        fields.remove(MARK_KEY);
        Arc::new(
            Self {
                extra: Extra(keys::for_mediamtx(fields)),
                ..self.clone()
            }
            .hashed(key),
        )
    }

    /// Returns what the agent needs to probe a path's source.
    fn of_path(name: mtxfleet_wire::StreamName, fields: &Fields) -> Option<Self> {
        let mut url = Url::parse(source(fields)).ok()?;
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let credentials = url.password().map(|password| Credentials {
            user: decode(url.username()),
            password: decode(password),
        });
        url.set_username("").and(url.set_password(None)).ok()?;

        let text = |key: &str| fields.get(key)?.as_str().filter(|text| !text.is_empty());
        Some(Self {
            name,
            url,
            credentials,
            transport: if text("rtspTransport") == Some("udp") {
                "udp"
            } else {
                "tcp"
            },
            fingerprint: text("sourceFingerprint").map(str::to_owned),
            absolute_timestamp: None,
            record: None,
            extra: Extra::default(),
            single_connection: false,
            hash: String::new(),
            credentials_hash: None,
            settings_hash: String::new(),
        })
    }
}
