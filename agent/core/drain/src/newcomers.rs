//! Handles load balancers that keep routing new connections to a draining node, as AWS Network Load
//! Balancers do for up to two minutes. A client that is disconnected during this period could
//! reconnect to the same node and be disconnected again.
//!
//! Phase 3 therefore lasts until the period ends. Workers and pulled cameras move immediately.
//! Viewers, other readers and publishing cameras are disconnected afterwards, and new clients are
//! served normally in the meantime. If the machine is terminated sooner, clients are disconnected
//! as late as the rest of the drain allows, and the wait is skipped if no client would benefit.

use std::time::Duration;

use mtxfleet_wire::{CameraSource, Mono, Phase, UnixMillis};

use crate::blockers::Blocker;
use crate::drain::Drain;
use crate::observation::Observation;

impl Drain {
    pub(crate) fn note_newcomers(&mut self, seen: &Observation) {
        let is_new = |until: &Mono| *until > seen.now && *until != self.live.new_clients_until;
        if let Some(until) = seen.new_clients_until.filter(is_new) {
            self.live.new_clients_until = until;
            self.newcomers_until_wall =
                UnixMillis(seen.wall.0 + until.since(seen.now).as_millis() as u64);
        }
    }

    /// Whether load balancers may still route new sessions here. If so, a new session does not
    /// indicate that a balancer has missed the drain.
    pub(crate) fn expects_newcomers(&self, now: Mono) -> bool {
        self.live.new_clients_until > now
    }

    /// Returns the reason for waiting if phase 3 must postpone disconnects because load balancers
    /// may still route clients back to this node.
    pub(crate) fn disconnect_blocker(&self, seen: &Observation) -> Option<Blocker> {
        let until = self.disconnects_allowed_at();
        let left = until.since(seen.now);
        let has_publishers = seen
            .cameras()
            .any(|camera| camera.source == CameraSource::Pushed);
        let protects_clients = !seen.readers.is_empty() || has_publishers;
        let waits = !left.is_zero() && (protects_clients || until == self.live.new_clients_until);
        waits.then_some(Blocker::BalancerStillRouting {
            left_ms: left.as_millis() as u64,
        })
    }

    /// Returns how long the drain must wait, counted from the start of the current phase, before it
    /// disconnects any client. The drain waits while a load balancer could still route a
    /// disconnected client back to this node. Returns zero if no wait is needed.
    pub(crate) fn disconnect_delay(&self) -> Duration {
        let until = self.disconnects_allowed_at();
        if until > self.live.phase_entered {
            until.since(self.live.phase_entered) + self.live.spent_before
        } else {
            Duration::ZERO
        }
    }

    /// The time that viewers get to leave in phase 4, including the period in which the remaining
    /// ones are disconnected.
    pub(crate) fn viewer_window(&self) -> Duration {
        let window = self.settings.viewer_window;
        let spared = self.disconnect_delay();
        if spared.is_zero() {
            window
        } else {
            window.max(spared + self.settings.viewer_cut)
        }
    }

    /// Returns the drain's end time `end`, postponed if load balancers still route new clients
    /// here. The phases that follow the wait for the load balancers then keep their full duration.
    pub(crate) fn end_after_newcomers(&self, end: UnixMillis) -> UnixMillis {
        let rest = self.rest(Phase::WorkerMigration).as_millis() as u64;
        let late = UnixMillis(self.newcomers_until_wall.0 + rest);
        end.max(self.gone_wall.map_or(late, |gone| late.min(gone)))
    }

    fn disconnects_allowed_at(&self) -> Mono {
        let latest = self.latest_start(self.rest(self.phase));
        latest.map_or(self.live.new_clients_until, |latest| {
            latest.min(self.live.new_clients_until)
        })
    }

    /// The maximum remaining duration of the drain, counted from when disconnects start in `phase`.
    fn rest(&self, phase: Phase) -> Duration {
        let settings = &self.settings;
        if phase == Phase::ViewerDraining {
            let grace = if self.ingestion {
                settings.recording_grace
            } else {
                Duration::ZERO
            };
            return settings.viewer_cut + settings.cleanup_deadline + grace;
        }
        settings.total(self.ingestion) - settings.notice - settings.balancer_deadline
    }
}
