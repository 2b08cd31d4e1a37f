//! Reads one TOML table key by key. An error is recorded and reading continues with a fallback
//! value, so that all errors are found in one pass. Callers must discard the result if any error
//! was recorded.

mod key;
mod secrets;

use std::cell::{OnceCell, RefCell};
use std::fmt::Display;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

pub use self::key::Key;
use super::errors::{ConfigError, ConfigErrors};
use super::reference::{Reference, SectionEntry};
use super::renamed;
use super::values::Values;

/// The state that all sections of one file share.
#[derive(Debug, Default)]
pub struct Reader<'a> {
    text: &'a str,
    /// The text of the fleet settings, padded at the front so that every byte offset in it exceeds
    /// the length of `text`. An error's offset then shows which of the two contains it.
    fleet_settings: &'a str,
    /// The offsets of the newlines in `text` and in `fleet_settings`, which are found at the first
    /// error.
    newlines: [OnceCell<Vec<usize>>; 2],
    dir: PathBuf,
    /// If true, secret files must be inside `dir`.
    is_confined: bool,
    errors: RefCell<Vec<ConfigError>>,
    /// Collects key descriptions. Only [`reference()`] sets this.
    reference: Option<RefCell<Reference>>,
    values: RefCell<Values>,
}

impl<'a> Reader<'a> {
    pub fn new(text: &'a str, dir: PathBuf) -> Self {
        Self {
            text,
            dir,
            ..Self::default()
        }
    }

    /// Restricts secret files to the reader's directory. Use this for text that does not come from
    /// this machine's operator.
    pub fn confined(self) -> Self {
        Self {
            is_confined: true,
            ..self
        }
    }

    /// Adds the fleet settings text, so that errors in it get the right line numbers.
    #[must_use]
    pub fn with_fleet_settings(self, fleet_settings: &'a str) -> Self {
        Self {
            fleet_settings,
            ..self
        }
    }

    pub fn root(&'a self, table: &'a DeTable<'a>) -> Section<'a> {
        Section::new(self, Some(table), String::new(), None)
    }

    pub const fn text(&self) -> &'a str {
        self.text
    }

    pub fn syntax(&self, error: &toml::de::Error) {
        let problem = format!("{}; this is not valid TOML", error.message().trim());
        self.note(error.span(), String::new(), problem, false);
    }

    /// Returns the number of errors recorded so far.
    pub fn error_count(&self) -> usize {
        self.errors.borrow().len()
    }

    /// Removes and returns all errors after the first `count`.
    pub fn take_after(&self, count: usize) -> Vec<ConfigError> {
        self.errors.borrow_mut().split_off(count)
    }

    /// Returns all recorded errors. Call this after every section has been dropped, because
    /// dropping reports unknown keys.
    pub fn finish(&self) -> Vec<ConfigError> {
        self.errors.take()
    }

    /// Returns the value of every key that was read.
    pub fn values(&self) -> Values {
        self.values.take()
    }

    /// Records an error at a byte range of the fleet settings.
    pub fn refuse(&self, at: Range<usize>, key: String, problem: &str) {
        self.note(Some(at), key, problem.to_owned(), false);
    }

    fn note(&self, at: Option<Range<usize>>, key: String, problem: String, missing: bool) {
        let in_fleet_settings = at.as_ref().is_some_and(|at| at.start > self.text.len());
        // Count from 0 in the fleet settings. The padding before them ends with a newline, so their
        // first line still gets the number 1.
        let (text, first) = if in_fleet_settings {
            (self.fleet_settings, 0)
        } else {
            (self.text, 1)
        };
        let newlines = &self.newlines[usize::from(in_fleet_settings)];
        let newlines =
            newlines.get_or_init(|| text.match_indices('\n').map(|(offset, _)| offset).collect());
        let line = at.map(|at| first + newlines.partition_point(|offset| *offset < at.start));

        self.errors.borrow_mut().push(ConfigError {
            line,
            key,
            problem,
            missing,
            in_fleet_settings,
        });
    }
}

/// Parses `text` and passes its root section to `read`. Relative paths are resolved against the
/// directory of `file_name`.
///
/// # Errors
/// Fails with every error in the text.
pub fn read<T>(
    text: &str,
    file_name: &str,
    read: impl FnOnce(Section<'_>) -> T,
) -> Result<T, ConfigErrors> {
    let dir = Path::new(file_name)
        .parent()
        .map(PathBuf::from)
        .unwrap_or_default();
    let (document, syntax) = DeTable::parse_recoverable(text);
    let reader = Reader::new(text, dir);
    syntax.iter().for_each(|error| reader.syntax(error));

    let value = read(reader.root(document.get_ref()));
    let errors = reader.finish();
    if errors.is_empty() {
        Ok(value)
    } else {
        Err(ConfigErrors::new(file_name, errors))
    }
}

/// Runs `read` on an empty file and collects the description of every key that it reads.
pub fn reference(read: impl FnOnce(&Section<'_>)) -> Reference {
    let reader = Reader {
        reference: Some(RefCell::default()),
        ..Reader::default()
    };
    read(&reader.root(&DeTable::new()));
    reader
        .reference
        .map(RefCell::into_inner)
        .unwrap_or_default()
}

/// A TOML table. If the table is absent, every key has its default. Dropping a section reports each
/// key that was not read as unknown.
#[derive(Debug)]
pub struct Section<'a> {
    reader: &'a Reader<'a>,
    table: Option<&'a DeTable<'a>>,
    path: String,
    at: Option<Range<usize>>,
    known: RefCell<Vec<&'static str>>,
    /// The keys that have an error.
    refused: RefCell<Vec<String>>,
}

impl<'a> Section<'a> {
    fn new(
        reader: &'a Reader<'a>,
        table: Option<&'a DeTable<'a>>,
        path: String,
        at: Option<Range<usize>>,
    ) -> Self {
        Self {
            reader,
            table,
            path,
            at,
            known: RefCell::default(),
            refused: RefCell::default(),
        }
    }

    /// Sets the section's description in the reference.
    pub fn about(&self, text: &'static str) {
        self.entry(|entry| entry.about = text);
    }

    /// Starts reading a key. `meaning` is its description in the reference.
    pub fn key<'s>(&'s self, name: &'static str, meaning: &'s str) -> Key<'s, 'a> {
        Key::new(self, name, meaning)
    }

    fn entry(&self, fill: impl FnOnce(&mut SectionEntry)) {
        if let Some(reference) = &self.reader.reference {
            fill(reference.borrow_mut().section(&self.path));
        }
    }

    pub fn table(&self, key: &'static str) -> Section<'a> {
        self.known.borrow_mut().push(key);
        let Some(value) = self.written(key) else {
            return self.subsection(key, None);
        };

        let section = self.subsection(key, Some(value));
        if !section.is_present() {
            self.refuse(
                key,
                format!(
                    "the value is {found}; expected a table [{table}]",
                    found = kind(value.get_ref()),
                    table = section.path
                ),
            );
        }
        section
    }

    /// Reads an array of tables, written as `[[key]]`.
    pub fn tables(&self, key: &'static str) -> Vec<Section<'a>> {
        self.known.borrow_mut().push(key);
        if self.reader.reference.is_some() {
            let one = self.subsection(key, None);
            one.entry(|entry| entry.is_repeated = true);
            return vec![one];
        }
        let Some(value) = self.written(key) else {
            return Vec::new();
        };
        let DeValue::Array(items) = value.get_ref() else {
            self.refuse(
                key,
                format!(
                    "the value is {found}; expected tables written as [[{key}]]",
                    found = kind(value.get_ref())
                ),
            );
            return Vec::new();
        };

        for item in items.iter().filter(|item| !item.get_ref().is_table()) {
            self.record_error(
                key,
                Some(item.span()),
                format!(
                    "the list contains {found}; expected tables written as [[{key}]]",
                    found = kind(item.get_ref())
                ),
            );
        }

        items
            .iter()
            .map(|item| self.subsection(key, Some(item)))
            .filter(Section::is_present)
            .collect()
    }

    /// Wraps `value` as a subsection. The subsection is absent if the value is not a table.
    fn subsection(&self, key: &str, value: Option<&'a Spanned<DeValue<'a>>>) -> Section<'a> {
        let table = value.and_then(|value| value.get_ref().as_table());
        let at = value.map(Spanned::span);
        Section::new(self.reader, table, self.path_of(key), at)
    }

    fn written(&self, key: &str) -> Option<&'a Spanned<DeValue<'a>>> {
        self.table?.get(self.written_name(key))
    }

    /// Returns the name under which the file sets `key`, which may be its former name.
    fn written_name<'k>(&self, key: &'k str) -> &'k str {
        let contains = |name: &str| self.table.is_some_and(|table| table.contains_key(name));
        renamed::former_name(&self.path, key)
            .filter(|former| contains(former) && !contains(key))
            .unwrap_or(key)
    }

    /// Returns true if the file contains this table.
    pub const fn is_present(&self) -> bool {
        self.table.is_some()
    }

    /// Returns true if the file sets this key.
    pub fn has(&self, key: &str) -> bool {
        self.written(key).is_some()
    }

    /// Returns true if none of these keys has an error. Check this before validating keys against
    /// each other, so that a fallback value does not cause a second error.
    pub fn are_valid(&self, keys: &[&str]) -> bool {
        !self
            .refused
            .borrow()
            .iter()
            .any(|key| keys.contains(&key.as_str()))
    }

    /// Returns true if no key that was read so far has an error.
    pub fn is_valid(&self) -> bool {
        self.refused.borrow().is_empty()
    }

    /// Records the effective value of a key, which a reload compares to detect changes.
    pub fn note(&self, key: &str, effective: &str) {
        self.reader
            .values
            .borrow_mut()
            .note(self.path_of(key), effective);
    }

    /// Records an error for a key, typically a conflict with another key.
    pub fn refuse(&self, key: &str, problem: impl Into<String>) {
        let span = self.written(key).map(Spanned::span);
        self.record_error(key, span.or_else(|| self.at.clone()), problem.into());
    }

    /// Records that a required key is missing.
    pub fn absent_key(&self, key: &str, problem: &str) {
        self.refused.borrow_mut().push(key.to_owned());
        self.reader
            .note(self.at.clone(), self.path_of(key), problem.to_owned(), true);
    }

    fn record_error(&self, key: &str, at: Option<Range<usize>>, problem: String) {
        self.refused.borrow_mut().push(key.to_owned());
        self.reader
            .note(at, self.path_of(self.written_name(key)), problem, false);
    }

    fn path_of(&self, key: &str) -> String {
        if self.path.is_empty() {
            key.to_owned()
        } else {
            format!("{}.{key}", self.path)
        }
    }

    /// Returns the directory against which relative paths are resolved.
    pub fn dir(&self) -> &std::path::Path {
        &self.reader.dir
    }

    /// Marks keys as known although this caller does not read them.
    pub fn allow_keys(&self, keys: &[&'static str]) {
        self.known.borrow_mut().extend(keys);
    }

    /// Drops the section without reporting unknown keys.
    pub fn ignore(mut self) {
        self.table = None;
    }
}

impl Drop for Section<'_> {
    fn drop(&mut self) {
        let known = self.known.borrow();
        for (key, _) in self.table.iter().flat_map(|table| table.iter()) {
            let name: &str = key.get_ref();
            let current = renamed::current_name(&self.path, name);
            if self.written_name(current) != name {
                let problem = format!(
                    "this key is the former name of {current}, which is also set; remove one of \
                     the two keys"
                );
                self.record_error(name, Some(key.span()), problem);
            } else if !known.contains(&current) {
                let distance_to = |known: &str| {
                    let former = renamed::former_name(&self.path, known).unwrap_or(known);
                    distance(name, known).min(distance(name, former))
                };
                let near = known.iter().map(|known| (distance_to(known), known)).min();

                // Require a closer match for short names, where two edits would match too many
                // keys.
                let near =
                    near.filter(|(far, known)| *far <= 2 && far * 2 < name.len().max(known.len()));
                let hint = near.map_or_else(
                    || "remove it, or see docs/ref/config.md for all keys".to_owned(),
                    |(_, known)| format!("did you mean {known:?}?"),
                );
                self.record_error(name, Some(key.span()), format!("unknown key; {hint}"));
            }
        }
    }
}

/// A parser for any `FromStr` type whose error message explains the expected format.
pub fn parsed<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}

fn kind(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::String(_) => "a string",
        DeValue::Integer(_) | DeValue::Float(_) => "a number",
        DeValue::Boolean(_) => "a boolean",
        DeValue::Datetime(_) => "a date",
        DeValue::Array(_) => "a list",
        DeValue::Table(_) => "a table",
    }
}

/// Formats a value the way defaults are formatted, so that an explicit default compares equal to an
/// unset key.
pub fn plain(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => text.to_string(),
        DeValue::Boolean(flag) => flag.to_string(),
        DeValue::Array(items) => {
            let items: Vec<String> = items
                .iter()
                .map(|item| format!("{:?}", plain(item.get_ref())))
                .collect();
            format!("[{}]", items.join(","))
        }
        DeValue::Table(table) => {
            let keys = table
                .iter()
                .map(|(key, value)| format!("{}={:?}", key.get_ref(), plain(value.get_ref())));
            format!("{{{}}}", keys.collect::<Vec<_>>().join(","))
        }
        other => describe(other),
    }
}

fn describe(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => format!("{text:?}"),
        DeValue::Integer(number) => number.to_string(),
        DeValue::Float(number) => number.to_string(),
        other => kind(other).to_owned(),
    }
}

/// Returns the Levenshtein edit distance, for "did you mean" suggestions.
pub fn distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().take(64).collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.chars().take(64).enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, y) in b.iter().enumerate() {
            let substituted = diagonal + usize::from(x != *y);
            diagonal = row[j + 1];
            row[j + 1] = substituted.min(row[j] + 1).min(row[j + 1] + 1);
        }
    }
    row[b.len()]
}
