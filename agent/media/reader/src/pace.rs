//! Measures how long video paused, and how much was missed, during a handover. It does no I/O.

use std::collections::VecDeque;
use std::time::Duration;

/// The number of recent frames from which the frame interval is estimated.
const WINDOW: usize = 64;

/// The timing of recent frames on one video track.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    arrivals: VecDeque<Duration>,
    /// The media times of the recently delivered frames, in microseconds.
    shown: VecDeque<i64>,
    measuring: Option<Measure>,
}

#[derive(Debug)]
struct Measure {
    interval: Duration,
    last: Option<Duration>,
    longest: Duration,
    /// `media_interval` is the frame interval in media time before the measurement began. The next
    /// three fields are the latest media time before it began, the latest media time since then,
    /// and the number of frames since then.
    media_interval: i64,
    shown_until: Option<i64>,
    shown_since: Option<i64>,
    frames: i64,
}

impl Pace {
    /// Records the media time, in microseconds, of the next delivered frame. It can decrease with
    /// B-frames.
    pub(crate) fn record_media_time(&mut self, time: i64) {
        if let Some(measure) = &mut self.measuring {
            measure.shown_since = measure.shown_since.max(Some(time));
            measure.frames += 1;
        }
        self.shown.push_back(time);
        if self.shown.len() > WINDOW {
            self.shown.pop_front();
        }
    }

    /// Records that a frame was delivered at `now`.
    pub(crate) fn frame(&mut self, now: Duration) {
        if let Some(measure) = &mut self.measuring {
            let pause = measure
                .last
                .map_or(Duration::ZERO, |last| now.saturating_sub(last));
            measure.longest = measure.longest.max(pause);
            measure.last = Some(now);
        }

        self.arrivals.push_back(now);
        if self.arrivals.len() > WINDOW {
            self.arrivals.pop_front();
        }
    }

    /// Starts measuring a handover. The pause is based on arrival times, because RTP times run
    /// backwards with B-frames.
    pub(crate) fn begin(&mut self) {
        let last = self.arrivals.back().copied();
        let media_interval = self.media_interval();
        let shown_until = self.shown.iter().max().copied();
        self.measuring = Some(Measure {
            interval: self.interval(),
            last,
            longest: Duration::ZERO,
            media_interval,
            shown_until,
            shown_since: None,
            frames: 0,
        });
    }

    /// Ends the measurement and returns the longest pause minus the normal frame interval.
    pub(crate) fn end(&mut self) -> Duration {
        self.measuring.take().map_or(Duration::ZERO, |measure| {
            measure.longest.saturating_sub(measure.interval)
        })
    }

    /// Returns how much media time is missing from the output since measuring began, and the frame
    /// interval from before that.
    ///
    /// Frames that arrive late or come from a recording do not count as missing.
    pub(crate) fn missing(&self) -> (Duration, Duration) {
        let Some(measure) = &self.measuring else {
            return Default::default();
        };
        let passed = measure
            .shown_since
            .zip(measure.shown_until)
            .map_or(0, |(since, until)| since.saturating_sub(until));
        let missing = passed.saturating_sub(measure.frames.saturating_mul(measure.media_interval));
        let micros = |time: i64| Duration::from_micros(u64::try_from(time).unwrap_or(0));
        (micros(missing), micros(measure.media_interval))
    }

    /// Returns the typical frame interval according to the camera's timestamps.
    pub(crate) fn usual(&self) -> Duration {
        Duration::from_micros(u64::try_from(self.media_interval()).unwrap_or(0))
    }

    /// Returns the median frame interval in microseconds, which a gap does not distort.
    fn media_interval(&self) -> i64 {
        let mut times: Vec<i64> = self.shown.iter().copied().collect();
        times.sort_unstable();
        let mut steps: Vec<i64> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
        steps.sort_unstable();
        steps.get(steps.len() / 2).copied().unwrap_or(0)
    }

    fn interval(&self) -> Duration {
        match (
            self.arrivals.front(),
            self.arrivals.back(),
            self.arrivals.len(),
        ) {
            (Some(first), Some(last), count @ 2..) => {
                last.saturating_sub(*first) / (count as u32 - 1)
            }
            _ => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    #[test]
    fn extra_pause_equals_the_lateness_of_a_frame() {
        let mut pace = Pace::default();
        (0..30).for_each(|n| pace.frame(ms(40 * n)));
        pace.begin();
        (30..40).for_each(|n| pace.frame(ms(40 * n)));
        assert_eq!(pace.end(), ms(0));
        pace.begin();
        pace.frame(ms(40 * 39 + 190));
        pace.frame(ms(40 * 39 + 191));
        assert_eq!(pace.end(), ms(150));
        assert_eq!(pace.end(), ms(0), "nothing was measured");
    }

    #[test]
    fn only_undelivered_frames_count_as_missing() {
        // The stream has two B-frames between reference frames. Frames are 40 ms apart, and 30
        // consecutive frames are missing.
        let media = |n: i64| 40_000 * (3 * (n / 3) + [2, 0, 1][n as usize % 3]);
        let mut pace = Pace::default();
        (0..30).for_each(|n| pace.record_media_time(media(n)));
        pace.begin();
        assert_eq!(pace.missing(), (ms(0), ms(40)));

        (30..36)
            .chain(66..90)
            .for_each(|n| pace.record_media_time(media(n)));
        assert_eq!(pace.missing(), (ms(1_200), ms(40)));
    }
}
