//! The MediaMTX settings that write files, open ports or run programs, and for which both roles
//! want the default of v1.20.1. Every file states them, so that another MediaMTX release cannot
//! change what a node does. `tests/acceptance/keys.rs` checks that none is missing.

use crate::yaml::{Map, Yaml};

const PATH_HOOKS: [&str; 11] = [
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

/// Returns the top-level settings.
pub(crate) fn global() -> Map {
    let mut map = Map::default();
    map.put("logDestinations", vec!["stdout"])
        .put("dumpPackets", false)
        .put("runOnConnect", "")
        .put("runOnDisconnect", "")
        // Keep HLS segments in memory.
        .put("hlsDirectory", "")
        // If MoQ is on, MediaMTX generates these files in its working directory.
        .put("moqServerKey", "auto.key")
        .put("moqServerCert", "auto.crt");
    map
}

/// Returns the settings for `pathDefaults`.
pub(crate) fn for_paths() -> Map {
    let mut map = Map::default();
    map.put("source", "publisher");
    for hook in PATH_HOOKS {
        map.put(hook, "");
    }
    map
}

/// Whether a top-level setting or a path default has the same effect as leaving it out.
pub(crate) fn is_default(key: &str, value: &Yaml) -> bool {
    global().get(key) == Some(value) || for_paths().get(key) == Some(value)
}
