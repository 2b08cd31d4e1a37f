//! Takes this node out of service and returns it to service. Requests from all sources go through
//! one handler and through admission. The `drain` crate then runs the five phases.
//!
//! ```text
//!  operator --+
//!  plan ------+
//!  machine ---+--> DrainRequest --> admission --> the five phases (crate `drain`) --> record
//!  cloud -----+
//!  gossip ----+
//! ```

mod admission;
mod by_plan;
mod dry_run;
mod execution;
mod log;
mod requests;
mod shutdown;
mod strays;
pub mod summary;
pub mod totals;

use admission::PendingDrain;
use by_plan::ByPlan;
use mtxfleet_drain::Drain;
use mtxfleet_wire::{
    CameraEnd, CameraSource, DrainRecord, DrainRefusal, DrainReport, DrainView, Mono, NodeState,
    Phase, StreamName, WorkerReport,
};
pub use requests::{Constraints, DrainRequest};
use strays::Strays;
use totals::Totals;

use super::View;
use super::outbox::Outbox;
use crate::saved::Saved;

/// This node's service state and its current or most recent drain.
#[derive(Debug, Default)]
pub struct OwnDrain {
    pub state: NodeState,
    pub drain: Option<Drain>,
    /// A drain that is waiting for admission by the registry.
    pending: Option<PendingDrain>,
    last_record: Option<DrainRecord>,
    by_plan: ByPlan,
    /// When this node last requested its own drain because its instance is being retired.
    asked_to_leave: Option<Mono>,
    /// Why the last automatic drain request was refused. Such requests are retried, and this
    /// prevents logging the same refusal again.
    refused: Option<DrainRefusal>,
    strays: Strays,
    /// When the instance will be terminated, according to an operator. The value is stored here
    /// until the next call to `step` passes it to the drain.
    terminates_at: Option<Mono>,
    shutdown: Option<shutdown::Shutdown>,
    pub totals: Totals,
}

impl OwnDrain {
    /// Restores the saved state. A saved drain resumes, and a drained node stays out of service.
    pub(super) fn resume(&mut self, saved: Option<Saved>, view: View<'_>, out: &mut Outbox) {
        match saved {
            Some(Saved::Draining(mut drain)) => {
                let actions = drain.resume(view.now.mono, view.now.wall);
                self.state = NodeState::Draining;
                self.drain = Some(*drain);
                self.perform(actions, view, out);
            }
            Some(Saved::Offline(record)) => {
                (self.state, self.last_record) = (NodeState::Offline, Some(*record))
            }
            None => {}
        }
    }

    pub fn saved(&self) -> Option<Saved> {
        match (&self.drain, self.state, &self.last_record) {
            _ if self.is_transient() => None,
            (Some(drain), _, _) => Some(Saved::Draining(Box::new(drain.persistent_state()))),
            (None, NodeState::Offline, Some(record)) => {
                Some(Saved::Offline(Box::new(record.clone())))
            }
            _ => None,
        }
    }

    pub fn report(&self) -> Option<DrainReport> {
        self.drain.as_ref().map(Drain::report)
    }

    /// Whether the last drain was requested with the `keep` option, which means that the instance
    /// must not be terminated afterwards.
    pub(super) fn keeps_machine(&self) -> bool {
        self.last_record.as_ref().is_some_and(|record| record.keep)
    }

    /// Whether the node is draining or drained only because the cloud put its instance in standby,
    /// and can still return to service.
    pub(super) fn is_kept_by_cloud(&self) -> bool {
        let (keep, manual) = match (&self.drain, &self.last_record) {
            (Some(drain), _) if drain.phase() < Phase::Cleanup => {
                (drain.order().keep, drain.order().manual)
            }
            (None, Some(record)) if self.state == NodeState::Offline => {
                (record.keep, record.by_hand)
            }
            _ => return false,
        };
        keep && !manual
    }

    /// Whether the last drain was requested manually, and not by a scaling plan or by the
    /// replacement of an unhealthy node.
    pub(super) fn was_manual(&self) -> bool {
        self.last_record
            .as_ref()
            .is_some_and(|record| record.by_hand)
    }

    /// Returns why this node currently declines the drains that the orchestrator's scaling plans
    /// request, or `None` if it accepts them.
    pub(super) fn declines(&self) -> Option<&str> {
        self.by_plan.declines()
    }

    /// Whether one of the orchestrator's scaling plans started the current drain.
    pub(super) fn is_by_plan(&self) -> bool {
        self.drain
            .as_ref()
            .is_some_and(|drain| drain.order().plan.is_some())
    }

    /// Returns the streams that the local MediaMTX must not pull, because the current or completed
    /// drain handed them over.
    pub(super) fn released(&self) -> Vec<StreamName> {
        if let Some(drain) = &self.drain {
            return drain.released();
        }
        let record = self
            .last_record
            .as_ref()
            .filter(|_| self.state == NodeState::Offline);
        let cameras = record.iter().flat_map(|record| &record.cameras);
        let terminates_at = cameras.filter(|camera| {
            camera.source == CameraSource::Pulled && camera.how != CameraEnd::Here
        });
        terminates_at.map(|camera| camera.stream.clone()).collect()
    }

    /// Passes a worker's report to the drain. Returns false if the report is about a different
    /// drain.
    pub(super) fn worker_reported(&mut self, report: &WorkerReport) -> bool {
        let drain = self
            .drain
            .as_mut()
            .filter(|drain| drain.id() == report.drain());
        drain
            .map(|drain| drain.worker_reported(report.clone()))
            .is_some()
    }

    /// Returns the current drain, or else the last drain since the agent started.
    pub fn view(&self, now: Mono) -> Option<DrainView> {
        if let Some(drain) = &self.drain {
            return Some(drain.view(now));
        }
        let record = self.last_record.clone()?;
        let drain = record.drain.clone();
        let node = record.node.clone();
        let started = record.started;
        Some(DrainView {
            phases: record.phases.clone(),
            legs: record.legs.clone(),
            cameras: record.cameras.clone(),
            record: Some(record),
            ..DrainView::inactive(drain, node, started)
        })
    }
}
