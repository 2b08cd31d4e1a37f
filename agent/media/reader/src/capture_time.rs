//! Derives the capture times of frames from RTCP sender reports (RFC 3550, section 6.4.1). It does
//! no I/O.
//!
//! A new leg's first report can arrive seconds after its first frame. The stitch puts all legs on
//! one timeline, so an earlier leg's report is used until then.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The seconds from the NTP epoch (1900) to the Unix epoch (1970).
const NTP_TO_UNIX: u64 = 2_208_988_800;

/// Maps one track's output timestamps to wall-clock time.
#[derive(Debug)]
pub(crate) struct WallClock<Leg> {
    clock_rate: u32,
    /// An output timestamp and its capture time.
    known: Option<(i64, SystemTime)>,
    /// The newest sender report of each leg, if it has not been applied to a frame yet. Each value
    /// holds the leg's own RTP timestamp and the wall-clock time.
    reports: HashMap<Leg, (u32, SystemTime)>,
    /// The last frame that arrived before any RTCP sender report: its leg, its timestamp on that
    /// leg, and its output timestamp.
    last: Option<(Leg, u32, i64)>,
    first: Arc<OnceLock<(i64, SystemTime)>>,
}

/// Provides the capture time of a frame that arrived before the first RTCP sender report, once that
/// report arrives.
#[derive(Debug, Clone)]
pub(crate) struct DeferredTime {
    clock_rate: u32,
    rtp_time: i64,
    first: Arc<OnceLock<(i64, SystemTime)>>,
}

impl DeferredTime {
    pub(crate) fn wall(&self) -> Option<SystemTime> {
        at(*self.first.get()?, self.rtp_time, self.clock_rate)
    }
}

/// Extrapolates the wall-clock time at `rtp_time` from a known pair of timestamp and wall-clock
/// time.
pub(crate) fn at(
    (known, wall): (i64, SystemTime),
    rtp_time: i64,
    clock_rate: u32,
) -> Option<SystemTime> {
    let ticks = rtp_time - known;
    let away = Duration::from_secs_f64(ticks.unsigned_abs() as f64 / f64::from(clock_rate.max(1)));
    if ticks < 0 {
        wall.checked_sub(away)
    } else {
        wall.checked_add(away)
    }
}

impl<Leg: Eq + Hash> WallClock<Leg> {
    pub(crate) fn new(clock_rate: u32) -> Self {
        Self {
            clock_rate,
            known: None,
            reports: HashMap::new(),
            last: None,
            first: Arc::default(),
        }
    }

    /// Records a sender report with its 64-bit NTP time and the leg's corresponding RTP timestamp.
    pub(crate) fn report(&mut self, leg: Leg, ntp: u64, rtp: u32) {
        let Some(wall) = from_ntp(ntp) else { return };
        if let Some((_, own, rtp_time)) = self.last.take_if(|(of, ..)| *of == leg) {
            let _ = self.first.set((rtp_time + between(own, rtp), wall));
        }
        self.reports.insert(leg, (rtp, wall));
    }

    /// Returns a frame's capture time. `own` is the leg's timestamp, and `rtp_time` is the output
    /// timestamp.
    pub(crate) fn of_frame(&mut self, leg: Leg, own: u32, rtp_time: i64) -> Option<SystemTime> {
        if let Some((rtp, wall)) = self.reports.remove(&leg) {
            let known = (rtp_time + between(own, rtp), wall);
            let _ = self.first.set(known);
            self.known = Some(known);
        }
        if self.known.is_none() {
            self.last = Some((leg, own, rtp_time));
        }
        at(self.known?, rtp_time, self.clock_rate)
    }

    /// Returns a handle that provides a frame's capture time once the first RTCP sender report
    /// arrives.
    pub(crate) fn later(&self, rtp_time: i64) -> DeferredTime {
        DeferredTime {
            clock_rate: self.clock_rate,
            rtp_time,
            first: Arc::clone(&self.first),
        }
    }

    pub(crate) fn forget(&mut self, leg: &Leg) {
        self.reports.remove(leg);
    }
}

/// Returns the signed distance in ticks from a frame to a nearby report, allowing for 32-bit
/// wraparound.
fn between(frame: u32, report: u32) -> i64 {
    i64::from(report.wrapping_sub(frame) as i32)
}

/// Converts an NTP time. Returns `None` for times before 1970, which a server without a clock
/// sends.
fn from_ntp(ntp: u64) -> Option<SystemTime> {
    let seconds = (ntp >> 32).checked_sub(NTP_TO_UNIX)?;
    let nanos = ((ntp & 0xffff_ffff) * 1_000_000_000) >> 32;
    UNIX_EPOCH.checked_add(Duration::new(seconds, nanos as u32))
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ntp(unix_seconds: u64) -> u64 {
        (unix_seconds + NTP_TO_UNIX) << 32
    }

    fn seconds(time: Option<SystemTime>) -> Option<f64> {
        time.map(|time| {
            time.duration_since(UNIX_EPOCH)
                .expect("after 1970")
                .as_secs_f64()
        })
    }

    #[test]
    fn capture_time_follows_the_report_across_a_wrap() {
        let mut clock = WallClock::new(90_000);
        assert_eq!(clock.of_frame(1, u32::MAX - 89_999, 0), None);
        clock.report(1, ntp(1000), u32::MAX - 89_999);
        assert_eq!(seconds(clock.of_frame(1, 0, 90_000)), Some(1001.0));
        assert_eq!(seconds(clock.of_frame(1, 90_000, 180_000)), Some(1002.0));
    }

    #[test]
    fn early_frame_gets_its_time_from_the_first_report() {
        let mut clock = WallClock::new(90_000);
        assert_eq!(clock.of_frame("a", 500, 0), None);
        let frame = clock.later(0);
        assert_eq!(clock.of_frame("a", 45_500, 45_000), None);
        assert_eq!(frame.wall(), None);

        clock.report("b", ntp(7), 45_500);
        assert_eq!(
            frame.wall(),
            None,
            "a report from another leg does not apply"
        );

        clock.report("a", ntp(1000), 90_500);
        assert_eq!(seconds(frame.wall()), Some(999.0));
        assert_eq!(seconds(clock.of_frame("a", 180_500, 180_000)), Some(1001.0));
    }

    #[test]
    fn old_report_applies_until_the_new_leg_reports() {
        let mut clock = WallClock::new(90_000);
        clock.report("a", ntp(1000), 500);
        assert_eq!(seconds(clock.of_frame("a", 500, 500)), Some(1000.0));

        clock.forget(&"a");
        // Leg b has different timestamps, which the stitch has mapped to the output timeline.
        assert_eq!(
            seconds(clock.of_frame("b", 7_000_000, 90_500)),
            Some(1001.0)
        );

        clock.report("b", ntp(3000), 7_000_000);
        assert_eq!(
            seconds(clock.of_frame("b", 7_090_000, 180_500)),
            Some(3001.0)
        );
    }

    #[test]
    fn server_without_a_clock_gives_no_time() {
        let mut clock = WallClock::new(90_000);
        clock.report(1, 5 << 32, 0);
        assert_eq!(clock.of_frame(1, 0, 0), None);
    }
}
