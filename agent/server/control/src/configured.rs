//! Shows the cameras, paths and retentions of the fleet settings as MediaMTX's path configuration.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mtxfleet_config_reader::units;
use mtxfleet_import::mediamtx::retention::duration;
use mtxfleet_paths::{CATCH_ALL, Fields, NODE_KEY, Paths, keys};
use mtxfleet_wire::{Role, SettingsId};
use serde_json::Value;
use tokio::time::Instant;

use crate::peers::Call;
use crate::reply::Error;
use crate::{Control, lock};

const DEFAULTS_MAX_AGE: Duration = Duration::from_secs(10);
pub(crate) const DELETE_AFTER: &str = "recordDeleteAfter";

#[derive(Default)]
pub(crate) struct Cache {
    configured: Mutex<Option<Arc<Configured>>>,
    defaults: Mutex<Option<(Instant, Arc<Fields>)>>,
}

#[derive(Clone)]
pub(crate) struct Configured {
    pub version: Option<SettingsId>,
    pub text: String,
    /// Includes the implicit catch-all path.
    pub paths: Paths,
    /// The keys of `[recording]` and `[[recording.camera]]`, under MediaMTX's names.
    pub retentions: Paths,
}

impl Control {
    pub(crate) fn configured(&self) -> Result<Arc<Configured>, Error> {
        let settings = self.parts.host.settings();
        let newest = settings.history.borrow().newest().cloned();
        if newest.is_none()
            && self
                .parts
                .host
                .now()
                .node
                .settings
                .as_ref()
                .is_some_and(|report| report.waits)
        {
            return Err(Error::unavailable(
                "this node has not received the fleet settings yet",
            ));
        }
        let version = newest.as_ref().map(|newest| newest.id.clone());
        let text = self.with_overlay(newest.as_ref().map_or("", |newest| &newest.text));

        let mut cached = lock(&self.configured.configured);
        if let Some(cached) = cached
            .as_ref()
            .filter(|cached| cached.version == version && cached.text == text)
        {
            return Ok(Arc::clone(cached));
        }
        let configured = Configured::parse(version, text).map_err(Error::unavailable)?;
        Ok(Arc::clone(cached.insert(Arc::new(configured))))
    }

    pub(crate) fn with_overlay(&self, text: &str) -> String {
        let overlay = self.parts.host.settings().overlay.as_ref();
        overlay.map_or_else(|| text.to_owned(), |overlay| overlay.apply(text))
    }

    /// Returns every key of a path with the value that it has unless the fleet settings set it.
    pub(crate) async fn built_in_defaults(&self) -> Result<Arc<Fields>, Error> {
        if let Some((_, defaults)) = lock(&self.configured.defaults)
            .as_ref()
            .filter(|(read, _)| read.elapsed() < DEFAULTS_MAX_AGE)
        {
            return Ok(Arc::clone(defaults));
        }

        let answer = self
            .ask_any(
                Role::Ingestion,
                &Call::Get("/v3/config/pathdefaults/get".to_owned()),
            )
            .await?;
        let mut defaults: Fields = serde_json::from_value(answer).map_err(Error::unavailable)?;
        let overrides = self.overrides().unwrap_or_default();
        let own_defaults = overrides.settings().map("pathDefaults").to_json();
        show_default_retention(&mut defaults, &own_defaults);

        // MediaMTX has the adapted hooks, but an application knows the original ones.
        let mut hooks = own_defaults;
        hooks.retain(|key, _| key.starts_with("runOn"));
        defaults.extend(hooks.clone());
        defaults.extend(keys::with_current_names(hooks));
        let defaults = Arc::new(defaults);
        *lock(&self.configured.defaults) = Some((Instant::now(), Arc::clone(&defaults)));
        Ok(defaults)
    }
}

impl Configured {
    pub(crate) fn parse(version: Option<SettingsId>, text: String) -> anyhow::Result<Self> {
        let mut settings: Value = toml::from_str(&text)?;
        let mut paths = Paths::take_from(settings.as_object_mut().unwrap_or(&mut Fields::new()))
            .map_err(anyhow::Error::msg)?;
        if paths.catch_all().is_none() && settings["applications"]["unlisted_paths"] != false {
            paths.paths.insert(CATCH_ALL.to_owned(), Fields::new());
        }

        let rule = |table: &Value| -> Fields {
            let value = |stored: &str| {
                table[stored]
                    .as_str()
                    .map(|text| show_duration(units::duration(text).unwrap_or_default()))
            };
            keys::RETENTION
                .iter()
                .filter_map(|(key, stored)| Some(((*key).to_owned(), value(stored)?.into())))
                .collect()
        };
        let of_cameras = settings["recording"]["camera"]
            .as_array()
            .into_iter()
            .flatten();
        let retentions = Paths {
            defaults: rule(&settings["recording"]),
            paths: of_cameras
                .map(|camera| (crate::reply::text(camera, "name").to_owned(), rule(camera)))
                .collect(),
            ..Paths::default()
        };
        Ok(Self {
            version,
            text,
            paths,
            retentions,
        })
    }

    /// Returns all settings of a path, or the defaults if `name` is empty.
    pub(crate) fn show(&self, built_in: &Fields, name: &str) -> Fields {
        let mut fields = built_in.clone();
        fields.extend(self.retentions.effective(name));
        // MediaMTX shows a former name next to the current one.
        fields.extend(self.paths.defaults.clone());
        fields.extend(self.paths.paths.get(name).cloned().unwrap_or_default());

        for (key, value) in self.paths.effective(name) {
            let is_duration = ["Timeout", "After", "Duration"]
                .iter()
                .any(|end| key.ends_with(end));
            let shown = value
                .as_str()
                .filter(|_| is_duration)
                .and_then(duration)
                .map(show_duration);
            fields.insert(key, shown.map_or(value, Value::from));
        }
        if let Some(&Value::Bool(is_disabled)) = fields.get("disablePublisherOverride") {
            fields.insert("overridePublisher".to_owned(), (!is_disabled).into());
        }
        fields.remove(NODE_KEY);
        fields.insert("name".to_owned(), name.into());
        fields
    }
}

/// A node's MediaMTX shows zero, which means forever, because the agent deletes in its place.
pub(crate) fn show_default_retention(defaults: &mut Fields, overrides: &Fields) {
    let own = overrides.get(DELETE_AFTER).and_then(Value::as_str);
    let retention = own
        .and_then(duration)
        .unwrap_or(mediamtx_config::DEFAULT_RETENTION);
    defaults.insert(DELETE_AFTER.to_owned(), show_duration(retention).into());
}

/// Formats a duration as MediaMTX does, such as `1d2h0m0s`. Zero is empty.
fn show_duration(duration: Duration) -> String {
    let millis = duration.as_millis() % 86_400_000;
    let seconds = (millis % 60_000) as f64 / 1e3;
    let rest = match millis {
        0 => String::new(),
        1..1000 => format!("{millis}ms"),
        1000..60_000 => format!("{seconds}s"),
        60_000..3_600_000 => format!("{}m{seconds}s", millis / 60_000),
        _ => format!("{}h{}m{seconds}s", millis / 3_600_000, millis / 60_000 % 60),
    };
    match duration.as_secs() / 86_400 {
        0 => rest,
        days => format!("{days}d{rest}"),
    }
}
