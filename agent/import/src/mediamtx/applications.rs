//! Carries over paths, hooks and the control API when the fleet takes a server's place.

use std::collections::BTreeSet;

use mediamtx_config::Map;
use mtxfleet_paths::keys::{self, lists};
use mtxfleet_paths::{Fields, NODE_KEY, Paths};

use super::listeners::{Listeners, origins};
use super::paths::Path;
use crate::{Source, UserEntry};

/// The fleet sets these keys itself, or stores them in `[recording]`.
const OF_RECORDINGS: &str = "name playback recordPath recordFormat recordPartDuration recordSegmentDuration \
     recordDeleteAfter";
/// These keys are stored in a `[[camera]]`.
const OF_CAMERAS: &str = "source sourceFingerprint sourceProtocol rtspTransport";

#[derive(Debug, Default)]
pub struct Applications {
    pub paths: Paths,
    pub api_users: Vec<UserEntry>,
    /// The networks that may use the API of the migrated machine without credentials.
    pub anonymous_api: Vec<String>,
    pub anonymous_metrics: Vec<String>,
    pub origins: Vec<String>,
    /// Top-level MediaMTX settings for every node.
    pub overrides: Fields,
}

impl Applications {
    /// Names the node for the paths that can run only on the migrated machine.
    pub fn pin_to(&mut self, node: &str) {
        self.paths
            .paths
            .values_mut()
            .filter_map(|fields| fields.get_mut(NODE_KEY))
            .for_each(|pin| *pin = node.into());
    }

    pub fn has_hooks(&self) -> bool {
        !self.allowed_values().is_empty()
    }

    /// Returns the commands, files and local sources that the nodes must allow.
    pub fn allowed_values(&self) -> Vec<String> {
        let restricted = self
            .paths
            .values()
            .filter(|(key, value)| keys::is_restricted(key, value));
        Vec::from_iter(
            restricted
                .filter_map(|(_, value)| value.as_str().map(str::to_owned))
                .collect::<std::collections::BTreeSet<_>>(),
        )
    }
}

pub(super) fn import(root: &Map, old: &[Path<'_>], listeners: &Listeners, source: &mut Source) {
    let has_rpi_camera = old
        .iter()
        .any(|path| path.text("source") == Some("rpiCamera"));
    let defaults = Path::defaults(root);
    let mut paths = Paths {
        defaults: supported_fields(&defaults, has_rpi_camera, &mut source.skipped),
        ..Paths::default()
    };
    paths.defaults.retain(|key, value| {
        keys::is_on(value) || key == "overridePublisher" || key.starts_with("rpiCamera")
    });
    paths
        .defaults
        .insert("record".to_owned(), defaults.is_recorded().into());

    let mut pinned = Vec::new();
    for path in old {
        if path.text("source") == Some("redirect") {
            source.skipped.push(format!(
                "{}: the path is left out, because the balancer does not redirect viewers. If \
                 another path such as all_others matches its name, clients can now publish there.",
                path.name
            ));
            continue;
        }

        let mut fields = supported_fields(path, has_rpi_camera, &mut source.skipped);
        fields.retain(|key, _| !(path.is_camera() && lists(OF_CAMERAS, key)));
        if path.is_camera() && fields.is_empty() {
            continue;
        }

        if path.needs_node() {
            fields.insert(NODE_KEY.to_owned(), "".into());
            pinned.push(path.name);
        }
        paths.paths.insert(path.name.to_owned(), fields);
    }

    if !pinned.is_empty() {
        source.notes.push(format!(
            "These paths run only on this machine, and stop while it is down: {}.",
            crate::abbreviate(&pinned)
        ));
    }
    if paths
        .values()
        .any(|(key, value)| key.starts_with("runOn") && keys::is_restricted(key, value))
    {
        source.notes.push(
            "Hooks run as MediaMTX's user on the machine that has the stream. Install their \
             programs on every machine, and use absolute paths and addresses that work there. \
             They do not get the old server's environment variables."
                .to_owned(),
        );
    }
    let warnings = BTreeSet::from_iter(
        paths
            .values()
            .flat_map(|(key, value)| input_warnings(key, value)),
    );
    source.notes.extend(warnings.into_iter().map(str::to_owned));
    if paths.values().any(|(key, value)| uses_tmp(key, value)) {
        source.notes.push(
            "A source or hook uses /tmp or /var/tmp. With the package, each MediaMTX has private \
             copies of these directories, so other programs cannot see its files and sockets. \
             Use another directory, or set PrivateTmp=no with `systemctl edit mediamtx` and \
             `systemctl edit mediamtx@distribution`."
                .to_owned(),
        );
    }
    if paths
        .values()
        .any(|(key, value)| key == "overridePublisher" && !keys::is_on(value))
    {
        source.notes.push(
            "Each node applies `overridePublisher: no` on its own. Once a second machine has joined, a client that may \
             publish a stream can replace its publisher. Give each camera a user for its own stream."
                .to_owned(),
        );
    }
    if paths.catch_all().is_none() {
        source
            .settings
            .push(("applications.unlisted_paths", false.into()));
    }

    let players = [("hls", listeners.hls), ("webrtc", listeners.webrtc)];
    let servers = [
        ("api", listeners.api),
        ("playback", listeners.playback),
        ("metrics", listeners.metrics),
    ];
    source
        .settings
        .extend(origins(root, players).map(|all| ("access.origins", all.into_iter().collect())));
    source.applications.origins = origins(root, servers)
        .into_iter()
        .flatten()
        .map(str::to_owned)
        .collect();
    source.applications.paths = paths;

    for (group, key) in [(&players[..], "access"), (&servers, "applications")] {
        let enabled = || group.iter().copied().filter(|it| it.1.is_some());
        let shared = origins(root, enabled());
        if enabled().any(|listener| origins(root, [listener]) != shared) {
            let keys = Vec::from_iter(enabled().map(|(name, _)| format!("{name}AllowOrigins")));
            source.notes.push(format!(
                "{} differ, but the fleet has one list for them. It allows only {:?}. Add other \
                 sites to {key}.origins.",
                keys.join(" and "),
                shared.unwrap_or_default()
            ));
        }
    }
}

/// Returns a warning for each RTSP input of a hook's ffmpeg that behaves differently in a fleet.
fn input_warnings(key: &str, value: &serde_json::Value) -> Vec<&'static str> {
    let command = value.as_str().filter(|_| key.starts_with("runOn"));
    let words = Vec::from_iter(command.unwrap_or_default().split_whitespace());
    let inputs = words.windows(2).filter(|pair| pair[0] == "-i");
    let warning = |url: &str| {
        let (host, stream) = url
            .trim_matches(['"', '\''])
            .strip_prefix("rtsp://")?
            .split_once('/')?;
        let is_local = host.contains("localhost") || host.contains("127.0.0.1");
        let is_own_stream = ["$MTX_PATH", "${MTX_PATH}"].contains(&stream.split('?').next()?);
        match (host.contains("RTSP_PORT"), is_own_stream) {
            (false, true) if is_local => Some(
                "A hook reads $MTX_PATH at a fixed port. The balancer keeps that connection open \
                 after the stream ends, so ffmpeg does not exit or complete its file. Use \
                 localhost:$RTSP_PORT instead.",
            ),
            (true, false) if stream.contains('$') || key == "runOnDemand" => Some(
                "A hook seems to read another stream at $RTSP_PORT. Once a second machine has joined, \
                 that port has only some of the streams. Use the number of the old RTSP port instead.",
            ),
            _ => None,
        }
    };
    inputs.filter_map(|pair| warning(pair[1])).collect()
}

fn uses_tmp(key: &str, value: &serde_json::Value) -> bool {
    let text = value.as_str().unwrap_or_default();
    let is_local = key.starts_with("runOn") || key == "source" && text.starts_with("unix");
    // A directory such as /srv/tmp is not private.
    let starts_path = |(at, _)| {
        let before: &str = &text[..at];
        let before = before.strip_suffix("/var").unwrap_or(before);
        !before.ends_with(|last: char| last.is_alphanumeric() || "._}".contains(last))
    };
    is_local && text.match_indices("/tmp/").any(starts_path)
}

fn supported_fields(path: &Path<'_>, has_rpi_camera: bool, skipped: &mut Vec<String>) -> Fields {
    let mut fields = path.own.to_json();
    fields.retain(|key, value| {
        let is_unused = value.is_null()
            || lists(OF_RECORDINGS, key)
            || keys::CREDENTIALS.contains(&key.as_str())
            || key.starts_with("rpiCamera") && !has_rpi_camera;
        !is_unused
            && keys::check_supported(key, value)
                .map_err(|why| skipped.push(format!("{}: {why}.", path.name)))
                .is_ok()
    });
    keys::with_current_names(keys::for_mediamtx(fields))
}
