//! Verifies the targets of move commands, because a worker sends its credentials to whichever node
//! it moves to.
//!
//! Any client with write access to Redis can forge a command. For commands from Redis, the worker
//! therefore accepts only nodes that an agent lists as fleet members. Commands that come directly
//! from an agent need no verification.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use mtxfleet_wire::{FleetView, LegNotice, MemberView};
use tokio::time::Instant;
use url::Url;

use crate::agent::get;
use crate::config::{CheckedConfig, Via};

/// The maximum number of agents queried per lookup.
const MAX_AGENTS: usize = 3;

/// The timeout per agent. It is short because a drain is waiting.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the list of fleet members is cached. The time is limited because a member's address may
/// later be assigned to another machine.
const CACHE_TTL: Duration = Duration::from_secs(60);

/// The minimum interval between two requests for the member list when a command names an unknown
/// node. Such a node may have just been launched.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// If no agent responded, requests for the fleet's member list are skipped for this long, so that
/// they do not delay every move command.
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(10);

pub(crate) struct TargetVerifier {
    http: reqwest::Client,
    /// The agents to query, starting with the one that responded last.
    agents: VecDeque<Url>,
    /// `host:port` of the members' RTSP servers.
    members: HashSet<String>,
    asked: Option<Instant>,
    /// True if no agent responded to the last lookup.
    are_silent: bool,
}

impl TargetVerifier {
    pub(crate) fn new(settings: &CheckedConfig, http: &reqwest::Client) -> Self {
        if let Some(warning_for) = warning_for(settings) {
            tracing::warn!("{warning_for}");
        }
        let agents = settings.agents.clone().into();
        Self {
            http: http.clone(),
            agents,
            members: HashSet::new(),
            asked: None,
            are_silent: false,
        }
    }

    /// Removes each suggested target node from `legs` that no agent lists as a fleet member.
    pub(crate) async fn check(&mut self, legs: &mut [LegNotice]) {
        self.refresh(legs).await;
        let why = if self.members.is_empty() {
            "no agent responds"
        } else {
            "no agent knows the node"
        };
        for leg in legs {
            leg.candidates.retain(|candidate| {
                let is_member = self.members.contains(&candidate.rtsp);
                if !is_member && !self.agents.is_empty() {
                    let node = &candidate.node;
                    let rtsp = &candidate.rtsp;
                    tracing::warn!(%node, rtsp, why, "ignoring a node from Redis that no agent confirms as a member");
                }
                is_member
            });
        }
    }

    /// Refreshes the list of fleet members if necessary. Call this when a drain notice arrives, so
    /// that the move command that follows is not delayed.
    pub(crate) async fn refresh(&mut self, legs: &[LegNotice]) {
        let are_in = |members: &HashSet<String>| {
            legs.iter()
                .flat_map(|leg| &leg.candidates)
                .all(|candidate| members.contains(&candidate.rtsp))
        };
        let wait = match () {
            () if are_in(&self.members) => CACHE_TTL,
            () if self.are_silent => UNREACHABLE_BACKOFF,
            () => RETRY_INTERVAL,
        };
        if legs.is_empty() || self.asked.is_some_and(|asked| asked.elapsed() < wait) {
            return;
        }

        let mut members = HashSet::new();
        for _ in 0..self.agents.len().min(MAX_AGENTS) {
            let asked = get::<FleetView>(&self.http, &self.agents[0], "fleet");
            if let Ok(Ok(fleet)) = tokio::time::timeout(REQUEST_TIMEOUT, asked).await {
                let rtsp = |member: MemberView| member.facts.map(|facts| facts.rtsp);
                members.extend(fleet.members.into_iter().filter_map(rtsp));
                // An agent that has just started or is isolated knows few members, so try the next
                // agent.
                if !members.is_empty() && are_in(&members) {
                    break;
                }
            }
            self.agents.rotate_left(1);
        }

        self.asked = Some(Instant::now());
        self.are_silent = members.is_empty();
        if !members.is_empty() {
            self.members = members;
        }
    }
}

/// Returns a warning about what this worker cannot do because `agents` is not set.
fn warning_for(settings: &CheckedConfig) -> Option<&'static str> {
    match &settings.redis {
        _ if !settings.agents.is_empty() || settings.given.follow.is_some() => None,
        None => Some(
            "neither `agents` nor `redis` is set, so this worker receives no drain notices: \
             each drain will wait for it until the deadline and then disconnect it",
        ),
        Some(_) if settings.given.via == Via::StableUrl => None,
        Some(_) => Some(
            "`agents` is not set, so nodes named in Redis cannot be verified: this worker will \
             move through the stable URL during drains, and will lose frames when a pulled \
             camera changes node",
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use axum::routing::get;
    use mtxfleet_wire::{Candidate, MoveReason};
    use serde_json::{Value, json};

    use super::*;
    use crate::StreamConfig;

    type Members = Arc<Mutex<Vec<&'static str>>>;

    /// Starts a mock agent that lists `members`. Returns its URL and a request counter.
    async fn mock_agent(members: Members) -> (String, Arc<Mutex<u32>>) {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let asked = Arc::<Mutex<u32>>::default();
        let counted = Arc::clone(&asked);
        let fleet = move || {
            *counted.lock().expect("not poisoned") += 1;
            let member = |name: &&str| {
                let facts = json!({ "schema": 1, "role": "distribution", "zone": "", "rtsp": format!("{name}:8554"),
                    "http": "", "version": "", "started": 0 });
                json!({ "node": name, "liveness": "alive", "facts": facts, "load": null })
            };
            let members: Vec<Value> = members
                .lock()
                .expect("not poisoned")
                .iter()
                .map(member)
                .collect();

            std::future::ready(axum::Json(
                json!({ "cluster": "lab", "seen_by": "d1", "at": 0, "members": members }),
            ))
        };

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        tokio::spawn(async {
            axum::serve(listener, axum::Router::new().route("/v1/fleet", get(fleet))).await
        });
        (url, asked)
    }

    fn verifier(agents: Vec<String>) -> TargetVerifier {
        let config = StreamConfig {
            agents,
            ..StreamConfig::new("cam1", "w", "rtsp://127.0.0.1:1", "lab")
        };
        TargetVerifier::new(
            &CheckedConfig::try_from(config).expect("valid"),
            &reqwest::Client::new(),
        )
    }

    fn order(to: &[&str]) -> [LegNotice; 1] {
        let candidate = |name: &&str| Candidate {
            node: name.parse().expect("valid"),
            rtsp: format!("{name}:8554"),
            warm: true,
        };
        [LegNotice {
            leg: "l1".parse().expect("valid"),
            worker: "w".parse().expect("valid"),
            stream: "cam1".parse().expect("valid"),
            candidates: to.iter().map(candidate).collect(),
            reason: MoveReason::NodeLeaves,
        }]
    }

    async fn left(verifier: &mut TargetVerifier, to: &[&str]) -> Vec<String> {
        let mut legs = order(to);
        verifier.check(&mut legs).await;
        legs[0]
            .candidates
            .iter()
            .map(|candidate| candidate.node.to_string())
            .collect()
    }

    #[tokio::test]
    async fn only_members_are_accepted_and_new_nodes_are_looked_up() {
        let members = Members::new(Mutex::new(vec!["d1", "d2"]));
        let (agent, asked) = mock_agent(Arc::clone(&members)).await;
        let asked = || *asked.lock().expect("not poisoned");

        // The first agent is unreachable.
        let mut verifier = verifier(vec!["http://127.0.0.1:1".to_owned(), agent]);
        verifier.refresh(&order(&["d2"])).await;
        assert_eq!(asked(), 1, "the notice triggers a lookup");
        assert_eq!(left(&mut verifier, &["d2"]).await, ["d2"]);
        assert_eq!(asked(), 1, "the command uses the cached list");

        members.lock().expect("not poisoned").push("d3");
        verifier.asked = Some(Instant::now());
        assert_eq!(
            left(&mut verifier, &["d2", "unknown", "d3"]).await,
            ["d2"],
            "lookups are rate-limited"
        );

        verifier.asked = Instant::now().checked_sub(RETRY_INTERVAL);
        assert_eq!(
            left(&mut verifier, &["d2", "unknown", "d3"]).await,
            ["d2", "d3"]
        );
        assert_eq!(asked(), 2);
    }

    #[test]
    fn missing_agents_cause_a_warning() {
        let lacks = |redis: Option<&str>, agents: &[&str]| {
            let config = StreamConfig::new("cam1", "w", "rtsp://127.0.0.1:1", "lab");
            let redis = redis.map(str::to_owned);
            let agents = agents.iter().map(|&agent| agent.to_owned()).collect();
            warning_for(
                &CheckedConfig::try_from(StreamConfig {
                    redis,
                    agents,
                    ..config
                })
                .expect("valid"),
            )
        };

        assert!(
            lacks(None, &[])
                .is_some_and(|warning_for| warning_for.contains("receives no drain notices"))
        );
        assert!(
            lacks(Some("redis://127.0.0.1:1"), &[])
                .is_some_and(|warning_for| warning_for.contains("cannot be verified"))
        );
        assert_eq!(lacks(None, &["http://127.0.0.1:1"]), None);
    }

    #[tokio::test]
    async fn no_node_is_accepted_without_an_agent() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        assert_eq!(
            left(&mut verifier(Vec::new()), &["d1"]).await,
            [] as [&str; 0]
        );
        assert_eq!(
            left(
                &mut verifier(vec!["http://127.0.0.1:1".to_owned()]),
                &["d1"]
            )
            .await,
            [] as [&str; 0]
        );
    }
}
