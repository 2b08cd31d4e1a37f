//! Turns the paths that have an RTSP `source` into pulled cameras.

use std::collections::BTreeMap;

use mediamtx_config::{Map, Yaml};

use super::{Options, flag, is_set, text};
use crate::camera::{CameraEntry, CameraUrl, check_name, normalize_fingerprint};
use crate::{Source, abbreviate};

/// Path features that a pulled camera has no key for, apart from the `runOn` hooks.
#[rustfmt::skip]
const UNSUPPORTED: [&str; 13] = [
    "alwaysAvailable", "fallback", "forward", "maxReaders", "rtspAnyPort", "sourceAnyPortEnable", "rtspDemuxMpegts",
    "rtspRangeType", "rtspRangeStart", "rtspScale", "srtPublishPassphrase", "srtReadPassphrase",
    "disablePublisherOverride",
];

/// One entry of `paths`, together with the defaults that apply to it.
#[derive(Clone, Copy)]
pub(super) struct Path<'a> {
    pub name: &'a str,
    pub own: &'a Map,
    root: &'a Map,
}

impl<'a> Path<'a> {
    /// A path that has only the default settings.
    pub(super) fn defaults(root: &'a Map) -> Self {
        Self {
            name: "pathDefaults",
            own: root.map("pathDefaults"),
            root,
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

    /// Whether the entry matches many streams.
    pub(super) fn is_pattern(&self) -> bool {
        self.name.starts_with('~') || ["all", "all_others", "pathDefaults"].contains(&self.name)
    }

    pub(super) fn is_published(&self) -> bool {
        self.text("source")
            .is_none_or(|source| source == "publisher")
    }

    pub(super) fn is_camera(&self, options: Options) -> bool {
        let scheme = self
            .text("source")
            .and_then(|source| source.split_once("://"))
            .map(|(scheme, _)| scheme);
        let stays_a_path = options.takes_ports && self.get("sourceOnDemand").is_some_and(is_set)
            || options.pins_local_sources && self.text("source").is_some_and(super::is_local);
        matches!(scheme, Some("rtsp" | "rtsps")) && !self.is_pattern() && !stays_a_path
    }

    pub(super) fn is_recorded(&self, options: Options) -> bool {
        self.get("record").map_or(options.is_own_settings, is_set)
    }
}

pub(super) fn all<'a>(root: &'a Map, errors: &mut Vec<String>) -> Vec<Path<'a>> {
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
        })
        .collect()
}

pub(super) fn import(paths: &[Path<'_>], options: Options, source: &mut Source) {
    for path in paths.iter().filter(|path| path.is_camera(options)) {
        match camera(path, options) {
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
    source.notes.extend(
        names(&|path| path.is_camera(options) && path.get("sourceOnDemand").is_some_and(is_set))
            .map(|names| {
                format!(
                    "The fleet pulls cameras all the time, so sourceOnDemand is ignored for these \
                 cameras: {names}."
                )
            }),
    );

    let changes_transport =
        |path: &Path<'_>| path.is_camera(options) && !matches!(transport(path), "tcp" | "udp");
    source.notes.extend(names(&changes_transport).map(|names| {
        format!(
            "The fleet will use TCP for these cameras, because it does not support the \
             rtspTransport values automatic and multicast: {names}."
        )
    }));

    if options.is_own_settings {
        source
            .notes
            .extend(names(&|path| path.is_camera(options)).map(|names| {
                format!(
                    "The import moves these cameras to the fleet settings: {names}. Afterwards, \
                 remove their paths from the mediamtx.overrides file and run `mtxfleet apply`."
                )
            }));
        return;
    }
    if options.takes_ports {
        return;
    }

    source.skipped.extend(
        names(&|path| !path.is_camera(options) && !path.is_published()).map(|names| {
            format!(
                "These paths are not imported, because their source is not a fixed RTSP URL: \
                 {names}. Add them to [paths] in the fleet settings, or to the file set in \
                 mediamtx.overrides."
            )
        }),
    );
    report_unsupported(paths, options, &mut source.skipped);
}

fn transport<'a>(path: &Path<'a>) -> &'a str {
    path.text("sourceProtocol")
        .or(path.text("rtspTransport"))
        .unwrap_or("automatic")
}

fn camera(path: &Path<'_>, options: Options) -> Result<CameraEntry, String> {
    check_name(path.name)?;
    if !["automatic", "tcp", "udp", "multicast"].contains(&transport(path)) {
        return Err(format!(
            "rtspTransport {:?} is not valid; use tcp or udp",
            transport(path)
        ));
    }

    // Remove `$MTX_QUERY`. It stands for a reader's query string, and the fleet pulls a camera even
    // when there is no reader.
    let address = path
        .text("source")
        .unwrap_or_default()
        .replace("?$MTX_QUERY", "")
        .replace("$MTX_QUERY", "");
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
    let is_recorded = flag(path.get("record"), "record")?.unwrap_or(options.is_own_settings);
    camera.set("record", (!is_recorded).then_some(false));
    Ok(camera)
}

fn report_unsupported(paths: &[Path<'_>], options: Options, skipped: &mut Vec<String>) {
    let is_hook = |key: &str| {
        key.starts_with("runOn")
            && !["Restart", "Timeout", "After"]
                .iter()
                .any(|end| key.ends_with(end))
    };
    let mut users_of: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let defaults = paths.first().map(|path| Path::defaults(path.root));
    for path in defaults.iter().chain(
        paths
            .iter()
            .filter(|path| path.is_camera(options) || path.is_published()),
    ) {
        for (key, _) in path.own.entries().filter(|(key, value)| match *key {
            "overridePublisher" => **value == Yaml::Bool(false),
            "useAbsoluteTimestamp" => path.is_published() && is_set(value),
            _ => (is_hook(key) || UNSUPPORTED.contains(key)) && is_set(value),
        }) {
            users_of.entry(key).or_default().push(path.name);
        }
    }

    skipped.extend(users_of.iter().map(|(key, names)| {
        format!(
            "The setting {key} of {path_names} is not imported. To keep the setting, add it to \
             the file set in mediamtx.overrides. For cameras that the fleet pulls, put it under \
             pathDefaults in that file.",
            path_names = abbreviate(names)
        )
    }));
}
