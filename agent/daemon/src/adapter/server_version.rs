//! Explains why MediaMTX is down if the installed program is too old to start.

use std::sync::Arc;
use std::time::Duration;

use mtxfleet_api::Snapshot;
use mtxfleet_mediamtx::version;
use mtxfleet_mediamtx::version::{Support, Version};
use mtxfleet_node::problems::kinds;
use mtxfleet_wire::{ProblemReport, ServerHealth};
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Checks the version of `program` for as long as MediaMTX is unreachable, until the receiver is
/// dropped.
pub fn watch(
    program: String,
    snapshots: watch::Receiver<Arc<Snapshot>>,
) -> watch::Receiver<Vec<ProblemReport>> {
    let (problems, receiver) = watch::channel(Vec::new());
    tokio::spawn(async move {
        while !problems.is_closed() {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let node = snapshots.borrow().node.clone();
            let program = program.clone();
            let installed = match node.load.map(|load| load.server) {
                Some(ServerHealth::Unreachable(_)) => {
                    tokio::task::spawn_blocking(move || version::installed(&program))
                        .await
                        .ok()
                        .flatten()
                }
                _ => None,
            };

            let why = installed
                .filter(|version| version.support() == Support::CannotStart)
                .and_then(Version::problem);
            problems.send_replace(Vec::from_iter(
                why.map(|why| kinds::MEDIAMTX_TOO_OLD.found(&node.node, why)),
            ));
        }
    });

    receiver
}
