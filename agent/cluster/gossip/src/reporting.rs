//! The task that polls chitchat, runs the failure detector and sends the list of peers to the
//! node's event loop.

use std::sync::Arc;
use std::time::Duration;

use chitchat::ChitchatHandle;
use mtxfleet_leader::Peer;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};

use super::PROBE_QUEUE_CAPACITY;
use super::detector::POLL_INTERVAL;
use super::peers::{Change, View};
use super::probe::Received;
use super::sealed_transport::DatagramSender;

/// The minimum interval between peer lists when only metrics changed. Every node updates its load
/// each second, so these changes are batched.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between peer lists while a peer has recently failed, so that the node can declare
/// it dead on time.
const SUSPECT_INTERVAL: Duration = Duration::from_millis(250);

/// Polls chitchat's state, probes unresponsive peers, and sends the peer list to `to_node` whenever
/// it changes.
pub(super) async fn report_peers(
    handle: Arc<ChitchatHandle>,
    mut view: View,
    mut probes: mpsc::Receiver<Received>,
    mut out: DatagramSender,
    to_node: mpsc::Sender<Vec<Peer>>,
) {
    let ended = handle.termination_watcher();
    let report = async {
        let mut polls = tokio::time::interval(POLL_INTERVAL);
        polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut pending = Change::None;
        let mut sent = Instant::now();
        let mut polled_at = Instant::now();
        loop {
            let change = tokio::select! {
                Some(received) = probes.recv() => view.receive(received),
                _ = polls.tick() => {
                    let since_last = polled_at.elapsed();
                    polled_at = Instant::now();
                    // Handle queued responses first, so that they count in this poll.
                    let mut change = Change::None;
                    for _ in 0..PROBE_QUEUE_CAPACITY {
                        let Ok(received) = probes.try_recv() else { break };
                        change = change.max(view.receive(received));
                    }
                    change.max(handle.with_chitchat(|chitchat| view.poll(chitchat, since_last)).await)
                }
            };

            for (to, probe) in view.detector.take_probes() {
                out.probe(to, &probe);
            }
            pending = pending.max(change);

            let due = match pending {
                Change::None | Change::Metrics if view.detector.has_recent_failure() => {
                    sent.elapsed() >= SUSPECT_INTERVAL
                }
                Change::None => false,
                Change::Metrics => sent.elapsed() >= METRICS_INTERVAL,
                Change::Significant => true,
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
