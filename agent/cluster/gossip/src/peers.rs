//! Converts chitchat's state for the other nodes into [`Peer`]s. The state is polled ten times a
//! second, and only keys whose version changed are parsed again.
//!
//! The [`Detector`] decides liveness, not chitchat's phi. Phi is the age of the last heartbeat
//! divided by the mean interval, and any threshold high enough to tolerate packet loss and busy
//! machines detects crashes too late. Phi only selects chitchat's gossip partners.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use chitchat::{Chitchat, ChitchatId, NodeState};
use mtxfleet_leader::Peer;
use mtxfleet_wire::{Control, LoadReport, NodeId, STREAM_SHARDS, StreamReport};
use serde::de::DeserializeOwned;

use super::counters::GossipCounters;
use super::detector::{Detector, PeerHeartbeat};
use super::probe::{NodeRun, Received};
use super::publish::{
    CAMERAS, CONTROLS, DECISIONS, DRAIN, FACTS, LEFT, LOAD, MOVES, PLAN, SETTINGS, STREAMS, TERMS,
};
use super::unseen_dead_nodes::UnseenDeadNodes;

/// The number of polls (5 s) without a new heartbeat after which another process with this node's
/// ID, known from peers' gossip, is considered stopped.
const RUN_ENDED_POLLS: u64 = 50;

/// The number of polls (10 s) without a new load report after which a peer's heartbeats no longer
/// count, so that it must answer probes. A peer that receives nothing still sends heartbeats, but it
/// sends its reports only on request.
const STALE_REPORT_POLLS: u64 = 100;

/// The most important change that a poll found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    None,
    /// Only routine metrics changed, such as a load report or stream bitrates.
    Metrics,
    /// A node joined, left or stopped responding, or there was a change in its state, streams,
    /// drain or general information (`facts`).
    Significant,
}

pub struct View {
    pub detector: Detector,
    unseen_dead_nodes: UnseenDeadNodes,
    known: BTreeMap<NodeId, ParsedPeer>,
    /// Generations that were dead while an older one lived at another address, such as a cloned
    /// machine that has been removed. Their last state must not hide a crash of the original.
    outlived: BTreeSet<ChitchatId>,
    polls: u64,
    counters: Arc<GossipCounters>,
    warned_of_clock: bool,
    /// The generation and heartbeat of the newest other process that peers know under this node's
    /// ID, and the poll in which those values last changed.
    later: Option<((u64, u64), u64)>,
}

/// One peer's parsed values, each with the version at which it was parsed.
struct ParsedPeer {
    id: ChitchatId,
    /// The poll in which the peer was last seen.
    seen_at: u64,
    version: (u64, u64),
    /// The poll in which `version` last changed.
    changed_at: u64,
    /// The last heartbeat that counts as a sign of life.
    heartbeat: u64,
    left: bool,
    /// For each gossip key, the version at which its value was last parsed, or 0 if the key is
    /// absent.
    versions: BTreeMap<&'static str, u64>,
    /// The peer's parsed state. The failure detector supplies `alive`. `streams` is rebuilt
    /// whenever one of the gossip values that hold the stream list (`shards`) changes.
    peer: Peer,
    controls: Option<Arc<[Control]>>,
    shards: [Option<Vec<StreamReport>>; STREAM_SHARDS as usize],
}

/// The context for parsing one peer's values.
struct Reading<'a> {
    node: &'a NodeId,
    state: &'a NodeState,
    versions: &'a mut BTreeMap<&'static str, u64>,
    counters: &'a GossipCounters,
}

impl View {
    /// Creates an empty view of the other nodes. `random` seeds the nonces that probe responses
    /// must echo.
    pub fn new(
        me: NodeId,
        my_generation: u64,
        round: Duration,
        random: u64,
        counters: Arc<GossipCounters>,
    ) -> Self {
        let detector = Detector::new(
            NodeRun {
                node: me,
                generation: my_generation,
            },
            round,
            random,
        );
        Self {
            detector,
            unseen_dead_nodes: UnseenDeadNodes::default(),
            known: BTreeMap::new(),
            outlived: BTreeSet::new(),
            polls: 0,
            counters,
            warned_of_clock: false,
            later: None,
        }
    }

    /// Reads what has changed in chitchat's state. `since_last` is the time since the previous
    /// poll.
    pub fn poll(&mut self, chitchat: &Chitchat, since_last: Duration) -> Change {
        self.detector.begin_poll(since_last);
        self.polls += 1;
        let me = chitchat.self_chitchat_id();

        // This linear search runs only for nodes with several generations, which is rare.
        let lives = |id: &ChitchatId| chitchat.live_nodes().any(|live| live == id);
        let mut change = Change::None;
        let mut states = chitchat.node_states().iter().peekable();

        // States are sorted by node and then by generation. Use the newest live generation, or the
        // newest that has not been outlived if none is alive.
        let mut best: Option<(&ChitchatId, &NodeState)> = None;
        while let Some((id, state)) = states.next() {
            if id.node_id == me.node_id {
                self.check_my_generation(id, state.heartbeat().into(), me);
                continue;
            }

            match best {
                Some((older, _)) if !lives(id) && lives(older) => {
                    if older.gossip_advertise_addr != id.gossip_advertise_addr {
                        self.outlived.insert(id.clone());
                    }
                }
                Some(_) if !lives(id) && self.outlived.contains(id) => {}
                _ => {
                    self.outlived.remove(id);
                    best = Some((id, state));
                }
            }
            if states
                .peek()
                .is_some_and(|(next, _)| next.node_id == id.node_id)
            {
                continue;
            }
            let Some((id, state)) = best.take() else {
                continue;
            };
            let Ok(node) = NodeId::new(&*id.node_id) else {
                continue;
            };

            change = change.max(self.poll_peer(&node, id, state));
        }

        self.outlived
            .retain(|id| chitchat.node_states().contains_key(id));
        let before = self.known.len();
        let polls = self.polls;
        self.known.retain(|_, known| known.seen_at == polls);
        self.detector.end_poll();
        self.counters.metrics().indirect_probes = self.detector.indirect_probes();
        if self.known.len() < before {
            change = Change::Significant;
        }
        if self.counters.has_updates.swap(false, Relaxed) || change == Change::Significant {
            self.detector.pace.wake();
        }

        self.counters
            .handshakes_to_skip
            .store(self.detector.pace.handshakes_to_skip(), Relaxed);
        self.counters
            .unseen_dead_nodes
            .send_replace(self.unseen_dead_nodes.poll(chitchat));
        self.counters
            .dead
            .send_replace(chitchat.dead_nodes().cloned().collect());
        change
    }

    /// Returns all peers that have not left, sorted by ID.
    pub fn peers(&self) -> Vec<Peer> {
        let staying = self.known.iter().filter(|(_, known)| !known.left);
        staying
            .map(|(node, known)| Peer {
                alive: self.detector.is_alive(node),
                ..known.peer.clone()
            })
            .collect()
    }

    /// Handles a probe message from another node.
    pub fn receive(&mut self, received: Received) -> Change {
        if self.detector.receive(received) {
            Change::Significant
        } else {
            Change::None
        }
    }

    fn poll_peer(&mut self, node: &NodeId, id: &ChitchatId, state: &NodeState) -> Change {
        let mut change = Change::None;
        if self.known.get(node).is_none_or(|known| known.id != *id) {
            change = Change::Significant;
            self.known
                .insert(node.clone(), ParsedPeer::new(node.clone(), id.clone()));
        }

        let Some(known) = self.known.get_mut(node) else {
            return change;
        };
        known.seen_at = self.polls;

        let version = (state.last_gc_version(), state.max_version());
        if known.version != version {
            known.version = version;
            known.changed_at = self.polls;
            change = change.max(known.read(node, state, &self.counters));
        }

        if known.peer.load.is_none() || self.polls - known.changed_at < STALE_REPORT_POLLS {
            known.heartbeat = state.heartbeat().into();
        }
        let latest = PeerHeartbeat {
            generation: id.generation_id,
            address: id.gossip_advertise_addr,
            heartbeat: known.heartbeat,
            left: known.left,
        };
        if self.detector.observe(node, latest) {
            Change::Significant
        } else {
            change
        }
    }

    /// Detects that peers know a higher generation (a later start time) of this node, which makes
    /// them reject this node's messages.
    ///
    /// If that generation has a different address, another machine uses the same node ID. If it has
    /// the same address, it was this agent before its clock was set back or its state directory was
    /// lost. The agent must then restart.
    fn check_my_generation(&mut self, mine: &ChitchatId, heartbeat: u64, me: &ChitchatId) {
        if mine.generation_id <= me.generation_id {
            return;
        }
        if mine.gossip_advertise_addr != me.gossip_advertise_addr {
            if !std::mem::replace(&mut self.warned_of_clock, true) {
                tracing::error!(
                    node = %me.node_id,
                    address = %mine.gossip_advertise_addr,
                    "other nodes ignore this agent because they know a newer run with the same \
                     node ID; if another machine has this ID, give each a unique ID; if this \
                     machine changed its address and its clock was set back, correct the clock \
                     and restart the agent"
                );
            }
            return;
        }

        let now = (mine.generation_id, heartbeat);
        match self.later {
            Some((seen, since)) if seen == now => {
                if self.polls - since >= RUN_ENDED_POLLS {
                    // Only the first call sets the value.
                    _ = self.counters.later_start.set(mine.generation_id);
                }
            }
            Some((seen, _)) if seen > now => {}
            _ => self.later = Some((now, self.polls)),
        }
    }
}

impl ParsedPeer {
    fn new(node: NodeId, id: ChitchatId) -> Self {
        let (versions, controls, shards) = Default::default();
        Self {
            id,
            seen_at: 0,
            version: (0, 0),
            changed_at: 0,
            heartbeat: 0,
            left: false,
            versions,
            peer: Peer::silent(node),
            controls,
            shards,
        }
    }

    fn read(&mut self, node: &NodeId, state: &NodeState, counters: &GossipCounters) -> Change {
        let mut reading = Reading {
            node,
            state,
            versions: &mut self.versions,
            counters,
        };
        let peer = &mut self.peer;
        let mut significant =
            std::mem::replace(&mut self.left, state.contains_key(LEFT)) != self.left;
        significant |= reading.update(FACTS, &mut peer.facts);
        significant |= reading.update(DRAIN, &mut peer.drain);
        significant |= reading.update(MOVES, &mut peer.moves);
        significant |= reading.update(TERMS, &mut peer.terms);
        significant |= reading.update(PLAN, &mut peer.plan);
        significant |= reading.update(CAMERAS, &mut peer.cameras);
        significant |= reading.update(SETTINGS, &mut peer.settings);

        if reading.update(CONTROLS, &mut self.controls) {
            peer.controls = self.controls.clone().unwrap_or_default();
            significant = true;
        }

        let mut streams_changed = false;
        for (shard, key) in self.shards.iter_mut().zip(STREAMS) {
            streams_changed |= reading.update(key, shard);
        }

        if streams_changed {
            let before = std::mem::replace(
                &mut peer.streams,
                self.shards.iter().flatten().flatten().cloned().collect(),
            );
            significant |= !before
                .iter()
                .map(without_rate)
                .eq(peer.streams.iter().map(without_rate));
        }

        let status =
            |load: &Option<LoadReport>| load.as_ref().map(|load| (load.state, load.server.clone()));
        let before = status(&peer.load);
        let metrics_changed =
            reading.update(LOAD, &mut peer.load) | reading.update(DECISIONS, &mut peer.decisions);
        if significant || before != status(&peer.load) {
            Change::Significant
        } else if metrics_changed || streams_changed {
            Change::Metrics
        } else {
            Change::None
        }
    }
}

/// Removes the bitrate from a stream report before reports are compared, because in any fleet some
/// camera's bitrate is always changing. Also returns whether the report had a bitrate.
fn without_rate(stream: &StreamReport) -> (StreamReport, bool) {
    (
        StreamReport {
            bitrate: None,
            ..stream.clone()
        },
        stream.bitrate.is_some(),
    )
}

impl Reading<'_> {
    /// Parses the value of `key` into `known` if its version has changed. Returns true if the
    /// version changed, unless the value was absent before and is still absent.
    fn update<T: DeserializeOwned>(&mut self, key: &'static str, known: &mut Option<T>) -> bool {
        // A deleted key keeps its version until it is garbage-collected, and then has version 0.
        let found = self.state.get_versioned(key);
        let version = found.map_or(0, |value| value.version);
        if std::mem::replace(self.versions.entry(key).or_default(), version) == version {
            return false;
        }

        let unreadable = |error: &serde_json::Error| {
            self.counters.metrics().unreadable_values += 1;
            tracing::debug!(node = %self.node, key, %error, "cannot parse a peer's report");
        };
        let found = found.filter(|value| !value.is_deleted());
        let new = found.and_then(|value| {
            serde_json::from_str(&value.value)
                .inspect_err(unreadable)
                .ok()
        });
        std::mem::replace(known, new).is_some() || known.is_some()
    }
}

#[cfg(test)]
#[path = "tests/peers.rs"]
mod tests;
