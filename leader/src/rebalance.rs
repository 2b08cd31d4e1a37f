//! Decides which clients a node above its capacity hands to which other nodes, and whether it
//! takes new ones. Each node decides for itself, so this needs neither an orchestrator nor Redis.
//!
//! Load moves only from above a capacity to below one. Every move therefore reduces the fleet's
//! excess, and a fleet within its capacity makes no moves, however uneven it is. If each node is
//! full by a different measure, two nodes exchange cameras ([`Usage::can_exchange`]).

mod usage;

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_wire::{Amounts, Mono, NodeId, Resource};

pub use self::usage::Usage;
use self::usage::{RATE_FILL, TOLERANCE};
use crate::tracking::{is_due, present_since};

pub const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// The number of clients that one node may have on the move.
pub const MAX_MOVING: usize = 16;
/// How long a clear overload must last, and how long a new node must have been in service.
pub const SHORT_DELAY: Duration = Duration::from_secs(5);
/// How long a slight overload or a high CPU usage must last. Both often end without any move.
const LONG_DELAY: Duration = Duration::from_secs(30);
/// A client that is still here after this time has failed to move.
pub const MOVE_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_secs(300);
/// How long a move may take to show in the load reports.
const REPORT_DELAY: Duration = Duration::from_secs(10);
/// Two nodes that fill up together learn of each other within this time.
const CLOSING_DELAY: Duration = Duration::from_secs(2);

/// A client that can move without noticing.
#[derive(Debug, Clone)]
pub struct Client<K> {
    pub key: K,
    pub load: Amounts,
    /// The number of connections that must be opened for the move.
    pub cost: usize,
    /// Whether it must go to the same node as the other such clients of its round.
    pub moves_in_group: bool,
    /// Whether it may go to a full node in an exchange. That needs a known bitrate, and a client
    /// that follows the chosen destination even if the node takes no new clients.
    pub is_exchangeable: bool,
}

/// Whether load balancers should send new clients to a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Admission {
    #[default]
    Open,
    /// Another node seems to have room, but it may be about to report the same of this one.
    LastChoice,
    Closed,
}

#[derive(Debug)]
pub struct Rebalancer<K> {
    over_since: BTreeMap<Resource, Mono>,
    far_over_since: BTreeMap<Resource, Mono>,
    /// The resources for which load is handed over, until they are within their capacity.
    overloads: Vec<Resource>,
    closing_since: Option<Mono>,
    serving_since: BTreeMap<NodeId, Mono>,
    /// When and where each client was sent.
    sent: BTreeMap<K, (Mono, NodeId)>,
    /// What each destination should carry after the recent moves.
    expected: BTreeMap<NodeId, (Mono, Amounts)>,
    last_round: Option<Mono>,
}

impl<K> Default for Rebalancer<K> {
    fn default() -> Self {
        Self {
            over_since: BTreeMap::new(),
            far_over_since: BTreeMap::new(),
            overloads: Vec::new(),
            closing_since: None,
            serving_since: BTreeMap::new(),
            sent: BTreeMap::new(),
            expected: BTreeMap::new(),
            last_round: None,
        }
    }
}

impl<K: Ord + Clone> Rebalancer<K> {
    /// Follows this node's load. `others` are the nodes of its role that are in service.
    pub fn observe(&mut self, now: Mono, own: &Usage, others: &[Usage]) -> Admission {
        let above = |share| {
            Resource::ALL
                .into_iter()
                .filter(move |it| own.share(*it) > share)
        };
        let far_over = above(1.0 + TOLERANCE).filter(|it| *it != Resource::Cpu);
        self.over_since = present_since(&self.over_since, now, above(1.0));
        self.far_over_since = present_since(&self.far_over_since, now, far_over);
        self.serving_since = present_since(
            &self.serving_since,
            now,
            others.iter().map(|it| it.node.clone()),
        );

        let has_lasted =
            |since: Option<&Mono>, delay| since.is_some_and(|since| now.since(*since) >= delay);
        self.overloads = Vec::from_iter(above(1.0).filter(|it| {
            self.overloads.contains(it)
                || has_lasted(self.far_over_since.get(it), SHORT_DELAY)
                || has_lasted(self.over_since.get(it), LONG_DELAY)
        }));
        if self.over_since.is_empty() {
            self.sent.retain(|_, (at, _)| now.since(*at) < MOVE_TIMEOUT);
        }

        // No node is better than the emptiest one with a free CPU, so one always stays open.
        let is_better = |other: &Usage| match own.fullness() {
            full if full >= 1.0 => other.fullness() < (full - TOLERANCE).max(1.0),
            _ => {
                self.overloads.contains(&Resource::Cpu)
                    && other.fullness() < 1.0
                    && other.share(Resource::Cpu) < RATE_FILL
            }
        };
        self.closing_since = others
            .iter()
            .any(is_better)
            .then(|| self.closing_since.unwrap_or(now));
        match self.closing_since {
            None => Admission::Open,
            Some(since) if now.since(since) < CLOSING_DELAY => Admission::LastChoice,
            Some(_) => Admission::Closed,
        }
    }

    /// Returns each lasting overload with its start.
    pub fn overloads(&self) -> impl Iterator<Item = (Resource, Mono)> {
        self.overloads.iter().map(|it| (*it, self.over_since[it]))
    }

    /// Returns the resource to free, if it is time to call [`Self::plan`].
    pub fn begin_round(&mut self, now: Mono) -> Option<Resource> {
        self.expected
            .retain(|_, (at, _)| now.since(*at) < REPORT_DELAY);
        // Unlike the number of clients, a measured rate does not show a move immediately.
        let is_measured =
            |cause: &&Resource| **cause == Resource::Clients || self.expected.is_empty();
        let cause = *self.overloads.iter().find(is_measured)?;
        is_due(&mut self.last_round, now, ROUND_INTERVAL).then_some(cause)
    }

    /// Chooses the next moves. `clients` must include those that were sent but still count in `own`.
    pub fn plan(
        &mut self,
        now: Mono,
        cause: Resource,
        own: &Usage,
        mut others: Vec<Usage>,
        mut clients: Vec<Client<K>>,
    ) -> Vec<(K, NodeId)> {
        // Overloaded nodes do not coordinate. Each claims room in proportion to its excess.
        let rivals: f64 = others.iter().map(|other| other.excess(cause)).sum();
        let claim = 1.0 + rivals / own.excess(cause);

        self.sent.retain(|key, (at, _)| {
            let has_stayed = clients.iter().any(|client| client.key == *key);
            now.since(*at)
                < if has_stayed {
                    RETRY_DELAY
                } else {
                    MOVE_TIMEOUT + REPORT_DELAY
                }
        });
        let mut remaining = own.clone();
        let mut moving = 0;
        let mut failures = BTreeMap::<NodeId, usize>::new();
        for client in clients.extract_if(.., |client| self.sent.contains_key(&client.key)) {
            let (at, to) = &self.sent[&client.key];
            if now.since(*at) < MOVE_TIMEOUT {
                remaining.load.add_scaled(client.load, -1.0);
                moving += 1;
                self.expected
                    .entry(to.clone())
                    .and_modify(|(at, _)| *at = now);
            } else {
                *failures.entry(to.clone()).or_default() += 1;
            }
        }
        self.adjust_destinations(now, &mut others);

        let excess = remaining.excess(cause);
        let gain = |client: &Client<K>| client.load[cause].min(excess) / client.cost as f64;
        clients.retain(|client| gain(client) > 0.0);
        clients.sort_by(|a, b| gain(b).total_cmp(&gain(a)));

        let mut moves = Vec::new();
        let mut of_group = None;
        for client in clients {
            if remaining.share(cause) <= 1.0 || moving + moves.len() >= MAX_MOVING {
                break;
            }
            let has_room = |other: &Usage| other.has_room(client.load, own, cause);
            let is_exchange = client.is_exchangeable && !others.iter().any(has_room);
            let destinations = others.iter_mut().filter(|other| {
                (has_room(other) || is_exchange && other.can_exchange(client.load, own, cause))
                    && !(client.moves_in_group
                        && of_group.as_ref().is_some_and(|node| *node != other.node))
            });
            let Some(to) = destinations.min_by(|a, b| {
                failures
                    .get(&a.node)
                    .cmp(&failures.get(&b.node))
                    .then(a.share(cause).total_cmp(&b.share(cause)))
            }) else {
                continue;
            };

            if client.moves_in_group {
                of_group = Some(to.node.clone());
            }
            to.load.add_scaled(client.load, claim);
            remaining.load.add_scaled(client.load, -1.0);
            self.expected.insert(to.node.clone(), (now, to.load));
            self.sent.insert(client.key.clone(), (now, to.node.clone()));
            moves.push((client.key, to.node.clone()));
        }
        moves
    }

    /// Leaves out new nodes, and adds the moves that the others may not have reported yet.
    fn adjust_destinations(&self, now: Mono, others: &mut Vec<Usage>) {
        others.retain(|other| {
            self.serving_since
                .get(&other.node)
                .is_some_and(|since| now.since(*since) >= SHORT_DELAY)
        });
        for other in others {
            if let Some((_, expected)) = self.expected.get(&other.node) {
                other.load = Amounts(Resource::ALL.map(|it| other.load[it].max(expected[it])));
            }
        }
    }
}

#[cfg(test)]
mod tests;
