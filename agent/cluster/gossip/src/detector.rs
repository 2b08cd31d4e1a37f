//! The failure detector, which probes peers whose heartbeat has stopped. It does no I/O and keeps
//! one [`Silence`] state machine per peer.
//!
//! The caller polls ten times a second with each peer's newest heartbeat, passes in received
//! probes, and sends the probes that the detector returns.
//!
//! A peer's silence is measured in polls and not in elapsed time. Otherwise, if this process were
//! paused, every peer would appear to have failed. For the same reason, a poll that runs late does
//! not add to the silence, because responses may still be queued inside this process.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use mtxfleet_leader::random::Random;
use mtxfleet_wire::NodeId;

use super::pace::Pace;
use super::probe::{NodeRun, Nonce, Probe, Received};
use super::silence::{ProbeAction, Silence};

/// The interval at which peers' heartbeats are polled.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A node is probed after this many gossip rounds without a heartbeat.
const QUIET_ROUNDS: u32 = 2;
/// A poll is late if it comes this long after the previous one.
const LATE: Duration = Duration::from_millis(250);
/// Late polls normally do not add to a peer's silence. If every poll is late, one in this many
/// still does, so that failures are still detected.
const LATE_POLLS_PER_COUNT: u32 = 3;
/// The maximum number of peers that are asked to probe an unresponsive node, or are notified about
/// it. At 25 % packet loss, the chance of losing all of these messages is negligible.
const MAX_HELPERS: usize = 32;
/// The number of peers that are asked to recheck a node that has been unresponsive for a while.
const RECHECK_HELPERS: usize = 3;
/// The detector is *strained* if more than this many peers, and more than a quarter of all peers,
/// are unresponsive at once.
///
/// A partition or an overload is then more likely than that many crashes. While strained, the
/// detector counts polls at a quarter of the rate, asks only a few peers to probe on its behalf,
/// and ignores their failure reports. This keeps probes from adding to the overload.
const STRAIN_THRESHOLD: usize = 2;
const STRAINED_PACE: Duration = Duration::from_millis(400);
/// The maximum number of nodes probed on behalf of other peers between two polls.
const MAX_RELAYED_PROBES: usize = 16;
/// The maximum number of probes sent between two polls. If every peer seems unresponsive, more
/// probes would not help.
const MAX_TO_SEND: usize = 512;

/// A peer's gossiped heartbeat at the time of a poll, with the generation (start time) of the
/// process that sent it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerHeartbeat {
    pub generation: u64,
    pub address: SocketAddr,
    pub heartbeat: u64,
    /// Whether the peer has announced that it left permanently. It is then no longer probed.
    pub left: bool,
}

struct Watched {
    latest: PeerHeartbeat,
    silence: Silence<SocketAddr>,
    /// The nonce of the probes that were sent since the peer stopped responding, or 0 if none were
    /// sent.
    nonce: Nonce,
    last_poll: u64,
}

impl Watched {
    const fn is_live(&self) -> bool {
        self.silence.alive() && !self.latest.left
    }
}

pub struct Detector {
    me: NodeRun,
    quiet_at: u32,
    pub pace: Pace,
    /// The one peer that this node keeps pinging in idle mode, in which a large fleet skips most
    /// gossip rounds.
    next: Option<NodeId>,
    /// Generates nonces. It has a random seed, so that an outsider cannot predict them.
    random: Random,
    watched: BTreeMap<NodeId, Watched>,
    polls: u64,
    /// The number of consecutive polls of the failure detector that ran later than scheduled.
    late: u32,
    since_counted: Duration,
    counts: bool,
    is_strained: bool,
    relayed_probes: usize,
    indirect_probes: u64,
    acts: Vec<(NodeId, ProbeAction)>,
    to_send: Vec<(SocketAddr, Probe)>,
}

/// Returns the number of polls without a heartbeat after which a node is probed. `round` is the
/// time between heartbeats.
pub fn quiet_polls(round: Duration) -> u32 {
    ((round * QUIET_ROUNDS)
        .as_millis()
        .div_ceil(POLL_INTERVAL.as_millis()) as u32)
        .max(2)
}

impl Detector {
    /// Creates a detector. `round` is the time between heartbeats, and `random` seeds the nonces
    /// that responses must echo.
    pub fn new(me: NodeRun, round: Duration, random: u64) -> Self {
        Self {
            me,
            quiet_at: quiet_polls(round),
            pace: Pace::new(quiet_polls(round)),
            next: None,
            random: Random::new(random),
            watched: BTreeMap::new(),
            polls: 0,
            late: 0,
            since_counted: Duration::ZERO,
            counts: true,
            is_strained: false,
            relayed_probes: 0,
            indirect_probes: 0,
            acts: Vec::new(),
            to_send: Vec::new(),
        }
    }

    /// Starts a poll. `since_last` is the time since the previous poll.
    pub fn begin_poll(&mut self, since_last: Duration) {
        self.polls += 1;
        self.relayed_probes = 0;
        let asked = self
            .watched
            .values()
            .filter(|watched| watched.silence.is_asked() && !watched.latest.left)
            .count();
        self.is_strained = asked > STRAIN_THRESHOLD.max(self.watched.len() / 4);
        self.late = if since_last > LATE { self.late + 1 } else { 0 };
        self.since_counted += since_last;

        let is_late = !self.late.is_multiple_of(LATE_POLLS_PER_COUNT);
        // While many peers are unresponsive at once (`is_strained`), only about one poll in four
        // counts towards their timeouts. Choose that poll by elapsed time. With a fixed cycle, the
        // chosen poll could be a late one every time, and late polls do not count.
        self.counts = !is_late && (!self.is_strained || self.since_counted >= STRAINED_PACE);
        if self.counts {
            self.since_counted = Duration::ZERO;
        }

        // If this process has stalled, it may have missed a request to probe a peer. Leave the idle
        // mode, in which most gossip rounds are skipped.
        if self.late > 0 || self.has_recent_failure() {
            self.pace.wake();
        }

        let live = || {
            self.watched
                .iter()
                .filter(|(_, watched)| watched.is_live())
                .map(|(node, _)| node)
        };
        self.pace.poll(live().count());
        self.next = live()
            .find(|node| **node > self.me.node)
            .or_else(|| live().next())
            .cloned();
    }

    /// Records one peer's state in the current poll. Returns true if the peer's liveness changed.
    pub fn observe(&mut self, node: &NodeId, latest: PeerHeartbeat) -> bool {
        let is_same = |known: &PeerHeartbeat| {
            known.generation == latest.generation && known.address == latest.address
        };
        if !self
            .watched
            .get(node)
            .is_some_and(|watched| is_same(&watched.latest))
        {
            let mut silence = Silence::new(self.quiet_at);
            let old = self.watched.remove(node);
            // A higher generation means that the peer has restarted, which is a sign of life.
            if old
                .as_ref()
                .is_some_and(|old| latest.generation > old.latest.generation)
            {
                silence.heartbeat();
            }

            let changed = old.is_some_and(|old| old.silence.alive()) != silence.alive();
            self.watched.insert(
                node.clone(),
                Watched {
                    latest,
                    silence,
                    nonce: 0,
                    last_poll: self.polls,
                },
            );
            return changed;
        }

        let Some(watched) = self.watched.get_mut(node) else {
            return false;
        };
        let was = watched.silence.alive();
        let has_risen = latest.heartbeat > watched.latest.heartbeat;
        watched.latest = latest;
        watched.last_poll = self.polls;

        let is_next = self.next.as_ref() == Some(node);
        let act = if !has_risen {
            watched
                .silence
                .poll(self.counts, self.pace.is_idle() && !is_next)
        } else if self.pace.are_heartbeats_old() && (is_next || watched.silence.is_in_question()) {
            watched.silence.old_heartbeat(self.counts)
        } else {
            watched.silence.heartbeat()
        };
        self.acts
            .extend(act.filter(|_| !latest.left).map(|act| (node.clone(), act)));
        watched.silence.alive() != was
    }

    /// Ends the poll. Peers that were not observed are forgotten, and the due probes are queued.
    pub fn end_poll(&mut self) {
        let last_poll = self.polls;
        self.watched
            .retain(|_, watched| watched.last_poll == last_poll);
        for (node, act) in std::mem::take(&mut self.acts) {
            self.act(&node, act);
        }
    }

    pub fn is_alive(&self, node: &NodeId) -> bool {
        self.watched
            .get(node)
            .is_some_and(|watched| watched.silence.alive())
    }

    /// Whether a peer became unresponsive so recently that other nodes are still waiting to confirm
    /// its death.
    pub fn has_recent_failure(&self) -> bool {
        self.watched
            .values()
            .any(|watched| watched.silence.is_recently_silent() && !watched.latest.left)
    }

    /// Returns how often this node asked its peers to probe a node that did not respond directly.
    pub const fn indirect_probes(&self) -> u64 {
        self.indirect_probes
    }

    /// Removes and returns the queued probes, each with its destination.
    pub fn take_probes(&mut self) -> std::vec::Drain<'_, (SocketAddr, Probe)> {
        self.to_send.drain(..)
    }

    /// Handles a probe message from another node. Returns true if it changed a peer's liveness.
    pub fn receive(&mut self, received: Received) -> bool {
        let Received { from, probe } = received;
        match probe {
            Probe::Ping { .. } => false,
            Probe::Pong { nonce } => self.on_ack(&from.node, nonce, Some(from.generation)),
            Probe::IndirectAck { nonce, node } => self.on_ack(&node, nonce, None),
            Probe::PingRequest { nonce, about } if about.node == self.me.node => {
                if about.generation == self.me.generation {
                    self.to_send.push((
                        from.address,
                        Probe::IndirectAck {
                            nonce,
                            node: about.node,
                        },
                    ));
                }
                false
            }
            Probe::PingRequest { nonce, about } => {
                self.on_probe_request(from.address, nonce, &about);
                false
            }
            Probe::Silent { about } => self.on_failure_report(&about),
        }
    }

    fn on_ack(&mut self, node: &NodeId, nonce: Nonce, generation: Option<u64>) -> bool {
        let Some(watched) = self.watched.get_mut(node) else {
            return false;
        };
        if watched.nonce != nonce
            || generation.is_some_and(|generation| generation != watched.latest.generation)
        {
            return false;
        }

        let was = watched.silence.alive();
        watched.nonce = 0;
        let askers = watched.silence.on_ack();
        let changed = watched.silence.alive() != was;
        let ack = |(asker, nonce)| {
            (
                asker,
                Probe::IndirectAck {
                    nonce,
                    node: node.clone(),
                },
            )
        };

        self.to_send.extend(askers.into_iter().map(ack));
        changed
    }

    /// Returns the tracked state of the peer that a probe refers to, or `None` if this node does
    /// not track that peer with that generation (start time).
    fn about(&mut self, about: &NodeRun) -> Option<&mut Watched> {
        let watched = self.watched.get_mut(&about.node)?;
        (watched.latest.generation == about.generation && !watched.latest.left).then_some(watched)
    }

    fn on_probe_request(&mut self, asker: SocketAddr, nonce: Nonce, about: &NodeRun) {
        if self.relayed_probes >= MAX_RELAYED_PROBES {
            return;
        }
        let Some(watched) = self.about(about) else {
            return;
        };

        let ask = watched.silence.on_probe_request(asker, nonce);
        if watched.is_live() {
            self.pace.on_suspicion();
        }
        self.relayed_probes += 1;
        if ask {
            self.ping(&about.node);
        }
    }

    fn on_failure_report(&mut self, about: &NodeRun) -> bool {
        let believed = !self.is_strained;
        let Some(watched) = self.about(about) else {
            return false;
        };

        let was = watched.silence.alive();
        let ask = watched.silence.on_failure_report(believed);
        let changed = watched.silence.alive() != was;
        if ask {
            self.ping(&about.node);
        }
        changed
    }

    fn act(&mut self, node: &NodeId, act: ProbeAction) {
        match act {
            ProbeAction::Ping => self.ping(node),
            ProbeAction::AskHelpers => {
                self.indirect_probes += 1;
                self.pace.on_suspicion();
                self.ping(node);
                let limit = if self.is_strained {
                    RECHECK_HELPERS
                } else {
                    MAX_HELPERS
                };
                self.send_to_peers(node, limit, |nonce, about| Probe::PingRequest {
                    nonce,
                    about,
                });
            }
            ProbeAction::Recheck => {
                self.ping(node);
                self.send_to_peers(node, RECHECK_HELPERS, |nonce, about| Probe::PingRequest {
                    nonce,
                    about,
                });
            }
            ProbeAction::ReportFailure if self.is_strained => {}
            ProbeAction::ReportFailure => {
                self.send_to_peers(node, MAX_HELPERS, |_, about| Probe::Silent { about })
            }
        }
    }

    fn ping(&mut self, node: &NodeId) {
        let Some(watched) = self.watched.get_mut(node) else {
            return;
        };
        if watched.nonce == 0 {
            watched.nonce = self.random.next().max(1);
        }

        let ping = Probe::Ping {
            nonce: watched.nonce,
            node: node.clone(),
        };
        self.to_send.push((watched.latest.address, ping));
    }

    /// Sends a message about `node` to up to `limit` other live peers, starting at a random peer.
    fn send_to_peers(
        &mut self,
        node: &NodeId,
        limit: usize,
        probe: impl Fn(Nonce, NodeRun) -> Probe,
    ) {
        let Some(watched) = self.watched.get(node) else {
            return;
        };
        let nonce = watched.nonce;
        let about = NodeRun {
            node: node.clone(),
            generation: watched.latest.generation,
        };
        let others: Vec<SocketAddr> = self
            .watched
            .iter()
            .filter(|(other, watched)| *other != node && watched.is_live())
            .map(|(_, watched)| watched.latest.address)
            .collect();
        let start = self.random.next() as usize % others.len().max(1);

        for address in others
            .iter()
            .cycle()
            .skip(start)
            .take(limit.min(others.len()))
        {
            if self.to_send.len() >= MAX_TO_SEND {
                break;
            }
            self.to_send.push((*address, probe(nonce, about.clone())));
        }
    }
}

#[cfg(test)]
#[path = "tests/detector.rs"]
mod tests;
