//! Writes the fleet's recording settings into a document, and protects recordings from a retention
//! that would shrink by accident.

use super::Document;
use crate::retention::{
    DEFAULT_SEGMENT, RecordingPolicy, RecordingRule, Retention, overridden_stream, override_path,
};
use crate::yaml::{Map, Yaml};

pub(super) const DELETE_AFTER: &str = "recordDeleteAfter";
const SEGMENT_DURATION: &str = "recordSegmentDuration";

/// The path that streams use unless a more specific one matches.
pub(super) const CATCH_ALL: &str = "all_others";

impl Document {
    /// Returns the retention in `pathDefaults`, if the document has a valid one.
    pub fn retention(&self) -> Option<Retention> {
        duration_in(self.settings.map("pathDefaults"), DELETE_AFTER)
    }

    /// Adds a path for each camera that has its own recording settings.
    ///
    /// Call this after [`Self::merge`], so that such a camera keeps the operator's other settings.
    /// A value in the operator's own path for that camera takes precedence.
    pub fn add_recording_overrides(&mut self, policy: &RecordingPolicy) {
        let Some(default_retention) = self.retention() else {
            return;
        };
        let mut paths = self.settings.map("paths").clone();
        for (stream, rule) in &policy.cameras {
            let mut settings = Map::default();
            if let Some(retention) = rule.retention {
                settings.put(DELETE_AFTER, retention.delete_after());
            }

            let segment = rule
                .segment_duration
                .or(policy.defaults.segment_duration)
                .unwrap_or(DEFAULT_SEGMENT);
            settings.put(
                SEGMENT_DURATION,
                rule.retention.unwrap_or(default_retention).limit(segment),
            );
            paths.set(
                &override_path(stream),
                overlay(paths.map(CATCH_ALL), &settings),
            );

            if paths.get(stream).is_some() {
                paths.set(stream, overlay(&settings, paths.map(stream)));
            }
        }

        self.settings.set("paths", Yaml::Map(paths));
    }

    /// Copies the default recording retention of `old` into this document if an operator chose it
    /// in order to keep recordings long-term, or if this document sets no limit. Returns the copied
    /// retention, unless it is the same as before.
    pub fn keep_retention_of(&mut self, old: &Self) -> Option<Retention> {
        let own = self.retention()?;
        let retention = old
            .retention()
            .filter(|old| *old != own && (old.is_long_term() || own == Retention::Forever))?;
        let kept = recording_settings(old.settings.map("pathDefaults"));
        self.settings.set(
            "pathDefaults",
            overlay(self.settings.map("pathDefaults"), &kept),
        );
        Some(retention)
    }

    /// Returns the per-camera recording settings whose retention an operator chose in order to keep
    /// recordings long-term.
    pub fn long_term_overrides(&self) -> RecordingPolicy {
        let paths = self.settings.map("paths");
        let camera = |(name, _): (&str, _)| {
            let retention = duration_in(paths.map(name), DELETE_AFTER)
                .filter(|retention| retention.is_long_term())?;
            let segment_duration =
                duration_in(paths.map(name), SEGMENT_DURATION).map(Retention::delete_after);
            Some((
                overridden_stream(name)?,
                RecordingRule {
                    retention: Some(retention),
                    segment_duration,
                },
            ))
        };

        RecordingPolicy {
            cameras: paths.entries().filter_map(camera).collect(),
            ..RecordingPolicy::default()
        }
    }

    /// Returns the settings that should be the same on all nodes of a role, in a form that ignores
    /// order and comments. Addresses and the paths of pulled cameras belong to one node, so they
    /// are left out.
    pub fn shared_settings(&self) -> String {
        let mut lines = Vec::new();
        flatten(&self.settings, "", &mut lines);
        lines.sort();
        lines.concat()
    }
}

/// Copies a camera's own recording settings from their entry in `paths` into `path`, which pulls
/// that camera.
///
/// MediaMTX applies only the most specific path, so it would otherwise ignore that entry.
pub(super) fn apply_override(paths: &Map, stream: &str, path: &mut Map) {
    let settings = paths.map(&override_path(stream));
    for key in [DELETE_AFTER, SEGMENT_DURATION] {
        path.set_or_remove(key, settings.get(key));
    }
}

pub(super) fn duration_in(settings: &Map, key: &str) -> Option<Retention> {
    match settings.get(key)? {
        Yaml::Text(text) | Yaml::Number(text) => Retention::of_mediamtx(text),
        _ => None,
    }
}

fn recording_settings(path: &Map) -> Map {
    let mut settings = Map::default();
    for key in [DELETE_AFTER, SEGMENT_DURATION] {
        settings.set_or_remove(key, path.get(key));
    }
    settings
}

fn overlay(below: &Map, above: &Map) -> Yaml {
    let mut both = below.clone();
    above
        .entries()
        .for_each(|(key, value)| both.set(key, value.clone()));
    Yaml::Map(both)
}

fn flatten(settings: &Map, prefix: &str, lines: &mut Vec<String>) {
    for (key, value) in settings.entries() {
        match value {
            Yaml::Map(path) if prefix == "paths." && path.get("source").is_some() => {}
            Yaml::Map(section) => flatten(section, &format!("{prefix}{key}."), lines),
            Yaml::Null => {}
            _ if key.ends_with("Address") || key.ends_with("AdditionalHosts") => {}
            _ => lines.push(format!("{prefix}{key}={value:?}\n")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Credential, IngestionServer, Recording};

    const DAY: Duration = Duration::from_secs(86_400);

    fn rendered(retention: Option<Duration>, cameras: &[(&str, Duration)], own: &str) -> Document {
        let rule = |retention: Option<Duration>| RecordingRule {
            retention: retention.map(Retention::For),
            segment_duration: None,
        };
        let policy = RecordingPolicy {
            defaults: RecordingRule {
                segment_duration: Some(DAY / 24),
                ..rule(retention)
            },
            cameras: cameras
                .iter()
                .map(|(name, retention)| ((*name).to_owned(), rule(Some(*retention))))
                .collect(),
        };

        let recording = Some(Recording::default().with(policy.defaults));
        let server = IngestionServer {
            recording,
            ..IngestionServer::new(Credential::new("fleet", "a"))
        };
        let mut document = server.document().unwrap();
        document.merge(&Document::parse(own).unwrap());
        document.add_recording_overrides(&policy);
        document
    }

    fn setting(document: &Document, path: &str, key: &str) -> Option<String> {
        match document.settings.map("paths").map(path).get(key)? {
            Yaml::Text(text) => Some(text.clone()),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn override_applies_to_published_pulled_and_own_paths() {
        let own = "paths:\n  all_others: {runOnReady: notify}\n  lobby: {source: \"rtsp://a/b\"}\n";
        let mut document = rendered(
            Some(7 * DAY),
            &[("gate", 30 * DAY), ("lobby", DAY / 144)],
            own,
        );
        let stale = r#"{"recordDeleteAfter":"1h"}"#;
        document
            .add_paths(["gate", "yard"].map(|name| (name.to_owned(), stale.to_owned())))
            .unwrap();
        assert_eq!(document.retention(), Some(Retention::For(7 * DAY)));

        for path in ["gate", "~^(?:gate)$"] {
            assert_eq!(
                setting(&document, path, DELETE_AFTER).as_deref(),
                Some("2592000s"),
                "{path}"
            );
        }

        assert_eq!(
            setting(&document, "~^(?:gate)$", "runOnReady").as_deref(),
            Some("notify")
        );
        assert_eq!(
            setting(&document, "lobby", DELETE_AFTER).as_deref(),
            Some("600s")
        );
        assert_eq!(
            setting(&document, "lobby", SEGMENT_DURATION).as_deref(),
            Some("300s"),
            "half the retention"
        );
        assert_eq!(setting(&document, "yard", DELETE_AFTER), None);
    }

    #[test]
    fn adding_or_removing_an_override_is_never_deferred() {
        let own = "paths:\n  all_others: {runOnReady: notify}\n";
        let without = rendered(Some(DAY), &[], own);
        let with = rendered(Some(7 * DAY), &[("gate", 30 * DAY)], own);
        assert_eq!(
            with.without_disruptive_changes(&without, |_| true).1,
            [] as [&str; 0]
        );
        assert_eq!(
            without.without_disruptive_changes(&with, |_| true).1,
            [] as [&str; 0]
        );
    }

    #[test]
    fn long_term_retentions_can_be_carried_over() {
        let old = rendered(Some(7 * DAY), &[("gate", 30 * DAY)], "");
        let mut new = rendered(None, &[], "");
        assert_eq!(new.keep_retention_of(&old), Some(Retention::For(7 * DAY)));
        new.add_recording_overrides(&old.long_term_overrides());
        assert!(new.has_settings_of(&old), "{new}");
        assert_eq!(new.keep_retention_of(&rendered(None, &[], "")), None);
    }

    #[test]
    fn shared_settings_ignore_order_addresses_and_pulled_cameras() {
        let shared = |text: &str| Document::parse(text).unwrap().shared_settings();
        let one = shared(
            "hls: yes\nsrtAddress: 10.0.0.1:1\npathDefaults: {a: 1, b: 2}\n\
             paths: {gate: {source: x}}\n",
        );
        assert_eq!(
            one,
            shared("# Note\npathDefaults: {b: 2, a: 1}\nhls: true\n")
        );
        assert_ne!(one, shared("pathDefaults: {b: 3, a: 1}\nhls: true\n"));
    }
}
