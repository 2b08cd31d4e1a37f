//! Finds the ingestion node that owns a stream. All streams of a process share the answers, because
//! one request lists the whole fleet and many streams usually stall or open together.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mtxfleet_wire::{FleetView, Liveness, StreamName, StreamView};
use tokio::time::Instant;

use crate::agent::{first_of, get};
use crate::config::CheckedConfig;
use crate::target::Target;

/// How long the cached list of stream owners is used before an agent is asked again.
const MAX_AGE: Duration = Duration::from_millis(200);

/// The initial timeout for asking an agent for the stream owners. It is short because that agent
/// may be on a node that has just frozen.
///
/// The agent may also just be busy, so the timeout doubles after each failure, up to
/// `MAX_DOUBLINGS` times.
const TIMEOUT: Duration = Duration::from_millis(600);
const MAX_DOUBLINGS: u32 = 3;

#[derive(Default)]
struct Cache {
    /// The owner of each stream, from the last successful request. It is kept when a request fails,
    /// because most streams still have the same owner.
    owners: HashMap<StreamName, Target>,
    /// When the last request ended.
    asked: Option<Instant>,
    doublings: u32,
}

impl Cache {
    async fn refresh(&mut self, fetch: impl Future<Output = Option<HashMap<StreamName, Target>>>) {
        if self.asked.is_some_and(|asked| asked.elapsed() < MAX_AGE) {
            return;
        }
        match tokio::time::timeout(TIMEOUT * (1 << self.doublings), fetch).await {
            Ok(Some(owners)) => (self.owners, self.doublings) = (owners, 0),
            Ok(None) | Err(_) => self.doublings = (self.doublings + 1).min(MAX_DOUBLINGS),
        }
        self.asked = Some(Instant::now());
    }
}

/// One cache per fleet, keyed by [`CheckedConfig::connection_key`].
static CACHES: Mutex<BTreeMap<u64, Arc<tokio::sync::Mutex<Cache>>>> = Mutex::new(BTreeMap::new());

/// Looks up the ingestion node that receives the stream from its camera. Returns `None` if no such
/// node is known.
pub(crate) async fn find(settings: CheckedConfig, http: reqwest::Client) -> Option<Target> {
    let cache = Arc::clone(
        crate::lock(&CACHES)
            .entry(settings.connection_key)
            .or_default(),
    );
    let mut cache = cache.lock().await;
    let http = &http;
    let fetch = |agent| async move {
        let (fleet, streams) =
            tokio::try_join!(get(http, agent, "fleet"), get(http, agent, "streams"))?;
        Ok(owners(&fleet, streams))
    };

    // A single address usually stands for several agents, so a second request can bypass an agent
    // that has just frozen.
    let agents: Vec<_> = settings
        .agents
        .iter()
        .cycle()
        .take(settings.agents.len().max(2))
        .cloned()
        .collect();
    cache
        .refresh(async { first_of(&agents, fetch).await.ok() })
        .await;
    cache.owners.get(&settings.stream).cloned()
}

/// Maps each stream to the ingestion node that owns it. If two nodes claim a stream, the one that
/// receives data wins. The newer claim breaks a tie.
fn owners(fleet: &FleetView, mut streams: Vec<StreamView>) -> HashMap<StreamName, Target> {
    let alive = fleet
        .members
        .iter()
        .filter(|member| member.liveness != Liveness::Dead);
    let addresses: HashMap<_, _> = alive
        .filter_map(|member| Some((&member.node, &member.facts.as_ref()?.rtsp)))
        .collect();
    streams.retain(|view| view.stream.owned && view.stream.ready);
    streams.sort_by_key(|view| (view.stream.flowing, view.stream.claim));

    let target = |StreamView { stream, node, .. }| {
        let rtsp = (*addresses.get(&node)?).clone();
        Some((stream.name, Target::Node { node, rtsp }))
    };
    streams.into_iter().filter_map(target).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn busy_agent_gets_more_time_and_its_last_answer_is_kept() {
        let mut cache = Cache::default();
        let stream = StreamName::new("cam1").expect("a name");
        let mut known = Vec::new();
        for _ in 0..4 {
            let answer = async {
                tokio::time::sleep(Duration::from_secs(2)).await;
                Some(HashMap::from([(stream.clone(), Target::StableUrl)]))
            };
            cache.refresh(answer).await;
            known.push(cache.owners.contains_key(&stream));
            tokio::time::advance(MAX_AGE).await;
        }

        assert_eq!(known, [false, false, true, true]);
    }
}
