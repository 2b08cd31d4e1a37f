//! The streams of the fleet settings. In memory, each is a path with MediaMTX's keys, whether it is
//! stored in `[paths]`, as a `[[camera]]` or in both.
//!
//! A path that pulls a source all the time becomes a camera, which one node owns. Every other path
//! is written to the `mediamtx.yml` of all ingestion nodes. `keys` says which values a fleet
//! accepts, and `hooks` adapts the hook commands.

pub mod camera;
pub mod hooks;
pub mod keys;
pub mod pattern;
pub mod source;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

/// The settings of one path.
pub type Fields = serde_json::Map<String, Value>;

pub const CATCH_ALL: &str = "all_others";
/// The only key that MediaMTX does not have. It pins a path to an ingestion node.
pub const NODE_KEY: &str = "node";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Paths {
    pub defaults: Fields,
    pub paths: BTreeMap<String, Fields>,
    /// The paths that are stored as a `[[camera]]`. They cannot be pinned.
    pub cameras: BTreeSet<String>,
}

/// The path that applies to a stream.
#[derive(Debug, PartialEq, Eq)]
pub struct Match<'a> {
    pub name: &'a str,
    /// The groups of the regular expression, which MediaMTX calls `G1`, `G2` and so on.
    pub groups: Vec<String>,
}

impl Paths {
    /// Reads the paths and cameras from the text of the fleet settings.
    ///
    /// # Errors
    /// Fails if a section is not made of tables.
    pub fn parse(settings: &str) -> Result<Self, String> {
        // The agent's own parser reports syntax errors.
        Self::take_from(&mut toml::from_str(settings).unwrap_or_default())
    }

    /// Like [`Self::parse`], but takes the sections out of parsed settings.
    pub fn take_from(settings: &mut Fields) -> Result<Self, String> {
        let table = |value| match value {
            Some(Value::Object(table)) => Ok(table),
            None => Ok(Fields::new()),
            _ => Err(
                "write each path as a table, such as [paths.gate], and the defaults as [path_defaults]",
            ),
        };
        let mut all = Self {
            defaults: table(settings.remove("path_defaults"))?,
            ..Self::default()
        };
        for (name, path) in table(settings.remove("paths"))? {
            all.paths.insert(name, table(Some(path))?);
        }

        // The inventory reports invalid cameras.
        let cameras = settings.get("camera").and_then(Value::as_array);
        for entry in cameras.into_iter().flatten() {
            let own = entry.as_object().and_then(camera::to_path);
            if let Some((name, own)) = entry["name"]
                .as_str()
                .filter(|name| !is_pattern(name))
                .zip(own)
            {
                let mut path = keys::with_current_names(all.paths.remove(name).unwrap_or_default());
                path.remove(NODE_KEY);
                path.extend(own);
                all.paths.insert(name.to_owned(), path);
                all.cameras.insert(name.to_owned());
            }
        }
        Ok(all)
    }

    /// Returns the settings of a path on top of the defaults.
    pub fn effective(&self, name: &str) -> Fields {
        let mut fields = keys::with_current_names(self.defaults.clone());
        fields.extend(keys::with_current_names(
            self.paths.get(name).cloned().unwrap_or_default(),
        ));
        if self.cameras.contains(name) {
            fields.remove(NODE_KEY);
        }
        fields
    }

    /// Chooses a path as MediaMTX does: the exact name, then regular expressions in alphabetical
    /// order, then the catch-all.
    pub fn find(&self, stream: &str) -> Option<Match<'_>> {
        let plain = |name| Match {
            name,
            groups: Vec::new(),
        };
        if let Some((name, _)) = self.paths.get_key_value(stream) {
            return Some(plain(name.as_str()));
        }

        let mut patterns = self.paths.keys().filter(|name| !is_catch_all(name));
        let by_pattern = patterns.find_map(|name| {
            let found = pattern::compile(name.strip_prefix('~')?)?.captures(stream)?;
            Some(Match {
                name,
                groups: found
                    .iter()
                    .skip(1)
                    .map(|group| group.map_or("", |group| group.as_str()).to_owned())
                    .collect(),
            })
        });
        by_pattern.or_else(|| self.catch_all().map(plain))
    }

    pub fn catch_all(&self) -> Option<&str> {
        self.paths
            .keys()
            .map(String::as_str)
            .find(|name| is_catch_all(name))
    }

    /// Whether the stream starts only when a viewer asks for it.
    pub fn is_on_demand(&self, stream: &str) -> bool {
        self.find(stream)
            .map(|found| self.effective(found.name))
            .is_some_and(|fields| {
                is_set(&fields, "sourceOnDemand") || is_set(&fields, "runOnDemand")
            })
    }

    /// Returns the paths that the fleet pulls like cameras.
    pub fn pulled(&self) -> impl Iterator<Item = &str> {
        self.paths
            .keys()
            .map(String::as_str)
            .filter(|name| is_pulled(name, &self.effective(name)))
    }

    /// Returns each pinned path with the name of its node.
    pub fn pinned(&self) -> impl Iterator<Item = (&str, &str)> {
        let paths = self.paths.iter();
        paths
            .filter(|(name, _)| !self.cameras.contains(*name))
            .filter_map(|(name, fields)| {
                let node = fields.get(NODE_KEY).or(self.defaults.get(NODE_KEY))?;
                Some((name.as_str(), node.as_str()?))
            })
    }

    /// Returns every key and value, in the defaults and in all paths.
    pub fn values(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.paths.values().chain([&self.defaults]).flatten()
    }
}

/// Returns the names in the `[[recording.camera]]` tables of the fleet settings.
pub fn with_own_recording(settings: &str) -> Vec<String> {
    let settings: Value = toml::from_str(settings).unwrap_or_default();
    let cameras = settings["recording"]["camera"]
        .as_array()
        .into_iter()
        .flatten();
    cameras
        .filter_map(|it| Some(it["name"].as_str()?.to_owned()))
        .collect()
}

pub fn is_catch_all(name: &str) -> bool {
    [CATCH_ALL, "all", "~^.*$"].contains(&name)
}

/// Whether the path of this name applies to the stream, unless another path takes precedence.
pub fn matches(name: &str, stream: &str) -> bool {
    name == stream
        || is_catch_all(name)
        || name.strip_prefix('~').is_some_and(|pattern| {
            pattern::compile(pattern).is_some_and(|pattern| pattern.is_match(stream))
        })
}

pub fn is_pattern(name: &str) -> bool {
    name.starts_with('~') || is_catch_all(name)
}

pub fn source(fields: &Fields) -> &str {
    fields
        .get("source")
        .and_then(Value::as_str)
        .unwrap_or("publisher")
}

pub fn is_set(fields: &Fields, key: &str) -> bool {
    fields.get(key).is_some_and(keys::is_on)
}

pub fn is_pulled(name: &str, fields: &Fields) -> bool {
    keys::is_network_source(source(fields))
        && !is_pattern(name)
        && !is_set(fields, "sourceOnDemand")
        && !fields.contains_key(NODE_KEY)
}

/// Whether the path produces a stream on every node that has it, so that it must be pinned to one.
/// A fleet that is not on a network has only one machine.
pub fn needs_node(fields: &Fields, is_on_network: bool) -> bool {
    match source(fields) {
        "publisher" => is_set(fields, "runOnInit") || is_set(fields, "alwaysAvailable"),
        other => !keys::is_network_source(other) || is_on_network && source::is_local(other),
    }
}

/// Returns what `node` runs of a path that is not pulled like a camera. Every node accepts
/// publishers, even for a pinned path.
pub fn on_node(mut fields: Fields, node: &str) -> Option<Fields> {
    if fields.remove(NODE_KEY).is_none_or(|pinned| pinned == node) {
        return Some(fields);
    }
    fields.retain(|key, _| {
        !["runOnInit", "runOnDemand", "alwaysAvailable"]
            .iter()
            .any(|start| key.starts_with(start))
    });
    (source(&fields) == "publisher").then_some(fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_path_runs_where_it_belongs() {
        let paths = Paths::parse(
            r#"
            [paths]
            "~^.*$" = {}
            gate = { source = "rtmp://a/b" }
            '~^\Qc\E\pL(?P<n>\d)$' = { source = "rtsp://a/$G1", sourceOnDemand = true }
            feed = { source = "udp://:1234", node = "m1" }
        "#,
        )
        .expect("valid");

        assert_eq!(Vec::from_iter(paths.pulled()), ["gate"]);
        assert_eq!(paths.find("ch7").expect("a match").groups, ["7"]);
        assert!(paths.is_on_demand("ch7") && !paths.is_on_demand("ch77"));
        assert!(on_node(paths.effective("feed"), "m1").is_some());
        assert_eq!(on_node(paths.effective("feed"), "m2"), None);
    }
}
