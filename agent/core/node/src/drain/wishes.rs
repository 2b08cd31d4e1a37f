//! Who wants this node out of service or back, and the one rule that answers them all.

use std::time::Duration;

use mtxfleet_leader::Member;
use mtxfleet_wire::{DrainId, DrainOrder, DrainRefusal, DrainView, NodeState, OrderedBy, Phase, PlanId, Token};

use super::{OwnDrain, log};
use crate::View;
use crate::effect::Effect;
use crate::event::{Admission, Ticket};
use crate::outbox::Outbox;
use crate::sizing::Sizing;

/// A drain for the machine's sake that was refused, since too few would be left or Redis is away, is asked for again after this.
const LEAVE_AGAIN: Duration = Duration::from_secs(2);

/// Somebody wants this node out of service, or in it.
#[derive(Debug)]
pub enum Wish {
    /// `mtxfleet drain`, which waits for the answer.
    DrainByOperator { ticket: Ticket, order: DrainOrder },
    /// The registry's word on a drain that waits for it.
    Admission { drain: DrainId, answer: Admission },
    /// `mtxfleet undrain`, which waits for the answer; or its machine was taken out of standby, where nobody does.
    StayByOperator { ticket: Option<Ticket> },
    /// The plan that this node obeys names it.
    DrainByPlan { plan: PlanId, token: Token, reason: String },
    /// A plan began its drain, and the plans name it no more. In cleanup that is too late, and the drain ends as it would have.
    StayByPlan,
    /// Its machine is to go once enough others serve: it is ill for good and another takes its place, or its cloud takes it back
    /// some day.
    MakeWay { reason: String },
    /// The cloud ends its instance, whatever the fleet wants: it is led out while there is time. `left`: as much as there is,
    /// where that is known. `keep`: it does not end it, and the node is not to do so either.
    DrainByCloud { why: String, left: Option<Duration>, keep: bool },
    /// The same of a drain under way, whoever began it.
    GoOnByCloud { keep: bool },
    /// The cloud does not let its instance end.
    StayByCloud { why: String },
    /// Without a registry nobody admits drains, and two that begin within one round of gossip do not see each other. Together
    /// they would leave too few nodes: the one that began later, which nobody has left yet, gives way.
    StayForAnother,
    /// It is drained, and workers came all the same.
    DrainAgain,
}

/// What the answer depends on, beside what every part sees.
#[derive(Debug, Clone, Copy)]
pub struct Constraints {
    /// An operator wants it kept.
    pub is_protected: bool,
    /// Its cloud has it in standby, or lists it as on its way out: back in service it would be drained again at once.
    pub is_set_aside: bool,
    /// The cloud ends this node's instance, or was told to.
    pub instance_ends: bool,
}

impl OwnDrain {
    /// What plans, its machine and other drains want of this node now. `makes_way`: why its machine is to go.
    pub(crate) fn wishes(&mut self, view: View<'_>, sizing: &Sizing, makes_way: Option<String>) -> Vec<Wish> {
        let (now, role) = (view.now.mono, view.role());
        let plan = sizing.plans.obeyed(role, &sizing.election).map(|plan| &**plan);
        let renewal = sizing.controls.renewal(role).filter(|order| !order.stopped).map_or(0, |order| order.version);
        self.by_plan.pass_time(now, plan, sizing.plans.of(role).map(|plan| plan.id), &view.settings.id, renewal);
        let is_idle = self.state == NodeState::Active && self.pending.is_none();
        let by_plan =
            plan.and_then(|plan| self.by_plan.wish(now, plan, &view.settings.id, self.drain.as_ref(), is_idle));
        let waits = self.asked_to_leave.is_some_and(|asked| now.since(asked) < LEAVE_AGAIN);
        let makes_way = makes_way.filter(|_| is_idle && !waits && self.declines().is_none());
        let makes_way = makes_way.map(|reason| Wish::MakeWay { reason });
        let for_another = self.gives_way(view).then_some(Wish::StayForAnother);
        by_plan.into_iter().chain(makes_way).chain(for_another).collect()
    }

    fn gives_way(&self, view: View<'_>) -> bool {
        let Some(drain) = &self.drain else { return false };
        let in_time = drain.phase() < Phase::WorkerMigration;
        if view.settings.has_registry || drain.order().forced || !in_time {
            return false;
        }
        let mine = (drain.started(), &view.settings.id);
        let began_earlier = |member: &Member| {
            let report = member.peer.drain.as_ref().filter(|_| member.is_of(view.role()));
            report.is_some_and(|report| (report.started, &member.peer.node) < mine)
        };
        let serving = view.fleet.others_serving(view.role()).count() as u32;
        serving < view.settings.minimum && view.fleet.others().any(began_earlier)
    }

    /// The one rule for all who want something of this node.
    pub(crate) fn answer(&mut self, wish: Wish, view: View<'_>, constraints: Constraints, out: &mut Outbox) {
        let now = view.now;
        let because = |reason| DrainOrder { reason, ..DrainOrder::default() };
        match wish {
            Wish::DrainByOperator { ticket, order } => {
                self.gone = order.within().map(|left| now.mono + left).or(self.gone);
                let is_needed = order.keep || order.within_seconds.is_some();
                if is_needed && order.ordered_by == OrderedBy::Operator {
                    // Also of a drain under way, which a plan may have begun.
                    self.pending.iter_mut().for_each(|pending| pending.order.keep(order.keep));
                    self.drain.iter_mut().for_each(|drain| drain.keep(order.keep));
                }
                self.leave(Some(ticket), order, None, view, out);
            }
            Wish::Admission { drain, answer } => self.admission_answered(&drain, answer, view, out),
            Wish::DrainByPlan { .. } if constraints.is_protected => {
                self.by_plan.decline(now.mono, "it is protected");
            }
            Wish::DrainByPlan { plan, token, reason } => {
                self.leave(None, because(reason), Some((plan, token)), view, out);
            }
            Wish::MakeWay { reason } => {
                self.asked_to_leave = Some(now.mono);
                self.leave(None, because(reason), None, view, out);
            }
            // Too few may be left, and would be without it.
            Wish::DrainByCloud { why, left, keep } => {
                if self.state == NodeState::Active {
                    self.leave(None, DrainOrder { force: true, keep, ..because(why) }, None, view, out);
                }
                if let Some((drain, left)) = self.drain.as_mut().zip(left) {
                    drain.hurry(now.mono, left);
                }
            }
            Wish::GoOnByCloud { keep } => self.drain.iter_mut().for_each(|drain| drain.leave_to_cloud(keep)),
            Wish::StayByOperator { ticket } => {
                let answer = self.stay(view, constraints, out);
                if let Err(refusal) = &answer {
                    tracing::warn!("an operator wants the node back in service, and that is refused: {refusal}");
                }
                out.extend(ticket.map(|ticket| Effect::Answer { ticket, answer }));
            }
            Wish::StayByPlan | Wish::StayForAnother | Wish::StayByCloud { .. } if constraints.instance_ends => {}
            Wish::StayByPlan => _ = self.cancel("no plan wants it any more", view, out),
            Wish::StayForAnother => _ = self.cancel("another began earlier, and too few would be left", view, out),
            Wish::StayByCloud { .. } if self.state != NodeState::Offline => {}
            Wish::StayByCloud { why } if self.was_by_hand() || constraints.is_set_aside => {
                tracing::warn!(
                    why,
                    "the cloud does not let this instance end: it stays, drained, until `mtxfleet undrain`"
                );
                // As if it had been ordered so.
                self.last_record.iter_mut().for_each(|record| record.keep = true);
            }
            Wish::StayByCloud { why } => {
                let why = format!("the cloud does not let it end: {why}");
                // Or the next plan would drain it again, to the same end.
                self.by_plan.decline(now.mono, &why);
                tracing::info!("back in service: {why}");
                self.change_state(NodeState::Active, &why, out);
            }
            Wish::DrainAgain => self.drain_again(view, out),
        }
    }

    fn stay(&mut self, view: View<'_>, constraints: Constraints, out: &mut Outbox) -> Result<DrainView, DrainRefusal> {
        let now = view.now;
        if let Some(pending) = self.pending.take() {
            let withdrawn = DrainView::in_no_phase(pending.order.drain.clone(), pending.order.node.clone(), now.wall);
            self.refuse(pending, DrainRefusal::NotDraining, now.mono, out);
            self.by_plan.decline(now.mono, "an operator withdrew its drain");
            return Ok(withdrawn);
        }
        if constraints.instance_ends || constraints.is_set_aside {
            return Err(DrainRefusal::InstanceEnds);
        }
        if self.state == NodeState::Offline {
            tracing::info!("an operator brought the node back into service");
            self.change_state(NodeState::Active, "brought back", out);
        } else {
            self.cancel("an operator put the node back into service", view, out)?;
        }
        // The plan that may have begun it is not to begin it again at once.
        self.by_plan.decline(now.mono, "an operator put it back into service");
        self.view(now.mono).ok_or(DrainRefusal::NotDraining)
    }

    /// The drain under way; `why` is for the log.
    fn cancel(&mut self, why: &str, view: View<'_>, out: &mut Outbox) -> Result<(), DrainRefusal> {
        let drain = self.drain.as_mut().ok_or(DrainRefusal::NotDraining)?;
        let actions = drain.cancel(view.now.mono, view.now.wall).map_err(|_| DrainRefusal::TooLate)?;
        self.carry_out(actions, view, out);
        self.last_record.iter().for_each(|record| log::ended(record, why));
        Ok(())
    }
}
