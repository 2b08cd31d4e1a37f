//! Parses RFC 3339 timestamps as Go and MediaMTX write them, with up to nine decimals and any UTC
//! offset.

use jiff::civil::date;
use jiff::fmt::temporal::Pieces;
use mtxfleet_wire::UnixMillis;

/// Parses an RFC 3339 timestamp. Returns `None` if the text is not valid or the time is before
/// 1970.
pub fn parse(text: &str) -> Option<UnixMillis> {
    millis(text)
        .and_then(|since_1970| u64::try_from(since_1970).ok())
        .map(UnixMillis)
}

/// Whether the text is a valid RFC 3339 timestamp. Times before 1970 count as valid.
pub fn is_time(text: &str) -> bool {
    millis(text).is_some()
}

fn millis(text: &str) -> Option<i64> {
    // jiff accepts more ISO 8601 forms than MediaMTX does, and these strings are passed on to
    // MediaMTX.
    let (to_the_second, rest) = text.split_at_checked("2026-11-23T15:22:33".len())?;
    let zone = rest.trim_start_matches(|c: char| c == '.' || c.is_ascii_digit());
    let is_rfc3339 = matches!(to_the_second.as_bytes(), [_, _, _, _, b'-', .., b':', _, _])
        && matches!(
            zone.as_bytes(),
            [b'Z' | b'z'] | [b'+' | b'-', _, _, b':', _, _]
        );

    // Avoid jiff's `Timestamp`, whose range ends before 9999-12-31. Users write that date to mean
    // "never".
    let pieces = Pieces::parse(text).ok().filter(|_| is_rfc3339)?;
    let local = pieces
        .date()
        .to_datetime(pieces.time()?)
        .duration_since(date(1970, 1, 1).into());
    Some(local.as_millis() as i64 - i64::from(pieces.to_numeric_offset()?.seconds()) * 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_timestamps_are_parsed() {
        for (text, expected) in [
            ("1970-01-01T00:00:00Z", 0),
            ("2026-11-23T15:22:33.817718012Z", 1_795_447_353_817),
            ("2026-11-23T15:22:33Z", 1_795_447_353_000),
            ("2026-11-23T16:22:33.8+01:00", 1_795_447_353_800),
            ("2026-11-23T09:52:33.81-05:30", 1_795_447_353_810),
            ("2024-02-29T12:00:00Z", 1_709_208_000_000),
            ("2000-03-01T00:00:00Z", 951_868_800_000),
            ("2000-03-01 00:00:00z", 951_868_800_000),
            ("9999-12-31T23:59:59Z", 253_402_300_799_000),
        ] {
            assert_eq!(parse(text), Some(UnixMillis(expected)), "{text}");
        }
    }

    #[test]
    fn invalid_timestamps_are_rejected() {
        for text in [
            "",
            "yesterday",
            "2026-11-23",
            "2026-11-23T15:22:33",
            "2026-11-23T15:22:33.",
            "2026-13-23T15:22:33Z",
            "2026-02-29T15:22:33Z",
            "2026-04-31T15:22:33Z",
            "2026-11-23T25:22:33Z",
            "2026-11-23T15:22:33+0100",
            "2026-11-23T15:22:33Zjunk",
            "2026-11-23T15:22:33Z[UTC]",
            "2026-11-23T15:22+01:00",
            "20261123T152233.000Z",
            "1969-12-31T23:59:59Z",
            "+026-11-23T15:22:33Z",
            "2026-11-23T15:22:3\u{fe}Z",
        ] {
            assert_eq!(parse(text), None, "{text}");
            assert_eq!(is_time(text), text.starts_with("1969"), "{text}");
        }
    }

    proptest::proptest! {
        #[test]
        fn parse_never_panics(text in "[0-9TZ:.+ -]{0,40}|\\PC{0,40}") {
            let _ = parse(&text);
        }
    }
}
