//! Runs this node's drain. It feeds observations to the `drain` crate's state machine and turns the
//! resulting actions into effects and events.

use mtxfleet_drain::{Action, Drain, DrainSpec, Observation};
use mtxfleet_wire::{DrainCommand, DrainRecord, EventKind, NodeState, Role};

use super::{DrainRequest, OwnDrain, log};
use crate::View;
use crate::effect::{Effect, Ticket};
use crate::outbox::Outbox;

impl OwnDrain {
    pub(super) fn begin(
        &mut self,
        ticket: Option<Ticket>,
        order: DrainSpec,
        view: View<'_>,
        out: &mut Outbox,
    ) {
        self.refused = None;
        let reason = order.reason.clone();
        let (drain, actions) = Drain::begin(
            order,
            view.settings.drain.clone(),
            view.now.mono,
            view.now.wall,
        );
        self.drain = Some(drain);
        self.last_record = None;
        self.change_state(NodeState::Draining, &reason, out);
        self.perform(actions, view, out);

        if let Some((ticket, view)) = ticket.zip(self.view(view.now.mono)) {
            out.push(Effect::Answer {
                ticket,
                answer: Ok(view),
            });
        }
    }

    /// Advances the drain with the current observation. `terminates_when_drained` means that the
    /// node terminates its own instance afterwards.
    pub(crate) fn step(
        &mut self,
        seen: &Observation,
        view: View<'_>,
        terminates_when_drained: bool,
        out: &mut Outbox,
    ) {
        let Some(drain) = &mut self.drain else { return };
        let actions = drain.observe(seen);
        // Apply the termination deadline after `observe`, because the drain needs to know whether
        // this is an ingestion node, and learns that from the observation.
        if let Some(gone) = self.terminates_at.take() {
            drain.limit_time(view.now.mono, gone.since(view.now.mono));
        }

        self.perform(actions, view, out);
        let has_just_ended = self.state == NodeState::Offline && !self.keeps_machine();
        // An agent that terminates its own instance must keep running to do that.
        if has_just_ended && view.settings.exit_when_drained && !terminates_when_drained {
            out.push(Effect::Exit);
        }
    }

    /// Disconnects clients that connect to a drained node, provided that another node is in
    /// service. Requests another drain if workers have connected.
    pub(crate) fn disconnect_strays(
        &mut self,
        view: View<'_>,
        out: &mut Outbox,
    ) -> Option<DrainRequest> {
        if self.state != NodeState::Offline
            || view.fleet.others_serving(view.role()).next().is_none()
        {
            return None;
        }

        let now = view.now.mono;
        let readers = &view.server.readers;
        let cut = self
            .strays
            .disconnect_strays(now, readers, view.settings.drain.pace());
        out.extend(
            cut.into_iter()
                .filter_map(|session| readers.disconnect(session)),
        );

        // Drain again only on a distribution node. On an ingestion node, workers leave when their
        // camera is disconnected.
        let has_workers =
            view.role() == Role::Distribution && self.strays.has_workers(now, readers);
        has_workers.then_some(DrainRequest::DrainAgain)
    }

    /// Starts a new drain with the options of the previous one. The previous drain cannot be
    /// reused, because workers ignore commands from a drain that has ended.
    pub(super) fn drain_again(&mut self, view: View<'_>, out: &mut Outbox) {
        let Some(last) = &self.last_record else {
            return;
        };
        let order = DrainCommand {
            force: true,
            keep: last.keep,
            reason: last.reason.clone(),
            ..DrainCommand::default()
        };
        let manual = last.by_hand;
        let ordered_by = last.ordered_by;
        let order = DrainSpec {
            ordered_by,
            ..Self::build_command(order, manual, None, view)
        };

        self.begin(None, order, view, out);
    }

    pub(super) fn perform(&mut self, actions: Vec<Action>, view: View<'_>, out: &mut Outbox) {
        let Some((id, deadline)) = self
            .drain
            .as_ref()
            .map(|it| (it.id().clone(), it.deadline()))
        else {
            return;
        };

        for action in actions {
            let drain = id.clone();
            let node = view.settings.id.clone();
            match action {
                Action::Notify(_) | Action::Move(_) => action
                    .into_event(drain, node, deadline)
                    .into_iter()
                    .for_each(|event| out.announce(event)),
                Action::Disconnect { session } => {
                    out.extend(view.server.readers.disconnect(session))
                }
                Action::PhaseEntered(phase) => {
                    self.drain
                        .iter()
                        .for_each(|drain| log::phase_entered(drain, phase));
                    out.announce(EventKind::DrainPhase { drain, phase });
                }
                Action::Cancelled(record) => {
                    self.finish(record, view, out);
                    self.change_state(NodeState::Active, "drain cancelled", out);
                    out.announce(EventKind::DrainCancelled {
                        drain,
                        why: "the node stays in service".to_owned(),
                    });
                }
                Action::Decline(why) => {
                    self.last_record
                        .iter()
                        .for_each(|record| log::ended(record, &why));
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
        self.totals.add(&record);
        self.drain = None;
        self.last_record = Some(record);
        out.push(Effect::ReleaseAdmission {
            node: view.settings.id.clone(),
        });
    }

    pub(super) fn change_state(&mut self, to: NodeState, why: &str, out: &mut Outbox) {
        let from = std::mem::replace(&mut self.state, to);
        out.announce(EventKind::NodeStateChanged {
            from,
            to,
            why: why.to_owned(),
        });
    }
}
