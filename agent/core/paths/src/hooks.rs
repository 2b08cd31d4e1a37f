//! Adapts hook commands, so that they describe the fleet's streams and clients instead of one
//! server's.
//!
//! MediaMTX starts a stream's hooks through `mtxfleet hook`, which skips them when the stream only
//! moves. It does not see the balancer's clients at all, so `mtxfleet client-hooks` runs the hooks
//! of clients.

use crate::keys::current_name;

pub const STREAM_STARTS: [&str; 2] = ["runOnAvailable", "runOnOnline"];
const STREAM_ENDS: [&str; 3] = ["runOnUnavailable", "runOnOffline", "runOnUnDemand"];
pub const OF_CLIENTS: [&str; 4] = [
    "runOnRead",
    "runOnUnread",
    "runOnConnect",
    "runOnDisconnect",
];

/// Returns the command that MediaMTX runs in place of `command`, or `None` if `key` needs no
/// change. `wrapper` starts `mtxfleet hook`.
pub fn adapt(wrapper: &str, key: &str, command: &str) -> Option<String> {
    match current_name(key) {
        _ if command.is_empty() => None,
        key if OF_CLIENTS.contains(&key) => Some(String::new()),
        key if STREAM_STARTS.contains(&key) || STREAM_ENDS.contains(&key) => {
            Some(format!("{wrapper} {key} -- {command}"))
        }
        _ => None,
    }
}
