//! Hands load to other nodes while this node is above its capacity. The crate `leader` chooses the
//! moves, and each kind of client then moves as it does in a drain.
//!
//! | Client | How it learns of the move |
//! |---|---|
//! | Held camera | Its balancer finds it in this node's load report (`cameras/held.rs`). |
//! | Pulled camera | The ingestion nodes gossip an exception to the placement (`cameras/reassigned.rs`). |
//! | Worker | It receives a drain notice (`rebalancing/readers.rs`). |
//! | Web player | It finds itself in the response to `/mtxfleet/leaving`. |

mod readers;

use std::time::Duration;

use mtxfleet_leader::Member;
use mtxfleet_leader::rebalance::{Admission, Client, Rebalancer, Usage};
use mtxfleet_wire::{
    LegId, Liveness, NodeId, NodeState, ProblemReport, Rebalanced, Resource, Role, StreamName,
};

use crate::View;
use crate::cameras::Cameras;
use crate::outbox::Outbox;
use crate::problems::kinds;

const REPORTED_AFTER: Duration = Duration::from_secs(60);
/// Other programs often keep the CPU busy for minutes. A node that has handed over load also takes
/// none from a busy CPU for this long, because one client can be the cause.
const CPU_PERIOD: Duration = Duration::from_secs(600);
/// Moves that follow each other within this time are one entry of the history.
const SERIES_GAP: Duration = Duration::from_secs(30);
const HISTORY_TIME: Duration = Duration::from_secs(3_600);
const MAX_HISTORY: usize = 3;
const MAX_NAMED_NODES: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Movable {
    Held(StreamName),
    Pulled(StreamName),
    Worker(LegId),
    Player(u32),
}

#[derive(Debug, Default)]
pub struct Rebalancing {
    planner: Rebalancer<Movable>,
    pub admission: Admission,
    pub readers: readers::ReaderMoves,
    pub history: Vec<Rebalanced>,
    pub problem: Option<ProblemReport>,
}

impl Rebalancing {
    pub(crate) fn step(
        &mut self,
        view: View<'_>,
        is_paused: bool,
        cameras: &mut Cameras,
        out: &mut Outbox,
    ) {
        let now = view.now.mono;
        self.readers.step(view, out);
        self.history
            .retain(|entry| view.now.wall.since(entry.at) < HISTORY_TIME);
        let usage = |member: &Member| {
            Usage::from_report(
                &member.peer.node,
                view.role(),
                member.peer.load.as_ref()?,
                view.settings.capacities,
            )
        };
        if view.state != NodeState::Active {
            (self.planner, self.admission, self.problem) = Default::default();
            return;
        }
        // An overloaded MediaMTX misses samples, which must not restart the delays.
        let Some(mut own) = usage(view.fleet.me()) else {
            self.admission = self.admission.min(Admission::LastChoice);
            return;
        };

        let serving = view
            .fleet
            .others_serving(view.role())
            .filter(|member| takes_clients(view, member));
        let mut others = Vec::from_iter(serving.filter_map(usage));
        let admission = self.planner.observe(now, &own, &others);
        self.admission = if view.settings.rebalances {
            admission
        } else {
            Admission::Open
        };

        let obstacle = obstacle(view, is_paused);
        self.problem = self.find_problem(view, &own, &others, obstacle);
        if obstacle.is_some() || self.readers.workers.is_some() {
            return;
        }
        let Some(cause) = self.planner.begin_round(now) else {
            return;
        };

        let why = own.describe(view.role(), cause);
        let mut clients = match view.role() {
            Role::Ingestion => cameras.movable(view),
            Role::Distribution => readers::movable(view),
        };
        if view.role() == Role::Ingestion {
            let owned = view.server.streams.iter().filter(|it| it.owned);
            let averaged: u64 = owned.filter_map(|it| it.bitrate).map(|it| it.0).sum();
            catch_up_rates(own.load[Resource::Inbound] / averaged as f64, &mut clients);
        }
        if cause == Resource::Cpu {
            share_cpu(&own, &mut clients);
            others.retain(|other| !has_handed_over(view, &other.node));
        }
        cameras.anticipate_placement(view, &mut own, &mut others);

        let moves = self.planner.plan(now, cause, &own, others, clients);
        self.record(view, why, &moves);
        for (client, to) in moves {
            match client {
                Movable::Held(stream) => cameras.held.send(now, stream, to),
                Movable::Pulled(stream) => cameras.reassigned.send(now, stream, to),
                Movable::Worker(leg) => self.readers.send_worker(view, leg, to),
                Movable::Player(name) => self.readers.send_player(now, name),
            }
        }
        self.readers.step(view, out);
    }

    fn record(&mut self, view: View<'_>, why: String, moves: &[(Movable, NodeId)]) {
        if moves.is_empty() {
            return;
        }
        tracing::info!(
            clients = moves.len(),
            why,
            "moving clients to nodes that have room"
        );
        let at = view.now.wall;
        let mut entry = self
            .history
            .pop_if(|last| at.since(last.at) < SERIES_GAP)
            .unwrap_or(Rebalanced {
                at,
                clients: 0,
                to: [].into(),
                why,
            });
        entry.at = at;
        entry.clients += moves.len() as u32;
        entry.to.extend(moves.iter().map(|(_, to)| to.clone()));
        entry.to = entry.to.into_iter().take(MAX_NAMED_NODES).collect();
        self.history.push(entry);
        self.history
            .drain(..self.history.len().saturating_sub(MAX_HISTORY));
    }

    fn find_problem(
        &self,
        view: View<'_>,
        own: &Usage,
        others: &[Usage],
        obstacle: Option<&str>,
    ) -> Option<ProblemReport> {
        let (cause, _) = self.planner.overloads().find(|(resource, since)| {
            view.now.mono.since(*since)
                >= if *resource == Resource::Cpu {
                    CPU_PERIOD
                } else {
                    REPORTED_AFTER
                }
        })?;
        let mut one_client = mtxfleet_wire::Amounts::default();
        one_client.add_scaled(own.load, 1.0 / own.load[Resource::Clients].max(1.0));
        let takes_one = |other: &Usage| {
            other.has_room(one_client, own, cause)
                || view.role() == Role::Ingestion && other.can_exchange(one_client, own, cause)
        };
        let reason = match obstacle {
            _ if !others.iter().any(takes_one) => "no other node has room",
            Some(obstacle) => obstacle,
            None if self
                .history
                .last()
                .is_some_and(|last| view.now.wall.since(last.at) < SERIES_GAP) =>
            {
                "clients are being moved"
            }
            None => "its clients cannot move without a disconnect",
        };
        Some(kinds::NODE_OVERLOADED.found(
            &own.node,
            format!("{}; {reason}", own.describe(view.role(), cause)),
        ))
    }
}

/// Returns why no move may start now.
fn obstacle(view: View<'_>, is_paused: bool) -> Option<&'static str> {
    let others = || view.fleet.others();
    // To the majority, a lasting partition looks like a crash. Moves are needed most after a crash,
    // so only the minority keeps waiting.
    let is_partitioned = others()
        .any(|it| it.liveness == Liveness::Suspect && it.is_in(NodeState::Active))
        || others().filter(|it| it.is_missed()).count() >= view.fleet.everyone_alive().count();
    let reasons = [
        (!view.settings.rebalances, "node.rebalance is off"),
        (is_paused, "moves wait for `mtxfleet resume`"),
        (
            is_partitioned,
            "moves wait for nodes that are not responding",
        ),
        (
            others().any(|it| it.is_alive() && it.is_in(NodeState::Draining)),
            "moves wait for the end of a drain",
        ),
    ];
    reasons
        .into_iter()
        .find_map(|(applies, reason)| applies.then_some(reason))
}

/// A full node must not refuse clients in favour of one to which balancers send none.
fn takes_clients(view: View<'_>, member: &Member) -> bool {
    let balancers = |member: &Member| member.peer.load.as_ref()?.balancers;
    let is_polled = balancers(member) != Some(0) || balancers(view.fleet.me()) == Some(0);
    let has_settings = member.peer.settings.as_ref().is_none_or(|it| !it.waits);
    member.is_fresh(view.now.mono)
        && is_polled
        && has_settings
        && member.peer.load.as_ref().is_some_and(|load| {
            !load.leaves
                && load
                    .disk_free
                    .is_none_or(|free| free >= view.settings.min_disk_free)
        })
}

/// A stream's bitrate is an average, which lags behind a rise in the node's measured total by
/// `factor`. Without this correction, too many cameras would move.
fn catch_up_rates(factor: f64, clients: &mut [Client<Movable>]) {
    if factor.is_finite() && factor > 1.0 {
        for client in clients {
            client.load[Resource::Inbound] *= factor;
            client.load[Resource::Outbound] *= factor;
        }
    }
}

/// Attributes an equal part of the CPU usage to each client.
fn share_cpu(own: &Usage, clients: &mut [Client<Movable>]) {
    for client in clients {
        client.load[Resource::Cpu] = own.load[Resource::Cpu] / own.load[Resource::Clients].max(1.0);
    }
}

fn has_handed_over(view: View<'_>, node: &NodeId) -> bool {
    let age = || {
        let load = view.fleet.get(node)?.peer.load.as_ref()?;
        Some(
            load.sampled
                .since(load.rebalancing.as_ref()?.history.last()?.at),
        )
    };
    age().is_some_and(|age| age < CPU_PERIOD)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_follow_only_a_measurable_rise() {
        for (factor, expected) in [(2.0, 8), (0.5, 4), (f64::INFINITY, 4), (f64::NAN, 4)] {
            let mut clients = [Client {
                key: Movable::Player(1),
                load: Default::default(),
                cost: 1,
                moves_in_group: false,
                is_exchangeable: false,
            }];
            clients[0].load[Resource::Inbound] = 4.0;
            catch_up_rates(factor, &mut clients);
            assert_eq!(clients[0].load[Resource::Inbound] as u32, expected);
        }
    }
}
