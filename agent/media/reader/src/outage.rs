//! Decides when to log the start and end of an outage. It does no I/O.

use std::time::Duration;

/// Shorter interruptions are not logged as outages. A recording fills them, or they are reported as
/// gaps.
const OUTAGE: Duration = Duration::from_secs(2);

/// The longest silence that is accepted as normal for a bursty camera. By default, MediaMTX
/// disconnects a camera after 10 s.
const MAX_USUAL_SILENCE: Duration = Duration::from_secs(10);

/// The start or end of an outage, to be logged. Each is reported once per outage.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum OutageEvent {
    Begins,
    Ends { away: Duration },
}

#[derive(Debug, Default)]
pub(crate) struct Outage {
    /// The arrival time of the last packet.
    last_packet: Duration,
    /// The start time of the current outage, if it has been reported.
    reported_since: Option<Duration>,
    /// True if the connection was lost at some point during the last reported outage.
    was_lost: bool,
    /// The length of the last pause in packets on a connection that stayed open. Similar pauses are
    /// treated as normal for this camera and are not reported again.
    usual_silence: Duration,
}

impl Outage {
    /// Records that a packet arrived, or that reading was paused.
    pub(crate) const fn record_packet(&mut self, now: Duration) {
        self.last_packet = now;
    }

    /// Returns the event to log, if any. `lost` is the time since which no leg has been delivering.
    /// A working leg may be silent for up to `pause` between frames.
    pub(crate) fn poll(
        &mut self,
        now: Duration,
        lost: Option<Duration>,
        pause: Duration,
    ) -> Option<OutageEvent> {
        let silence = pause.max(OUTAGE).max(self.usual_silence * 2);
        let (since, timeout) = lost.map_or((self.last_packet, silence), |lost| (lost, OUTAGE));
        self.was_lost |= lost.is_some();
        match self.reported_since {
            Some(began) if lost.is_none() && self.last_packet > began => {
                self.reported_since = None;
                let away = self.last_packet.saturating_sub(began);
                if !self.was_lost {
                    self.usual_silence = away.min(MAX_USUAL_SILENCE);
                }
                Some(OutageEvent::Ends { away })
            }
            None if now.saturating_sub(since) >= timeout => {
                self.reported_since = Some(since);
                self.was_lost = lost.is_some();
                Some(OutageEvent::Begins)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls every tenth of a second and returns the events with their times in tenths. The
    /// closures give the inputs at each time.
    fn events(
        pause: u64,
        has_packet: impl Fn(u64) -> bool,
        lost: impl Fn(u64) -> Option<u64>,
    ) -> Vec<(u64, OutageEvent)> {
        let time = |tenths| Duration::from_millis(100 * tenths);
        let mut outage = Outage::default();
        let poll = |tenths| {
            if has_packet(tenths) {
                outage.record_packet(time(tenths));
            }
            Some((
                tenths,
                outage.poll(time(tenths), lost(tenths).map(time), time(pause))?,
            ))
        };
        (0..200).filter_map(poll).collect()
    }

    fn ends(tenths: u64) -> OutageEvent {
        OutageEvent::Ends {
            away: Duration::from_millis(100 * tenths),
        }
    }

    #[test]
    fn silent_connection_is_reported_once_after_two_seconds() {
        let silent = |tenths: u64| !(51..130).contains(&tenths);
        let replaced = |tenths: u64| (110..130).contains(&tenths).then_some(110);
        assert_eq!(
            events(1, silent, replaced),
            [(70, OutageEvent::Begins), (130, ends(80))]
        );
    }

    #[test]
    fn only_outages_over_two_seconds_are_reported() {
        let lost = |until: u64| move |tenths: u64| (50..until).contains(&tenths).then_some(50);
        assert!(events(1, |tenths| !(50..69).contains(&tenths), lost(69)).is_empty());
        assert_eq!(
            events(1, |tenths| !(50..90).contains(&tenths), lost(90)),
            [(70, OutageEvent::Begins), (90, ends(40))]
        );
    }

    #[test]
    fn bursty_camera_is_reported_once() {
        assert_eq!(
            events(1, |tenths| tenths % 50 < 10, |_| None),
            [(29, OutageEvent::Begins), (50, ends(41))]
        );
    }

    #[test]
    fn low_frame_rate_is_not_an_outage() {
        assert!(events(120, |tenths| tenths.is_multiple_of(40), |_| None).is_empty());
    }
}
