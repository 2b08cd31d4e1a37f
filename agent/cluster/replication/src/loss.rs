//! Reports that the fleet has lost its settings.

use std::path::Path;
use std::sync::Arc;

use mtxfleet_api::Snapshot;
use mtxfleet_fleet_settings::History;
use mtxfleet_node::problems::kinds;
use mtxfleet_sys::last_error::Finder;
use tokio::sync::watch;

/// Reports that no live node has fleet settings, if this node needs them or has had them before.
pub fn finder(
    history: watch::Receiver<Arc<History>>,
    snapshots: watch::Receiver<Arc<Snapshot>>,
    marker: &Path,
) -> Finder {
    let had_settings = marker.exists();
    Box::new(move || {
        let now = snapshots.borrow();
        let me = now
            .fleet
            .members
            .iter()
            .find(|member| member.node == now.fleet.seen_by);
        let is_waiting = me
            .and_then(|me| me.settings.as_ref())
            .is_some_and(|report| report.waits);
        let peer_has_them = super::others(&now).any(|peer| {
            peer.settings
                .as_ref()
                .is_some_and(|report| report.version.is_some())
        });
        let is_missing =
            (had_settings || is_waiting) && history.borrow().newest().is_none() && !peer_has_them;
        let why = if had_settings {
            "lost from node.state_dir"
        } else {
            "if this is a new fleet, run `mtxfleet user add` to create its settings"
        };

        Vec::from_iter(is_missing.then(|| kinds::SETTINGS_MISSING.found(&now.fleet.seen_by, why)))
    })
}
