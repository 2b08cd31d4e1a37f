//! Detects whether a replay from a recording is catching up with the live stream. It does no I/O.

use std::time::Duration;

/// How often a replay from a recording is checked for whether it is falling behind the live stream.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A replay from a recording counts as too slow once its lag behind the live stream exceeds 1.5
/// times its smallest lag so far, plus this margin.
const GIVE_UP_MARGIN: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    checked_at: Duration,
    /// `backlog` is how far the replay was behind the live stream at the last check. `frames` is
    /// the number of frames that had been delivered by then.
    backlog: Duration,
    frames: u64,
    is_falling_behind: bool,
    /// `best` is the replay's smallest lag behind the live stream so far. `kept` is how long the
    /// application has blocked the replay since the lag was that small.
    best: Duration,
    kept: Duration,
}

impl CatchUp {
    pub(crate) fn begin(&mut self, now: Duration, backlog: Duration, frames: u64) {
        *self = Self {
            checked_at: now,
            backlog,
            frames,
            best: backlog,
            ..Self::default()
        };
    }

    /// Records the replay's progress. Call this periodically, with the time `passed` since the last
    /// call. `is_kept` is true if the application is blocking the replay.
    pub(crate) fn update(
        &mut self,
        now: Duration,
        passed: Duration,
        backlog: Duration,
        frames: u64,
        is_kept: bool,
    ) {
        self.kept += if is_kept { passed } else { Duration::ZERO };
        if backlog <= self.best {
            self.best = backlog;
            self.kept = Duration::ZERO;
        }
        if now.saturating_sub(self.checked_at) >= CHECK_INTERVAL {
            self.is_falling_behind = frames > self.frames && backlog > self.backlog;
            self.checked_at = now;
            self.backlog = backlog;
            self.frames = frames;
        }
    }

    /// Returns whether the replay fell further behind the live stream during the last check
    /// interval, although it delivered frames.
    pub(crate) const fn is_falling_behind(&self) -> bool {
        self.is_falling_behind
    }

    /// Returns whether the recording itself arrives too slowly, even allowing for delays caused by
    /// the application.
    pub(crate) fn is_too_slow(&self) -> bool {
        self.is_falling_behind
            && self.backlog > self.best + self.best / 2 + self.kept + GIVE_UP_MARGIN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a replay at the given speed for `seconds`, with the application blocking it for
    /// the fraction `kept` of the time.
    fn after(seconds: u64, speed: impl Fn(u64) -> f64, kept: f64) -> (bool, bool) {
        let mut race = CatchUp::default();
        let mut backlog = 300.0;
        let mut frames = 0.0;
        race.begin(Duration::ZERO, Duration::from_secs(300), 0);

        for tenth in 1..=10 * seconds {
            backlog += 0.1 * (1.0 - speed(tenth / 10));
            frames += 2.5 * speed(tenth / 10);
            let now = Duration::from_millis(100 * tenth);
            let backlog = Duration::from_secs_f64(backlog.max(0.0));
            let is_kept = (tenth % 100) as f64 / 100.0 < kept;
            race.update(
                now,
                Duration::from_millis(100),
                backlog,
                frames as u64,
                is_kept,
            );
        }

        (race.is_falling_behind(), race.is_too_slow())
    }

    #[test]
    fn slow_replay_is_abandoned_unless_the_application_is_the_cause() {
        assert_eq!(after(400, |_| 1.2, 0.0), (false, false));
        assert_eq!(after(400, |_| 0.5, 0.0), (true, true));
        assert_eq!(
            after(400, |_| 0.5, 0.6),
            (true, false),
            "a slow application still gets every frame"
        );
        assert_eq!(
            after(400, |_| 0.0, 0.0),
            (false, false),
            "the camera is off"
        );
        assert_eq!(
            after(200, |second| if second < 100 { 2.0 } else { 0.5 }, 0.0),
            (true, false),
            "a temporary slowdown is tolerated"
        );
    }
}
