//! Splits the fleet settings into the entries that can change independently, and joins them again.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use toml::{Table, Value};
use toml_edit::DocumentMut;

/// Even an empty section of this name requires authentication.
const ACCESS: &str = "access";

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Name {
    /// The tables of `access.user` and `applications.api_user`. Anonymous ones have no name.
    User(String),
    /// A `[[camera]]` or a `[paths]` entry, because the control API converts between them.
    Stream(String),
    Recording(String),
    Key(String),
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(name) if name.is_empty() => f.write_str("anonymous access"),
            Self::User(name) => write!(f, "user {name}"),
            Self::Stream(name) => write!(f, "camera {name}"),
            Self::Recording(name) => write!(f, "the recording of {name}"),
            Self::Key(key) => f.write_str(key),
        }
    }
}

/// An entry's values by `section.key`. It is empty if the entry does not exist. A list of named
/// tables has only those of this entry.
pub(super) type Entry = BTreeMap<String, Value>;

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Entries(BTreeMap<Name, Entry>);

impl Entries {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut entries = Self::default();
        for (section, value) in text.parse::<Table>().ok()? {
            if section == ACCESS {
                entries.add(ACCESS, Table::new().into());
            }
            match value {
                Value::Table(keys) => keys
                    .into_iter()
                    .for_each(|(key, value)| entries.add(&format!("{section}.{key}"), value)),
                value => entries.add(&section, value),
            }
        }
        Some(entries)
    }

    fn add(&mut self, key: &str, value: Value) {
        let kind = match key {
            "access.user" | "applications.api_user" => Name::User,
            "camera" => Name::Stream,
            "recording.camera" => Name::Recording,
            _ => {
                let name = key
                    .strip_prefix("paths.")
                    .map_or(Name::Key(key.to_owned()), |it| Name::Stream(it.to_owned()));
                self.0
                    .entry(name)
                    .or_default()
                    .insert(key.to_owned(), value);
                return;
            }
        };
        for table in value.as_array().into_iter().flatten() {
            let name = table
                .get("name")
                .and_then(Value::as_str)
                .unwrap_or_default();
            let entry = self.0.entry(kind(name.to_owned())).or_default();
            if let Value::Array(list) = entry
                .entry(key.to_owned())
                .or_insert(Value::Array(Vec::new()))
            {
                list.push(table.clone());
            }
        }
    }

    pub(super) fn get(&self, name: &Name) -> Entry {
        self.0.get(name).cloned().unwrap_or_default()
    }

    pub(super) fn value(&self, key: &str) -> Option<&Value> {
        self.0.get(&Name::Key(key.to_owned()))?.get(key)
    }

    pub(super) fn set(&mut self, name: &Name, entry: Entry) {
        match entry.is_empty() {
            true => self.0.remove(name),
            false => self.0.insert(name.clone(), entry),
        };
    }

    pub(super) fn differences(&self, other: &Self) -> BTreeSet<Name> {
        let names = self.0.keys().chain(other.0.keys());
        names
            .filter(|name| self.0.get(name) != other.0.get(name))
            .cloned()
            .collect()
    }

    /// Returns these settings as an edit of `current`, which keeps the operator's comments. If that
    /// text's layout cannot be edited, the values matter more.
    pub(super) fn render(&self, current: &str) -> Option<String> {
        let plain = self.document()?;
        let mut edited: DocumentMut = current.parse().ok()?;
        mtxfleet_import::merge::apply(
            Self::parse(current)?.document()?.as_table(),
            &plain,
            &mut edited,
        );
        let edited = edited.to_string();
        Some(if Self::parse(&edited).as_ref() == Some(self) {
            edited
        } else {
            plain.to_string()
        })
    }

    fn document(&self) -> Option<DocumentMut> {
        let mut root = Table::new();
        for (key, value) in self.0.values().flatten() {
            let (table, key) = match key.split_once('.') {
                Some((section, key)) => (
                    root.entry(section)
                        .or_insert(Table::new().into())
                        .as_table_mut()?,
                    key,
                ),
                None => (&mut root, key.as_str()),
            };
            match (table.get_mut(key), value) {
                (Some(Value::Array(list)), Value::Array(more)) => list.extend(more.iter().cloned()),
                _ => _ = table.entry(key).or_insert(value.clone()),
            }
        }
        toml::to_string(&root).ok()?.parse().ok()
    }
}
