//! Turns the paths that have an RTSP `source` into pulled cameras.

use mediamtx_config::{Map, Yaml};
use mtxfleet_paths::source::{NO_QUERY, without_reader_query};
use mtxfleet_paths::{Fields, needs_node, pattern};

use super::surroundings::Surroundings;
use super::{flag, is_set, text};
use crate::camera::{CameraEntry, CameraUrl, check_name, normalize_fingerprint};
use crate::{Source, abbreviate};

/// One entry of `paths`, together with the defaults that apply to it.
#[derive(Clone, Copy)]
pub(super) struct Path<'a> {
    pub name: &'a str,
    pub own: &'a Map,
    root: &'a Map,
    is_on_network: bool,
}

impl<'a> Path<'a> {
    /// A path that has only the default settings.
    pub(super) fn defaults(root: &'a Map) -> Self {
        Self {
            name: "pathDefaults",
            own: root.map("pathDefaults"),
            root,
            is_on_network: false,
        }
    }

    pub(super) fn get(&self, key: &str) -> Option<&'a Yaml> {
        // Early releases of MediaMTX had the recording keys at the top level. They override
        // `pathDefaults`.
        let top_level = self.root.get(key).filter(|_| key.starts_with("record"));
        let own = self.own.get(key).filter(|_| self.name != "pathDefaults");
        let candidates = [own, top_level, self.root.map("pathDefaults").get(key)];
        candidates
            .into_iter()
            .flatten()
            .find(|value| **value != Yaml::Null)
    }

    pub(super) fn text(&self, key: &str) -> Option<&'a str> {
        text(self.get(key))
    }

    /// Whether the path or its defaults have the key, even without a value.
    pub(super) fn mentions(&self, key: &str) -> bool {
        self.get(key)
            .or(self.root.map("pathDefaults").get(key))
            .is_some()
    }

    /// Whether the entry matches many streams.
    pub(super) fn is_pattern(&self) -> bool {
        mtxfleet_paths::is_pattern(self.name) || self.name == "pathDefaults"
    }

    pub(super) fn is_published(&self) -> bool {
        self.text("source")
            .is_none_or(|source| source == "publisher")
    }

    /// Whether the path can run on only one node.
    pub(super) fn needs_node(&self) -> bool {
        needs_node(&self.fields(), self.is_on_network)
    }

    fn fields(&self) -> Fields {
        let mut fields = self.root.map("pathDefaults").to_json();
        fields.extend(
            self.own
                .to_json()
                .into_iter()
                .filter(|(_, value)| !value.is_null()),
        );
        fields
    }

    pub(super) fn is_camera(&self) -> bool {
        let scheme = self
            .text("source")
            .and_then(|source| source.split_once("://"));
        matches!(scheme, Some(("rtsp" | "rtsps", _)))
            && !self.is_pattern()
            && !self.get("sourceOnDemand").is_some_and(is_set)
            && !self.needs_node()
    }

    pub(super) fn is_recorded(&self) -> bool {
        self.get("record").is_some_and(is_set)
    }
}

pub(super) fn all<'a>(
    root: &'a Map,
    surroundings: &Surroundings,
    errors: &mut Vec<String>,
) -> Vec<Path<'a>> {
    let is_mapping = |value: &Yaml| matches!(value, Yaml::Map(_) | Yaml::Null);
    for key in ["paths", "pathDefaults"]
        .into_iter()
        .filter(|key| !root.get(key).is_none_or(is_mapping))
    {
        errors.push(format!(
            "{key}: must be a mapping with one `name: value` per line"
        ));
    }

    for (key, _) in root
        .entries()
        .filter(|(key, _)| *key == "source" || root.map(key).get("source").is_some())
    {
        if key != "pathDefaults" && key != "paths" {
            errors.push(format!(
                "{key}: is not inside `paths`; check its indentation"
            ));
        }
    }

    let paths = root.map("paths");
    errors.extend(
        paths
            .entries()
            .filter_map(|(name, _)| pattern::check(name).err()),
    );
    for (name, _) in paths.entries().filter(|(_, value)| !is_mapping(value)) {
        errors.push(format!(
            "paths.{name}: must be a mapping; put the camera's URL in an indented `source:` line"
        ));
    }

    paths
        .entries()
        .map(|(name, _)| Path {
            name,
            own: paths.map(name),
            root,
            is_on_network: surroundings.is_on_network(),
        })
        .collect()
}

pub(super) fn import(paths: &[Path<'_>], source: &mut Source) {
    for path in paths.iter().filter(|path| path.is_camera()) {
        match camera(path) {
            Ok(camera) => source.cameras.push(camera),
            Err(problem) => source
                .errors
                .push(format!("paths.{}: {problem}", path.name)),
        }
    }

    let names = |matches: &dyn Fn(&Path<'_>) -> bool| {
        let names: Vec<&str> = paths
            .iter()
            .filter(|path| matches(path))
            .map(|path| path.name)
            .collect();
        (!names.is_empty()).then(|| abbreviate(&names))
    };
    let changes_transport =
        |path: &Path<'_>| path.is_camera() && !matches!(transport(path), "tcp" | "udp");
    source.notes.extend(names(&changes_transport).map(|names| {
        format!(
            "The fleet will use TCP for these cameras, because it does not support the \
             rtspTransport values automatic and multicast: {names}."
        )
    }));
}

fn transport<'a>(path: &Path<'a>) -> &'a str {
    path.text("sourceProtocol")
        .or(path.text("rtspTransport"))
        .unwrap_or("automatic")
}

fn camera(path: &Path<'_>) -> Result<CameraEntry, String> {
    check_name(path.name)?;
    if !["automatic", "tcp", "udp", "multicast"].contains(&transport(path)) {
        return Err(format!(
            "rtspTransport {:?} is not valid; use tcp or udp",
            transport(path)
        ));
    }

    // Remove `$MTX_QUERY`. It stands for a reader's query string, and the fleet pulls a camera even
    // when there is no reader.
    let address = without_reader_query(path.text("source").unwrap_or_default());
    let address = address.replace(NO_QUERY, "");
    let CameraUrl {
        url,
        user,
        password,
    } = CameraUrl::split(&address);
    let mut camera = CameraEntry {
        place: format!("paths.{}", path.name),
        name: path.name.to_owned(),
        fields: Vec::new(),
    };

    camera.set("url", Some(url));
    let password = user.as_ref().map(|_| password.unwrap_or_default());
    camera.set("user", user);
    camera.set("password", password);
    camera.set("transport", (transport(path) == "udp").then_some("udp"));
    camera.set(
        "fingerprint",
        path.text("sourceFingerprint").map(normalize_fingerprint),
    );
    camera.set(
        "absolute_timestamp",
        flag(path.get("useAbsoluteTimestamp"), "useAbsoluteTimestamp")?.filter(|is_on| *is_on),
    );

    // Ingestion nodes record by default, so set `record` only to turn recording off. An explicit
    // `true` would override `mediamtx.record = false`.
    let is_recorded = flag(path.get("record"), "record")?.unwrap_or(false);
    camera.set("record", (!is_recorded).then_some(false));
    Ok(camera)
}
