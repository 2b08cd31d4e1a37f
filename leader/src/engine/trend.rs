//! Sliding-window statistics for the scaling engine. [`Trend`] estimates how fast a load grows, and
//! [`Extremes`] tracks the minimum and maximum of a value.

use std::collections::VecDeque;
use std::time::Duration;

use mtxfleet_wire::Mono;

/// The minimum time between stored samples. Samples that are closer together are too correlated to
/// distinguish noise from growth. The default policy was tuned on load traces with this interval.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The minimum number of samples needed to fit a line.
const MIN_SAMPLES: usize = 5;

/// Load that drops and returns within this time does not count as growth. Disconnected viewers
/// reconnect within about 30 s.
const RECOVERY_WINDOW: Duration = Duration::from_secs(120);

/// The maximum number of stored samples, which bounds memory use for any window length.
const MAX_SAMPLES: usize = 4_096;

/// One measurement of a load.
#[derive(Debug, Clone, Copy)]
struct Sample {
    at: Mono,
    load: f64,
    /// The peak load during the preceding [`RECOVERY_WINDOW`].
    highest: f64,
}

/// Fits a least-squares line to a sliding window of load samples.
#[derive(Debug, Clone)]
pub struct Trend {
    window: Duration,
    samples: VecDeque<Sample>,
    /// The loads seen during the last [`RECOVERY_WINDOW`].
    loads: Extremes<f64>,
}

impl Trend {
    pub fn new(window: Duration) -> Self {
        Self {
            window,
            samples: VecDeque::new(),
            loads: Extremes::new(RECOVERY_WINDOW),
        }
    }

    /// Adds a load sample. `upper_bound` also includes the load last reported by unresponsive
    /// nodes, and is used as the initial peak.
    ///
    /// If the engine starts while readers are being disconnected, that higher peak keeps their
    /// reconnection from looking like growth.
    pub fn push(&mut self, now: Mono, load: f64, upper_bound: f64) {
        let since_seen = |at: &Mono| now.since(*at);
        while self
            .samples
            .front()
            .is_some_and(|old| since_seen(&old.at) > self.window)
            || self.samples.len() >= MAX_SAMPLES
        {
            self.samples.pop_front();
        }

        self.loads.push(
            now,
            if self.loads.largest().is_none() {
                upper_bound
            } else {
                load
            },
        );

        let highest = self.loads.largest().unwrap_or(load);
        if self
            .samples
            .back()
            .is_none_or(|last| since_seen(&last.at) >= SAMPLE_INTERVAL)
        {
            self.samples.push_back(Sample {
                at: now,
                load,
                highest,
            });
        }
    }

    /// Discards the samples but keeps the recent peak load.
    pub fn clear(&mut self) {
        self.samples.clear();
    }

    /// Returns the load's growth per second, minus `noise` standard errors of the slope. The result
    /// is never less than 0.
    ///
    /// Growth counts only if both the load and its recent peak are rising. Reconnecting viewers
    /// raise the load but not the peak. A short spike, such as workers reading from two nodes while
    /// they move, raises the peak but hardly changes the load.
    pub fn growth(&self, noise: f64) -> f64 {
        let (Some(first), Some(last)) = (self.samples.front(), self.samples.back()) else {
            return 0.0;
        };
        let is_short =
            self.samples.len() < MAX_SAMPLES && last.at.since(first.at) < self.window / 2;
        if self.samples.len() < MIN_SAMPLES || is_short {
            return 0.0;
        }

        let slope = |value: fn(&Sample) -> f64| {
            slope(
                self.samples
                    .iter()
                    .map(|sample| (sample.at.since(first.at).as_secs_f64(), value(sample))),
                noise,
            )
        };
        slope(|sample| sample.load).min(slope(|sample| sample.highest))
    }
}

fn slope(points: impl Iterator<Item = (f64, f64)> + Clone, noise: f64) -> f64 {
    let (n, sum_x, sum_y) = points.clone().fold((0.0, 0.0, 0.0), |(n, x, y), (px, py)| {
        (n + 1.0, x + px, y + py)
    });
    let mean_x = sum_x / n;
    let mean_y = sum_y / n;
    let mut xx = 0.0;
    let mut xy = 0.0;
    let mut yy = 0.0;
    for (x, y) in points {
        xx += (x - mean_x).powi(2);
        xy += (x - mean_x) * (y - mean_y);
        yy += (y - mean_y).powi(2);
    }

    if xx <= 0.0 {
        return 0.0;
    }
    let slope = xy / xx;
    let residual = (yy - slope * xy).max(0.0);
    let error = (residual / (n - 2.0) / xx).sqrt();
    (slope - noise * error).max(0.0)
}

/// Tracks the minimum and maximum of a sliding window in amortized constant time.
#[derive(Debug, Clone)]
pub struct Extremes<T = u32> {
    window: Duration,
    since: Option<Mono>,
    rising: VecDeque<(Mono, T)>,
    falling: VecDeque<(Mono, T)>,
}

impl<T: Copy + PartialOrd> Extremes<T> {
    pub fn new(window: Duration) -> Self {
        Self {
            window,
            since: None,
            rising: VecDeque::new(),
            falling: VecDeque::new(),
        }
    }

    pub fn push(&mut self, now: Mono, value: T) {
        self.since.get_or_insert(now);
        for kept in [&mut self.rising, &mut self.falling] {
            while kept
                .front()
                .is_some_and(|(at, _)| now.since(*at) > self.window)
            {
                kept.pop_front();
            }
        }

        while self.rising.back().is_some_and(|(_, last)| *last >= value) {
            self.rising.pop_back();
        }
        while self.falling.back().is_some_and(|(_, last)| *last <= value) {
            self.falling.pop_back();
        }
        self.rising.push_back((now, value));
        self.falling.push_back((now, value));
    }

    pub fn clear(&mut self) {
        *self = Self::new(self.window);
    }

    /// Returns the time until the samples cover the whole window, or zero if they already do.
    pub fn remaining(&self, now: Mono) -> Duration {
        self.window
            .saturating_sub(self.since.map_or(Duration::ZERO, |since| now.since(since)))
    }

    /// Returns the time until every value in the window exceeds `limit`, assuming that all future
    /// values do.
    pub fn above_in(&self, now: Mono, limit: T) -> Duration {
        // `rising` keeps every value that is smaller than all later values, so it still contains
        // the latest value at or below `limit`.
        let last_small = self.rising.iter().rev().find(|(_, value)| *value <= limit);
        let gone = last_small.map_or(Duration::ZERO, |(at, _)| {
            self.window.saturating_sub(now.since(*at))
        });
        self.remaining(now).max(gone)
    }

    pub fn smallest(&self) -> Option<T> {
        self.rising.front().map(|(_, value)| *value)
    }

    pub fn largest(&self) -> Option<T> {
        self.falling.front().map(|(_, value)| *value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Mono {
        Mono(Duration::from_millis(millis))
    }

    #[test]
    fn time_until_above_limit_counts_from_the_last_low_value() {
        let mut wanted = Extremes::new(Duration::from_secs(2));
        wanted.push(at(0), 3);
        assert_eq!(
            wanted.above_in(at(500), 2),
            Duration::from_millis(1_500),
            "the whole window must be observed"
        );

        for (when, value) in [(5_000, 2), (5_500, 4), (6_000, 3)] {
            wanted.push(at(when), value);
        }
        assert_eq!(wanted.above_in(at(6_000), 2), Duration::from_secs(1));
        assert_eq!(wanted.above_in(at(6_000), 3), Duration::from_secs(2));
        assert_eq!(wanted.above_in(at(6_000), 1), Duration::ZERO);

        wanted.push(at(7_001), 4);
        assert_eq!(
            (wanted.above_in(at(7_001), 2), wanted.smallest()),
            (Duration::ZERO, Some(3))
        );
    }
}
