//! Reports clients of this node's MediaMTX that are still connected but could not authenticate again, once the fleet
//! requires authentication. It also reports such cameras after they disconnect, because they can no longer publish.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_wire::{Finding, NodeId, StrangerView};
use tokio::sync::watch;
use tokio::time::Instant;

use super::access::Doorman;
use super::diagnostics::Finder;
use super::http::Snapshot;
use super::http::strangers::here;
use super::mediamtx::MediaMtx;
use crate::node::verdict::kinds;

const LOOK_EVERY: Duration = Duration::from_secs(10);
/// How long a locked-out camera is reported. After that it is assumed to be decommissioned.
const MISSED_FOR: Duration = Duration::from_secs(86_400);

pub fn watch(
    node: NodeId,
    mediamtx: Arc<MediaMtx>,
    doorman: Arc<Doorman>,
    snapshots: watch::Receiver<Arc<Snapshot>>,
) -> Finder {
    let (found, seen) = watch::channel(Vec::<Finding>::new());
    tokio::spawn(async move {
        // For each stream, the publisher's address and when it was last seen.
        let mut cameras = BTreeMap::<String, (String, Instant)>::new();
        while !found.is_closed() {
            tokio::time::sleep(LOOK_EVERY).await;
            if doorman.lets_anybody() {
                cameras.clear();
                found.send_replace(Vec::new());
                continue;
            }
            // If MediaMTX is down, no client is connected.
            let all = here(&mediamtx, &doorman).await.unwrap_or_default();
            let now = Instant::now();
            let publishes = all.iter().filter(|stranger| stranger.publishes);
            cameras.extend(publishes.map(|camera| (camera.stream.clone(), (camera.address.clone(), now))));
            let snapshot = Arc::clone(&snapshots.borrow());
            let is_there = |stream: &str| {
                snapshot
                    .streams
                    .iter()
                    .flat_map(|(_, streams)| streams.iter())
                    .any(|of| of.name.as_str() == stream && of.flowing)
            };
            cameras.retain(|stream, (_, last)| *last == now || (last.elapsed() < MISSED_FOR && !is_there(stream)));
            let gone = cameras.iter().filter(|(_, (_, last))| *last != now).map(|(stream, (address, _))| {
                kinds::NO_LOGIN.found(stream, format!("{address} published this stream on {node} and can no longer authenticate"))
            });
            let connected = all.iter().map(|StrangerView { stream, publishes, address, .. }| {
                let does = if *publishes { "publishes" } else { "watches" };
                kinds::NO_LOGIN.found(stream, format!("{address} {does} this stream on {node}"))
            });
            found.send_replace(connected.chain(gone).collect());
        }
    });
    Box::new(move || seen.borrow().clone())
}
