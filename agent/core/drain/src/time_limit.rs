//! Shortens a drain to fit before a known termination time of the machine. Workers have priority,
//! and viewers get the remaining time.

use std::time::Duration;

use mtxfleet_wire::Mono;

use crate::drain::Drain;
use crate::settings::DrainSettings;

/// One tenth of the time until the machine is terminated is reserved for writing the drain record
/// and for confirming the termination to the cloud provider.
const RESERVE_DIVISOR: u32 = 10;
/// The time reserved for disconnecting readers after a phase's deadline. Two phases disconnect
/// readers, and each is allowed at least 2 s.
const DISCONNECT_GRACE: Duration = Duration::from_secs(4);
/// The disconnect rate when the machine is about to be terminated. A lower rate would not help,
/// because termination drops every remaining client anyway.
///
/// Viewer disconnects are still spread evenly over the configured period (`viewer_cut`).
const DISCONNECTS_PER_SECOND: f64 = 500.0;
/// How long before the machine's termination the drain stops waiting, to leave time for writing the
/// drain record.
///
/// This applies to conditions that otherwise keep a phase running after its deadline, such as
/// recordings that are not archived yet.
const RECORD_MARGIN: Duration = Duration::from_secs(5);

impl Drain {
    /// Tells the drain that the machine will be terminated in `left`. Deadlines are shortened only
    /// if they do not fit, and are never extended.
    pub fn limit_time(&mut self, now: Mono, left: Duration) {
        self.settings = self.settings.within(left, self.ingestion);
        if self
            .live
            .terminates_at
            .is_none_or(|known| now + left < known)
        {
            self.live.terminates_at = Some(now + left);
            self.gone_wall = None;
        }
    }

    /// Raises the disconnect rate if disconnecting `left` clients, starting at `from`, would not
    /// finish before termination.
    pub(crate) fn speed_up_disconnects(&mut self, from: Mono, left: usize) {
        let pace = self.settings.pace();
        let lasts = Duration::from_secs_f64(left as f64 / pace) + self.settings.cleanup_deadline;
        if self.latest_start(lasts).is_some_and(|latest| latest < from) {
            self.settings.disconnects_per_second = pace.max(DISCONNECTS_PER_SECOND);
        }
    }

    /// Returns the latest time at which work of duration `rest` can start and still finish before
    /// the machine is terminated. Returns `None` if no termination is scheduled.
    pub(crate) fn latest_start(&self, rest: Duration) -> Option<Mono> {
        self.live.terminates_at.map(|gone| {
            Mono(
                gone.0
                    .saturating_sub(rest + DISCONNECT_GRACE + RECORD_MARGIN),
            )
        })
    }

    pub(crate) fn is_out_of_time(&self, now: Mono) -> bool {
        self.live
            .terminates_at
            .is_some_and(|gone| now + RECORD_MARGIN >= gone)
    }
}

impl DrainSettings {
    /// Returns these settings, shortened so that the drain finishes within `left`.
    #[must_use]
    pub fn within(&self, left: Duration, is_ingestion: bool) -> Self {
        let time = left - left / RESERVE_DIVISOR;
        if self.total(is_ingestion) + DISCONNECT_GRACE <= time {
            return self.clone();
        }

        let time = time.saturating_sub(DISCONNECT_GRACE);
        let part = |own: Duration, percent: u32| own.min(time * percent / 100);
        let shortened = Self {
            notice: part(self.notice, 5),
            balancer_deadline: part(self.balancer_deadline, 5),
            worker_deadline: part(self.worker_deadline, 45),
            warm_timeout: part(self.warm_timeout, 5),
            viewer_window: Duration::ZERO,
            disconnects_per_second: self.disconnects_per_second.max(DISCONNECTS_PER_SECOND),
            cleanup_deadline: part(self.cleanup_deadline, 5),
            camera_deadline: part(self.camera_deadline, 45),
            recording_grace: part(self.recording_grace, 10),
            release_after: part(self.release_after, 10),
            release_held_after: part(self.release_held_after, 5),
            ..self.clone()
        };

        let viewer_window = self
            .viewer_window
            .min(time.saturating_sub(shortened.total(is_ingestion)));
        Self {
            viewer_window,
            viewer_cut: self.viewer_cut.min(viewer_window / 2),
            ..shortened
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadlines_are_shortened_only_when_they_do_not_fit() {
        let own = DrainSettings::default();
        for is_ingestion in [false, true] {
            for seconds in 0..900 {
                let left = Duration::from_secs(seconds);
                let within = own.within(left, is_ingestion);
                let longest = within.total(is_ingestion);
                assert!(
                    longest <= left || longest.is_zero(),
                    "{longest:?} in {left:?}"
                );

                let workers = within.worker_deadline;
                assert!(
                    seconds < 30 || workers >= left.min(own.worker_deadline) / 3,
                    "{workers:?} in {left:?}"
                );
                assert!(
                    within.viewer_cut <= within.viewer_window
                        && within.viewer_window <= own.viewer_window
                );
                let again = within.within(left, is_ingestion);
                assert!(again.total(is_ingestion) <= longest, "no deadline grows");
            }

            assert_eq!(own.within(Duration::from_secs(900), is_ingestion), own);
        }

        let spot = own.within(Duration::from_secs(120), false);
        assert_eq!(
            (spot.worker_deadline, spot.notice),
            (own.worker_deadline, own.notice)
        );
        assert!(
            spot.viewer_window >= Duration::from_secs(50),
            "{:?}",
            spot.viewer_window
        );
    }
}
