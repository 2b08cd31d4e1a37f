//! Drains the node before its process exits, for `mtxfleet agent --drain-on-sigterm`.
//!
//! The container runtime decides what happens to the node afterwards. This drain therefore never
//! terminates the instance, and it is not saved: a container that restarts returns to service.

use mtxfleet_wire::{DrainCommand, Mono, NodeState};

use super::OwnDrain;
use crate::View;
use crate::outbox::Outbox;

/// A shutdown in progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shutdown {
    deadline: Mono,
    /// Whether an operator had drained the node before the shutdown. Unlike a drain for a shutdown,
    /// such a drain is still saved and survives a restart.
    is_saved: bool,
}

impl OwnDrain {
    /// Starts a drain that ends by `deadline`, or shortens the current drain. An earlier shutdown
    /// keeps its deadline.
    pub(super) fn shut_down(&mut self, deadline: Mono, view: View<'_>, out: &mut Outbox) {
        let is_saved = match &self.drain {
            Some(drain) => drain.order().manual,
            None => self.state == NodeState::Offline && self.was_manual(),
        };
        let shutdown = *self.shutdown.get_or_insert(Shutdown { deadline, is_saved });
        if self.state == NodeState::Active && self.pending.is_none() {
            // Force the drain, because the process ends even if too few nodes remain.
            let reason = "the agent is shutting down".to_owned();
            self.request_drain(
                None,
                DrainCommand {
                    force: true,
                    reason,
                    ..DrainCommand::default()
                },
                None,
                view,
                out,
            );
        }

        self.terminates_at = Some(shutdown.deadline);
        self.drain
            .iter_mut()
            .for_each(|drain| drain.leave_to_cloud(false));
    }

    /// Returns the time by which the agent must exit, if it is shutting down.
    pub(crate) fn shutdown_deadline(&self) -> Option<Mono> {
        self.shutdown.map(|shutdown| shutdown.deadline)
    }

    /// Whether the agent is shutting down and has drained or run out of time.
    pub(crate) fn is_shut_down(&self, now: Mono) -> bool {
        self.shutdown_deadline()
            .is_some_and(|deadline| self.state == NodeState::Offline || now >= deadline)
    }

    /// Whether the current drain state must be forgotten when the agent restarts.
    pub(super) fn is_transient(&self) -> bool {
        self.shutdown.is_some_and(|shutdown| !shutdown.is_saved)
    }
}
