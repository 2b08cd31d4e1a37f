//! Moves some workers to other nodes while this node stays in service. It runs
//! [phase 3](crate::phase_3_worker_migration) without its deadline, so it disconnects no client.

use mtxfleet_wire::{DrainId, DrainReport, Mono, NodeId, UnixMillis, WorkerReport};

use crate::phase_3_worker_migration::move_next_batch;
use crate::{Action, Drain, DrainSettings, Observation};

#[derive(Debug, Clone, PartialEq)]
pub struct WorkerMove(Drain);

impl WorkerMove {
    pub fn begin(
        id: DrainId,
        node: NodeId,
        settings: DrainSettings,
        now: Mono,
        wall: UnixMillis,
    ) -> Self {
        Self(Drain::only_phase_3(id, node, settings, now, wall))
    }

    /// `seen` lists only the legs that should move, and only the nodes that have room for them.
    pub fn observe(&mut self, seen: &Observation) -> Vec<Action> {
        let mut actions = Vec::new();
        self.0.note_legs(seen, &mut actions);
        self.0.live.blockers = move_next_batch(&mut self.0, seen, &mut actions);
        actions
    }

    /// Returns false if the report belongs to another move.
    pub fn worker_reported(&mut self, report: &WorkerReport) -> bool {
        let is_ours = self.0.id() == report.drain();
        if is_ours {
            self.0.worker_reported(report.clone());
        }
        is_ours
    }

    pub fn report(&self) -> DrainReport {
        self.0.report()
    }
}
