//! Sorts the keys of a MediaMTX path by what a fleet does with them (`internal/conf/path.go`,
//! v1.20.1).
//!
//! Architecture invariant: a value that names a program, a file or a local socket takes effect only
//! if the node's own configuration allows it.

use serde_json::Value;

use crate::{Fields, NODE_KEY};

const SAFE: &[&str] = &[
    "name",
    "source",
    "sourceFingerprint",
    "sourceOnDemand",
    "sourceOnDemandStartTimeout",
    "sourceOnDemandCloseAfter",
    "useAbsoluteTimestamp",
    "alwaysAvailable",
    "alwaysAvailableTracks",
    "forward",
    "record",
    "playback",
    "recordPartDuration",
    "recordMaxPartSize",
    "recordSegmentDuration",
    "recordDeleteAfter",
    "overridePublisher",
    "srtPublishPassphrase",
    "rtspDemuxMpegts",
    "rtspTransport",
    "rtspAnyPort",
    "rtspRangeType",
    "rtspRangeStart",
    "rtspScale",
    "rtspUDPReadBufferSize",
    "rtspUDPSourcePortRange",
    "mpegtsUDPReadBufferSize",
    "rtpSDP",
    "rtpUDPReadBufferSize",
    "moqTransport",
    "whepBearerToken",
    "whepSTUNGatherTimeout",
    "whepHandshakeTimeout",
    "whepTrackGatherTimeout",
    "runOnInitRestart",
    "runOnDemandRestart",
    "runOnDemandStartTimeout",
    "runOnDemandCloseAfter",
    "runOnAvailableRestart",
    "runOnOnlineRestart",
    "runOnReadRestart",
    "disablePublisherOverride",
];

const RESTRICTED: &[&str] = &[
    "alwaysAvailableFile",
    "recordPath",
    "recordFormat",
    "rpiCameraTuningFile",
    "runOnInit",
    "runOnDemand",
    "runOnUnDemand",
    "runOnAvailable",
    "runOnUnavailable",
    "runOnOnline",
    "runOnOffline",
    "runOnRead",
    "runOnUnread",
    "runOnRecordSegmentCreate",
    "runOnRecordSegmentComplete",
];

pub const CREDENTIALS: &[&str] = &[
    "publishUser",
    "publishPass",
    "publishIPs",
    "readUser",
    "readPass",
    "readIPs",
];

/// The keys that a fleet cannot honour, with the reason.
const UNSUPPORTED: [(&[&str], &str); 4] = [
    (
        &["maxReaders"],
        "no single server sees all readers of a stream",
    ),
    (
        &["fallback", "sourceRedirect"],
        "the balancer does not redirect viewers",
    ),
    (
        &["srtReadPassphrase"],
        "viewers read from other nodes; require a user's password instead",
    ),
    (CREDENTIALS, "users belong in [access]"),
];

/// Former and current names.
pub const RENAMED: [(&str, &str); 5] = [
    ("runOnReady", "runOnAvailable"),
    ("runOnReadyRestart", "runOnAvailableRestart"),
    ("runOnNotReady", "runOnUnavailable"),
    ("sourceProtocol", "rtspTransport"),
    ("sourceAnyPortEnable", "rtspAnyPort"),
];

/// The keys that are stored in `[recording]`, with their names there.
pub const RETENTION: [(&str, &str); 2] = [
    ("recordDeleteAfter", "retention"),
    ("recordSegmentDuration", "segment_duration"),
];

const NETWORK_SCHEMES: &[&str] = &[
    "rtsp",
    "rtsps",
    "rtsp+http",
    "rtsps+http",
    "rtsp+ws",
    "rtsps+ws",
    "rtmp",
    "rtmps",
    "http",
    "https",
    "srt",
    "whep",
    "wheps",
    "moqt",
];

/// Whether a list of words contains `word`.
pub fn lists(list: &str, word: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}

/// Returns all keys, except most of those for Raspberry Pi cameras.
pub fn all() -> impl Iterator<Item = &'static str> {
    let lists = [SAFE, RESTRICTED]
        .into_iter()
        .chain(UNSUPPORTED.map(|(keys, _)| keys));
    lists
        .flatten()
        .copied()
        .chain(RENAMED.map(|(former, _)| former))
}

pub fn current_name(key: &str) -> &str {
    RENAMED
        .iter()
        .find(|(former, _)| *former == key)
        .map_or(key, |(_, current)| current)
}

/// As in MediaMTX, a value under the former name wins.
pub fn with_current_names(mut fields: Fields) -> Fields {
    for (former, current) in RENAMED {
        if let Some(value) = fields.remove(former) {
            fields.insert(current.to_owned(), value);
        }
    }
    fields
}

/// Whether a value turns a feature on.
pub fn is_on(value: &Value) -> bool {
    !(value.is_null()
        || *value == false
        || *value == 0
        || *value == ""
        || value.as_array().is_some_and(Vec::is_empty))
}

pub fn is_valid_source(source: &str) -> bool {
    const LOCAL_SCHEMES: &[&str] = &["udp", "udp+mpegts", "unix+mpegts", "udp+rtp", "unix+rtp"];
    is_network_source(source)
        || matches!(source, "publisher" | "rpiCamera")
        || source
            .split_once("://")
            .is_some_and(|(scheme, _)| LOCAL_SCHEMES.contains(&scheme))
}

/// Whether any node can connect to this source.
pub fn is_network_source(source: &str) -> bool {
    source
        .split_once("://")
        .is_some_and(|(scheme, _)| NETWORK_SCHEMES.contains(&scheme))
}

/// # Errors
/// Says why a fleet cannot honour the value.
pub fn check_supported(key: &str, value: &Value) -> Result<(), String> {
    let listed = if key == "source" && value == "redirect" {
        "sourceRedirect"
    } else {
        key
    };
    match UNSUPPORTED.iter().find(|(keys, _)| keys.contains(&listed)) {
        Some((_, why)) if is_on(value) => Err(format!(
            "{listed} is not supported in a fleet, because {why}"
        )),
        _ if key == NODE_KEY || key.starts_with("rpiCamera") || all().any(|known| known == key) => {
            Ok(())
        }
        _ => Err(format!("unknown field {key:?}")),
    }
}

/// Whether the value would let its author run a program or reach a file.
pub fn is_restricted(key: &str, value: &Value) -> bool {
    match key {
        "source" => !value
            .as_str()
            .is_some_and(|source| source == "publisher" || is_network_source(source)),
        key => RESTRICTED.contains(&current_name(key)) && is_on(value),
    }
}

/// `allowed` is the node's `applications.allowed_values`.
pub fn is_allowed(key: &str, value: &Value, allowed: &[String]) -> bool {
    !is_restricted(key, value)
        || allowed
            .iter()
            .any(|allowed| allowed == "*" || value == allowed)
}

/// Whether MediaMTX accepts the value, but crashes when it starts the source
/// (`internal/staticsources/rtsp/source.go`). Every node would crash in turn.
pub fn crashes_mediamtx(key: &str, value: &Value) -> bool {
    key == "rtspUDPSourcePortRange" && value.as_array().is_some_and(|ports| ports.len() < 2)
}

/// Removes what MediaMTX must not get: the name, values that crash it, and empty values of
/// unsupported keys. Even an empty `readUser` would replace all users.
pub fn for_mediamtx(mut fields: Fields) -> Fields {
    fields.retain(|key, value| {
        key != "name"
            && !crashes_mediamtx(key, value)
            && !UNSUPPORTED
                .iter()
                .any(|(keys, _)| keys.contains(&key.as_str()))
    });
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_port_range_never_reaches_mediamtx() {
        let is_passed = |ports: &[u16]| {
            let fields = Fields::from_iter([("rtspUDPSourcePortRange".to_owned(), ports.into())]);
            !for_mediamtx(fields).is_empty()
        };
        assert_eq!(
            [&[][..], &[1], &[1, 9]].map(is_passed),
            [false, false, true]
        );
    }

    #[test]
    fn programs_files_and_local_sources_need_permission() {
        let allowed = ["notify".to_owned()];
        for (key, value) in [
            ("runOnReady", "sh"),
            ("recordPath", "/etc/%path"),
            ("source", "unix+mpegts:///a"),
            ("source", "udp://:53"),
            ("source", "rpiCamera"),
        ] {
            assert!(!is_allowed(key, &value.into(), &allowed), "{key}");
        }
        assert!(is_allowed("runOnReady", &"notify".into(), &allowed));
        assert!(
            check_supported("RUNONINIT", &"sh".into()).is_err(),
            "MediaMTX may ignore the case of a key"
        );
    }
}
