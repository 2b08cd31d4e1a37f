//! The balancer's view of the fleet's nodes, merged from the responses of the agents that it polls.
//! The view is saved to disk so that it survives a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use mtxfleet_connections::node::Encryption;
use mtxfleet_wire::{
    FleetView, Liveness, MemberView, Mono, NodeId, NodeState, NodeTls, Role, Rtsps, ServerHealth,
};
use serde::{Deserialize, Serialize};

/// The file in the balancer's directory that keeps the fleet across restarts.
pub const SAVED_FILE: &str = "known.json";

/// The default agent-check port. It is assumed for agents of older releases, which do not advertise
/// their port.
const DEFAULT_AGENT_CHECK_PORT: u16 = 8790;

/// A node's agent counts as down after this many consecutive polls report it as not alive. One
/// report is not enough, because the polled agent may itself be partitioned.
const DOWN_AFTER_POLLS: u32 = 10;

/// A node whose MediaMTX is down is removed after this many consecutive polls do not list it. One
/// poll is not enough, because the polled agent may be partitioned, and a partitioned agent
/// eventually forgets all other nodes.
const REMOVE_AFTER_POLLS: u32 = 60;

/// The balancer switches to a different fleet after the agents named on its command line report
/// that fleet this many times in a row. It waits because a DNS name may resolve to agents of both
/// fleets for a while.
const SWITCH_FLEET_AFTER_POLLS: u32 = 10;

/// How long the balancer's list of nodes counts as current after an agent last responded.
const FRESH_FOR: Duration = Duration::from_secs(2);

/// Converts a node ID to an HAProxy server name. HAProxy does not allow `~`, so it is replaced by
/// `:`, which node IDs never contain.
pub fn server_name(node: &NodeId) -> String {
    node.as_str().replace('~', ":")
}

/// Converts an HAProxy server name back to a node ID.
pub fn node_of(server: &str) -> Option<NodeId> {
    NodeId::new(server.replace(':', "~")).ok()
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub role: Role,
    pub rtsp: SocketAddr,
    /// Whether the node's RTSP server requires TLS. `None` until its agent has polled MediaMTX.
    #[serde(default)]
    pub tls: Option<bool>,
    /// The TLS endpoints that the node advertises. As with `tls`, the endpoints of its MediaMTX are
    /// unknown until the node's agent has polled MediaMTX.
    #[serde(default)]
    pub offers: NodeTls,
    pub agent_check: SocketAddr,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub whip_port: Option<u16>,
    /// The base URL of the node's agent, as `http://host:port`.
    pub agent: String,
    pub state: NodeState,
    /// Whether the agent has reported that MediaMTX is not responding. Always false for a node that
    /// was only loaded from disk.
    #[serde(skip)]
    pub is_down: bool,
    /// The cameras that the node wants moved, each with its next owner.
    #[serde(skip)]
    pub leaving: BTreeMap<mtxfleet_wire::StreamName, NodeId>,
    /// The number of polls since the node's agent was last reported alive.
    #[serde(skip)]
    polls_since_alive: u32,
    /// The number of polls since the node was last listed.
    #[serde(skip)]
    polls_since_listed: u32,
}

impl Member {
    /// Returns `None` if the member has not published its facts and load yet, or if its RTSP host
    /// name is unresolved.
    fn from_view(member: &MemberView) -> Option<Self> {
        let facts = member.facts.as_ref()?;
        let load = member.load.as_ref()?;
        let rtsp: SocketAddr = facts.rtsp.parse().ok()?;
        Some(Self {
            role: facts.role,
            rtsp,
            tls: (load.server == ServerHealth::Up).then_some(load.rtsp_tls),
            offers: facts.tls.clone(),
            whip_port: facts.whip_port,
            agent_check: SocketAddr::new(
                rtsp.ip(),
                if facts.agent_check == 0 {
                    DEFAULT_AGENT_CHECK_PORT
                } else {
                    facts.agent_check
                },
            ),
            agent: facts.http.clone(),
            state: load.state,
            leaving: load
                .rebalancing
                .as_ref()
                .map(|it| it.leaving.clone())
                .unwrap_or_default(),
            is_down: load.server != ServerHealth::Up,
            polls_since_alive: if member.liveness == Liveness::Alive {
                0
            } else {
                DOWN_AFTER_POLLS
            },
            polls_since_listed: 0,
        })
    }

    pub fn is_in_service(&self) -> bool {
        self.state == NodeState::Active
    }

    pub const fn has_agent(&self) -> bool {
        self.polls_since_alive < DOWN_AFTER_POLLS
    }

    /// Whether the most recent poll reported the node as alive.
    ///
    /// The agent that was polled may itself be partitioned from the node. One poll without the node
    /// is therefore tolerated if `is_responding` is true, which means that the node's own agent
    /// responds.
    pub const fn was_seen_recently(&self, is_responding: bool) -> bool {
        self.polls_since_alive == 0 || is_responding && self.polls_since_alive == 1
    }

    /// Returns the encryption to use for the node's RTSP server.
    pub fn encryption(&self) -> Encryption {
        let own = if self.tls == Some(true) {
            Encryption::AnyCertificate
        } else {
            Encryption::Plain
        };
        self.offers.rtsps.clone().map_or(own, Encryption::Pinned)
    }

    /// Returns the address and encryption of the node's RTMP server, which listens on `port`.
    pub fn rtmp(&self, port: u16) -> Option<(SocketAddr, Encryption)> {
        // A node lists its agent's certificate first, and MediaMTX's certificate last.
        let fingerprint = || mtxfleet_tls::fingerprints(self.offers.pem.as_bytes()).last();
        let encryption = if self.offers.players {
            Encryption::Pinned(Rtsps {
                port,
                fingerprint: fingerprint()?,
            })
        } else {
            Encryption::Plain
        };
        Some((SocketAddr::new(self.rtsp.ip(), port), encryption))
    }

    /// Returns the socket address of the agent's HTTP API.
    pub fn http(&self) -> Option<SocketAddr> {
        let address = self.agent.strip_prefix("http://")?;
        // A host name in the URL is assumed to refer to the same machine as the RTSP address.
        let by_name = || {
            Some(SocketAddr::new(
                self.rtsp.ip(),
                address.rsplit_once(':')?.1.parse().ok()?,
            ))
        };
        address.parse().ok().or_else(by_name)
    }
}

/// The known nodes. They are kept while no agent responds, and across restarts.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Fleet {
    /// The fleet's name. Empty until an agent responds, and in files written by older releases.
    #[serde(default)]
    cluster: String,
    /// How many more responses from a different fleet are ignored before the balancer switches to
    /// that fleet.
    #[serde(skip)]
    polls_until_switch: u32,
    pub nodes: BTreeMap<NodeId, Member>,
    /// The dead nodes at whose address an agent of another fleet has answered.
    #[serde(skip)]
    displaced: BTreeSet<NodeId>,
    /// The time of the last successful poll.
    #[serde(skip)]
    last_response: Option<Mono>,
}

impl Fleet {
    /// Reads the fleet that the balancer last saved in `dir`, or returns an empty one. `seed_count`
    /// is the number of agents given on the command line.
    pub fn saved(dir: &Path, seed_count: usize) -> Self {
        #[derive(Default, Deserialize)]
        struct Saved {
            fleet: Fleet,
        }
        let text = std::fs::read_to_string(dir.join(SAVED_FILE)).unwrap_or_default();
        serde_json::from_str::<Saved>(&text)
            .unwrap_or_default()
            .fleet
            .after_start(seed_count)
    }

    /// Returns an example fleet with one node of each role.
    pub fn example() -> Self {
        let node = |role: Role| {
            let address = SocketAddr::from(([192, 0, 2, 1], 8554));
            let agent = String::new();
            let state = NodeState::Active;
            let node = Member {
                role,
                rtsp: address,
                tls: None,
                offers: NodeTls::default(),
                agent_check: address,
                whip_port: None,
                agent,
                state,
                is_down: false,
                leaving: BTreeMap::new(),
                polls_since_alive: 0,
                polls_since_listed: 0,
            };

            Some((NodeId::new(role.as_str()).ok()?, node))
        };

        Self {
            nodes: [Role::Ingestion, Role::Distribution]
                .into_iter()
                .filter_map(node)
                .collect(),
            ..Self::default()
        }
    }

    /// Prepares a list of nodes that was loaded from disk for the first polls.
    ///
    /// The balancer switches to a fleet with a different name only if all `seed_count` agents named
    /// on its command line report that fleet.
    #[must_use]
    pub fn after_start(self, seed_count: usize) -> Self {
        Self {
            polls_until_switch: u32::try_from(seed_count)
                .unwrap_or(SWITCH_FLEET_AFTER_POLLS)
                .saturating_sub(1),
            ..self
        }
    }

    /// Returns whether to accept the response `view` from `agent`.
    ///
    /// Only the agents named on the command line (the seeds) can make the balancer switch fleets.
    /// Any other agent that belongs to a different fleet is removed.
    pub fn accepts_response_from(
        &mut self,
        (agent, is_seed): (&str, bool),
        view: &FleetView,
    ) -> bool {
        if !is_seed && self.remove_if_foreign(agent, view) {
            return false;
        }

        let cluster = &view.cluster;
        if self.has_other_name(view) {
            if self.polls_until_switch > 0 {
                self.polls_until_switch -= 1;
                return false;
            }
            tracing::info!("switching to fleet {cluster} (previously {})", self.cluster);
            *self = Self::default();
        }

        cluster.clone_into(&mut self.cluster);
        if is_seed {
            self.polls_until_switch = SWITCH_FLEET_AFTER_POLLS;
        }
        true
    }

    /// Removes the nodes of `agent` if its response is from another fleet, and returns whether it is.
    pub(crate) fn remove_if_foreign(&mut self, agent: &str, view: &FleetView) -> bool {
        let is_foreign = self.has_other_name(view) || self.has_other_key(view);
        if is_foreign {
            for (id, _) in self.nodes.extract_if(.., |_, node| node.agent == agent) {
                tracing::warn!(node = %id, agent, "another fleet answers at this node's address");
                self.displaced.insert(id);
            }
        }
        is_foreign
    }

    fn has_other_name(&self, view: &FleetView) -> bool {
        !self.cluster.is_empty() && self.cluster != view.cluster
    }

    /// Most fleets have the default name, but the agents' certificates derive from the cluster key.
    /// One common certificate is enough, because the key is rotated node by node.
    fn has_other_key(&self, view: &FleetView) -> bool {
        let ours = self
            .nodes
            .values()
            .filter_map(|it| it.offers.agent.as_ref());
        let theirs = view
            .members
            .iter()
            .filter_map(|it| it.facts.as_ref()?.tls.agent.as_ref());
        let (ours, theirs) = (BTreeSet::from_iter(ours), BTreeSet::from_iter(theirs));
        !ours.is_empty() && !theirs.is_empty() && ours.is_disjoint(&theirs)
    }

    /// Returns the fleet's name, which is empty until an agent responds.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// Merges one agent's response. A known node is updated only if that agent currently sees it as
    /// alive. Otherwise the agent's data about the node is no newer than the balancer's.
    pub fn merge(&mut self, now: Mono, view: &FleetView) {
        self.last_response = Some(now);
        for node in self.nodes.values_mut() {
            (node.polls_since_alive, node.polls_since_listed) = (
                node.polls_since_alive.saturating_add(1),
                node.polls_since_listed.saturating_add(1),
            );
        }

        for member in &view.members {
            match (Member::from_view(member), self.nodes.get_mut(&member.node)) {
                (Some(node), Some(known)) if node.has_agent() => {
                    let offers = match node.tls {
                        Some(_) => node.offers,
                        None => NodeTls {
                            agent: node.offers.agent,
                            ..known.offers.clone()
                        },
                    };
                    *known = Member {
                        tls: node.tls.or(known.tls),
                        offers,
                        ..node
                    };
                }
                (Some(node), None)
                    if node.has_agent() || !self.displaced.contains(&member.node) =>
                {
                    self.nodes.insert(member.node.clone(), node);
                }
                (_, Some(known)) => known.polls_since_listed = 0,
                (_, None) => {}
            }
        }
        self.displaced.retain(|id| {
            !self.nodes.contains_key(id) && view.members.iter().any(|it| it.node == *id)
        });

        // A new machine may reuse the address of a dead one.
        let taken: Vec<_> = self
            .nodes
            .values()
            .filter(|node| node.has_agent())
            .map(|node| node.rtsp)
            .collect();
        self.nodes
            .retain(|_, node| node.has_agent() || !taken.contains(&node.rtsp));
    }

    /// Removes nodes that no agent lists any longer, unless they may still serve clients. Whatever
    /// responds at the address of a drained node may belong to another fleet by now.
    pub fn forget(&mut self, is_up: impl Fn(&NodeId) -> bool) {
        self.nodes.retain(|id, node| {
            node.polls_since_listed < REMOVE_AFTER_POLLS
                || node.state != NodeState::Offline && is_up(id)
        });
    }

    /// Whether an agent responded recently enough for this view to be current.
    pub fn is_fresh(&self, now: Mono) -> bool {
        self.last_response
            .is_some_and(|last_response| now.since(last_response) < FRESH_FOR)
    }

    /// Returns the distribution nodes that are draining.
    pub fn draining(&self) -> impl Iterator<Item = &NodeId> {
        let drains =
            |node: &Member| node.role == Role::Distribution && node.state == NodeState::Draining;
        self.nodes
            .iter()
            .filter(move |(_, node)| drains(node))
            .map(|(id, _)| id)
    }

    /// Returns the URLs of the agents that are believed to be up.
    pub fn agents(&self) -> impl Iterator<Item = &String> {
        self.nodes
            .values()
            .filter(|node| node.has_agent())
            .map(|node| &node.agent)
    }
}
