//! A minimal YAML tree and writer for `mediamtx.yml`. The output uses only this subset of YAML:
//!
//! - Block mappings and sequences, indented by two spaces. Empty ones are written as `{}` and `[]`.
//! - Keys are bare if they match `[A-Za-z0-9_]+`, and double-quoted otherwise.
//! - Scalars are written as in JSON. Strings are **always** quoted, so `"no"` is never read as a
//!   boolean.
//! - Comments are on their own lines.
//!
//! Files written by operators may use more of YAML. [`read`] parses them into the same tree.

mod read;

use std::collections::BTreeMap;

pub(crate) use read::parse;

/// A YAML mapping with more entries than this gets an index for key lookups. MediaMTX's `paths`
/// mapping can have thousands.
const MAX_UNINDEXED: usize = 16;

/// A YAML value.
#[derive(Debug, Clone, PartialEq)]
pub enum Yaml {
    Null,
    Bool(bool),
    /// A number in its original spelling.
    Number(String),
    Text(String),
    List(Vec<Yaml>),
    Map(Map),
}

/// A mapping that preserves insertion order. Each entry may have a comment, which is written above
/// it.
#[derive(Debug, Clone, Default)]
pub struct Map {
    entries: Vec<(Option<&'static str>, String, Yaml)>,
    /// The position of each key in `entries`, for fast lookups. It is empty for a small mapping,
    /// which is searched linearly.
    index: BTreeMap<String, usize>,
}

/// Compares keys and values, ignoring order and comments.
impl PartialEq for Map {
    fn eq(&self, other: &Self) -> bool {
        self.entries.len() == other.entries.len()
            && self
                .entries()
                .all(|(key, value)| other.get(key) == Some(value))
    }
}

impl Map {
    pub fn get(&self, key: &str) -> Option<&Yaml> {
        self.position(key).map(|at| &self.entries[at].2)
    }

    fn position(&self, key: &str) -> Option<usize> {
        match self.index.is_empty() {
            true => self.entries.iter().position(|(_, name, _)| name == key),
            false => self.index.get(key).copied(),
        }
    }

    fn push(&mut self, comment: Option<&'static str>, key: &str, value: Yaml) -> &mut Self {
        self.entries.push((comment, key.to_owned(), value));
        self.update_index();
        self
    }

    fn update_index(&mut self) {
        if self.entries.len() > MAX_UNINDEXED {
            for (at, (_, key, _)) in self.entries.iter().enumerate().skip(self.index.len()) {
                self.index.entry(key.clone()).or_insert(at);
            }
        }
    }

    /// Returns the mapping under `key`, or an empty one if there is none.
    pub fn map(&self, key: &str) -> &Self {
        static NONE: Map = Map {
            entries: Vec::new(),
            index: BTreeMap::new(),
        };
        if let Some(Yaml::Map(map)) = self.get(key) {
            map
        } else {
            &NONE
        }
    }

    pub fn entries(&self) -> impl Iterator<Item = (&str, &Yaml)> {
        self.entries
            .iter()
            .map(|(_, key, value)| (key.as_str(), value))
    }

    /// Sets a key, replacing any existing value.
    pub(crate) fn set(&mut self, key: &str, value: Yaml) {
        match self.position(key) {
            Some(at) => self.entries[at].2 = value,
            None => _ = self.push(None, key, value),
        }
    }

    /// Sets a key, or removes it if `value` is `None`.
    pub(crate) fn set_or_remove(&mut self, key: &str, value: Option<&Yaml>) {
        match value {
            Some(value) => self.set(key, value.clone()),
            None => {
                self.entries.retain(|(_, name, _)| name != key);
                // The next `push` rebuilds the index.
                self.index.clear();
            }
        }
    }

    pub(crate) fn put(&mut self, key: &str, value: impl Into<Yaml>) -> &mut Self {
        self.push(None, key, value.into())
    }

    /// Appends an entry with a comment, which may span several lines.
    pub(crate) fn put_explained(
        &mut self,
        comment: &'static str,
        key: &str,
        value: impl Into<Yaml>,
    ) -> &mut Self {
        self.push(Some(comment), key, value.into())
    }

    pub(crate) fn document(&self) -> String {
        self.lines("")
    }

    /// Renders the entries, with `indent` before each line.
    fn lines(&self, indent: &str) -> String {
        let mut out = String::new();
        for (comment, key, value) in &self.entries {
            out.extend(
                comment
                    .iter()
                    .flat_map(|text| text.lines())
                    .map(|line| format!("{indent}# {line}\n")),
            );

            let is_word = key.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_')
                && key.starts_with(|c: char| c.is_ascii_alphabetic());
            // Quote any key that is not a plain word, because MediaMTX would read an unquoted `01`
            // as 1 and `on` as true.
            let key = if is_word && matches!(read::plain(key), Yaml::Text(_)) {
                key
            } else {
                &quoted(key)
            };
            out += &format!("{indent}{key}:{}", value.after_key(indent));
        }

        out
    }
}

impl Yaml {
    /// Renders the value that follows a key on a line with the given `indent`, including any nested
    /// lines.
    fn after_key(&self, indent: &str) -> String {
        let deeper = format!("{indent}  ");
        match self {
            Self::Null => " null\n".to_owned(),
            Self::Bool(value) => format!(" {value}\n"),
            Self::Number(value) => format!(" {value}\n"),
            Self::Text(text) => format!(" {}\n", quoted(text)),
            Self::List(items) if items.is_empty() => " []\n".to_owned(),
            Self::List(items) => format!(
                "\n{}",
                items
                    .iter()
                    .map(|item| item.item(&deeper))
                    .collect::<String>()
            ),
            Self::Map(map) if map.entries.is_empty() => " {}\n".to_owned(),
            Self::Map(map) => format!("\n{}", map.lines(&deeper)),
        }
    }

    /// Renders a sequence item. A mapping starts on the same line as the `-`, with its other keys
    /// aligned below.
    fn item(&self, indent: &str) -> String {
        match self {
            Self::Map(_) => format!("{indent}- {}", self.after_key(indent).trim_start()),
            _ => format!("{indent}-{}", self.after_key(indent)),
        }
    }
}

/// Formats a JSON string, which is also a valid double-quoted YAML scalar (YAML 1.2, section
/// 7.3.1).
fn quoted(text: &str) -> String {
    let escaped = |c: char| match c {
        '"' | '\\' | '\n' | '\t' => c.escape_default().to_string(),
        c if c.is_control() => format!("\\u{:04x}", u32::from(c)),
        c => c.to_string(),
    };
    printable(&format!(
        "\"{}\"",
        text.chars().map(escaped).collect::<String>()
    ))
}

/// Escapes the characters that JSON allows in a quoted string, but that a YAML parser rejects or
/// takes for a line break.
pub(crate) fn printable(text: &str) -> String {
    let mut printable = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\u{7f}'..='\u{9f}'
            | '\u{2028}'
            | '\u{2029}'
            | '\u{feff}'
            | '\u{fffe}'
            | '\u{ffff}' => {
                printable += &format!("\\u{:04x}", u32::from(c));
            }
            c => printable.push(c),
        }
    }
    printable
}

impl From<bool> for Yaml {
    fn from(value: bool) -> Self {
        Self::Bool(value)
    }
}

impl From<u64> for Yaml {
    fn from(value: u64) -> Self {
        Self::Number(value.to_string())
    }
}

impl From<&str> for Yaml {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for Yaml {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<std::net::SocketAddr> for Yaml {
    fn from(address: std::net::SocketAddr) -> Self {
        Self::Text(address.to_string())
    }
}

impl From<std::time::Duration> for Yaml {
    fn from(value: std::time::Duration) -> Self {
        Self::Text(crate::setting::duration(value))
    }
}

impl From<Map> for Yaml {
    fn from(map: Map) -> Self {
        Self::Map(map)
    }
}

impl<T: Into<Yaml>> From<Vec<T>> for Yaml {
    fn from(items: Vec<T>) -> Self {
        Self::List(items.into_iter().map(Into::into).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_mapping_finds_its_keys_after_a_removal() {
        let mut map = Map::default();
        (0..40).for_each(|n| _ = map.put(&n.to_string(), n));
        map.set_or_remove("3", None);
        map.set("new", Yaml::Null);
        assert_eq!(
            [map.get("3"), map.get("39"), map.get("new")],
            [None, Some(&39.into()), Some(&Yaml::Null)]
        );
    }

    #[test]
    fn every_text_is_quoted_and_escaped() {
        let mut map = Map::default();
        map.put("rtspEncryption", "no")
            .put("~^(.+)$", "a \"b\" \\ c\n")
            .put("n", 7)
            .put("empty", Vec::<Yaml>::new());
        let expected =
            "rtspEncryption: \"no\"\n\"~^(.+)$\": \"a \\\"b\\\" \\\\ c\\n\"\nn: 7\nempty: []\n";
        assert_eq!(map.document(), expected);
    }

    #[test]
    fn a_list_of_mappings_keeps_its_keys_in_one_column() {
        let mut inner = Map::default();
        inner
            .put("user", "any")
            .put("ips", vec!["127.0.0.1", "::1"]);

        let mut map = Map::default();
        map.put_explained("who may\nread", "users", vec![inner]);
        let expected = concat!(
            "# who may\n# read\nusers:\n  - user: \"any\"\n    ips:\n",
            "      - \"127.0.0.1\"\n      - \"::1\"\n"
        );
        assert_eq!(map.document(), expected);
    }
}
