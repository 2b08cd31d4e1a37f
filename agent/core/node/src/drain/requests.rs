//! Requests to drain this node or return it to service. Requests from operators, scaling plans, the
//! cloud and the node itself all go through the one handler in this module.

use std::time::Duration;

use mtxfleet_leader::Member;
use mtxfleet_wire::{
    DrainCommand, DrainId, DrainRefusal, DrainView, NodeState, Phase, PlanId, RequestedBy, Token,
};

use super::{OwnDrain, log};
use crate::View;
use crate::effect::{Effect, Ticket};
use crate::event::Admission;
use crate::outbox::Outbox;
use crate::sizing::Sizing;

/// The delay before retrying a drain for an instance that is being retired. Such a drain is refused
/// if too few nodes would remain or Redis is down.
const VACATE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// A request to take this node out of service or to keep it in service.
#[derive(Debug)]
pub enum DrainRequest {
    /// An operator ran `mtxfleet drain` and waits for the answer.
    DrainByOperator { ticket: Ticket, order: DrainCommand },
    /// The registry has answered the admission request of a pending drain.
    Admission { drain: DrainId, answer: Admission },
    /// An operator ran `mtxfleet undrain`, or took the instance out of standby. `ticket` identifies
    /// the API request to answer, and is `None` in the standby case.
    UndrainByOperator { ticket: Option<Ticket> },
    /// The orchestrator's current scaling plan asks this node to drain.
    DrainByPlan {
        plan: PlanId,
        token: Token,
        reason: String,
    },
    /// The scaling plan that started the drain has been replaced by one that keeps this node, so
    /// the drain is cancelled. This has no effect once the drain is in the cleanup phase.
    CancelByPlan,
    /// The node should drain as soon as enough other nodes are in service. It is either unhealthy
    /// and being replaced, or the cloud has scheduled its instance for retirement.
    Vacate { reason: String },
    /// The cloud is taking the instance out of service, so the node must drain regardless of the
    /// fleet's minimum. `left` is the remaining time, if known. `keep` means that the instance is
    /// going into standby and must not be terminated.
    DrainByCloud {
        why: String,
        left: Option<Duration>,
        keep: bool,
    },
    /// The cloud is taking the instance out of service during a drain, so that drain must run to
    /// completion.
    ContinueByCloud { keep: bool },
    /// The cloud refused to terminate the instance.
    TerminationRefused { why: String },
    /// Cancel this node's drain, because another node started to drain earlier and both drains
    /// together would leave too few nodes.
    ///
    /// This happens only without Redis, when two drains start within one gossip round. No worker
    /// has moved at that point.
    YieldToEarlierDrain,
    /// Start another drain, because workers have connected although the node is already drained.
    DrainAgain,
    /// The agent must exit by this time, and drains the node first.
    ShutDown { deadline: mtxfleet_wire::Mono },
}

/// The conditions that affect how a drain request is handled and that `View`, the node's snapshot
/// of the fleet, does not contain.
#[derive(Debug, Clone, Copy)]
pub struct Constraints {
    /// Whether an operator has protected this node from automatic drains.
    pub is_protected: bool,
    /// Whether recordings that an operator asked to keep would be lost with this node.
    pub holds_recordings: bool,
    /// Whether the cloud has the instance in standby or lists it as terminating. If the node
    /// returned to service, it would be drained again immediately.
    pub is_withdrawn_by_cloud: bool,
    /// Whether the cloud is terminating this node's instance or has been asked to.
    pub is_terminating: bool,
}

impl OwnDrain {
    /// Returns the drain requests that follow from the current scaling plan, the instance's state
    /// and other nodes' drains. `vacate_reason` is set if the instance is being retired.
    pub(crate) fn requests(
        &mut self,
        view: View<'_>,
        sizing: &Sizing,
        vacate_reason: Option<String>,
    ) -> Vec<DrainRequest> {
        let now = view.now.mono;
        let role = view.role();
        let plan = sizing
            .plans
            .obeyed(role, &sizing.election)
            .map(|plan| &**plan);
        let renewal = sizing
            .controls
            .renewal(role)
            .filter(|order| !order.stopped)
            .map_or(0, |order| order.version);
        self.by_plan.pass_time(
            now,
            plan,
            sizing.plans.for_role(role).map(|plan| plan.id),
            &view.settings.id,
            renewal,
        );

        let is_idle = self.state == NodeState::Active && self.pending.is_none();
        let by_plan = plan.and_then(|plan| {
            self.by_plan
                .request(now, plan, &view.settings.id, self.drain.as_ref(), is_idle)
        });
        let waits = self
            .asked_to_leave
            .is_some_and(|asked| now.since(asked) < VACATE_RETRY_DELAY);
        let vacate_reason =
            vacate_reason.filter(|_| is_idle && !waits && self.declines().is_none());
        let vacate_reason = vacate_reason.map(|reason| DrainRequest::Vacate { reason });
        let for_another = self
            .must_yield(view)
            .then_some(DrainRequest::YieldToEarlierDrain);

        by_plan
            .into_iter()
            .chain(vacate_reason)
            .chain(for_another)
            .collect()
    }

    fn must_yield(&self, view: View<'_>) -> bool {
        let Some(drain) = &self.drain else {
            return false;
        };
        let in_time = drain.phase() < Phase::WorkerMigration;
        if view.settings.has_registry || drain.order().forced || !in_time {
            return false;
        }

        let mine = (drain.started(), &view.settings.id);
        let began_earlier = |member: &Member| {
            let report = member
                .peer
                .drain
                .as_ref()
                .filter(|_| member.has_role(view.role()));
            report.is_some_and(|report| (report.started, &member.peer.node) < mine)
        };
        let serving = view.fleet.others_serving(view.role()).count() as u32;
        serving < view.settings.minimum && view.fleet.others().any(began_earlier)
    }

    /// Handles one request to drain this node or to keep it in service.
    pub(crate) fn handle(
        &mut self,
        request: DrainRequest,
        view: View<'_>,
        constraints: Constraints,
        out: &mut Outbox,
    ) {
        let now = view.now;
        let because = |reason| DrainCommand {
            reason,
            ..DrainCommand::default()
        };
        match request {
            DrainRequest::DrainByOperator { ticket, order } => {
                self.terminates_at = order
                    .within()
                    .map(|left| now.mono + left)
                    .or(self.terminates_at);

                let is_needed = order.keep || order.within_seconds.is_some();
                if is_needed && order.ordered_by == RequestedBy::Operator {
                    // The operator's `keep` option also applies to a drain that is already pending
                    // or running, which a scaling plan may have started.
                    self.pending
                        .iter_mut()
                        .for_each(|pending| pending.order.keep(order.keep));
                    self.drain
                        .iter_mut()
                        .for_each(|drain| drain.keep(order.keep));
                }
                self.request_drain(Some(ticket), order, None, view, out);
            }
            DrainRequest::Admission { drain, answer } => {
                self.admission_answered(&drain, answer, view, out)
            }
            DrainRequest::DrainByPlan { .. } if constraints.is_protected => {
                self.by_plan.decline(now.mono, "the node is protected");
            }
            // Ignore the scaling plan while this node has recordings that must be kept. Its load
            // report already says that it declines scaling plans, so the orchestrator is about to
            // withdraw this one.
            DrainRequest::DrainByPlan { .. } if constraints.holds_recordings => {}
            DrainRequest::DrainByPlan {
                plan,
                token,
                reason,
            } => {
                self.request_drain(None, because(reason), Some((plan, token)), view, out);
            }
            DrainRequest::Vacate { reason } => {
                self.asked_to_leave = Some(now.mono);
                self.request_drain(None, because(reason), None, view, out);
            }
            // Force the drain. The instance goes away even if too few nodes remain.
            DrainRequest::DrainByCloud { why, left, keep } => {
                if self.state == NodeState::Active {
                    self.request_drain(
                        None,
                        DrainCommand {
                            force: true,
                            keep,
                            ..because(why)
                        },
                        None,
                        view,
                        out,
                    );
                }

                if let Some((drain, left)) = self.drain.as_mut().zip(left) {
                    drain.limit_time(now.mono, left);
                }
            }
            DrainRequest::ContinueByCloud { keep } => self
                .drain
                .iter_mut()
                .for_each(|drain| drain.leave_to_cloud(keep)),
            DrainRequest::UndrainByOperator { ticket } => {
                let answer = self.undrain(view, constraints, out);
                if let Err(refusal) = &answer {
                    tracing::warn!(
                        "cannot return the node to service as an operator requested: {refusal}"
                    );
                }
                out.extend(ticket.map(|ticket| Effect::Answer { ticket, answer }));
            }
            DrainRequest::CancelByPlan
            | DrainRequest::YieldToEarlierDrain
            | DrainRequest::TerminationRefused { .. }
                if constraints.is_terminating => {}
            DrainRequest::CancelByPlan => {
                _ = self.cancel("the current plan no longer drains this node", view, out)
            }
            DrainRequest::YieldToEarlierDrain => {
                _ = self.cancel(
                    "another drain started earlier, and too few nodes would remain",
                    view,
                    out,
                )
            }
            DrainRequest::TerminationRefused { .. } if self.state != NodeState::Offline => {}
            DrainRequest::TerminationRefused { why }
                if self.was_manual() || constraints.is_withdrawn_by_cloud =>
            {
                tracing::warn!(
                    why,
                    "the cloud refused to terminate this instance; the node stays drained until \
                     you run `mtxfleet undrain`"
                );
                // Leave the node drained and its instance running, as if the drain had been
                // requested with `keep`.
                self.last_record
                    .iter_mut()
                    .for_each(|record| record.keep = true);
            }
            DrainRequest::TerminationRefused { why } => {
                let why = format!("the cloud refused to terminate the instance: {why}");
                // Decline scaling plans for a while. Otherwise the next plan would drain the node
                // again, and the cloud would refuse the termination again.
                self.by_plan.decline(now.mono, &why);
                tracing::info!("back in service: {why}");
                self.change_state(NodeState::Active, &why, out);
            }
            DrainRequest::DrainAgain => self.drain_again(view, out),
            DrainRequest::ShutDown { deadline } => self.shut_down(deadline, view, out),
        }
    }

    fn undrain(
        &mut self,
        view: View<'_>,
        constraints: Constraints,
        out: &mut Outbox,
    ) -> Result<DrainView, DrainRefusal> {
        let now = view.now;
        if let Some(pending) = self.pending.take() {
            let withdrawn = DrainView::inactive(
                pending.order.drain.clone(),
                pending.order.node.clone(),
                now.wall,
            );
            self.refuse(pending, DrainRefusal::NotDraining, now.mono, out);
            self.by_plan
                .decline(now.mono, "an operator withdrew the drain request");
            return Ok(withdrawn);
        }

        if constraints.is_terminating || constraints.is_withdrawn_by_cloud {
            return Err(DrainRefusal::InstanceTerminating);
        }
        if self.state == NodeState::Offline {
            tracing::info!("an operator returned the node to service");
            self.change_state(NodeState::Active, "returned to service", out);
        } else {
            self.cancel("an operator returned the node to service", view, out)?;
        }

        // Decline scaling plans for a while, so that the current plan does not restart the drain
        // immediately.
        self.by_plan
            .decline(now.mono, "an operator returned the node to service");
        self.view(now.mono).ok_or(DrainRefusal::NotDraining)
    }

    /// Cancels the current drain and logs `why`.
    fn cancel(&mut self, why: &str, view: View<'_>, out: &mut Outbox) -> Result<(), DrainRefusal> {
        let drain = self.drain.as_mut().ok_or(DrainRefusal::NotDraining)?;
        let actions = drain
            .cancel(view.now.mono, view.now.wall)
            .map_err(|_| DrainRefusal::TooLate)?;
        self.perform(actions, view, out);
        self.last_record
            .iter()
            .for_each(|record| log::ended(record, why));
        Ok(())
    }
}
