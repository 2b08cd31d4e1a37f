//! How long recordings are kept and how they are split into files, for all cameras and for single
//! ones. This is the `[recording]` section of the fleet settings. `document/recording.rs` writes it
//! into `mediamtx.yml`.

use std::collections::BTreeMap;
use std::time::Duration;

/// The retention if none is set. It is enough for workers to recover frames after a crash.
pub const DEFAULT_RETENTION: Duration = Duration::from_secs(300);

/// The default retention on a node that uploads its recordings to an archive. If the agent
/// deletes the files, they stay until they are uploaded instead.
///
/// The value is deliberately not a round number, so that the agent can distinguish it from an
/// operator's value.
pub const ARCHIVE_BUFFER: Duration = Duration::from_secs(24 * 3_600 + 300);

/// The duration of one segment file if none is set.
pub(crate) const DEFAULT_SEGMENT: Duration = Duration::from_secs(30);

/// How long MediaMTX keeps a recording. A longer retention compares as greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Retention {
    For(Duration),
    Forever,
}

impl Retention {
    /// Parses a value of `recordDeleteAfter`, such as `7d`, `1d5m0s` or `0s`.
    pub fn of_mediamtx(mut text: &str) -> Option<Self> {
        const UNITS: [(&str, f64); 5] = [
            ("ms", 0.001),
            ("s", 1.0),
            ("m", 60.0),
            ("h", 3_600.0),
            ("d", 86_400.0),
        ];

        let mut seconds = 0.0;
        while !matches!(text, "" | "0") {
            let (number, rest) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic())?);
            let (unit, factor) = UNITS.iter().find(|(unit, _)| rest.starts_with(unit))?;
            seconds += number.parse::<f64>().ok()? * factor;
            text = &rest[unit.len()..];
        }

        Duration::try_from_secs_f64(seconds)
            .ok()
            .map(Self::of_delete_after)
    }

    /// Converts a value of `recordDeleteAfter`, where zero means forever.
    pub const fn of_delete_after(duration: Duration) -> Self {
        if duration.is_zero() {
            Self::Forever
        } else {
            Self::For(duration)
        }
    }

    /// Returns the value of `recordDeleteAfter`.
    pub const fn delete_after(self) -> Duration {
        match self {
            Self::For(duration) => duration,
            Self::Forever => Duration::ZERO,
        }
    }

    /// Whether an operator asked to keep these recordings. Otherwise they are only a buffer for
    /// workers or the archive.
    pub fn is_long_term(self) -> bool {
        self > Self::For(DEFAULT_RETENTION) && self != Self::For(ARCHIVE_BUFFER)
    }

    /// Limits a segment duration to half of this retention. MediaMTX deletes a whole file once the
    /// file's *start* has expired, and rejects a segment duration that is longer than the
    /// retention.
    pub(crate) fn limit(self, segment: Duration) -> Duration {
        match self {
            Self::For(duration) => segment.min(duration / 2),
            Self::Forever => segment,
        }
    }
}

/// Formats a retention in the largest unit that fits exactly, as in `7d` or `90m`.
impl std::fmt::Display for Retention {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self::For(duration) = self else {
            return f.write_str("forever");
        };
        let seconds = duration.as_secs();
        let unit = [("d", 86_400), ("h", 3_600), ("m", 60)]
            .into_iter()
            .find(|(_, size)| seconds.is_multiple_of(*size));
        let (unit, size) = unit.unwrap_or(("s", 1));
        write!(f, "{}{unit}", seconds / size)
    }
}

/// The recording settings of all cameras or of one. `None` inherits the more general value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RecordingRule {
    pub retention: Option<Retention>,
    pub segment_duration: Option<Duration>,
}

/// The fleet's recording settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecordingPolicy {
    pub defaults: RecordingRule,
    /// The recording settings of individual cameras, by stream name. They override the defaults.
    pub cameras: BTreeMap<String, RecordingRule>,
}

impl RecordingPolicy {
    /// Whether a retention is set for any camera.
    pub fn has_retention(&self) -> bool {
        self.cameras
            .values()
            .chain([&self.defaults])
            .any(|rule| rule.retention.is_some())
    }
}

/// Returns the name of the path in `mediamtx.yml` that holds a camera's recording override.
///
/// Every ingestion node has this path, because a former owner must keep the camera's recordings for
/// as long as the current owner does. The name is a regular expression, so that the camera's own
/// name stays free for the path that pulls the camera.
pub fn override_path(stream: &str) -> String {
    format!("~^(?:{})$", stream.replace('.', "[.]"))
}

/// Returns the stream whose recording settings a path holds, if the path's name was built by
/// [`override_path`]. Returns `None` for any other path.
pub fn overridden_stream(path: &str) -> Option<String> {
    let stream = path
        .strip_prefix("~^(?:")?
        .strip_suffix(")$")?
        .replace("[.]", ".");
    let is_name = stream
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "._-/".contains(c));
    (is_name && override_path(&stream) == path).then_some(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mediamtx_durations_are_parsed() {
        for (text, shown) in [
            ("7d", "7d"),
            ("1d5m0s", "1445m"),
            ("168h0m0s", "7d"),
            ("90500ms", "90s"),
            ("0s", "forever"),
            ("", "forever"),
        ] {
            assert_eq!(
                Retention::of_mediamtx(text)
                    .map(|retention| retention.to_string())
                    .as_deref(),
                Some(shown)
            );
        }

        for text in ["7", "d", "7 weeks", "-1d"] {
            assert_eq!(Retention::of_mediamtx(text), None, "{text}");
        }
    }

    #[test]
    fn built_in_retentions_are_not_long_term() {
        for (text, expected) in [
            ("1m", false),
            ("5m", false),
            ("1d5m", false),
            ("6m", true),
            ("1d", true),
            ("0s", true),
        ] {
            assert_eq!(
                Retention::of_mediamtx(text).map(Retention::is_long_term),
                Some(expected),
                "{text}"
            );
        }
    }

    #[test]
    fn override_paths_are_distinguished_from_other_expressions() {
        assert_eq!(
            overridden_stream(&override_path("site/cam.1")).as_deref(),
            Some("site/cam.1")
        );
        for other in ["gate", "~^gate$", "~^(?:a|b)$", "~^(?:cam.)$"] {
            assert_eq!(overridden_stream(other), None, "{other}");
        }
    }
}
