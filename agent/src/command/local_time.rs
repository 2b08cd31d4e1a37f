//! Parses and formats times the way an operator writes them: in the machine's time zone, or
//! relative to now.

use std::time::Duration;

use anyhow::Context as _;
use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, Zoned};
use mtxfleet_config::units;
use mtxfleet_wire::UnixMillis;

const EXAMPLES: &str = "use for example \"10m ago\", \"14:30\", \"yesterday 22:15\", \"2026-01-31 14:30:05\" or \
     \"2026-01-31T13:30:05Z\"";

#[derive(Debug, Clone)]
pub struct LocalTime {
    pub zone: TimeZone,
    pub now: UnixMillis,
}

impl LocalTime {
    /// Uses the zone in `TZ`, or else the machine's zone, or else UTC.
    ///
    /// # Errors
    /// Fails if `TZ` does not name a time zone.
    pub fn of_machine(now: UnixMillis) -> anyhow::Result<Self> {
        // Read the time zone file here. `jiff` is built without file access, because crates that
        // must perform no I/O use it too.
        let read = |path: &str| TimeZone::tzif("local", &std::fs::read(path).ok()?).ok();
        let zone = match std::env::var("TZ")
            .as_deref()
            .map(|name| name.trim_start_matches(':'))
        {
            Err(_) => read("/etc/localtime").unwrap_or(TimeZone::UTC),
            Ok("") => TimeZone::UTC,
            Ok(name) => (TimeZone::get(name)
                .or_else(|_| TimeZone::posix(name))
                .ok()
                .or_else(|| read(name)))
            .with_context(|| {
                format!("TZ={name} is not a time zone; use a name such as Europe/Berlin")
            })?,
        };

        Ok(Self { zone, now })
    }

    /// Parses a time. A time of day without a date is its most recent occurrence.
    ///
    /// # Errors
    /// Fails with examples of valid times.
    pub fn parse(&self, text: &str) -> anyhow::Result<UnixMillis> {
        self.try_parse(text.trim())
            .with_context(|| format!("{text:?} is not a valid time; {EXAMPLES}"))
    }

    fn try_parse(&self, text: &str) -> Option<UnixMillis> {
        if text == "now" {
            return Some(self.now);
        }
        if let Some(ago) = text.strip_suffix("ago") {
            return self
                .now
                .0
                .checked_sub(duration(ago).ok()?.as_millis() as u64)
                .map(UnixMillis);
        }

        let millis = |time: Timestamp| u64::try_from(time.as_millisecond()).ok().map(UnixMillis);
        let local = |time: DateTime| millis(self.zone.to_timestamp(time).ok()?);
        if let Ok(absolute) = text.parse::<Timestamp>() {
            return millis(absolute);
        }
        if let Ok(time) = text.parse::<DateTime>() {
            return local(time);
        }

        let today = self.zoned(self.now).date();
        let (day, time) = text.split_once(' ').unwrap_or(("", text));
        // Accept 9:30 as well as 09:30, but not a bare number, which may have been meant as
        // seconds.
        let time: Time = format!(
            "{}{time}",
            "0".repeat(2_usize.saturating_sub(time.find(':')?))
        )
        .parse()
        .ok()?;
        let (today, yesterday) = (
            local(today.to_datetime(time)),
            local(today.yesterday().ok()?.to_datetime(time)),
        );

        match day {
            "today" => today,
            "yesterday" => yesterday,
            "" => today.filter(|today| *today <= self.now).or(yesterday),
            _ => None,
        }
    }

    /// Formats a time to the second, in a form that [`Self::parse`] accepts.
    pub fn format(&self, time: UnixMillis) -> String {
        self.zoned(time).strftime("%Y-%m-%d %H:%M:%S").to_string()
    }

    /// Returns the zone's abbreviation at this time, such as `CET`.
    pub fn zone_at(&self, time: UnixMillis) -> String {
        self.zoned(time).strftime("%Z").to_string()
    }

    fn zoned(&self, time: UnixMillis) -> Zoned {
        let time = i64::try_from(time.0)
            .ok()
            .and_then(|time| Timestamp::from_millisecond(time).ok());
        time.unwrap_or(Timestamp::MAX).to_zoned(self.zone.clone())
    }
}

/// Parses a duration with one or more units, such as `30s` or `1h30m`.
///
/// # Errors
/// Fails if a number has no unit or an unknown one.
pub fn duration(text: &str) -> Result<Duration, String> {
    let text = text.replace(' ', "");
    let parts = text
        .as_bytes()
        .chunk_by(|before, after| !(before.is_ascii_alphabetic() && after.is_ascii_digit()));
    let total = parts
        .map(|part| units::duration(&String::from_utf8_lossy(part)))
        .sum::<Result<Duration, _>>()?;
    if total.is_zero() {
        Err("must be longer than zero, for example 30s".to_owned())
    } else {
        Ok(total)
    }
}

/// Formats a duration with its two largest units, such as `2h 5m`, or with tenths if it is short.
pub fn length(duration: Duration) -> String {
    match duration.as_secs() {
        ..60 => format!("{:.1}s", duration.as_secs_f64()),
        seconds @ ..3_600 => format!("{}m {}s", seconds / 60, seconds % 60),
        seconds @ ..86_400 => format!("{}h {}m", seconds / 3_600, seconds / 60 % 60),
        seconds => format!("{}d {}h", seconds / 86_400, seconds / 3_600 % 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 12:00 in Berlin on the day when the clocks went forward.
    fn berlin() -> LocalTime {
        LocalTime {
            zone: TimeZone::get("Europe/Berlin").expect("a zone"),
            now: UnixMillis(1_774_778_400_000),
        }
    }

    #[test]
    fn relative_local_and_absolute_times_are_parsed() {
        for (text, expected) in [
            ("now", "2026-03-29T10:00:00"),
            ("10m ago", "2026-03-29T09:50:00"),
            ("1h 30m ago", "2026-03-29T08:30:00"),
            ("9:30", "2026-03-29T07:30:00"),
            ("14:30:05", "2026-03-28T13:30:05"),
            ("today 14:30", "2026-03-29T12:30:00"),
            ("yesterday 09:00", "2026-03-28T08:00:00"),
            ("2026-01-31 14:30", "2026-01-31T13:30:00"),
            ("2026-01-31", "2026-01-30T23:00:00"),
            ("2026-01-31T14:30:05Z", "2026-01-31T14:30:05"),
            ("2026-01-31T14:30:05-05:00", "2026-01-31T19:30:05"),
        ] {
            let parsed = berlin().parse(text).expect(text);
            assert_eq!(&parsed.to_rfc3339()[..19], expected, "{text}");
            assert_eq!(
                berlin().parse(&berlin().format(parsed)).expect(text),
                parsed
            );
        }
    }

    #[test]
    fn invalid_times_get_examples() {
        for text in [
            "",
            "10",
            "10 ago",
            "ago",
            "25:00",
            "tomorrow 10:00",
            "31.01.2026",
            "1969-01-01",
            "99999d ago",
        ] {
            assert!(
                berlin()
                    .parse(text)
                    .expect_err(text)
                    .to_string()
                    .contains("10m ago"),
                "{text}"
            );
        }
    }
}
