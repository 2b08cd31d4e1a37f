//! Names whoever is connected to this node's MediaMTX without a login that would let it in again, while the fleet is closed; and cameras
//! that have gone so, and are refused since.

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
/// A camera that nobody misses after so long is no camera any more.
const MISSED_FOR: Duration = Duration::from_secs(86_400);

pub fn watch(
    node: NodeId,
    mediamtx: Arc<MediaMtx>,
    doorman: Arc<Doorman>,
    snapshots: watch::Receiver<Arc<Snapshot>>,
) -> Finder {
    let (found, seen) = watch::channel(Vec::<Finding>::new());
    tokio::spawn(async move {
        // By stream: who published it, and when that was seen last.
        let mut cameras = BTreeMap::<String, (String, Instant)>::new();
        while !found.is_closed() {
            tokio::time::sleep(LOOK_EVERY).await;
            if doorman.lets_anybody() {
                cameras.clear();
                found.send_replace(Vec::new());
                continue;
            }
            // While MediaMTX is away, nobody is connected.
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
                kinds::NO_LOGIN.found(stream, format!("{address} published it at {node}, and gets in no more"))
            });
            let connected = all.iter().map(|StrangerView { stream, publishes, address, .. }| {
                let does = if *publishes { "publishes" } else { "watches" };
                kinds::NO_LOGIN.found(stream, format!("{address} {does} it at {node}"))
            });
            found.send_replace(connected.chain(gone).collect());
        }
    });
    Box::new(move || seen.borrow().clone())
}
