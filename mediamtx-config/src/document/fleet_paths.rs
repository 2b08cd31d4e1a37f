//! Writes the paths of the fleet settings into a document, and converts between YAML and JSON.

use std::collections::BTreeSet;

use serde_json::Value;

use super::Document;
use crate::yaml::{Map, Yaml};

/// Marks a path that comes from the fleet settings. As through MediaMTX's own API, a change to it
/// is never deferred.
pub const FLEET_PATH_MARK: &str = "mtxfleet path";
/// MediaMTX stores this setting, and uses it only for Raspberry Pi cameras.
const MARK_KEY: &str = "rpiCameraTextOverlay";
const ALWAYS_AVAILABLE: &str = "alwaysAvailable";

type Object = serde_json::Map<String, Value>;

impl Document {
    pub fn from_json(settings: &Object) -> Self {
        Self::new("", Map::from_json(settings))
    }

    /// Adds or replaces paths.
    pub fn set_fleet_paths(&mut self, new: impl IntoIterator<Item = (String, Object)>) {
        let mut paths = self.settings.map("paths").clone();
        for (name, mut path) in new {
            if path
                .get("source")
                .is_none_or(|source| source != "rpiCamera")
            {
                path.insert(MARK_KEY.to_owned(), FLEET_PATH_MARK.into());
            }
            paths.set(&name, Yaml::Map(Map::from_json(&path)));
        }
        self.settings.set("paths", Yaml::Map(paths));
    }

    /// Returns the names of the fleet's paths that `old` lacks or has with other settings.
    pub fn changed_fleet_paths(&self, old: &Self) -> Vec<String> {
        let [new, old] = [self, old].map(|it| it.settings.map("paths"));
        let changed = new
            .entries()
            .filter(|(name, path)| is_marked(new.map(name)) && old.get(name) != Some(path));
        changed.map(|(name, _)| name.to_owned()).collect()
    }

    /// Returns the names of the fleet's paths that have `alwaysAvailable` set to `is_on`.
    pub fn placeholders(&self, is_on: bool) -> BTreeSet<String> {
        let paths = self.settings.map("paths");
        let matching = paths.entries().filter(|(name, _)| {
            let path = paths.map(name);
            is_marked(path)
                && path
                    .get(ALWAYS_AVAILABLE)
                    .is_some_and(|it| it.to_json() == is_on)
        });
        matching.map(|(name, _)| name.to_owned()).collect()
    }

    pub fn stop_placeholder(&mut self, name: &str) {
        let mut paths = self.settings.map("paths").clone();
        let mut path = paths.map(name).clone();
        path.set(ALWAYS_AVAILABLE, Yaml::Bool(false));
        paths.set(name, Yaml::Map(path));
        self.settings.set("paths", Yaml::Map(paths));
    }

    /// Whether the paths that this document shares with the valid `old` are still valid. In MediaMTX,
    /// only Raspberry Pi cameras and the aliases of the catch-all path depend on other paths.
    pub fn keeps_paths_valid(&self, old: &Self) -> bool {
        let is_shared = |(key, _): &(&str, &Yaml)| !["paths", "authInternalUsers"].contains(key);
        let paths = self.settings.map("paths");
        let rpi = Yaml::Text("rpiCamera".to_owned());
        self.settings
            .entries()
            .filter(is_shared)
            .eq(old.settings.entries().filter(is_shared))
            && self
                .settings
                .map("pathDefaults")
                .get("source")
                .is_none_or(|it| *it != rpi)
            && paths.entries().all(|(name, _)| {
                !["all", "~^.*$"].contains(&name) && paths.map(name).get("source") != Some(&rpi)
            })
    }

    /// Returns a copy in which the named paths are as in `other`.
    #[must_use]
    pub fn with_paths_of(&self, other: &Self, names: &[String]) -> Self {
        let mut paths = self.settings.map("paths").clone();
        for name in names {
            paths.set_or_remove(name, other.settings.map("paths").get(name));
        }
        let mut copy = self.clone();
        copy.settings.set("paths", Yaml::Map(paths));
        copy
    }

    /// Replaces each text, at any depth, for whose key and value `replace` returns another.
    pub fn replace_texts(&mut self, replace: &dyn Fn(&str, &str) -> Option<String>) {
        if let Some(settings) = replaced(&self.settings, replace) {
            self.settings = settings;
        }
    }

    /// Copies the top-level settings whose names start with `prefix`.
    pub fn copy_settings(&mut self, from: &Self, prefix: &str) {
        for (key, value) in from
            .settings
            .entries()
            .filter(|(key, _)| key.starts_with(prefix))
        {
            self.settings.set(key, value.clone());
        }
    }
}

fn replaced(map: &Map, replace: &dyn Fn(&str, &str) -> Option<String>) -> Option<Map> {
    let mut changed = None;
    for (key, value) in map.entries() {
        let new = match value {
            Yaml::Text(text) => replace(key, text).map(Yaml::Text),
            Yaml::Map(inner) => replaced(inner, replace).map(Yaml::Map),
            _ => None,
        };
        if let Some(new) = new {
            changed.get_or_insert_with(|| map.clone()).set(key, new);
        }
    }
    changed
}

pub(super) fn is_marked(path: &Map) -> bool {
    matches!(path.get(MARK_KEY), Some(Yaml::Text(mark)) if mark == FLEET_PATH_MARK)
}

impl Map {
    pub fn to_json(&self) -> Object {
        self.entries()
            .map(|(key, value)| (key.to_owned(), value.to_json()))
            .collect()
    }

    fn from_json(object: &Object) -> Self {
        let mut map = Self::default();
        object
            .iter()
            .for_each(|(key, value)| map.set(key, Yaml::from_json(value)));
        map
    }
}

impl Yaml {
    pub fn to_json(&self) -> Value {
        match self {
            Self::Null => Value::Null,
            Self::Bool(flag) => (*flag).into(),
            // A password such as 0123 or 1e3 must keep its spelling.
            Self::Number(text) => text
                .parse::<Value>()
                .ok()
                .filter(|number| number.to_string().as_str() == text)
                .unwrap_or_else(|| text.as_str().into()),
            Self::Text(text) => text.as_str().into(),
            Self::List(items) => items.iter().map(Self::to_json).collect(),
            Self::Map(map) => map.to_json().into(),
        }
    }

    fn from_json(value: &Value) -> Self {
        match value {
            Value::Null => Self::Null,
            Value::Bool(flag) => Self::Bool(*flag),
            Value::Number(number) => Self::Number(number.to_string()),
            Value::String(text) => Self::Text(text.clone()),
            Value::Array(items) => Self::List(items.iter().map(Self::from_json).collect()),
            Value::Object(object) => Self::Map(Map::from_json(object)),
        }
    }
}
