//! Writes the paths of the fleet settings into a document, and converts between YAML and JSON.

use serde_json::Value;

use super::Document;
use crate::yaml::{Map, Yaml};

/// Marks a path that comes from the fleet settings. As through MediaMTX's own API, a change to it
/// is never deferred.
pub const FLEET_PATH_MARK: &str = "mtxfleet path";
/// MediaMTX stores this setting, and uses it only for Raspberry Pi cameras.
const MARK_KEY: &str = "rpiCameraTextOverlay";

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
