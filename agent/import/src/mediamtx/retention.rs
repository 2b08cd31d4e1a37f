//! Turns `recordDeleteAfter` and `recordSegmentDuration` into the `[recording]` settings and their
//! overrides.

use std::time::Duration;

use mediamtx_config::Map;
use mtxfleet_config::units::show_duration;

use super::paths::Path;
use crate::camera::CameraEntry;
use crate::{Source, abbreviate};

const HOUR: Duration = Duration::from_secs(3600);
const MIN_RETENTION: Duration = Duration::from_secs(60);
const MAX_RETENTION: Duration = Duration::from_secs(3650 * 86_400);
pub const DEFAULT_RECORD_PATH: &str = "./recordings/%path/%Y-%m-%d_%H-%M-%S-%f";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Policy {
    /// How long recordings are kept. `Duration::MAX` means forever.
    retention: Duration,
    segment: Duration,
}

impl Policy {
    fn from_path(path: &Path<'_>) -> Result<Self, String> {
        let read = |key: &str, default: Duration| match path.text(key) {
            None => Ok(default),
            Some(text) => duration(text).ok_or_else(|| {
                format!("{key} {text:?} is not a duration; use for example 7d or 1h30m")
            }),
        };
        // MediaMTX reads an empty duration as zero.
        let unset = if path.mentions("recordDeleteAfter") {
            Duration::ZERO
        } else {
            24 * HOUR
        };
        let retention = match read("recordDeleteAfter", unset)? {
            retention if retention.is_zero() || retention > MAX_RETENTION => Duration::MAX,
            retention => retention.max(MIN_RETENTION),
        };

        // MediaMTX deletes a segment by its start time, so the fleet limits a segment to half of
        // the retention.
        let segment = read("recordSegmentDuration", HOUR)?
            .clamp(Duration::from_secs(1), (retention / 2).min(24 * HOUR));
        Ok(Self { retention, segment })
    }

    fn values(self) -> [String; 2] {
        let retention = if self.retention == Duration::MAX {
            "forever".to_owned()
        } else {
            show_duration(self.retention)
        };
        [retention, show_duration(self.segment)]
    }
}

pub(super) fn import(root: &Map, paths: &[Path<'_>], source: &mut Source) {
    // The defaults apply to paths that an application adds later, which may turn recording on.
    let has_api = super::listeners::is_on(root, "api");
    let defaults = Some(Path::defaults(root)).filter(|defaults| has_api || defaults.is_recorded());
    let paths = Vec::from_iter(paths.iter().copied().chain(defaults));

    for path in &paths {
        // Later releases add a time zone to the default. The search accepts names with and without it.
        let pattern = path.text("recordPath").unwrap_or(DEFAULT_RECORD_PATH);
        let pattern = pattern.trim_end_matches("_%z").to_owned();
        // A path that no longer records may still have recordings.
        let is_wanted = path.is_recorded() || has_api || pattern != DEFAULT_RECORD_PATH;
        source.record_paths.set_owner(path.name, &pattern);
        if is_wanted && !source.record_paths.patterns.contains(&pattern) {
            source.record_paths.patterns.push(pattern);
        }
    }
    import_policies(root, &paths, source);
}

pub(super) fn import_policies(root: &Map, paths: &[Path<'_>], source: &mut Source) {
    let mut recorded: Vec<(&Path<'_>, Policy)> = Vec::new();
    let defaults = Path::defaults(root);
    for path in paths {
        // A path that is not recording may have old files, or an application may turn it on.
        let has_own = path.own.get("recordDeleteAfter").is_some() || path.name == defaults.name;
        match Policy::from_path(path) {
            _ if !path.is_recorded() && !has_own => {}
            Ok(policy) => recorded.push((path, policy)),
            Err(problem) => source
                .errors
                .push(format!("paths.{}: {problem}", path.name)),
        }
    }

    // A recording override needs an exact stream name, so streams that match a path pattern can
    // only use the fleet's default policy. Choose the policy with the longest retention as that
    // default, so that no recording is deleted early. Among equals, the reversed order selects the
    // first pattern instead of `pathDefaults`.
    let of_patterns = recorded
        .iter()
        .rev()
        .filter(|(path, _)| path.is_pattern())
        .map(|(_, policy)| *policy);
    let default = Policy::from_path(&Path::defaults(root)).ok();
    let default = default.filter(|default| recorded.iter().any(|(_, policy)| policy == default));
    let longest = recorded
        .iter()
        .map(|(_, policy)| *policy)
        .max_by_key(|policy| policy.retention);

    let Some(fleet) = of_patterns
        .max_by_key(|policy| policy.retention)
        .or(default)
        .or(longest)
    else {
        return;
    };

    let [retention, segment] = fleet.values();
    source.settings.extend([
        ("recording.retention", retention.as_str().into()),
        ("recording.segment_duration", segment.into()),
    ]);

    for (path, policy) in recorded.iter().filter(|(path, _)| !path.is_pattern()) {
        let mut entry = CameraEntry {
            place: format!("paths.{}", path.name),
            name: path.name.to_owned(),
            fields: Vec::new(),
        };
        for (key, (own, fleet)) in ["retention", "segment_duration"]
            .into_iter()
            .zip(policy.values().into_iter().zip(fleet.values()))
        {
            // A retention that the path states must outlast a change of the default.
            let is_stated = key == "retention" && path.own.get("recordDeleteAfter").is_some();
            entry.set(key, (is_stated || own != fleet).then_some(own));
        }
        source.cameras.push(entry);
    }

    note_replaced_default(&defaults, &recorded, fleet, source);

    let differs = |path: &&Path<'_>| match recorded
        .iter()
        .find(|(recorded, _)| recorded.name == path.name)
    {
        Some((_, policy)) => path.is_pattern() && *policy != fleet,
        None => false,
    };
    let differing: Vec<&str> = paths
        .iter()
        .filter(|path| path.is_published() && path.name != defaults.name)
        .filter(differs)
        .map(|path| path.name)
        .collect();

    if !differing.is_empty() {
        source.notes.push(format!(
            "The retention {retention} now also applies to these paths, which had other \
             recording settings: {path_names}.",
            path_names = abbreviate(&differing)
        ));
    }
    if recorded
        .iter()
        .any(|(path, _)| path.text("recordFormat") == Some("mpegts"))
    {
        source.skipped.push(
            "Recordings in MPEG-TS format are not imported. The files stay where they are, and new \
             recordings are fMP4."
                .to_owned(),
        );
    }
}

/// Names the paths on which a later change of the default has another effect than in MediaMTX.
fn note_replaced_default(
    defaults: &Path<'_>,
    recorded: &[(&Path<'_>, Policy)],
    fleet: Policy,
    source: &mut Source,
) {
    let (mut following, mut fixed) = (Vec::new(), Vec::new());
    for (path, policy) in recorded.iter().filter(|(it, _)| it.name != defaults.name) {
        match (
            path.is_pattern(),
            path.own.get("recordDeleteAfter").is_some(),
        ) {
            (true, true) => following.push(path.name),
            (false, false) if policy.retention != fleet.retention => fixed.push(path.name),
            _ => {}
        }
    }

    let [retention, _] = fleet.values();
    if !following.is_empty() {
        source.notes.push(format!(
            "The default retention is now {retention}. A pattern cannot have its own, so a change \
             of the default also applies to {names}.",
            names = abbreviate(&following)
        ));
    }
    if !fixed.is_empty() {
        source.notes.push(format!(
            "These paths keep their present retention, and no longer follow a change of the \
             default: {names}.",
            names = abbreviate(&fixed)
        ));
    }
}

/// Parses a duration as Go's `time.ParseDuration` does, with the unit `d` that MediaMTX adds.
pub fn duration(text: &str) -> Option<Duration> {
    const UNITS: [(&str, f64); 8] = [
        ("ns", 1e-9),
        ("us", 1e-6),
        ("µs", 1e-6),
        ("ms", 1e-3),
        ("s", 1.0),
        ("m", 60.0),
        ("h", 3600.0),
        ("d", 86_400.0),
    ];

    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = if text == "0" { "" } else { text };
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|c| !is_number(c))?);
        let (unit, after) = after.split_at(after.find(is_number).unwrap_or(after.len()));
        seconds += number.parse::<f64>().ok()? * UNITS.iter().find(|(name, _)| *name == unit)?.1;
        rest = after;
    }
    Duration::try_from_secs_f64(seconds).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_mediamtx_reads_them() {
        for (text, seconds) in [
            ("7d", 604_800),
            ("1d12h", 129_600),
            ("168h0m0s", 604_800),
            ("1.5h", 5400),
            ("0s", 0),
            ("0", 0),
        ] {
            assert_eq!(duration(text), Some(Duration::from_secs(seconds)), "{text}");
        }

        for text in ["7", "7 days", "-1h", "d", "1w"] {
            assert_eq!(duration(text), None, "{text}");
        }
    }
}
