//! Reads the `[recording]` section, which sets how long ingestion nodes keep recordings.

use std::ops::RangeInclusive;
use std::time::Duration;

use mediamtx_config::{RecordingPolicy, RecordingRule, Retention};
use mtxfleet_config_reader::section::Section;
use mtxfleet_config_reader::units;
use mtxfleet_node::inventory::path_name;

const RETENTIONS: RangeInclusive<Duration> =
    Duration::from_secs(60)..=Duration::from_secs(3_650 * 86_400);

/// MediaMTX rejects longer segments.
const SEGMENT_DURATIONS: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(86_400);

pub fn recording(section: &Section<'_>) -> RecordingPolicy {
    section.about(
        "How long ingestion nodes keep recordings on their disks. A change can restart the \
         recording of the affected cameras at their next keyframe. An archive keeps its copies \
         for as long as its bucket does.",
    );

    let mut policy = RecordingPolicy {
        defaults: rule(section, "5 minutes", "30 seconds"),
        ..Default::default()
    };
    for camera in section.tables("camera") {
        camera.about("Overrides `[recording]` for one camera, whether it is pulled or publishes.");
        let name = camera
            .key("name", "The name of the camera's stream.")
            .required("site/gate", path_name);
        let rule = rule(&camera, "as `[recording]`", "as `[recording]`");
        if name.is_some_and(|name| policy.cameras.insert(name.to_string(), rule).is_some()) {
            camera.refuse(
                "name",
                "is used more than once; combine the entries for this camera",
            );
        }
    }

    policy
}

/// What an ingestion node does when its recording disk is nearly full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Storage {
    pub deletes_oldest: bool,
    pub min_age: Duration,
}

pub fn storage(section: &Section<'_>) -> Storage {
    section.about(
        "What an ingestion node does when its [recording disk is nearly \
         full](../connect/recordings.md#when-the-disk-is-full).",
    );
    let deletes_oldest = section
        .key(
            "delete_oldest",
            "Delete the oldest recordings before their retention has passed if space runs out. \
         Archived files are deleted first.",
        )
        .flag(false);
    let min_age = section
        .key(
            "min_age",
            "`delete_oldest` keeps every recording for at least this long, from `1s` to `3650d`.",
        )
        .text("1h", |text| {
            duration(text, &(Duration::from_secs(1)..=*RETENTIONS.end()))
        });
    Storage {
        deletes_oldest,
        min_age,
    }
}

fn rule(section: &Section<'_>, default_retention: &str, default_segment: &str) -> RecordingRule {
    let retention = section
        .key(
            "retention",
            "How long recordings are kept, from `1m` to `3650d`, or `forever`.",
        )
        .otherwise(default_retention)
        .optional("7d", |text| match text {
            "forever" => Ok(Retention::Forever),
            _ => duration(text, &RETENTIONS)
                .map(Retention::For)
                .map_err(|why| format!("{why}, or \"forever\"")),
        });

    let segment_duration = section
        .key(
            "segment_duration",
            "The length of one file, from `1s` to `1d`. It is limited to half the retention.",
        )
        .otherwise(default_segment)
        .optional("10m", |text| duration(text, &SEGMENT_DURATIONS));
    RecordingRule {
        retention,
        segment_duration,
    }
}

fn duration(text: &str, range: &RangeInclusive<Duration>) -> Result<Duration, String> {
    let [min, max] = [range.start(), range.end()].map(|limit| units::show_duration(*limit));
    let value = units::duration(text)?;
    if range.contains(&value) {
        Ok(value)
    } else {
        Err(format!("{text:?} is out of range; use {min} to {max}"))
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_config_reader::section;

    use super::*;

    fn read(text: &str) -> Result<RecordingPolicy, String> {
        section::read(text, "agent.toml", |root| {
            recording(&root.table("recording"))
        })
        .map_err(|error| error.to_string())
    }

    #[test]
    fn defaults_and_overrides_are_read() {
        let text = "[recording]\nretention = \"7d\"\n[[recording.camera]]\nname = \"gate\"\n\
             retention = \"forever\"\n";
        let policy = read(text).expect("valid");
        assert_eq!(
            policy.defaults.retention,
            Some(Retention::For(Duration::from_secs(7 * 86_400)))
        );
        assert_eq!(
            policy.cameras["gate"],
            RecordingRule {
                retention: Some(Retention::Forever),
                segment_duration: None
            }
        );
    }

    #[test]
    fn invalid_values_are_explained() {
        let gate = "[[recording.camera]]\nname = \"gate\"\n";
        for (text, expected) in [
            (
                "recording.retention = \"0s\"",
                "use 1m to 3650d, or \"forever\"",
            ),
            ("recording.segment_duration = \"2d\"", "use 1s to 1d"),
            ("[[recording.camera]]\nname = \"~^site/\"", "name"),
            (&gate.repeat(2), "more than once"),
        ] {
            let error = read(text).expect_err(text);
            assert!(error.contains(expected), "{error}");
        }
    }
}
