//! Moves the retentions from MediaMTX to the agent.
//!
//! MediaMTX's cleaner deletes as soon as it has read a retention, whether or not that is a mistake.
//! It also parses the name of every file in each pass, which blocks drains for minutes with weeks of
//! recordings. The file therefore tells MediaMTX to keep everything, and lists the real retentions
//! in comments, from which the agent reads them back.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::Document;
use super::recording::{DELETE_AFTER, duration_in};
use crate::yaml::{Map, Yaml};
use crate::{Retention, override_path};

const EXPLANATION: &str = "# The agent deletes expired recordings, with these retentions:";
const DEFAULT: &str = "# retention ";
const OF_PATH: &str = "# path-retention ";
const FORMER: &str = "# former-retention ";

/// The retentions that the agent enforces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expiry {
    pub default: Retention,
    /// The retentions of the paths that have their own.
    pub paths: BTreeMap<String, Retention>,
    /// The retentions of paths that were removed before 0.3.0, each with the Unix time of the
    /// removal. The agent copies them into the ledger on the recording disk.
    pub former: BTreeMap<String, (Retention, Duration)>,
}

impl Expiry {
    /// Returns the retention of a configured path, or of the path that pulls a camera.
    pub fn of_path(&self, name: &str) -> Retention {
        self.own(name).unwrap_or(self.default)
    }

    /// Like [`Self::of_path`], but returns `None` for a path that has the default.
    pub fn own(&self, name: &str) -> Option<Retention> {
        self.paths
            .get(name)
            .or_else(|| self.paths.get(&override_path(name)))
            .copied()
    }

    pub(super) fn parse(file: &str) -> Option<Self> {
        let (_, comments) = file.rsplit_once(EXPLANATION)?;
        let lines = |prefix| {
            comments
                .lines()
                .filter_map(move |line| line.strip_prefix(prefix))
        };
        let retention = |text: &str| match text {
            "forever" => Some(Retention::Forever),
            text => Retention::of_mediamtx(text),
        };

        let paths = lines(OF_PATH).filter_map(|line| {
            let (kept, path) = line.split_once(' ')?;
            Some((path.to_owned(), retention(kept)?))
        });
        let former = lines(FORMER).filter_map(|line| {
            let (kept, rest) = line.split_once(" until ")?;
            let (removed, path) = rest.split_once(' ')?;
            Some((
                path.to_owned(),
                (retention(kept)?, Duration::from_secs(removed.parse().ok()?)),
            ))
        });
        Some(Self {
            default: retention(lines(DEFAULT).next()?)?,
            paths: paths.collect(),
            former: former.collect(),
        })
    }
}

impl fmt::Display for Expiry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n{EXPLANATION}\n{DEFAULT}{}", self.default)?;
        for (path, retention) in &self.paths {
            writeln!(f, "{OF_PATH}{retention} {path}")?;
        }
        for (path, (retention, removed)) in &self.former {
            writeln!(f, "{FORMER}{retention} until {} {path}", removed.as_secs())?;
        }
        Ok(())
    }
}

impl Document {
    /// Returns the retentions that this file leaves to the agent.
    pub const fn expiry(&self) -> Option<&Expiry> {
        self.expiry.as_ref()
    }

    /// Leaves all deletion to the agent. `old` is the current file.
    pub fn leave_expiry_to_agent(&mut self, old: Option<&Self>) {
        let Some(mut expiry) = self.retentions() else {
            return;
        };
        let mut former = old
            .and_then(Self::expiry)
            .map(|old| old.former.clone())
            .unwrap_or_default();
        former.retain(|path, _| expiry.own(path).is_none());
        expiry.former = former;

        self.set_everywhere(DELETE_AFTER, |_| Duration::ZERO.into());
        self.expiry = Some(expiry);
    }

    /// Undoes [`Self::leave_expiry_to_agent`].
    #[must_use]
    pub fn with_own_retentions(&self) -> Self {
        let mut document = self.clone();
        if let Some(expiry) = document.expiry.take() {
            document.set_everywhere(DELETE_AFTER, |path| {
                path.map_or(expiry.default, |path| expiry.of_path(path))
                    .delete_after()
                    .into()
            });
        }
        document
    }

    /// Turns recording off for all paths, including those that are added to this document later.
    pub fn pause_recording(&mut self) {
        self.is_paused = true;
        self.set_everywhere("record", |_| false.into());
    }

    fn retentions(&self) -> Option<Expiry> {
        if self.expiry.is_some() {
            return self.expiry.clone();
        }
        let paths = self.settings.map("paths");
        let own = |(name, _): (&str, _)| {
            Some((name.to_owned(), duration_in(paths.map(name), DELETE_AFTER)?))
        };
        Some(Expiry {
            default: self.retention()?,
            paths: paths.entries().filter_map(own).collect(),
            former: BTreeMap::new(),
        })
    }

    /// Replaces `key` in the path defaults, and in each path that has it.
    pub(super) fn set_everywhere(&mut self, key: &str, value: impl Fn(Option<&str>) -> Yaml) {
        let with = |settings: &Map, path| {
            let mut settings = settings.clone();
            settings.set(key, value(path));
            Yaml::Map(settings)
        };
        let old = self.settings.map("paths");
        let mut paths = old.clone();
        for (name, _) in old
            .entries()
            .filter(|(name, _)| old.map(name).get(key).is_some())
        {
            paths.set(name, with(old.map(name), Some(name)));
        }
        let defaults = with(self.settings.map("pathDefaults"), None);

        self.settings.set("pathDefaults", defaults);
        self.settings.set("paths", Yaml::Map(paths));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn pause_is_kept_in_the_file_even_if_only_pulled_cameras_record() {
        let running = Document::parse("pathDefaults:\n  record: false\npaths: {}\n").unwrap();
        let mut paused = running.clone();
        paused.pause_recording();
        let mut paused = Document::parse(&paused.to_string()).unwrap();
        assert!(!paused.has_settings_of(&running));

        let camera = ("gate".to_owned(), r#"{"record": true}"#.to_owned());
        paused.add_paths([camera]).unwrap();
        assert_eq!(paused.settings.map("paths").map("gate").get("record"), None);
    }

    /// Returns the file as the agent reads it back.
    fn written(default: &str, paths: &str, old: Option<&Document>) -> Document {
        let text = format!("pathDefaults: {{recordDeleteAfter: {default}}}\npaths: {{{paths}}}\n");
        let mut document = Document::parse(&text).unwrap();
        document.leave_expiry_to_agent(old);
        let read = Document::parse(&document.to_string()).unwrap();
        assert_eq!(read.expiry, document.expiry);
        read
    }

    #[test]
    fn retentions_move_to_the_agent() {
        assert_eq!(
            written("5m", "", None).retention(),
            Some(Retention::Forever)
        );

        let file = written(
            "5m",
            "gate: {recordDeleteAfter: 0s}, yard: {recordDeleteAfter: 7d}",
            None,
        );
        assert_eq!(
            file.to_string()
                .matches("recordDeleteAfter: \"0s\"")
                .count(),
            3
        );
        let expiry = file.expiry().unwrap();
        assert_eq!(
            ["gate", "yard", "other"].map(|path| expiry.of_path(path).to_string()),
            ["forever", "7d", "5m"]
        );
        assert_eq!(
            file.with_own_retentions().retentions().as_ref(),
            Some(expiry)
        );
    }

    #[test]
    fn released_comments_are_read() {
        let file = include_str!("../../../tests/data/released/recordings/expiry.yml");
        let expiry = Expiry::parse(file).unwrap();
        assert_eq!(expiry.of_path("gate"), Retention::For(DAY * 30));
        assert_eq!(expiry.former[&override_path("yard")].0, Retention::Forever);

        let rewritten = written("7d", "", Some(&Document::parse(file).unwrap()));
        assert_eq!(rewritten.expiry().unwrap().former, expiry.former);
    }
}
