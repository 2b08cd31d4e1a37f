//! The nodes, as agents told of them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use mtxfleet_rtsp::node::Encryption;
use mtxfleet_wire::{FleetView, Liveness, MemberView, Mono, NodeId, NodeState, NodeTls, Role, ServerHealth};
use serde::{Deserialize, Serialize};

/// The file in the balancer's directory that keeps the fleet across restarts.
pub const SAVED_FILE: &str = "known.json";

/// Where agents answer HAProxy unless their configuration says otherwise; those of older releases do not tell.
const AGENT_CHECK: u16 = 8790;

/// Answers in a row, each of another agent, in which a node's agent is silent: then it is away. One agent alone may be cut off.
const AWAY_AFTER: u32 = 10;

/// Answers in a row that do not know a node whose server is down, too: then it is gone. An agent that is cut off forgets the others
/// after a while, too.
const GONE_AFTER: u32 = 60;

/// Answers in a row in which agents that were named speak of another fleet: then that one is followed. A name may lead to both for a
/// while.
const MOVED_AFTER: u32 = 10;

/// An answer is the truth for so long.
const FRESH_FOR: Duration = Duration::from_secs(2);

/// HAProxy takes every character of a node's id in a server's name but one, and one that no id has.
pub fn server_name(node: &NodeId) -> String {
    node.as_str().replace('~', ":")
}

/// The node of a server's name.
pub fn node_of(server: &str) -> Option<NodeId> {
    NodeId::new(server.replace(':', "~")).ok()
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub role: Role,
    pub rtsp: SocketAddr,
    /// Whether its RTSP server speaks TLS only; `None` until its agent has looked.
    #[serde(default)]
    pub tls: Option<bool>,
    /// What it offers the fleet, known since then, too.
    #[serde(default)]
    pub offers: NodeTls,
    pub agent_check: SocketAddr,
    /// `http://host:port` of its agent.
    pub agent: String,
    pub state: NodeState,
    /// Its server was heard not to answer its agent. Of a node that is only known from before nobody has heard that.
    #[serde(skip)]
    pub is_down: bool,
    /// Answers since one in which its agent was alive.
    #[serde(skip)]
    silent: u32,
    /// Answers since one that knew it.
    #[serde(skip)]
    missing: u32,
}

impl Member {
    /// `None` while it has not said all of this, or where a name has no address.
    fn of(member: &MemberView) -> Option<Self> {
        let (facts, load) = (member.facts.as_ref()?, member.load.as_ref()?);
        let rtsp: SocketAddr = facts.rtsp.parse().ok()?;
        Some(Self {
            role: facts.role,
            rtsp,
            tls: (load.server == ServerHealth::Up).then_some(load.rtsp_tls),
            offers: facts.tls.clone(),
            agent_check: SocketAddr::new(
                rtsp.ip(),
                if facts.agent_check == 0 { AGENT_CHECK } else { facts.agent_check },
            ),
            agent: facts.http.clone(),
            state: load.state,
            is_down: load.server != ServerHealth::Up,
            silent: if member.liveness == Liveness::Alive { 0 } else { AWAY_AFTER },
            missing: 0,
        })
    }

    pub fn is_in_service(&self) -> bool {
        self.state == NodeState::Active
    }

    pub const fn has_agent(&self) -> bool {
        self.silent < AWAY_AFTER
    }

    /// Whoever was asked last hears it. That one may be cut off itself: where the node's own agent `answers`, a second one has to miss it.
    pub const fn is_heard(&self, answers: bool) -> bool {
        self.silent == 0 || answers && self.silent == 1
    }

    /// To its RTSP server.
    pub fn encryption(&self) -> Encryption {
        let own = if self.tls == Some(true) { Encryption::AnyCertificate } else { Encryption::Plain };
        self.offers.rtsps.clone().map_or(own, Encryption::Vouched)
    }

    /// Where its agent's API is.
    pub fn http(&self) -> Option<SocketAddr> {
        let address = self.agent.strip_prefix("http://")?;
        // A name is the node's.
        let by_name = || Some(SocketAddr::new(self.rtsp.ip(), address.rsplit_once(':')?.1.parse().ok()?));
        address.parse().ok().or_else(by_name)
    }
}

/// What is known stays known while nobody answers, and over a restart.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Fleet {
    /// Its name; empty before anybody answered, and where a release before wrote this.
    #[serde(default)]
    cluster: String,
    /// How many more answers of another fleet there are to be before that one is followed.
    #[serde(skip)]
    stays: u32,
    pub nodes: BTreeMap<NodeId, Member>,
    /// When an agent answered last.
    #[serde(skip)]
    heard: Option<Mono>,
}

impl Fleet {
    /// Reads the fleet that the balancer last saved in `dir`, or returns an empty one. `named` is the number of agents given on the
    /// command line.
    pub fn saved(dir: &Path, named: usize) -> Self {
        #[derive(Default, Deserialize)]
        struct Saved {
            fleet: Fleet,
        }
        let text = std::fs::read_to_string(dir.join(SAVED_FILE)).unwrap_or_default();
        serde_json::from_str::<Saved>(&text).unwrap_or_default().fleet.after_start(named)
    }

    /// One node of each role.
    pub fn example() -> Self {
        let node = |role: Role| {
            let address = SocketAddr::from(([192, 0, 2, 1], 8554));
            let (agent, state) = (String::new(), NodeState::Active);
            let node = Member {
                role,
                rtsp: address,
                tls: None,
                offers: NodeTls::default(),
                agent_check: address,
                agent,
                state,
                is_down: false,
                silent: 0,
                missing: 0,
            };
            Some((NodeId::new(role.as_str()).ok()?, node))
        };
        Self { nodes: [Role::Ingestion, Role::Distribution].into_iter().filter_map(node).collect(), ..Self::default() }
    }

    /// Only if all agents that were named are of another fleet, it is that one from now on.
    #[must_use]
    pub fn after_start(self, named: usize) -> Self {
        Self { stays: u32::try_from(named).unwrap_or(MOVED_AFTER).saturating_sub(1), ..self }
    }

    /// Whether an agent that is of this cluster speaks of the fleet that is followed. Those that were named say which one that is.
    pub fn is_led_by(&mut self, (agent, is_named): (&str, bool), cluster: &str) -> bool {
        if !self.cluster.is_empty() && self.cluster != cluster {
            if !is_named {
                self.nodes.retain(|_, node| node.agent != agent);
                return false;
            }
            if self.stays > 0 {
                self.stays -= 1;
                return false;
            }
            tracing::info!("the fleet {cluster} is followed, and {} no more", self.cluster);
            *self = Self::default();
        }
        cluster.clone_into(&mut self.cluster);
        if is_named {
            self.stays = MOVED_AFTER;
        }
        true
    }

    /// Its name; empty before anybody answered.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Takes one agent's answer. What it says of a node that it does not hear now is no newer than what is known.
    pub fn hear(&mut self, now: Mono, view: &FleetView) {
        self.heard = Some(now);
        for node in self.nodes.values_mut() {
            (node.silent, node.missing) = (node.silent.saturating_add(1), node.missing.saturating_add(1));
        }
        for member in &view.members {
            match (Member::of(member), self.nodes.get_mut(&member.node)) {
                (Some(node), Some(known)) if node.has_agent() => {
                    let offers = match node.tls {
                        Some(_) => node.offers,
                        None => NodeTls { agent: node.offers.agent, ..known.offers.clone() },
                    };
                    *known = Member { tls: node.tls.or(known.tls), offers, ..node };
                }
                (Some(node), None) => _ = self.nodes.insert(member.node.clone(), node),
                (_, Some(known)) => known.missing = 0,
                (None, None) => {}
            }
        }
        // A new machine may have the address of a dead one.
        let taken: Vec<_> = self.nodes.values().filter(|node| node.has_agent()).map(|node| node.rtsp).collect();
        self.nodes.retain(|_, node| node.has_agent() || !taken.contains(&node.rtsp));
    }

    /// Forgets whom no agent knows any more, and HAProxy does not reach either.
    pub fn forget(&mut self, is_up: impl Fn(&NodeId) -> bool) {
        self.nodes.retain(|id, node| node.missing < GONE_AFTER || is_up(id));
    }

    /// What it says of its nodes holds now, and not only when somebody answered last.
    pub fn is_fresh(&self, now: Mono) -> bool {
        self.heard.is_some_and(|heard| now.since(heard) < FRESH_FOR)
    }

    /// Distribution nodes that lead their readers away.
    pub fn draining(&self) -> impl Iterator<Item = &NodeId> {
        let drains = |node: &Member| node.role == Role::Distribution && node.state == NodeState::Draining;
        self.nodes.iter().filter(move |(_, node)| drains(node)).map(|(id, _)| id)
    }

    /// Whom to ask.
    pub fn agents(&self) -> impl Iterator<Item = &String> {
        self.nodes.values().filter(|node| node.has_agent()).map(|node| &node.agent)
    }
}
