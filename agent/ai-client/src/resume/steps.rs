//! Frames that a recording lacks without a hole in it: they never reached its node, so that only the time between two
//! frames tells.

use std::collections::VecDeque;

use super::HandedOver;

/// Ticks between a recording's frames in decode order, as the last ones came.
#[derive(Debug, Default)]
pub(super) struct Steps {
    last: Option<i64>,
    before: i64,
    /// To the newest frame.
    step: i64,
    after: i64,
}

impl Steps {
    /// The next frame: when it is decoded, and how long it lasts.
    pub(super) fn push(&mut self, decoded: i64, lasts: i64) {
        self.before = self.step;
        self.step = self.last.map_or(0, |last| decoded - last);
        self.after = lasts;
        self.last = Some(decoded);
    }

    /// Whether frames are missing before the newest one. At the start of a recording with B-frames MediaMTX makes steps of
    /// up to 1.65 intervals; one lost frame makes 2.
    pub(super) fn show_hole(&self, tail: &VecDeque<HandedOver>) -> bool {
        let [before, step, after] = [self.before, self.step, self.after].map(|step| step as f64);
        // Of a camera whose frames come unevenly, one of the longer distances.
        let distances = distances(tail);
        let usual = distances.get(distances.len() * 4 / 5).map_or(after, |usual| *usual as f64);
        // A camera that takes fewer pictures now, or did so until now, makes several such steps in a row.
        let alike = |other: f64| (other / step - 1.0).abs() < 0.25;
        step > 1.75 * usual && !alike(before) && !alike(after)
    }
}

/// Whether a frame with this time can be the one that follows the last.
pub(super) fn adjoins(tail: &VecDeque<HandedOver>, time: i64) -> bool {
    let last = tail.back().map_or(time, |last| last.time);
    (1..=usual(tail) * 7 / 4).contains(&(time - last))
}

/// Ticks between two pictures, one of the longer distances; 0 before the second one.
pub(super) fn usual(tail: &VecDeque<HandedOver>) -> i64 {
    let distances = distances(tail);
    distances.get(distances.len() * 4 / 5).copied().unwrap_or(0)
}

/// Ticks between two pictures as they are shown, the shortest first.
fn distances(tail: &VecDeque<HandedOver>) -> Vec<i64> {
    let mut times: Vec<i64> = tail.iter().map(|known| known.time).collect();
    times.sort_unstable();
    let mut distances: Vec<i64> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
    distances.sort_unstable();
    distances
}
