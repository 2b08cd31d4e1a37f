//! This node's own way out of service and back.
//!
//! ```text
//!  operator --+
//!  plan ------+
//!  machine ---+--> Wish --> answer: one rule --> admission --> the five phases (crate `drain`) --> record
//!  cloud -----+
//!  gossip ----+
//! ```

mod admission;
mod by_plan;
mod carrying_out;
mod log;
mod rehearsal;
mod strays;
pub mod totals;
mod wishes;

use mtxfleet_drain::Drain;
use mtxfleet_wire::{
    CameraEnd, CameraSource, DrainRecord, DrainRefusal, DrainReport, DrainView, Mono, NodeState, Phase, StreamName,
    WorkerReport,
};
use serde::{Deserialize, Serialize};

use super::View;
use super::outbox::Outbox;
use admission::Request;
use by_plan::ByPlan;
use strays::Strays;
use totals::Totals;
pub use wishes::{Constraints, Wish};

/// Where this node stands between in service and drained.
#[derive(Debug, Default)]
pub struct OwnDrain {
    pub state: NodeState,
    pub drain: Option<Drain>,
    /// It waits for the registry.
    pending: Option<Request>,
    last_record: Option<DrainRecord>,
    by_plan: ByPlan,
    /// When it last asked for its own drain, since its machine is to go.
    asked_to_leave: Option<Mono>,
    /// Why the last drain that nobody waits for was refused: it is asked for again, and that is logged once.
    refused: Option<DrainRefusal>,
    strays: Strays,
    /// Its machine is gone then, as an operator says, and the drain does not know yet.
    gone: Option<Mono>,
    pub totals: Totals,
}

/// What is on disk, so that a drain survives its agent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Saved {
    Draining(Box<Drain>),
    /// Drained, and not brought back.
    Offline(Box<DrainRecord>),
}

impl OwnDrain {
    /// A drain that was saved goes on, a drained node stays out of service.
    pub(super) fn resume(&mut self, saved: Option<Saved>, view: View<'_>, out: &mut Outbox) {
        match saved {
            Some(Saved::Draining(mut drain)) => {
                let actions = drain.resume(view.now.mono, view.now.wall);
                (self.state, self.drain) = (NodeState::Draining, Some(*drain));
                self.carry_out(actions, view, out);
            }
            Some(Saved::Offline(record)) => (self.state, self.last_record) = (NodeState::Offline, Some(*record)),
            None => {}
        }
    }

    pub fn saved(&self) -> Option<Saved> {
        match (&self.drain, self.state, &self.last_record) {
            (Some(drain), _, _) => Some(Saved::Draining(Box::new(drain.lasting()))),
            (None, NodeState::Offline, Some(record)) => Some(Saved::Offline(Box::new(record.clone()))),
            _ => None,
        }
    }

    pub fn report(&self) -> Option<DrainReport> {
        self.drain.as_ref().map(Drain::report)
    }

    /// Whoever ordered the last drain wants the machine to stay.
    pub(super) fn keeps_machine(&self) -> bool {
        self.last_record.as_ref().is_some_and(|record| record.keep)
    }

    /// It leaves service, or has left it, with a machine that its cloud wants kept and nobody else, while that can be taken back.
    pub(super) fn is_kept_by_cloud(&self) -> bool {
        let (keep, by_hand) = match (&self.drain, &self.last_record) {
            (Some(drain), _) if drain.phase() < Phase::Cleanup => (drain.order().keep, drain.order().by_hand),
            (None, Some(record)) if self.state == NodeState::Offline => (record.keep, record.by_hand),
            _ => return false,
        };
        keep && !by_hand
    }

    /// Whether somebody ordered the last drain, and neither a plan nor a replacement.
    pub(super) fn was_by_hand(&self) -> bool {
        self.last_record.as_ref().is_some_and(|record| record.by_hand)
    }

    /// Why no plan drains this node now.
    pub(super) fn declines(&self) -> Option<&str> {
        self.by_plan.declines()
    }

    /// Whether a plan began the drain under way.
    pub(super) fn is_by_plan(&self) -> bool {
        self.drain.as_ref().is_some_and(|drain| drain.order().plan.is_some())
    }

    /// Streams that MediaMTX here must not have: handed over in this drain, or in the one that took the node out of service.
    pub(super) fn released(&self) -> Vec<StreamName> {
        if let Some(drain) = &self.drain {
            return drain.released();
        }
        let record = self.last_record.as_ref().filter(|_| self.state == NodeState::Offline);
        let cameras = record.iter().flat_map(|record| &record.cameras);
        let gone = cameras.filter(|camera| camera.source == CameraSource::Pulled && camera.how != CameraEnd::Here);
        gone.map(|camera| camera.stream.clone()).collect()
    }

    /// True when the report is on this node's drain.
    pub(super) fn worker_reported(&mut self, report: &WorkerReport) -> bool {
        let drain = self.drain.as_mut().filter(|drain| drain.id() == report.drain());
        drain.map(|drain| drain.worker_reported(report.clone())).is_some()
    }

    /// The drain under way, or the last one since the agent started.
    pub fn view(&self, now: Mono) -> Option<DrainView> {
        if let Some(drain) = &self.drain {
            return Some(drain.view(now));
        }
        let record = self.last_record.clone()?;
        let (drain, node, started) = (record.drain.clone(), record.node.clone(), record.started);
        Some(DrainView {
            phases: record.phases.clone(),
            legs: record.legs.clone(),
            cameras: record.cameras.clone(),
            record: Some(record),
            ..DrainView::in_no_phase(drain, node, started)
        })
    }
}
