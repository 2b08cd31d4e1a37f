//! Records the values in a configuration, so that a reload can find which keys changed.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};

/// A hash of each key's value. Only hashes are kept, because many values are secret.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Values(BTreeMap<String, u64>);

impl Values {
    /// Adds `text` to the key's hash. A key is recorded several times for an array of tables, and
    /// for the contents of a secret file.
    pub fn note(&mut self, key: String, text: &str) {
        let mut hasher = DefaultHasher::new();
        (self.0.get(&key), text).hash(&mut hasher);
        self.0.insert(key, hasher.finish());
    }

    /// Returns the keys that were added, removed or changed in `new`.
    pub fn changed_keys<'a>(&'a self, new: &'a Self) -> impl Iterator<Item = &'a str> {
        let gone = self.0.keys().filter(move |key| !new.0.contains_key(*key));
        let other = new
            .0
            .iter()
            .filter(move |(key, value)| self.0.get(*key) != Some(*value))
            .map(|(key, _)| key);
        gone.chain(other).map(String::as_str)
    }

    pub fn copy(&mut self, key: &str, from: &Self) {
        match from.0.get(key) {
            Some(value) => self.0.insert(key.to_owned(), *value),
            None => self.0.remove(key),
        };
    }
}

impl std::fmt::Debug for Values {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Values(of {} keys)", self.0.len())
    }
}
