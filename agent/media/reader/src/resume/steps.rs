//! Detects frames that are missing from a continuous recording. Such frames never reached the
//! recording node, so only the spacing of timestamps reveals them.

use std::collections::VecDeque;

use super::DeliveredFrame;

/// The intervals, in ticks, between the most recent recorded frames in decode order.
#[derive(Debug, Default)]
pub(super) struct Steps {
    last: Option<i64>,
    before: i64,
    /// `step` is the interval that ends at the newest frame. `before` is the previous interval, and
    /// `after` is the newest frame's duration.
    step: i64,
    after: i64,
}

impl Steps {
    /// Adds a frame with its decode time and duration.
    pub(super) fn push(&mut self, decoded: i64, lasts: i64) {
        self.before = self.step;
        self.step = self.last.map_or(0, |last| decoded - last);
        self.after = lasts;
        self.last = Some(decoded);
    }

    /// Returns whether frames are missing before the newest frame.
    ///
    /// A lost frame doubles the frame interval. The threshold must be above 1.65 intervals, because
    /// MediaMTX produces that spacing without any loss at the start of a recording with B-frames.
    pub(super) fn show_hole(&self, tail: &VecDeque<DeliveredFrame>) -> bool {
        let [before, step, after] = [self.before, self.step, self.after].map(|step| step as f64);
        // Use the 80th percentile, to allow for cameras with uneven frame intervals.
        let distances = distances(tail);
        let usual = distances
            .get(distances.len() * 4 / 5)
            .map_or(after, |usual| *usual as f64);
        // A change of frame rate produces several similar intervals in a row, unlike a loss.
        let alike = |other: f64| (other / step - 1.0).abs() < 0.25;
        step > 1.75 * usual && !alike(before) && !alike(after)
    }
}

/// Returns whether a frame with timestamp `time` could directly follow the last delivered frame.
pub(super) fn adjoins(tail: &VecDeque<DeliveredFrame>, time: i64) -> bool {
    let last = tail.back().map_or(time, |last| last.time);
    (1..=usual(tail) * 7 / 4).contains(&(time - last))
}

/// Returns the 80th percentile of the frame interval in ticks, or 0 before the second frame.
pub(super) fn usual(tail: &VecDeque<DeliveredFrame>) -> i64 {
    let distances = distances(tail);
    distances.get(distances.len() * 4 / 5).copied().unwrap_or(0)
}

/// Returns the shortest frame interval in ticks, or 0 before the second frame.
pub(super) fn shortest(tail: &VecDeque<DeliveredFrame>) -> i64 {
    distances(tail).first().copied().unwrap_or(0)
}

/// Returns the intervals between frames in display order, in ticks, sorted ascending.
fn distances(tail: &VecDeque<DeliveredFrame>) -> Vec<i64> {
    let mut times: Vec<i64> = tail.iter().map(|known| known.time).collect();
    times.sort_unstable();
    let mut distances: Vec<i64> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
    distances.sort_unstable();
    distances
}
