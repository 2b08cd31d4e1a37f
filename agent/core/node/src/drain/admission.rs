//! Admits or refuses a drain request. The node checks its own rules first and then asks the
//! registry, which prevents two concurrent drains from leaving too few nodes in service.

use std::time::Duration;

use mtxfleet_drain::{Drain, DrainSpec};
use mtxfleet_wire::{DrainCommand, DrainId, DrainRefusal, Mono, NodeState, PlanId, Token};

use super::{OwnDrain, log};
use crate::View;
use crate::effect::{Effect, Ticket};
use crate::event::Admission;
use crate::outbox::Outbox;

/// How long to wait for the registry to admit a drain.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(4);

/// A drain request that has not been answered yet.
#[derive(Debug)]
pub(super) struct PendingDrain {
    /// Identifies the API request that is waiting for the answer. `None` if the drain was requested
    /// automatically.
    pub(super) ticket: Option<Ticket>,
    pub(super) order: DrainSpec,
    asked: Mono,
}

impl OwnDrain {
    pub(super) fn build_command(
        order: DrainCommand,
        manual: bool,
        plan: Option<PlanId>,
        view: View<'_>,
    ) -> DrainSpec {
        let node = view.settings.id.clone();
        let id = DrainId::new(format!("{node}.{}", view.now.wall.0));
        let drain = id.expect("a node ID and a number joined by a dot form a valid drain ID");
        let DrainCommand {
            force: forced,
            keep,
            reason,
            ordered_by,
            ..
        } = order;
        let ordered_by = manual.then_some(ordered_by);
        DrainSpec {
            drain,
            node,
            reason,
            forced,
            keep,
            manual,
            ordered_by,
            plan,
        }
    }

    /// Requests a drain of this node. `ticket` identifies the API request that is waiting for the
    /// answer, and `plan` identifies the scaling plan that requested the drain, if any.
    pub(super) fn request_drain(
        &mut self,
        ticket: Option<Ticket>,
        order: DrainCommand,
        plan: Option<(PlanId, Token)>,
        view: View<'_>,
        out: &mut Outbox,
    ) {
        let refusal = self.refuses(&order, view);
        let order = Self::build_command(order, ticket.is_some(), plan.map(|(id, _)| id), view);
        let drain = order.drain.clone();
        let forced = order.forced;
        let request = PendingDrain {
            ticket,
            order,
            asked: view.now.mono,
        };
        if let Some(refusal) = refusal {
            return self.refuse(request, refusal, view.now.mono, out);
        }

        if view.settings.has_registry && view.reaches_registry {
            let serving = view
                .fleet
                .everyone()
                .filter(|member| member.serves(view.role()));
            out.push(Effect::Admit {
                drain,
                node: view.settings.id.clone(),
                role: view.role(),
                serving: serving.map(|member| member.peer.node.clone()).collect(),
                minimum: if forced { 0 } else { view.settings.minimum },
                plan: plan.map(|(_, token)| token),
            });

            if !forced {
                self.pending = Some(request);
                return;
            }
        }

        self.begin(ticket, request.order, view, out);
    }

    pub(super) fn refuses(&self, order: &DrainCommand, view: View<'_>) -> Option<DrainRefusal> {
        let under_way = self
            .drain
            .as_ref()
            .map(Drain::id)
            .or(self.pending.as_ref().map(|pending| &pending.order.drain));
        if let Some(drain) = under_way {
            return Some(DrainRefusal::AlreadyDraining {
                drain: drain.clone(),
            });
        }
        if self.state == NodeState::Offline {
            return Some(DrainRefusal::AlreadyOffline);
        }
        if order.force {
            return None;
        }

        let role = view.role();
        let minimum = view.settings.minimum;
        let serving = view.fleet.others_serving(role).count() as u32;
        if serving < minimum {
            return Some(DrainRefusal::BelowMinimum {
                role,
                serving,
                minimum,
            });
        }
        (view.settings.has_registry && !view.reaches_registry).then_some(DrainRefusal::NoRegistry)
    }

    /// Answers the API request for a drain with a refusal. An automatic drain request has no caller
    /// to answer, so it is retried later or its scaling plan is declined.
    pub(super) fn refuse(
        &mut self,
        request: PendingDrain,
        refusal: DrainRefusal,
        now: Mono,
        out: &mut Outbox,
    ) {
        if self.drain.is_none() && self.pending.is_none() {
            self.terminates_at = None;
        }
        let is_same = |known: &DrainRefusal| {
            std::mem::discriminant(known) == std::mem::discriminant(&refusal)
        };
        if request.ticket.is_some() || !self.refused.as_ref().is_some_and(is_same) {
            log::refused(&request.order, &refusal);
        }

        match request.ticket {
            Some(ticket) => out.push(Effect::Answer {
                ticket,
                answer: Err(refusal),
            }),
            None => {
                if request.order.plan.is_some() {
                    self.by_plan.refused(now, &refusal);
                }
                self.refused = Some(refusal);
            }
        }
    }

    pub(super) fn admission_answered(
        &mut self,
        drain: &DrainId,
        answer: Admission,
        view: View<'_>,
        out: &mut Outbox,
    ) {
        let Some(pending) = self
            .pending
            .take_if(|pending| pending.order.drain == *drain)
        else {
            // No request is waiting for this admission any more, so release the drain slot that
            // Redis granted. Keep the slot if a drain is running or pending, because a forced drain
            // starts without waiting for its admission.
            if answer == Admission::Admitted && self.drain.is_none() && self.pending.is_none() {
                out.push(Effect::ReleaseAdmission {
                    node: view.settings.id.clone(),
                });
            }
            return;
        };

        let refusal = match answer {
            Admission::Admitted => return self.begin(pending.ticket, pending.order, view, out),
            Admission::Refused(refusal) => refusal,
            Admission::Unreachable(_) => DrainRefusal::NoRegistry,
        };
        self.refuse(pending, refusal, view.now.mono, out);
    }

    /// Refuses the pending request if the registry has not answered in time.
    pub(crate) fn expire_admission(&mut self, now: Mono, out: &mut Outbox) {
        if let Some(pending) = self
            .pending
            .take_if(|pending| now.since(pending.asked) > ADMISSION_TIMEOUT)
        {
            self.refuse(pending, DrainRefusal::NoRegistry, now, out);
        }
    }
}
