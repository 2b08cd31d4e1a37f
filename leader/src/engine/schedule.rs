//! Schedules, which override a policy's limits for a fixed duration each time a cron expression
//! matches.
//!
//! The module does no I/O. The caller passes in the wall-clock time, and the time zone database is
//! compiled in.

use std::time::Duration;

use jiff::Timestamp;
use jiff::civil::{Date, DateTime};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use mtxfleet_wire::UnixMillis;

use super::cron::Cron;
use super::{Policy, PolicyError};

/// The maximum duration of one occurrence of a schedule.
const MAX_DURATION: Duration = Duration::from_secs(31 * 86_400);

/// A schedule as written in the configuration.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Schedule {
    /// The name shown in scaling decisions.
    pub name: String,
    /// The start times, as a cron expression: minute, hour, day of the month, month and day of the
    /// week.
    pub cron: String,
    /// An IANA time zone name, such as `Europe/Berlin`.
    pub time_zone: String,
    /// How long the schedule stays active after each start.
    pub lasts: Duration,
    /// Overrides the policy's `min`. If several schedules are active, the largest value applies.
    pub min: Option<u32>,
    /// Overrides the policy's `max`. If several schedules are active, the largest value applies.
    pub max: Option<u32>,
    /// Overrides the policy's `spare`. If several schedules are active, the largest value applies.
    pub spare: Option<f64>,
    /// Whether scaling down is blocked while the schedule is active.
    pub inhibit_scale_down: bool,
}

/// A policy's limits at one moment, after applying the active schedules.
#[derive(Debug, Clone, PartialEq)]
pub struct EffectiveLimits {
    pub min: u32,
    pub max: u32,
    pub spare: f64,
    /// The name of the first active schedule that blocks scaling down.
    pub inhibited_by: Option<String>,
    /// The names of the active schedules.
    pub schedules: Vec<String>,
}

/// A policy's schedules, with their parsed cron expressions and time zones.
#[derive(Debug, Clone, Default)]
pub(crate) struct Timetable(Vec<(Schedule, Cron, TimeZone)>);

impl Timetable {
    /// Parses the cron expression and time zone of each of the policy's schedules.
    ///
    /// # Errors
    ///
    /// Returns every validation error in the schedules.
    pub(crate) fn new(policy: &Policy) -> Result<Self, Vec<PolicyError>> {
        let mut read = Vec::new();
        let mut errors = Vec::new();
        for schedule in &policy.schedules {
            let mut refuse = |problem: String| {
                errors.push(PolicyError {
                    key: "schedules",
                    problem: format!("{:?}: {problem}", schedule.name),
                });
            };
            let cron = Cron::read(&schedule.cron).map_err(|error| refuse(format!("cron: {error}")));
            let zone = TimeZoneDatabase::bundled()
                .get(&schedule.time_zone)
                .map_err(|_| {
                    let given = &schedule.time_zone;
                    refuse(format!(
                        "time_zone: {given:?} is unknown; use an IANA name such as \
                     \"Europe/Berlin\" or \"UTC\""
                    ));
                });

            if schedule.lasts < Duration::from_secs(60) || schedule.lasts > MAX_DURATION {
                refuse("duration: must be between 1m and 31d".to_owned());
            }
            let min = schedule.min.unwrap_or(policy.min);
            let max = schedule.max.unwrap_or(policy.max);
            if min == 0 || min > max {
                refuse(format!(
                    "the range from {min} to {max} nodes is invalid; min must be at least 1 and \
                     no greater than max"
                ));
            }
            if schedule
                .spare
                .is_some_and(|spare| !super::policy::SPARE.contains(&spare))
            {
                refuse("spare: must be a number of nodes from -100 to 10000".to_owned());
            }
            if schedule.min.is_none()
                && schedule.max.is_none()
                && schedule.spare.is_none()
                && !schedule.inhibit_scale_down
            {
                refuse(
                    "the schedule changes nothing; set min, max, spare or inhibit_scale_down"
                        .to_owned(),
                );
            }

            if let (Ok(cron), Ok(zone)) = (cron, zone) {
                read.push((schedule.clone(), cron, zone));
            }
        }

        if errors.is_empty() {
            Ok(Self(read))
        } else {
            Err(errors)
        }
    }

    /// Returns the policy's limits, overridden by the schedules that are active at the wall-clock
    /// time `wall`.
    pub(crate) fn effective_limits(&self, policy: &Policy, wall: UnixMillis) -> EffectiveLimits {
        let active: Vec<&Schedule> = self
            .0
            .iter()
            .filter(|(rule, cron, zone)| is_active(cron, zone, rule.lasts, wall))
            .map(|(rule, ..)| rule)
            .collect();
        let min = active
            .iter()
            .filter_map(|rule| rule.min)
            .max()
            .unwrap_or(policy.min);
        EffectiveLimits {
            min,
            // One schedule's minimum takes precedence over another schedule's lower maximum.
            max: active
                .iter()
                .filter_map(|rule| rule.max)
                .max()
                .unwrap_or(policy.max)
                .max(min),
            spare: active
                .iter()
                .filter_map(|rule| rule.spare)
                .reduce(f64::max)
                .unwrap_or(policy.spare),
            inhibited_by: active
                .iter()
                .find(|rule| rule.inhibit_scale_down)
                .map(|rule| rule.name.clone()),
            schedules: active.iter().map(|rule| rule.name.clone()).collect(),
        }
    }
}

/// Whether the schedule's latest start before `wall` was less than `lasts` ago.
///
/// If a daylight saving change skips the start time, the start is delayed by the length of the gap.
/// If the start time occurs twice, only the first occurrence counts.
fn is_active(cron: &Cron, zone: &TimeZone, lasts: Duration, wall: UnixMillis) -> bool {
    let Some(now) = i64::try_from(wall.0)
        .ok()
        .and_then(|ms| Timestamp::from_millisecond(ms).ok())
    else {
        return false;
    };

    let days_back = std::iter::successors(Some(zone.to_datetime(now).date()), |day| {
        day.yesterday().ok()
    });
    let mut days = days_back.take(lasts.as_secs() as usize / 86_400 + 2);
    let last = days.find_map(|day| last_start(cron, zone, day, now));
    last.is_some_and(|last| now.duration_since(last).unsigned_abs() < lasts)
}

/// Returns the latest start on `date` that is not after `now`.
fn last_start(cron: &Cron, zone: &TimeZone, date: Date, now: Timestamp) -> Option<Timestamp> {
    let weekday = date.weekday().to_sunday_zero_offset();
    if !cron.on_day(
        date.month().unsigned_abs(),
        date.day().unsigned_abs(),
        weekday.unsigned_abs(),
    ) {
        return None;
    }

    let moment = |(hour, minute): (u8, u8)| {
        let civil: DateTime = date.at(hour.cast_signed(), minute.cast_signed(), 0, 0);
        zone.to_timestamp(civil).ok()
    };
    cron.times_backwards()
        .filter_map(moment)
        .find(|moment| *moment <= now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::distribution_orchestrator;

    fn at(text: &str) -> UnixMillis {
        let moment: Timestamp = text.parse().expect("a time");
        UnixMillis(moment.as_millisecond().unsigned_abs())
    }

    fn evening() -> Schedule {
        Schedule {
            name: "evening".into(),
            cron: "30 18 * * mon-fri".into(),
            time_zone: "Europe/Berlin".into(),
            lasts: Duration::from_secs(6 * 3_600),
            min: Some(8),
            inhibit_scale_down: true,
            ..Schedule::default()
        }
    }

    fn effective_limits(schedules: &[Schedule], moment: &str) -> EffectiveLimits {
        let policy = Policy {
            schedules: schedules.to_vec(),
            ..distribution_orchestrator::policy()
        };
        Timetable::new(&policy)
            .expect("valid schedules")
            .effective_limits(&policy, at(moment))
    }

    #[test]
    fn schedule_uses_its_time_zone_and_spans_midnight() {
        // Berlin is an hour ahead of UTC in winter, two in summer. 2026-01-09 is a Friday.
        for (moment, min) in [
            ("2026-01-09T17:29:59Z", 2),
            ("2026-01-09T17:30:00Z", 8),
            ("2026-01-09T23:29:59Z", 8),
            ("2026-01-09T23:30:00Z", 2),
            ("2026-01-10T18:00:00Z", 2),
            ("2026-07-10T16:30:00Z", 8),
            ("2026-07-10T16:29:00Z", 2),
        ] {
            let found = effective_limits(&[evening()], moment);
            assert_eq!(found.min, min, "{moment}");
            assert_eq!(
                found.inhibited_by.as_deref(),
                (min == 8).then_some("evening"),
                "{moment}"
            );
        }
    }

    #[test]
    fn largest_limits_win_and_min_overrides_max() {
        let always = |name: &str| Schedule {
            name: name.into(),
            cron: "0 0 * * *".into(),
            time_zone: "UTC".into(),
            lasts: Duration::from_secs(86_400),
            ..Schedule::default()
        };
        let night = Schedule {
            min: Some(1),
            max: Some(4),
            ..always("night")
        };
        let event = Schedule {
            min: Some(9),
            spare: Some(3.0),
            ..always("event")
        };
        let found = effective_limits(&[night.clone(), event], "2026-01-09T12:00:00Z");

        assert_eq!((found.min, found.max, found.spare), (9, 9, 3.0));
        assert_eq!(found.schedules, ["night", "event"]);
        assert_eq!(found.inhibited_by, None);
        let found = effective_limits(&[night], "2026-01-09T12:00:00Z");
        assert_eq!((found.min, found.max), (1, 4));
    }

    #[test]
    fn daylight_saving_neither_skips_nor_repeats_a_start() {
        let night = |cron: &str, minutes: u64| Schedule {
            cron: cron.into(),
            lasts: Duration::from_secs(minutes * 60),
            ..evening()
        };

        // 2026-03-29: 02:00 to 03:00 does not exist in Berlin; 02:30 is 03:30 summer time, 01:30
        // UTC.
        let spring = [night("30 2 * * *", 10)];
        assert_eq!(effective_limits(&spring, "2026-03-29T01:35:00Z").min, 8);
        assert_eq!(effective_limits(&spring, "2026-03-29T00:35:00Z").min, 2);

        // 2026-10-25: 02:30 comes at 00:30 and at 01:30 UTC; the first counts.
        assert_eq!(effective_limits(&spring, "2026-10-25T00:35:00Z").min, 8);
        assert_eq!(effective_limits(&spring, "2026-10-25T01:35:00Z").min, 2);

        // A schedule that starts rarely and lasts for many days.
        let monthly = [night("0 0 1 * *", 20 * 24 * 60)];
        assert_eq!(effective_limits(&monthly, "2026-01-20T12:00:00Z").min, 8);
        assert_eq!(effective_limits(&monthly, "2026-01-25T12:00:00Z").min, 2);
    }

    #[test]
    fn invalid_schedules_report_every_error() {
        let policy = Policy {
            schedules: vec![
                Schedule {
                    cron: "61 * * * *".into(),
                    ..evening()
                },
                Schedule {
                    time_zone: "Mars/Base".into(),
                    lasts: Duration::ZERO,
                    ..evening()
                },
                Schedule {
                    min: Some(30),
                    spare: Some(f64::NAN),
                    ..evening()
                },
                Schedule {
                    min: None,
                    inhibit_scale_down: false,
                    ..evening()
                },
            ],
            ..distribution_orchestrator::policy()
        };

        let errors: Vec<String> = policy.errors().iter().map(ToString::to_string).collect();
        for part in [
            "cron: ",
            "Mars/Base",
            "duration",
            "from 30 to 20",
            "spare",
            "changes nothing",
        ] {
            assert!(
                errors.iter().any(|error| error.contains(part)),
                "{part} in {errors:#?}"
            );
        }

        assert_eq!(errors.len(), 6, "{errors:#?}");
    }
}
