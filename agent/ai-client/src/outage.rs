//! Decides when to log the start and end of an outage. It does no I/O.

use std::time::Duration;

/// Shorter interruptions are not logged as outages. A recording fills them, or they are reported as gaps.
const OUTAGE: Duration = Duration::from_secs(2);

/// The longest silence that is accepted as normal for a bursty camera. By default, MediaMTX disconnects a camera after
/// 10 s.
const LONGEST_HABIT: Duration = Duration::from_secs(10);

/// A change to log. Each is reported once per outage.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum News {
    Begins,
    Ends { away: Duration },
}

#[derive(Debug, Default)]
pub(crate) struct Outage {
    /// The arrival time of the last packet.
    heard: Duration,
    /// The start time of the current outage, if it has been reported.
    told: Option<Duration>,
    /// True if the connection was lost at some point during the last reported outage.
    was_lost: bool,
    /// The length of the last silence on a connection that stayed open. Similar silences are not reported again.
    habit: Duration,
}

impl Outage {
    /// Records that a packet arrived, or that reading was paused.
    pub(crate) const fn heard(&mut self, now: Duration) {
        self.heard = now;
    }

    /// Returns the event to log, if any. `lost` is the time since which no leg has been delivering. A working leg may
    /// be silent for up to `pause` between frames.
    pub(crate) fn look(&mut self, now: Duration, lost: Option<Duration>, pause: Duration) -> Option<News> {
        let silence = pause.max(OUTAGE).max(self.habit * 2);
        let (since, patience) = lost.map_or((self.heard, silence), |lost| (lost, OUTAGE));
        self.was_lost |= lost.is_some();
        match self.told {
            Some(began) if lost.is_none() && self.heard > began => {
                self.told = None;
                let away = self.heard.saturating_sub(began);
                if !self.was_lost {
                    self.habit = away.min(LONGEST_HABIT);
                }
                Some(News::Ends { away })
            }
            None if now.saturating_sub(since) >= patience => {
                self.told = Some(since);
                self.was_lost = lost.is_some();
                Some(News::Begins)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls every tenth of a second and returns the events with their times in tenths. The closures give the inputs at
    /// each time.
    fn said(pause: u64, heard: impl Fn(u64) -> bool, lost: impl Fn(u64) -> Option<u64>) -> Vec<(u64, News)> {
        let (time, mut outage) = (|tenths| Duration::from_millis(100 * tenths), Outage::default());
        let look = |tenths| {
            if heard(tenths) {
                outage.heard(time(tenths));
            }
            Some((tenths, outage.look(time(tenths), lost(tenths).map(time), time(pause))?))
        };
        (0..200).filter_map(look).collect()
    }

    fn ends(tenths: u64) -> News {
        News::Ends { away: Duration::from_millis(100 * tenths) }
    }

    #[test]
    fn a_connection_that_is_silent_is_told_after_two_seconds_and_once_however_often_it_is_replaced() {
        let silent = |tenths: u64| !(51..130).contains(&tenths);
        let replaced = |tenths: u64| (110..130).contains(&tenths).then_some(110);
        assert_eq!(said(1, silent, replaced), [(70, News::Begins), (130, ends(80))]);
    }

    #[test]
    fn a_connection_that_is_back_within_two_seconds_is_not_told_and_one_that_is_not_is() {
        let lost = |until: u64| move |tenths: u64| (50..until).contains(&tenths).then_some(50);
        assert!(said(1, |tenths| !(50..69).contains(&tenths), lost(69)).is_empty());
        assert_eq!(said(1, |tenths| !(50..90).contains(&tenths), lost(90)), [(70, News::Begins), (90, ends(40))]);
    }

    #[test]
    fn a_camera_that_sends_in_bursts_is_told_once() {
        assert_eq!(said(1, |tenths| tenths % 50 < 10, |_| None), [(29, News::Begins), (50, ends(41))]);
    }

    #[test]
    fn a_camera_that_takes_few_pictures_is_not_away_between_two_of_them() {
        assert!(said(120, |tenths| tenths.is_multiple_of(40), |_| None).is_empty());
    }
}
