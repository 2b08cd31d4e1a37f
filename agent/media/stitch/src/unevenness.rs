//! How unevenly a camera's frames come.

use std::time::Duration;

/// A camera whose clock jumps is no reason to trust clocks less than this, in seconds.
const MOST_S: f64 = 10.0;

/// By how much some frames of a track come later than others, against the camera's own clock: by five seconds where it sends in
/// bursts of five, and never by more than ten. A frame is its RTP time and when it came. One in twenty at either end does not
/// count, since cameras stamp some frames hours off.
pub fn unevenness(frames: impl Iterator<Item = (i64, Duration)>, clock_rate: u32) -> Duration {
    let clock = f64::from(clock_rate.max(1));
    let mut late: Vec<f64> = frames.map(|(time, came)| came.as_secs_f64() - time as f64 / clock).collect();
    late.sort_unstable_by(f64::total_cmp);
    let at = |twentieths: usize| late.get(late.len() * twentieths / 20).copied().unwrap_or_default();
    Duration::from_secs_f64((at(19) - at(1)).min(MOST_S))
}
