//! Measures the arrival jitter of a camera's frames.

use std::time::Duration;

/// The maximum jitter reported, in seconds. It keeps a camera whose clock jumps from disabling
/// timing checks.
const MAX_JITTER_S: f64 = 10.0;

/// Returns the spread of frame arrival times relative to the camera's clock, capped at ten seconds.
/// For example, a camera that sends a burst every five seconds yields five seconds.
///
/// Each item is a frame's RTP timestamp and arrival time. The earliest and latest 5% are ignored,
/// because some cameras timestamp occasional frames hours off.
pub fn arrival_jitter(frames: impl Iterator<Item = (i64, Duration)>, clock_rate: u32) -> Duration {
    let clock = f64::from(clock_rate.max(1));
    let mut late: Vec<f64> = frames
        .map(|(time, came)| came.as_secs_f64() - time as f64 / clock)
        .collect();
    late.sort_unstable_by(f64::total_cmp);

    let at = |twentieths: usize| {
        late.get(late.len() * twentieths / 20)
            .copied()
            .unwrap_or_default()
    };
    Duration::from_secs_f64((at(19) - at(1)).min(MAX_JITTER_S))
}
