//! Moves the workers and web players of a distribution node that stays in service.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_drain::{Observation, WorkerMove};
use mtxfleet_leader::rebalance::{Client, MOVE_TIMEOUT};
use mtxfleet_wire::{
    Amounts, Bitrate, DrainId, DrainReport, EventKind, LegId, Mono, NodeId, NodeState,
};

use super::Movable;
use crate::View;
use crate::effect::Effect;
use crate::outbox::Outbox;

#[derive(Debug, Default)]
pub struct ReaderMoves {
    pub workers: Option<WorkerMove>,
    /// When each leg was sent, and where.
    legs: BTreeMap<LegId, (Mono, NodeId)>,
    players: BTreeMap<u32, Mono>,
    announced_players: BTreeSet<u32>,
}

/// A player costs more than a worker, because its browser decodes two streams for a moment.
pub(super) fn movable(view: View<'_>) -> Vec<Client<Movable>> {
    let server = view.server;
    let client = |key, bitrate: Option<Bitrate>, cost| Client {
        // Workers choose among all the nodes that a notice names for their stream.
        moves_in_group: matches!(key, Movable::Worker(_)),
        is_exchangeable: false,
        key,
        load: Amounts([1.0, 0.0, bitrate.map_or(0.0, |it| it.0 as f64), 0.0]),
        cost,
    };
    let workers = server
        .readers
        .legs
        .iter()
        .map(|leg| client(Movable::Worker(leg.leg.clone()), leg.bitrate, 1));

    let mut unlisted = server.load.players.named.clone();
    let players = server.readers.viewers.iter().filter_map(|viewer| {
        let name = unlisted.take(&server.readers.players.get(&viewer.session)?.name)?;
        Some(client(
            Movable::Player(name),
            server.traffic.bitrate(&viewer.stream),
            2,
        ))
    });
    workers.chain(players).collect()
}

impl ReaderMoves {
    pub(super) fn send_worker(&mut self, view: View<'_>, leg: LegId, to: NodeId) {
        self.legs.insert(leg, (view.now.mono, to));
        self.workers.get_or_insert_with(|| {
            let me = &view.settings.id;
            let id = DrainId::new(format!("{me}.workers.{}", view.now.wall.0))
                .expect("a node ID, a word and a number joined by dots form a valid drain ID");
            WorkerMove::begin(
                id,
                me.clone(),
                view.settings.drain.clone(),
                view.now.mono,
                view.now.wall,
            )
        });
    }

    /// The load balancer chooses the player's next node.
    pub(super) fn send_player(&mut self, now: Mono, name: u32) {
        self.players.insert(name, now);
    }

    pub(super) fn step(&mut self, view: View<'_>, out: &mut Outbox) {
        let is_current = |sent: Mono| {
            view.state == NodeState::Active && view.now.mono.since(sent) < MOVE_TIMEOUT
        };
        self.players.retain(|_, sent| is_current(*sent));
        self.legs.retain(|_, (sent, _)| is_current(*sent));
        if !self.players.keys().eq(&self.announced_players) {
            self.announced_players = self.players.keys().copied().collect();
            out.push(Effect::MovePlayers(self.announced_players.clone()));
        }
        self.step_workers(view, out);
    }

    fn step_workers(&mut self, view: View<'_>, out: &mut Outbox) {
        let Some(workers) = &mut self.workers else {
            return;
        };
        let DrainReport { id, deadline, .. } = workers.report();
        let destination = |leg: &LegId| self.legs.get(leg).map(|(_, to)| to);
        let mut legs = view.server.readers.legs.clone();
        let Some(next) = legs.iter().find_map(|leg| destination(&leg.leg)) else {
            // Workers avoid this node until they receive this event.
            out.announce(EventKind::CamerasHandedOver {
                hand_over: id,
                record: None,
            });
            self.workers = None;
            return self.legs.clear();
        };

        legs.retain(|leg| destination(&leg.leg) == Some(next));
        let mut candidates = view.candidates(view.role());
        candidates.retain(|candidate| candidate.node == *next);
        let seen = Observation {
            now: view.now.mono,
            wall: view.now.wall,
            sampled_at: view.server.sampled_at,
            legs,
            candidates,
            ..Observation::default()
        };
        for action in workers.observe(&seen) {
            if let Some(event) = action.into_event(id.clone(), view.settings.id.clone(), deadline) {
                out.announce(event);
            }
        }
    }
}
