//! Finds the ingestion node that owns a stream. All streams of a process share the answers, because one request lists
//! the whole fleet and many streams usually stall or open together.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mtxfleet_wire::{FleetView, Liveness, StreamName, StreamView};

use crate::agent::{first_of, get};
use crate::config::CheckedConfig;
use crate::target::Target;

/// How long an answer is reused.
const MAX_AGE: Duration = Duration::from_millis(200);

/// The agent that is asked may be on the node that has just frozen.
const TIMEOUT: Duration = Duration::from_millis(600);

type Cache = tokio::sync::Mutex<Option<(Instant, HashMap<StreamName, Target>)>>;

/// One cache per fleet, keyed by [`CheckedConfig::connection_key`].
static CACHES: Mutex<BTreeMap<u64, Arc<Cache>>> = Mutex::new(BTreeMap::new());

/// Returns `None` if no agent answers in time or the stream has no owner.
pub(crate) async fn find(settings: CheckedConfig, http: reqwest::Client) -> Option<Target> {
    let cache = Arc::clone(crate::lock(&CACHES).entry(settings.connection_key).or_default());
    let mut cache = cache.lock().await;
    if cache.as_ref().is_none_or(|(fetched, _)| fetched.elapsed() >= MAX_AGE) {
        let http = &http;
        let fetch = |agent| async move {
            let (fleet, streams) = tokio::try_join!(get(http, agent, "fleet"), get(http, agent, "streams"))?;
            Ok(owners(&fleet, streams))
        };
        let fetched = tokio::time::timeout(TIMEOUT, first_of(&settings.agents, fetch)).await;
        *cache = Some((Instant::now(), fetched.ok().and_then(Result::ok).unwrap_or_default()));
    }
    cache.as_ref()?.1.get(&settings.stream).cloned()
}

/// If two nodes claim a stream, the one that receives data wins, and then the newer claim.
fn owners(fleet: &FleetView, mut streams: Vec<StreamView>) -> HashMap<StreamName, Target> {
    let alive = fleet.members.iter().filter(|member| member.liveness != Liveness::Dead);
    let addresses: HashMap<_, _> =
        alive.filter_map(|member| Some((&member.node, &member.facts.as_ref()?.rtsp))).collect();
    streams.retain(|view| view.stream.owned && view.stream.ready);
    streams.sort_by_key(|view| (view.stream.flowing, view.stream.claim));
    let target = |StreamView { stream, node, .. }| {
        let rtsp = (*addresses.get(&node)?).clone();
        Some((stream.name, Target::Node { node, rtsp }))
    };
    streams.into_iter().filter_map(target).collect()
}
