//! Parses the time formats that dashboards and spreadsheets export, and converts them to seconds.

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use super::number::Numbers;

/// The accepted names of the time column.
pub(super) const NAMES: [&str; 8] = [
    "time",
    "timestamp",
    "date",
    "datetime",
    "date/time",
    "date time",
    "seconds",
    "t",
];

/// Thresholds and divisors for Unix times in nanoseconds, microseconds and milliseconds. Read as
/// seconds, these values would be after the year 5000.
const SUBSECOND_UNITS: [(f64, f64); 3] = [(1e17, 1e9), (1e14, 1e6), (1e11, 1e3)];

/// Date formats with dots, which always put the day first.
const DOTTED_FORMATS: [&str; 3] = ["%d.%m.%Y %H:%M:%S", "%d.%m.%Y %H:%M", "%d.%m.%Y, %H:%M:%S"];

/// Parses a number or a date into seconds. Dates without an offset are UTC. `unit` remembers the
/// unit of the first number, which applies to all later numbers.
pub(super) fn read(text: &str, numbers: &Numbers, unit: &mut Option<f64>) -> Option<f64> {
    if let Some(number) = text.parse().ok().or_else(|| numbers.read(text)) {
        let found = SUBSECOND_UNITS
            .iter()
            .find(|(least, _)| number >= *least)
            .map_or(1.0, |(_, unit)| *unit);
        return (f64::is_finite(number) && number >= 0.0)
            .then(|| number / *unit.get_or_insert(found));
    }
    date(text).map(|time| time.as_millisecond() as f64 / 1e3)
}

pub(super) fn is_time(text: &str) -> bool {
    text.parse::<f64>().is_ok() || date(text).is_some() || is_ambiguous_date(text)
}

/// Whether the text is an ambiguous date. For example, `01/02/2026` could be in January or
/// February.
pub(super) fn is_ambiguous_date(text: &str) -> bool {
    let parts: Vec<&str> = text.split(['/', '-', ' ', ',']).take(3).collect();
    let is_number = |part: &&str| {
        (1..=4).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit())
    };
    parts.len() == 3 && parts.iter().all(is_number)
}

fn date(text: &str) -> Option<Timestamp> {
    let text = match text
        .strip_suffix(" UTC")
        .or_else(|| text.strip_suffix(" GMT"))
    {
        Some(time) => format!("{time}Z"),
        None => text.to_owned(),
    };
    let year_first = text.as_bytes().get(4) == Some(&b'/');
    let text = if year_first {
        text.replace('/', "-")
    } else {
        text
    };

    if let Ok(time) = text.parse() {
        return Some(time);
    }
    let with_points = || {
        DOTTED_FORMATS
            .iter()
            .find_map(|format| DateTime::strptime(format, &text).ok())
    };
    let civil = text.parse().ok().or_else(with_points)?;
    TimeZone::UTC.to_timestamp(civil).ok()
}
