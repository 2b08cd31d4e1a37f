//! Keeps video flowing to the viewers of a transparent stream (one that is forwarded instead of
//! decoded).
//!
//! If a leg delivers no video, this module looks up the stream's owner, so that a temporary leg (a
//! detour) can read from the owner directly. It also closes a leg that has stopped while another
//! leg delivers.

use std::time::Duration;

use mtxfleet_wire::LegId;
use tokio::task::JoinSet;

use super::Session;
use crate::config::Via;
use crate::owners;
use crate::running::Running;
use crate::target::Target;

/// If a new leg has delivered no video for this long, its node is assumed to have only just started
/// pulling the stream.
const START_TIMEOUT: Duration = Duration::from_millis(250);

/// A leg whose video has stopped for this long may be on a frozen node.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// A leg whose video has stopped for this long is closed if another leg delivers. Until then the
/// stalled leg may still catch up, which avoids reading the missing frames from a recording. The
/// value keeps a viewer's pause under three seconds.
const ABANDON_TIMEOUT: Duration = Duration::from_millis(1700);

/// How long another leg must have delivered video before a stalled leg is closed. Without this
/// lead, the camera may simply have paused and be resuming on both legs.
const MIN_LEAD: Duration = Duration::from_millis(200);

/// Some cameras send in bursts. `PAUSE_MEMORY` is how long a pause between bursts is remembered,
/// and `MAX_PAUSE` is the longest pause that is treated as normal.
const PAUSE_MEMORY: Duration = Duration::from_secs(60);
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// A camera sends in bursts if one pause follows another within this time. A single pause is more
/// likely an outage, and treating it as normal would delay the detection of the next outage.
const MAX_BURST: Duration = Duration::from_secs(3);

/// The owner is looked up on every tick for this long after video stops, and then at
/// `SLOW_LOOKUP_INTERVAL`.
const FAST_LOOKUP_PERIOD: Duration = Duration::from_secs(6);
const SLOW_LOOKUP_INTERVAL: Duration = Duration::from_secs(3);

/// How often a stream that prefers its owner looks for it while a distribution node delivers the
/// video.
const FALLBACK_LOOKUP_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of times that the timeouts for detecting stalled video are doubled. For a
/// video track that never sends, they grow to about 17 minutes.
const MAX_DOUBLINGS: u32 = 12;

/// The minimum time between two attempts to replace a leg's credentials.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Stalls {
    /// The task that is looking up the stream's owner. At most one runs at a time.
    pub lookup: JoinSet<Option<Target>>,
    last_lookup: Duration,
    /// The owner to which a detour (a temporary leg directly to the owner) was last started, until
    /// that leg has opened.
    opening_detour: Option<Target>,
    /// The number of detours that have opened since the last video packet. Each one doubles the
    /// stall timeouts, because it shows that the owner has no video either. A detour that did not
    /// open may have gone to a former owner.
    fruitless_detours: u32,
    /// The latest pause between two bursts of the camera, and when it ended.
    normal_pause: (Duration, Duration),
    /// When the latest pause of any kind ended.
    resumed: Option<Duration>,
    next_renewal: Duration,
}

impl Stalls {
    pub(super) fn video_received(&mut self, now: Duration, leg: &mut Running) {
        let last_video = std::mem::replace(&mut leg.last_video, now);
        if leg.first_video.is_some() {
            self.video_resumed(now, last_video);
        }
        leg.first_video.get_or_insert(now);
        self.fruitless_detours = 0;
    }

    fn video_resumed(&mut self, now: Duration, last_video: Duration) {
        let pause = now.saturating_sub(last_video);
        if pause < STALL_TIMEOUT {
            return;
        }

        // If the previous pause ended after this one began, two legs have reported the same pause.
        let burst = self
            .resumed
            .replace(now)
            .and_then(|resumed| last_video.checked_sub(resumed));
        if burst.is_some_and(|burst| burst < MAX_BURST) {
            self.normal_pause = (pause.min(MAX_PAUSE), now);
        }
    }

    pub(super) fn leg_opened(&mut self, target: &Target) {
        if self
            .opening_detour
            .take_if(|owner| owner == target)
            .is_some()
        {
            self.fruitless_detours += 1;
        }
    }

    fn timeout(&self, now: Duration, has_delivered: bool, camera_pause: Duration) -> Duration {
        let (pause, ended) = self.normal_pause;
        let recent_pause = if now.saturating_sub(ended) < PAUSE_MEMORY {
            pause * 3 / 2
        } else {
            Duration::ZERO
        };
        let base = if has_delivered {
            STALL_TIMEOUT
        } else {
            START_TIMEOUT
        };
        base.max(camera_pause).max(recent_pause) * (1 << self.fruitless_detours.min(MAX_DOUBLINGS))
    }
}

impl Session {
    /// Runs on every tick. `was_reading` is false if the legs were not read since the previous
    /// tick, either because the viewers are behind or because this process got no CPU time.
    pub(super) fn check_stalls(&mut self, now: Duration, was_reading: bool) {
        if !was_reading {
            return self.legs.iter_mut().for_each(|leg| leg.last_video = now);
        }
        self.abandon_stalled_leg(now);
        self.renew_credentials(now);

        self.look_up_owner(now);
    }

    fn look_up_owner(&mut self, now: Duration) {
        let can_find_owner =
            !self.settings.agents.is_empty() && self.settings.given.via == Via::Direct;
        if !can_find_owner || !self.stalls.lookup.is_empty() {
            return;
        }

        let silent_for = match self.stalled_leg(now) {
            Some((_, silent_for)) => Some(silent_for),
            None if self.expects_new_owner() => Some(Duration::ZERO),
            None if self.leg_changes.first().seeks_owner() => {
                self.away_since.map(|since| now.saturating_sub(since))
            }
            None => return,
        };
        let interval = match silent_for {
            Some(silent_for) if silent_for < FAST_LOOKUP_PERIOD => Duration::ZERO,
            Some(_) => SLOW_LOOKUP_INTERVAL,
            None => FALLBACK_LOOKUP_INTERVAL,
        };
        if now >= self.stalls.last_lookup + interval {
            self.stalls.last_lookup = now;
            self.stalls
                .lookup
                .spawn(owners::find(self.settings.clone(), self.http.clone()));
        }
    }

    fn expects_new_owner(&self) -> bool {
        self.settings
            .given
            .connector
            .as_ref()
            .is_some_and(|connector| connector.expects_new_owner())
    }

    pub(super) fn owner_found(&mut self, owner: Target) {
        let now = self.now();
        let Some((leg, silent_for)) = self.stalled_leg(now) else {
            if self.expects_new_owner() {
                return self
                    .leg_changes
                    .first_mut()
                    .owner_may_have_changed(now, owner);
            }
            return self.leg_changes.first_mut().owner_found(now, owner);
        };

        if self
            .leg_changes
            .first_mut()
            .detour(now, &leg, owner.clone())
        {
            tracing::info!(%leg, ?silent_for, %owner, "the leg delivers no video, so the stream is read from its owner");
            self.stalls.opening_detour = Some(owner);
            // Opening a leg to the owner may have made this stalled leg the current leg, although
            // it has delivered nothing. Mark it as `flowing`, so that it can time out like any
            // other leg.
            self.legs
                .iter_mut()
                .filter(|running| running.id == leg)
                .for_each(|running| running.flowing = true);
        }
    }

    /// Returns the newest leg that should be bypassed by reading directly from the stream's owner,
    /// and how long that leg has delivered no video.
    fn stalled_leg(&self, now: Duration) -> Option<(LegId, Duration)> {
        let camera_pause = self.camera_pause();
        for leg in self.legs.iter().rev() {
            let silent_for = now.saturating_sub(leg.last_video);
            let is_stalled = silent_for
                >= self
                    .stalls
                    .timeout(now, leg.first_video.is_some(), camera_pause);
            if is_stalled && self.leg_changes.first().may_detour(&leg.id) {
                return Some((leg.id.clone(), silent_for));
            }
            if !is_stalled && leg.first_video.is_some() {
                // This leg delivers video and will replace any older leg, so no detour to the owner
                // is needed.
                return None;
            }
        }

        None
    }

    fn abandon_stalled_leg(&mut self, now: Duration) {
        let [old, .., new] = &self.legs[..] else {
            return;
        };
        let has_lead = new
            .first_video
            .is_some_and(|first| now.saturating_sub(first) >= MIN_LEAD);
        let silent_for = now.saturating_sub(old.last_video);

        // Close the stalled leg only if recordings are available. Without them, nothing could
        // replace the frames that the stalled leg may still deliver.
        if self.settings.recordings
            && old.first_video.is_some()
            && has_lead
            && new.last_video > old.last_video + STALL_TIMEOUT
            && silent_for >= ABANDON_TIMEOUT.max(self.camera_pause())
        {
            self.lost(
                0,
                format!("it delivered no video for {silent_for:.1?} while another leg did"),
            );
        }
    }

    fn renew_credentials(&mut self, now: Duration) {
        let Some(connector) = self
            .settings
            .given
            .connector
            .as_ref()
            .filter(|_| now >= self.stalls.next_renewal)
        else {
            return;
        };

        let current = self
            .legs
            .iter()
            .find(|running| Some(&running.id) == self.leg_changes.current());
        if current.is_some_and(|running| connector.is_outdated(&running.leg.leg_credentials)) {
            self.stalls.next_renewal = now + RENEWAL_INTERVAL;
            self.leg_changes.first_mut().reopen(now);
        }
    }

    /// Returns the longest pause in the video that is normal at the camera's frame rate.
    fn camera_pause(&self) -> Duration {
        self.frame_interval * 3
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn timeout_at(stalls: &Stalls, now: Duration) -> Duration {
        stalls.timeout(now, true, Duration::ZERO)
    }

    #[test]
    fn outages_do_not_delay_the_detection_of_the_next_outage() {
        let mut stalls = Stalls::default();
        stalls.video_resumed(14 * SECOND, 10 * SECOND);
        // A second leg resumes after the same outage.
        stalls.video_resumed(15 * SECOND, 10 * SECOND);
        stalls.video_resumed(34 * SECOND, 30 * SECOND);
        assert_eq!(timeout_at(&stalls, 35 * SECOND), STALL_TIMEOUT);
    }

    #[test]
    fn pauses_between_bursts_are_normal_for_a_minute() {
        let mut stalls = Stalls::default();
        stalls.video_resumed(14 * SECOND, 10 * SECOND);
        stalls.video_resumed(19 * SECOND, 15 * SECOND);
        assert_eq!(timeout_at(&stalls, 20 * SECOND), 6 * SECOND);
        assert_eq!(
            timeout_at(&stalls, 19 * SECOND + PAUSE_MEMORY),
            STALL_TIMEOUT
        );
    }

    #[test]
    fn only_a_detour_that_opened_doubles_the_timeout() {
        let owner = Target::Node {
            node: "owner".parse().expect("a valid ID"),
            rtsp: "owner:8554".to_owned(),
        };
        let mut stalls = Stalls {
            opening_detour: Some(owner.clone()),
            ..Stalls::default()
        };
        stalls.leg_opened(&Target::StableUrl);
        assert_eq!(timeout_at(&stalls, SECOND), STALL_TIMEOUT);
        stalls.leg_opened(&owner);
        assert_eq!(timeout_at(&stalls, SECOND), 2 * STALL_TIMEOUT);
    }
}
