//! Which nodes an order may send a worker to, which offers them its password.
//!
//! Whoever writes Redis can order anything. So of the nodes that an order from there names only those count that an agent knows as
//! members of the fleet. What an agent itself orders needs nobody else's word.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use mtxfleet_wire::{FleetView, LegNotice, MemberView};
use tokio::time::Instant;
use url::Url;

use crate::agent::get;
use crate::config::{CheckedConfig, Via};

/// Agents that may fail to answer one after another.
const ASKED: usize = 3;

/// For each answer. A drain waits meanwhile.
const ANSWER: Duration = Duration::from_secs(1);

/// After this an address may be another machine's.
const GOOD_FOR: Duration = Duration::from_secs(60);

/// A node that nobody knew may just have been launched: it is asked for again, but no sooner than this.
const AGAIN: Duration = Duration::from_secs(1);

/// Agents of which none answers hold up no order for so long.
const SILENT: Duration = Duration::from_secs(10);

pub(crate) struct Vouching {
    http: reqwest::Client,
    /// The one that answered last comes first.
    agents: VecDeque<Url>,
    /// `host:port` of the members' RTSP servers.
    members: HashSet<String>,
    asked: Option<Instant>,
    /// None of them answered when they were asked last.
    are_silent: bool,
}

impl Vouching {
    pub(crate) fn new(settings: &CheckedConfig, http: &reqwest::Client) -> Self {
        if let Some(lack) = lack(settings) {
            tracing::warn!("{lack}");
        }
        let agents = settings.agents.clone().into();
        Self { http: http.clone(), agents, members: HashSet::new(), asked: None, are_silent: false }
    }

    /// Leaves no candidates but those that an agent vouches for.
    pub(crate) async fn check(&mut self, legs: &mut [LegNotice]) {
        self.look(legs).await;
        let why = if self.members.is_empty() { "no agent answers" } else { "no agent knows it" };
        for leg in legs {
            leg.candidates.retain(|candidate| {
                let is_member = self.members.contains(&candidate.rtsp);
                if !is_member && !self.agents.is_empty() {
                    let (node, rtsp) = (&candidate.node, &candidate.rtsp);
                    tracing::warn!(%node, rtsp, why, "Redis names a node that nobody vouches for; this worker does not go there");
                }
                is_member
            });
        }
    }

    /// Asks agents who the members are, unless that is known. Best called with a notice, some time before the order.
    pub(crate) async fn look(&mut self, legs: &[LegNotice]) {
        let are_in = |members: &HashSet<String>| {
            legs.iter().flat_map(|leg| &leg.candidates).all(|candidate| members.contains(&candidate.rtsp))
        };
        let wait = match () {
            () if are_in(&self.members) => GOOD_FOR,
            () if self.are_silent => SILENT,
            () => AGAIN,
        };
        if legs.is_empty() || self.asked.is_some_and(|asked| asked.elapsed() < wait) {
            return;
        }
        let mut members = HashSet::new();
        for _ in 0..self.agents.len().min(ASKED) {
            let asked = get::<FleetView>(&self.http, &self.agents[0], "fleet");
            if let Ok(Ok(fleet)) = tokio::time::timeout(ANSWER, asked).await {
                let rtsp = |member: MemberView| member.facts.map(|facts| facts.rtsp);
                members.extend(fleet.members.into_iter().filter_map(rtsp));
                // One that was just started, or is cut off, knows few.
                if !members.is_empty() && are_in(&members) {
                    break;
                }
            }
            self.agents.rotate_left(1);
        }
        (self.asked, self.are_silent) = (Some(Instant::now()), members.is_empty());
        if !members.is_empty() {
            self.members = members;
        }
    }
}

/// What this worker is not told without `agents`.
fn lack(settings: &CheckedConfig) -> Option<&'static str> {
    match &settings.redis {
        _ if !settings.agents.is_empty() || settings.given.follow.is_some() => None,
        None => Some(
            "neither `agents` nor `redis` is given, so nobody tells this worker of drains: each waits for it until its deadline, and \
             then cuts it off",
        ),
        Some(_) if settings.given.via == Via::StableUrl => None,
        Some(_) => Some(
            "no `agents` are given, and nobody else vouches for the nodes that Redis names: when a node drains, this worker moves \
             through the stable URL, and loses frames when a pulled camera changes its node",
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

    /// An agent that knows these, and how often it was asked.
    async fn an_agent(members: Members) -> (String, Arc<Mutex<u32>>) {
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
            let members: Vec<Value> = members.lock().expect("not poisoned").iter().map(member).collect();
            std::future::ready(axum::Json(json!({ "cluster": "lab", "seen_by": "d1", "at": 0, "members": members })))
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        tokio::spawn(async { axum::serve(listener, axum::Router::new().route("/v1/fleet", get(fleet))).await });
        (url, asked)
    }

    fn vouching(agents: Vec<String>) -> Vouching {
        let config = StreamConfig { agents, ..StreamConfig::new("cam1", "w", "rtsp://127.0.0.1:1", "lab") };
        Vouching::new(&CheckedConfig::try_from(config).expect("valid"), &reqwest::Client::new())
    }

    fn order(to: &[&str]) -> [LegNotice; 1] {
        let candidate =
            |name: &&str| Candidate { node: name.parse().expect("valid"), rtsp: format!("{name}:8554"), warm: true };
        [LegNotice {
            leg: "l1".parse().expect("valid"),
            worker: "w".parse().expect("valid"),
            stream: "cam1".parse().expect("valid"),
            candidates: to.iter().map(candidate).collect(),
            reason: MoveReason::NodeLeaves,
        }]
    }

    async fn left(vouching: &mut Vouching, to: &[&str]) -> Vec<String> {
        let mut legs = order(to);
        vouching.check(&mut legs).await;
        legs[0].candidates.iter().map(|candidate| candidate.node.to_string()).collect()
    }

    #[tokio::test]
    async fn only_members_are_gone_to_and_one_that_was_just_launched_is_asked_for_again() {
        let members = Members::new(Mutex::new(vec!["d1", "d2"]));
        let (agent, asked) = an_agent(Arc::clone(&members)).await;
        let asked = || *asked.lock().expect("not poisoned");
        // The first of them is not there.
        let mut vouching = vouching(vec!["http://127.0.0.1:1".to_owned(), agent]);
        vouching.look(&order(&["d2"])).await;
        assert_eq!(asked(), 1, "with the notice");
        assert_eq!(left(&mut vouching, &["d2"]).await, ["d2"]);
        assert_eq!(asked(), 1, "the order finds it known");
        members.lock().expect("not poisoned").push("d3");
        vouching.asked = Some(Instant::now());
        assert_eq!(left(&mut vouching, &["d2", "stranger", "d3"]).await, ["d2"], "not at every order");
        vouching.asked = Instant::now().checked_sub(AGAIN);
        assert_eq!(left(&mut vouching, &["d2", "stranger", "d3"]).await, ["d2", "d3"]);
        assert_eq!(asked(), 2);
    }

    #[test]
    fn who_is_given_nobody_that_tells_of_drains_is_warned() {
        let lacks = |redis: Option<&str>, agents: &[&str]| {
            let config = StreamConfig::new("cam1", "w", "rtsp://127.0.0.1:1", "lab");
            let (redis, agents) = (redis.map(str::to_owned), agents.iter().map(|&agent| agent.to_owned()).collect());
            lack(&CheckedConfig::try_from(StreamConfig { redis, agents, ..config }).expect("valid"))
        };
        assert!(lacks(None, &[]).is_some_and(|lack| lack.contains("nobody tells this worker of drains")));
        assert!(lacks(Some("redis://127.0.0.1:1"), &[]).is_some_and(|lack| lack.contains("vouches")));
        assert_eq!(lacks(None, &["http://127.0.0.1:1"]), None);
    }

    #[tokio::test]
    async fn without_an_agent_nobody_vouches_for_any_node() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        assert_eq!(left(&mut vouching(Vec::new()), &["d1"]).await, [] as [&str; 0]);
        assert_eq!(left(&mut vouching(vec!["http://127.0.0.1:1".to_owned()]), &["d1"]).await, [] as [&str; 0]);
    }
}
