//! The drain under way: what crate `drain` answers to what is seen, done and told.

use mtxfleet_drain::{Action, Drain, Observation, Order};
use mtxfleet_wire::{DrainNotice, DrainOrder, DrainRecord, EventKind, MoveOrder, NodeState, Role};

use super::{OwnDrain, Wish, log};
use crate::View;
use crate::effect::Effect;
use crate::event::Ticket;
use crate::outbox::Outbox;

impl OwnDrain {
    pub(super) fn begin(&mut self, ticket: Option<Ticket>, order: Order, view: View<'_>, out: &mut Outbox) {
        self.refused = None;
        let reason = order.reason.clone();
        let (drain, actions) = Drain::begin(order, view.settings.drain.clone(), view.now.mono, view.now.wall);
        (self.drain, self.last_record) = (Some(drain), None);
        self.change_state(NodeState::Draining, &reason, out);
        self.carry_out(actions, view, out);
        if let Some((ticket, view)) = ticket.zip(self.view(view.now.mono)) {
            out.push(Effect::Answer { ticket, answer: Ok(view) });
        }
    }

    /// One step of the machine with what is seen now. `ends_drained`: its instance ends by itself once it is drained.
    pub(crate) fn step(&mut self, seen: &Observation, view: View<'_>, ends_drained: bool, out: &mut Outbox) {
        let Some(drain) = &mut self.drain else { return };
        let actions = drain.observe(seen);
        // After the look, by which it knows of which role it is.
        if let Some(gone) = self.gone.take() {
            drain.hurry(view.now.mono, gone.since(view.now.mono));
        }
        self.carry_out(actions, view, out);
        let has_just_ended = self.state == NodeState::Offline && !self.keeps_machine();
        // An instance that ends itself has something to do yet, and its end is the agent's.
        if has_just_ended && view.settings.exit_when_drained && !ends_drained {
            out.push(Effect::Exit);
        }
    }

    /// Nobody is to read or publish at a drained node while another serves.
    pub(crate) fn turn_away(&mut self, view: View<'_>, out: &mut Outbox) -> Option<Wish> {
        if self.state != NodeState::Offline || view.fleet.others_serving(view.role()).next().is_none() {
            return None;
        }
        let (now, readers) = (view.now.mono, &view.server.readers);
        let cut = self.strays.turn_away(now, readers, view.settings.drain.pace());
        out.extend(cut.into_iter().filter_map(|session| readers.disconnect(session)));
        // At an ingestion node they go with their camera.
        let has_workers = view.role() == Role::Distribution && self.strays.has_workers(now, readers);
        has_workers.then_some(Wish::DrainAgain)
    }

    /// Workers take no more orders of the drain that is over. This one leaves all else as that did.
    pub(super) fn drain_again(&mut self, view: View<'_>, out: &mut Outbox) {
        let Some(last) = &self.last_record else { return };
        let order = DrainOrder { force: true, keep: last.keep, reason: last.reason.clone(), ..DrainOrder::default() };
        let (by_hand, ordered_by) = (last.by_hand, last.ordered_by);
        let order = Order { ordered_by, ..Self::order_of(order, by_hand, None, view) };
        self.begin(None, order, view, out);
    }

    pub(super) fn carry_out(&mut self, actions: Vec<Action>, view: View<'_>, out: &mut Outbox) {
        let Some((id, deadline)) = self.drain.as_ref().map(|it| (it.id().clone(), it.deadline())) else { return };
        for action in actions {
            let (drain, node) = (id.clone(), view.settings.id.clone());
            match action {
                Action::Notify(legs) => {
                    out.announce(EventKind::DrainNotice(DrainNotice { drain, node, deadline, legs }));
                }
                Action::Move(legs) => out.announce(EventKind::DrainMove(MoveOrder { drain, node, legs })),
                Action::Disconnect { session } => out.extend(view.server.readers.disconnect(session)),
                Action::PhaseEntered(phase) => {
                    self.drain.iter().for_each(|drain| log::enters(drain, phase));
                    out.announce(EventKind::DrainPhase { drain, phase });
                }
                Action::Cancelled(record) => {
                    self.finish(record, view, out);
                    self.change_state(NodeState::Active, "drain cancelled", out);
                    out.announce(EventKind::DrainCancelled { drain, why: "the node stays in service".to_owned() });
                }
                Action::Decline(why) => {
                    self.last_record.iter().for_each(|record| log::ended(record, &why));
                    self.by_plan.give_up(view.now.mono, &why);
                }
                Action::Ended(record) => {
                    log::ended(&record, "");
                    self.by_plan.done_with();
                    self.finish(record.clone(), view, out);
                    self.change_state(NodeState::Offline, "drained", out);
                    out.announce(EventKind::DrainEnded(Box::new(record)));
                }
            }
        }
    }

    fn finish(&mut self, record: DrainRecord, view: View<'_>, out: &mut Outbox) {
        self.totals.take(&record);
        (self.drain, self.last_record) = (None, Some(record));
        out.push(Effect::ReleaseAdmission { node: view.settings.id.clone() });
    }

    pub(super) fn change_state(&mut self, to: NodeState, why: &str, out: &mut Outbox) {
        let from = std::mem::replace(&mut self.state, to);
        out.announce(EventKind::NodeStateChanged { from, to, why: why.to_owned() });
    }
}
