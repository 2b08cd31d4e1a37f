//! Hands cameras over to their next owner while this node stays in service. The `drain` crate's
//! state machine migrates their readers, as it does in a drain.
//!
//! Workers are also notified as in a drain: through Redis, and by every agent, which derives the
//! move commands from this node's gossip.

use mtxfleet_drain::{Action, CameraMove, IngestionSide, Observation, Successor};
use mtxfleet_wire::{Bitrate, DrainId, EventKind, NodeState, Role, StreamName, WorkerReport};

use super::Cameras;
use crate::View;
use crate::effect::Effect;
use crate::outbox::Outbox;

impl Cameras {
    /// Advances the handover, or starts one if there are cameras to hand over.
    pub(super) fn step_handover(&mut self, view: View<'_>, out: &mut Outbox) {
        if view.state != NodeState::Active {
            // The node's drain takes over and migrates the remaining readers. Workers that read
            // directly from a next owner return to a distribution node without further commands.
            return self.end_camera_move(view, out);
        }

        let leaving: Vec<StreamName> = self
            .delivered_elsewhere()
            .filter(|stream| view.server.has_path(stream))
            .cloned()
            .collect();
        let me = &view.settings.id;
        let mut camera_move = match self.camera_move.take() {
            Some(under_way) => under_way,
            None if leaving.is_empty() => return,
            None => {
                let id = DrainId::new(format!("{me}.cameras.{}", view.now.wall.0));
                let id = id
                    .expect("a node ID, a word and a number joined by dots form a valid drain ID");
                CameraMove::begin(
                    id,
                    me.clone(),
                    view.settings.drain.clone(),
                    view.now.mono,
                    view.now.wall,
                )
            }
        };

        camera_move.add(leaving, view.now.mono);
        let stays_published = |stream: &StreamName| {
            !self.held.has_arrived(stream)
                && view
                    .server
                    .stream(stream)
                    .is_some_and(|it| it.pushed && it.ready)
        };
        camera_move.cancel_where(|stream| self.is_placed_at(stream, me) || stays_published(stream));
        for action in camera_move.observe(&self.handover_observation(view, &camera_move)) {
            let drain = camera_move.id().clone();
            let node = me.clone();
            let deadline = camera_move.deadline();
            match action {
                Action::Notify(_) | Action::Move(_) => action
                    .into_event(drain, node, deadline)
                    .into_iter()
                    .for_each(|event| out.announce(event)),
                Action::Disconnect { session } => match view.server.readers.disconnect(session) {
                    // The balancer closes this connection, because only it knows that it has another.
                    Some(Effect::Disconnect {
                        publishes: Some(stream),
                        ..
                    }) => self.held.release(&stream),
                    effect => out.extend(effect),
                },
                // These actions come only from a node drain, never from a camera handover.
                Action::PhaseEntered(_)
                | Action::Cancelled(_)
                | Action::Decline(_)
                | Action::Ended(_) => {}
            }
        }

        let is_over = camera_move.is_over();
        self.camera_move = Some(camera_move);
        if is_over {
            self.end_camera_move(view, out);
        }
    }

    pub fn worker_reported(&mut self, report: &WorkerReport) -> bool {
        let camera_move = self
            .camera_move
            .as_mut()
            .filter(|under_way| under_way.id() == report.drain());
        camera_move
            .map(|under_way| under_way.worker_reported(report.clone()))
            .is_some()
    }

    fn end_camera_move(&mut self, view: View<'_>, out: &mut Outbox) {
        let Some(ended) = self.camera_move.take() else {
            return;
        };
        let record = Some(Box::new(ended.record(view.now.wall)));
        out.announce(EventKind::CamerasHandedOver {
            hand_over: ended.id().clone(),
            record,
        });
    }

    fn handover_observation(&self, view: View<'_>, camera_move: &CameraMove) -> Observation {
        let side = self.ingestion_side(view, camera_move.moving());
        Observation {
            now: view.now.mono,
            wall: view.now.wall,
            sampled_at: view.server.sampled_at,
            legs: view.server.readers.legs.clone(),
            readers: view.server.readers.anonymous.clone(),
            candidates: next_owners_with_shared_capacity(view, &side),
            ingestion: Some(side),
            ..Observation::default()
        }
    }
}

/// Returns the next owners, with their spare capacity divided equally among all nodes that are
/// handing over cameras.
fn next_owners_with_shared_capacity(view: View<'_>, side: &IngestionSide) -> Vec<Successor> {
    // Count this node explicitly, because it may not have gossiped its handover yet.
    let nodes = view
        .fleet
        .everyone_alive()
        .filter(|member| member.peer.moves.is_some() || view.is_me(member))
        .count() as u64;
    let mut candidates = view.candidates(Role::Ingestion);
    candidates.retain(|candidate| {
        side.owners
            .values()
            .any(|owner| owner.node == candidate.node)
    });

    for candidate in &mut candidates {
        candidate.spare = candidate.spare.map(|Bitrate(spare)| Bitrate(spare / nodes));
    }
    candidates
}
