//! Finds the ingestion node that owns a stream. All streams of a process share the answers, because
//! one request lists the whole fleet and many streams usually stall or open together.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mtxfleet_wire::{FleetView, Liveness, StreamName, StreamView};
use tokio::time::Instant;
use url::Url;

use crate::agent::{first_of, get};
use crate::config::CheckedConfig;
use crate::following::Owner;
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

#[derive(Debug, Default)]
struct Cache {
    /// The owner of each stream, from the last successful request. It is kept when a request fails,
    /// because most streams still have the same owner.
    owners: HashMap<StreamName, Owner>,
    /// When the last request ended.
    asked: Option<Instant>,
    doublings: u32,
}

impl Cache {
    async fn refresh(&mut self, fetch: impl Future<Output = Option<HashMap<StreamName, Owner>>>) {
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

/// Looks up the owners of one fleet's streams.
#[derive(Debug)]
pub struct OwnerDirectory {
    agents: Vec<Url>,
    http: reqwest::Client,
    cache: Arc<tokio::sync::Mutex<Cache>>,
}

impl OwnerDirectory {
    /// Creates a directory that asks the agents at `agents`.
    pub fn new(agents: Vec<Url>, http: reqwest::Client) -> Self {
        Self {
            agents,
            http,
            cache: Arc::default(),
        }
    }

    /// Returns the ingestion node that receives the stream from its camera, if one is known.
    pub async fn find(&self, stream: &StreamName) -> Option<Owner> {
        let http = &self.http;
        let fetch = |agent| async move {
            let (fleet, streams) =
                tokio::try_join!(get(http, agent, "fleet"), get(http, agent, "streams"))?;
            Ok(owners(&fleet, streams))
        };
        // A single address usually stands for several agents, so a second request can bypass an
        // agent that has just frozen.
        let agents: Vec<_> = self
            .agents
            .iter()
            .cycle()
            .take(self.agents.len().max(2))
            .cloned()
            .collect();

        let mut cache = self.cache.lock().await;
        cache
            .refresh(async { first_of(&agents, fetch).await.ok() })
            .await;
        cache.owners.get(stream).cloned()
    }
}

/// One cache per fleet, keyed by [`CheckedConfig::connection_key`].
static CACHES: Mutex<BTreeMap<u64, Arc<tokio::sync::Mutex<Cache>>>> = Mutex::new(BTreeMap::new());

/// Looks up the owner of a stream that is being read. If the stream has a connector, the connector
/// decides.
pub(crate) async fn find(settings: CheckedConfig, http: reqwest::Client) -> Option<Target> {
    let owner = match &settings.given.connector {
        Some(connector) => connector.owner().await,
        None => {
            let cache = Arc::clone(
                crate::lock(&CACHES)
                    .entry(settings.connection_key)
                    .or_default(),
            );
            let directory = OwnerDirectory {
                agents: settings.agents.clone(),
                http,
                cache,
            };
            directory.find(&settings.stream).await
        }
    };
    owner.map(|Owner { node, rtsp }| Target::Node { node, rtsp })
}

/// Maps each stream to the ingestion node that owns it. If two nodes claim a stream, the one that
/// receives data wins. The newer claim breaks a tie.
fn owners(fleet: &FleetView, mut streams: Vec<StreamView>) -> HashMap<StreamName, Owner> {
    let alive = fleet
        .members
        .iter()
        .filter(|member| member.liveness != Liveness::Dead);
    let addresses: HashMap<_, _> = alive
        .filter_map(|member| Some((&member.node, &member.facts.as_ref()?.rtsp)))
        .collect();
    streams.retain(|view| view.stream.owned && view.stream.ready);
    streams.sort_by_key(|view| (view.stream.flowing, view.stream.claim));

    streams
        .into_iter()
        .filter_map(|StreamView { stream, node, .. }| {
            let rtsp = (*addresses.get(&node)?).clone();
            Some((stream.name, Owner { node, rtsp }))
        })
        .collect()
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
                Some(HashMap::from([(
                    stream.clone(),
                    Owner {
                        node: "owner".parse().expect("an ID"),
                        rtsp: String::new(),
                    },
                )]))
            };
            cache.refresh(answer).await;
            known.push(cache.owners.contains_key(&stream));
            tokio::time::advance(MAX_AGE).await;
        }

        assert_eq!(known, [false, false, true, true]);
    }
}
