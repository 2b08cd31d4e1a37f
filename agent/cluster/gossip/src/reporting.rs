//! The task that polls chitchat, runs the failure detector and sends the list of peers to the node's event loop.

use std::sync::Arc;
use std::time::Duration;

use chitchat::ChitchatHandle;
use mtxfleet_leader::Peer;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};

use super::PROBES_WAITING;
use super::detector::LOOK_EVERY;
use super::peers::{Change, View};
use super::probe::Received;
use super::sealed_transport::Outlet;

/// The minimum interval between peer lists when only metrics changed. Every node updates its load each second, so these
/// changes are batched.
const FIGURES_EVERY: Duration = Duration::from_secs(1);
/// The interval between peer lists while a peer has recently failed, so that the node can declare it dead on time.
const WATCHED_EVERY: Duration = Duration::from_millis(250);

/// Polls chitchat's state, probes unresponsive peers, and sends the peer list to `to_node` whenever it changes.
pub(super) async fn report_peers(
    handle: Arc<ChitchatHandle>,
    mut view: View,
    mut probes: mpsc::Receiver<Received>,
    mut out: Outlet,
    to_node: mpsc::Sender<Vec<Peer>>,
) {
    let ended = handle.termination_watcher();
    let report = async {
        let mut looks = tokio::time::interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut pending = Change::None;
        let mut sent = Instant::now();
        let mut looked = Instant::now();
        loop {
            let change = tokio::select! {
                Some(received) = probes.recv() => view.receive(received),
                _ = looks.tick() => {
                    let since_last = looked.elapsed();
                    looked = Instant::now();
                    // Handle queued responses first, so that they count in this poll.
                    let mut change = Change::None;
                    for _ in 0..PROBES_WAITING {
                        let Ok(received) = probes.try_recv() else { break };
                        change = change.max(view.receive(received));
                    }
                    change.max(handle.with_chitchat(|chitchat| view.look(chitchat, since_last)).await)
                }
            };
            for (to, probe) in view.detector.take_probes() {
                out.probe(to, &probe);
            }
            pending = pending.max(change);
            let due = match pending {
                Change::None | Change::Figures if view.detector.somebody_fell_silent() => {
                    sent.elapsed() >= WATCHED_EVERY
                }
                Change::None => false,
                Change::Figures => sent.elapsed() >= FIGURES_EVERY,
                Change::Matters => true,
            };
            if !due {
                continue;
            }
            match to_node.try_reserve() {
                Ok(permit) => {
                    permit.send(view.peers());
                    pending = Change::None;
                    sent = Instant::now();
                }
                Err(mpsc::error::TrySendError::Full(())) => {}
                Err(mpsc::error::TrySendError::Closed(())) => break,
            }
        }
    };
    tokio::select! {
        () = report => {}
        // Returning drops `to_node`, which tells the receiver that gossip has stopped.
        result = ended => match result {
            Ok(()) => tracing::error!("gossip stopped unexpectedly; this is a bug"),
            Err(error) => tracing::error!(%error, "gossip stopped with an error"),
        },
    }
}
