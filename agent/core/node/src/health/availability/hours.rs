//! Learns the hours at which a camera is usually up. A camera that is switched off at night or at
//! weekends is then not reported as missing at those times.
//!
//! A camera counts as usually down at an hour if it was down at that hour at least twice, and more
//! often than it was up. This is evaluated over the last days on which the camera was up, and over
//! the same weekday in recent weeks. A whole day of downtime is an outage unless it recurs on that
//! weekday. The hours next to a usual downtime are tolerated too, because switching times vary and
//! clocks change for daylight saving.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

const HOURS: u64 = 24;
const WEEK: u64 = 7;
/// The number of weeks of history that are kept. A camera's uptime on a weekday is compared with
/// the same weekday in these weeks.
const WEEKS: u64 = 4;
/// A day of downtime counts as one on which the camera is regularly switched off only if it was up
/// within this many days before and after. That excludes long outages.
const NEARBY_DAYS: u64 = 3;
/// The tolerance around usual downtime, in hours: one for varying switching times and one for
/// daylight saving.
const TOLERANCE_HOURS: u64 = 2;
/// The minimum number of times that a camera must have been down at an hour for that downtime to
/// count as usual.
const MIN_OCCURRENCES: usize = 2;

/// For each day since the Unix epoch, a bit mask of the UTC hours in which the camera was mostly
/// up. Days without such an hour are omitted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Hours(BTreeMap<u64, u32>);

impl Hours {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records that the camera was up in this hour since the Unix epoch.
    pub fn note(&mut self, hour: u64) {
        *self.0.entry(hour / HOURS).or_default() |= 1 << (hour % HOURS);
    }

    /// Merges another agent's observations. An hour counts as up if any agent saw the camera then.
    pub fn learn(&mut self, others: &Self) {
        others
            .0
            .iter()
            .for_each(|(day, hours)| *self.0.entry(*day).or_default() |= hours);
    }

    /// Drops the days that are too old to be compared with `today`.
    pub fn forget(&mut self, today: u64) {
        self.0
            .retain(|day, _| *day <= today && *day + WEEKS * WEEK >= today);
    }

    /// Whether the camera is expected to be up at this hour. Returns true if there is too little
    /// history.
    pub fn is_expected_up(&self, hour: u64) -> bool {
        !(hour.saturating_sub(TOLERANCE_HOURS)..=hour + TOLERANCE_HOURS)
            .any(|hour| self.is_usually_down(hour))
    }

    fn is_usually_down(&self, hour: u64) -> bool {
        let Some((last, _)) = self.0.last_key_value() else {
            return false;
        };
        let was_up = |day: u64| {
            self.0
                .get(&day)
                .is_some_and(|hours| (hours >> (hour % HOURS)) & 1 == 1)
        };

        // Exclude the last day on which the camera was up. The current outage began on that day, so
        // that day is not evidence of a pattern.
        let days = self
            .0
            .range(..*last)
            .rev()
            .take(WEEK as usize)
            .map(|(day, _)| was_up(*day));
        let was_used = |days: std::ops::Range<u64>| self.0.range(days).next().is_some();
        let is_usual = |day: &u64| {
            was_used(day.saturating_sub(NEARBY_DAYS)..*day)
                && was_used(day + 1..day + NEARBY_DAYS + 1)
        };
        let same_weekday = (1..=WEEKS)
            .filter_map(|weeks| (hour / HOURS).checked_sub(weeks * WEEK))
            .filter(is_usual);

        is_down_pattern(days) || is_down_pattern(same_weekday.map(was_up))
    }
}

/// Whether the camera was down at least `MIN_OCCURRENCES` times, and more often than it was up.
/// `was_up` has one sample per day.
fn is_down_pattern(was_up: impl Iterator<Item = bool>) -> bool {
    let (up, down): (Vec<bool>, Vec<bool>) = was_up.partition(|was_up| *was_up);
    down.len() >= MIN_OCCURRENCES && down.len() > up.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first day of the test histories, in days since the Unix epoch. It is a Monday.
    const FIRST: u64 = 20_416;

    /// Builds a history that is up between the hours `from` and `until` on the given days, counted
    /// from a Monday.
    fn up(days: impl Iterator<Item = u64>, from: u64, until: u64) -> Hours {
        let mut hours = Hours::default();
        days.for_each(|day| {
            (from..until).for_each(|hour| hours.note((FIRST + day) * HOURS + hour))
        });
        hours
    }

    /// Returns the hours of `day` at which the camera would be reported as missing.
    fn missed(hours: &Hours, day: u64) -> Vec<u64> {
        (0..HOURS)
            .filter(|hour| hours.is_expected_up((FIRST + day) * HOURS + hour))
            .collect()
    }

    #[test]
    fn daytime_camera_is_expected_only_by_day_after_two_nights() {
        let all: Vec<u64> = (0..24).collect();
        assert_eq!(
            missed(&up(0..2, 8, 18), 2),
            all,
            "one night is not a pattern"
        );

        for away_since in [3, 5, 12] {
            let hours = up(0..away_since, 8, 18);
            let by_day: Vec<u64> = (10..16).collect();
            assert_eq!(missed(&hours, away_since), by_day);
            assert_eq!(
                missed(&hours, away_since + 4),
                by_day,
                "the outage itself does not become a pattern"
            );
        }
    }

    #[test]
    fn night_camera_is_expected_across_midnight() {
        let mut hours = up(0..6, 20, 24);
        (1..7).for_each(|day| (0..5).for_each(|hour| hours.note((FIRST + day) * HOURS + hour)));
        assert_eq!(missed(&hours, 7), [0, 1, 2, 22, 23]);
    }

    #[test]
    fn weekend_downtime_is_learned_after_two_weekends() {
        let workdays = |weeks: u64| (0..weeks * 7).filter(|day| day % 7 < 5);
        let by_day: Vec<u64> = (10..16).collect();
        assert_eq!(
            missed(&up(workdays(2), 8, 18), 12),
            by_day,
            "the second Saturday: one occurrence is not a pattern"
        );

        let hours = up(workdays(3), 8, 18);
        assert_eq!(
            (missed(&hours, 19), missed(&hours, 20)),
            (vec![], vec![]),
            "the third weekend"
        );
        assert_eq!(missed(&hours, 21), by_day, "Monday");
    }

    #[test]
    fn outage_of_any_length_is_not_a_pattern() {
        let all: Vec<u64> = (0..24).collect();
        for outage in [3..4, 3..8, 3..15, 3..21] {
            let hours = up((0..26).filter(|day| !outage.contains(day)), 0, 24);
            for day in 26..30 {
                assert_eq!(missed(&hours, day), all, "after {outage:?}, on day {day}");
            }
        }
    }

    #[test]
    fn old_days_expire_and_histories_merge() {
        let mut hours = up(0..40, 8, 9);
        hours.forget(FIRST + 40);
        assert_eq!(hours.0.len(), 28);
        assert!(Hours::default().is_expected_up(0));

        let both = up(0..6, 8, 18);
        let [by_one, by_another] = [up(0..6, 8, 12), up(0..6, 10, 18)];
        for (mut hours, others) in [(by_one.clone(), &by_another), (by_another.clone(), &by_one)] {
            hours.learn(others);
            hours.learn(others);
            assert_eq!(hours, both);
        }
    }
}
