//! Detects and reports when the application is slower than its camera.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::watch;

/// The application counts as behind if it has not emptied its queue for this long.
const BEHIND_AFTER: Duration = Duration::from_secs(3);

/// How far the application is behind its camera, and how many frames were skipped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lag {
    /// How long the oldest queued frame has waited, in steps of 100 ms. Zero while the application
    /// keeps up. More frames may be buffered at the server.
    pub behind: Duration,
    /// The total number of frames skipped because of [`crate::StreamConfig::latest`].
    pub skipped: u64,
}

/// Tracks how long items have been queued for the application.
pub(crate) struct LagTracker {
    stream: String,
    since: VecDeque<Duration>,
    /// The last time at which the queue was empty.
    kept_up: Duration,
    is_behind: bool,
    lag: watch::Sender<Lag>,
}

impl LagTracker {
    pub(crate) fn new(stream: String, lag: watch::Sender<Lag>) -> Self {
        Self {
            stream,
            since: VecDeque::new(),
            kept_up: Duration::ZERO,
            is_behind: false,
            lag,
        }
    }

    /// Records a new item. `waiting` is the number of items already in the queue.
    pub(crate) fn add(&mut self, now: Duration, waiting: usize) {
        self.taken(now, waiting);
        self.since.push_back(now);
    }

    fn taken(&mut self, now: Duration, waiting: usize) {
        self.since.drain(..self.since.len().saturating_sub(waiting));
        if self.since.is_empty() {
            self.kept_up = now;
        }
    }

    /// Updates [`Lag`], and logs once when the application falls behind or catches up. Call this
    /// periodically.
    ///
    /// Set `excused` while frames arrive faster than real time. While it is set, the application is
    /// not newly reported as behind, but an existing report stays in effect.
    pub(crate) fn update(&mut self, now: Duration, waiting: usize, excused: bool) {
        self.taken(now, waiting);
        if excused && !self.is_behind {
            self.kept_up = now;
        }

        let waited = self
            .since
            .front()
            .map_or(Duration::ZERO, |since| now.saturating_sub(*since));
        let behind = now.saturating_sub(self.kept_up) >= BEHIND_AFTER;
        let stream = &self.stream;
        match (self.is_behind, behind) {
            (false, true) => tracing::warn!(
                stream,
                ?waited,
                "the application is slower than its camera and is falling behind; set `latest` \
                 to skip frames instead"
            ),
            (true, false) => {
                tracing::warn!(stream, "the application has caught up with its camera")
            }
            _ => {}
        }

        self.is_behind = behind;
        let reported = if behind {
            Duration::from_millis(waited.as_millis() as u64 / 100 * 100)
        } else {
            Duration::ZERO
        };
        self.lag
            .send_if_modified(|lag| std::mem::replace(&mut lag.behind, reported) != reported);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a 1 fps camera and returns the reported lag for each second. `waiting` gives the
    /// queue length at each second.
    fn reported_lag(
        waiting: impl IntoIterator<Item = usize>,
        excused: impl Fn(u64) -> bool,
    ) -> Vec<u64> {
        let (lag, receiver) = watch::channel(Lag::default());
        let mut frames = LagTracker::new("cam1".to_owned(), lag);
        let seen = waiting.into_iter().zip(1..).map(|(waiting, second)| {
            let now = Duration::from_secs(second);
            frames.add(now, waiting - 1);
            frames.update(now, waiting, excused(second));
            receiver.borrow().behind.as_secs()
        });
        seen.collect()
    }

    #[test]
    fn lag_is_reported_until_the_queue_empties() {
        assert_eq!(reported_lag([1, 2, 1, 2, 1, 2, 1], |_| false), [0; 7]);
        let falls_behind = [1, 2, 3, 4, 5, 6, 1, 2];
        assert_eq!(
            reported_lag(falls_behind, |_| false),
            [0, 0, 0, 3, 4, 5, 0, 0]
        );
        assert_eq!(
            reported_lag(falls_behind, |_| true),
            [0; 8],
            "a backlog from a recording is not lag"
        );
        assert_eq!(
            reported_lag(falls_behind, |second| second > 4),
            [0, 0, 0, 3, 4, 5, 0, 0],
            "existing lag is not excused"
        );
    }
}
