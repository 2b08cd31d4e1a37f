//! Keeps MediaMTX's cleaner off unless an agent has given it a retention to enforce.
//!
//! The cleaner deletes whatever matches `recordPath`, even where `record` is off, and by default
//! it deletes from `./recordings` after one day. Two servers on a machine share their working
//! directory, so a server that records nothing would delete the other one's recordings.

use std::time::Duration;

use super::Document;
use super::recording::DELETE_AFTER;
use crate::yaml::{Map, Yaml};

/// The `recordPath` of a server without a recording directory. No ingestion node records there, so
/// even a cleaner that an environment variable turns on finds none of the fleet's recordings.
const UNMANAGED_PATH: &str = "./unmanaged-recordings/%path/%Y-%m-%d_%H-%M-%S-%f";

/// Adds the path defaults of a server without a recording directory.
pub(crate) fn put_no_recording(defaults: &mut Map) {
    defaults
        .put("record", false)
        .put("recordPath", UNMANAGED_PATH)
        .put_explained(
            "Zero turns the cleaner off. It would delete files even though recording is off.",
            DELETE_AFTER,
            Duration::ZERO,
        );
}

impl Document {
    /// Turns the cleaner off for every path if this server has no recording directory, or if its
    /// agent deletes the expired recordings.
    pub fn stop_unwanted_cleaner(&mut self) {
        let has_directory = self.record_path().is_some();
        if !has_directory {
            self.settings.set_or_remove(DELETE_AFTER, None);
        }
        if !has_directory || self.expiry.is_some() {
            self.set_everywhere(DELETE_AFTER, |_| Duration::ZERO.into());
        }
    }

    /// Applies [`Self::stop_unwanted_cleaner`] to a file that any release has generated. Returns
    /// `None` if the file needs no correction or was written by hand.
    ///
    /// # Errors
    /// Fails if a generated file cannot be parsed.
    pub fn without_unwanted_cleaner(text: &str) -> Result<Option<String>, String> {
        if !Self::is_rendered(text) {
            return Ok(None);
        }
        let old = Self::parse(text)?;
        let mut new = old.clone();
        new.stop_unwanted_cleaner();

        let heading = text.lines().next().unwrap_or_default();
        Ok((!new.has_settings_of(&old)).then(|| format!("{heading}\n{new}")))
    }

    /// Moves the deprecated top-level `recordDeleteAfter` into `pathDefaults`. MediaMTX prefers the
    /// top-level key, so it would otherwise overrule the agent unnoticed.
    pub fn move_deprecated_retention(&mut self) {
        let Some(retention) = self.settings.get(DELETE_AFTER).cloned() else {
            return;
        };
        self.settings.set_or_remove(DELETE_AFTER, None);
        if retention != Yaml::Null {
            let mut defaults = self.settings.map("pathDefaults").clone();
            defaults.set(DELETE_AFTER, retention);
            self.settings.set("pathDefaults", Yaml::Map(defaults));
        }
    }

    /// Whether recording is on for any path that pulls a stream.
    pub fn records_a_source(&self) -> bool {
        let default = self
            .settings
            .get("record")
            .or(self.settings.map("pathDefaults").get("record"));
        self.paths().any(|name| {
            let path = self.settings.map("paths").map(name);
            matches!(path.get("source"), Some(Yaml::Text(source)) if source.contains("://"))
                && path.get("record").or(default) == Some(&Yaml::Bool(true))
        })
    }

    /// Returns the `recordPath` of a server that has a recording directory. An operator cannot
    /// override it. Before 0.3.0, it was set only if the node recorded.
    pub fn record_path(&self) -> Option<&str> {
        match self.settings.map("pathDefaults").get("recordPath")? {
            Yaml::Text(path) if path != UNMANAGED_PATH => Some(path),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Retention;

    const RELEASED: &str = include_str!("../../../tests/data/released/recordings/distribution.yml");
    const DISTRIBUTION: &str = include_str!("../../tests/golden/distribution.yml");
    const INGESTION: &str = include_str!("../../tests/golden/ingestion.yml");

    #[test]
    fn released_file_is_corrected_once_without_disconnecting_clients() {
        for overrides in [
            "",
            "    recordDeleteAfter: 7d\n",
            "recordDeleteAfter: 7d\n",
            "pathDefaults:\n",
            "pathDefaults: {recordDeleteAfter: 7d}\n",
        ] {
            let old = format!("{RELEASED}{overrides}");
            let text = Document::without_unwanted_cleaner(&old).unwrap().unwrap();
            assert!(
                Document::is_rendered(&text) && !text.contains("7d"),
                "{text}"
            );
            assert_eq!(Document::without_unwanted_cleaner(&text), Ok(None));

            let [old, new] = [old, text].map(|text| Document::parse(&text).unwrap());
            assert_eq!(new.retention(), Some(Retention::Forever));
            assert_eq!(new.without_disruptive_changes(&old, |_| true).1, [""; 0]);
        }
    }

    #[test]
    fn current_and_hand_written_files_are_left_alone() {
        for text in [DISTRIBUTION, INGESTION, "paths: {all_others: {}}", "{"] {
            assert_eq!(Document::without_unwanted_cleaner(text), Ok(None), "{text}");
        }
        assert!(Document::without_unwanted_cleaner(&format!("{RELEASED}{{")).is_err());
    }

    #[test]
    fn upgrade_from_the_released_file_defers_nothing() {
        let [old, new] = [RELEASED, DISTRIBUTION].map(|text| Document::parse(text).unwrap());
        assert_eq!(new.without_disruptive_changes(&old, |_| true).1, [""; 0]);
    }
}
