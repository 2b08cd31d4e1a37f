//! Load balancers that go on sending newcomers for a while after they were told not to, as AWS's network load balancers do for up to
//! two minutes. Who is cut meanwhile comes back through them, perhaps to this very node, and would be cut once more.
//!
//! So phase 3 lasts until that is over. Workers and pulled cameras are led over at once. Viewers, other readers and cameras that publish
//! are cut after it, and whoever comes meanwhile is served as all are. Where the machine is gone sooner, they are cut as late as the rest
//! of the drain allows, and nobody waits where there is nobody to spare.

use std::time::Duration;

use mtxfleet_wire::{CameraSource, Mono, Phase, UnixMillis};

use crate::blockers::Blocker;
use crate::drain::Drain;
use crate::observation::Observation;

impl Drain {
    pub(crate) fn note_newcomers(&mut self, seen: &Observation) {
        let is_news = |until: &Mono| *until > seen.now && *until != self.live.newcomers_until;
        if let Some(until) = seen.newcomers_until.filter(is_news) {
            self.live.newcomers_until = until;
            self.newcomers_until_wall = UnixMillis(seen.wall.0 + until.since(seen.now).as_millis() as u64);
        }
    }

    /// Whether a session that comes is no sign of a balancer that has not heard.
    pub(crate) fn expects_newcomers(&self, now: Mono) -> bool {
        self.live.newcomers_until > now
    }

    /// Why nobody is to be cut in the third phase yet.
    pub(crate) fn spares(&self, seen: &Observation) -> Option<Blocker> {
        let until = self.spared_until();
        let left = until.since(seen.now);
        let has_publishers = seen.cameras().any(|camera| camera.source == CameraSource::Pushed);
        let spares_somebody = !seen.readers.is_empty() || has_publishers;
        let waits = !left.is_zero() && (spares_somebody || until == self.live.newcomers_until);
        waits.then_some(Blocker::NewcomersSent { left_ms: left.as_millis() as u64 })
    }

    /// What will have been spent of this phase when people may be cut; zero where nobody who is cut is sent back.
    pub(crate) fn spared(&self) -> Duration {
        let until = self.spared_until();
        if until > self.live.phase_entered {
            until.since(self.live.phase_entered) + self.live.spent_before
        } else {
            Duration::ZERO
        }
    }

    /// How long viewers have in the fourth phase, the cut included.
    pub(crate) fn viewer_window(&self) -> Duration {
        let (window, spared) = (self.settings.viewer_window, self.spared());
        if spared.is_zero() { window } else { window.max(spared + self.settings.viewer_cut) }
    }

    /// `end`, or later: the phases that follow the wait take as long as ever.
    pub(crate) fn end_after_newcomers(&self, end: UnixMillis) -> UnixMillis {
        let rest = self.rest(Phase::WorkerMigration).as_millis() as u64;
        let late = UnixMillis(self.newcomers_until_wall.0 + rest);
        end.max(self.gone_wall.map_or(late, |gone| late.min(gone)))
    }

    fn spared_until(&self) -> Mono {
        let latest = self.latest(self.rest(self.phase));
        latest.map_or(self.live.newcomers_until, |latest| latest.min(self.live.newcomers_until))
    }

    /// What the drain may take from the moment on at which people are cut in this phase.
    fn rest(&self, phase: Phase) -> Duration {
        let settings = &self.settings;
        if phase == Phase::ViewerDraining {
            let grace = if self.ingestion { settings.recording_grace } else { Duration::ZERO };
            return settings.viewer_cut + settings.cleanup_deadline + grace;
        }
        settings.total(self.ingestion) - settings.notice - settings.balancer_deadline
    }
}
