//! One table of the file, read key by key. Errors are noted and reading goes on, with fallbacks: what was read of a text
//! with errors is not to be used.

mod key;
mod secrets;

use std::cell::RefCell;
use std::fmt::Display;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

pub use self::key::Key;
use super::errors::{ConfigError, ConfigErrors};
use super::reference::{Reference, SectionEntry};
use super::values::Values;

/// What all sections of one file share.
#[derive(Debug, Default)]
pub struct Reader<'a> {
    text: &'a str,
    /// The fleet's settings, as `config/overlay.rs` gives them.
    fleets: &'a str,
    folder: PathBuf,
    /// Whether files with secrets are read that lie elsewhere.
    is_confined: bool,
    errors: RefCell<Vec<ConfigError>>,
    /// Only for [`reference()`].
    reference: Option<RefCell<Reference>>,
    values: RefCell<Values>,
}

impl<'a> Reader<'a> {
    pub fn new(text: &'a str, folder: PathBuf) -> Self {
        Self { text, folder, ..Self::default() }
    }

    /// Reads secrets from the files of the folder only: for a text that others than the operator of this machine write.
    pub fn confined(self) -> Self {
        Self { is_confined: true, ..self }
    }

    /// Errors in this text have its own lines.
    #[must_use]
    pub fn over(self, fleets: &'a str) -> Self {
        Self { fleets, ..self }
    }

    pub fn root(&'a self, table: &'a DeTable<'a>) -> Section<'a> {
        Section::new(self, Some(table), String::new(), None)
    }

    pub const fn text(&self) -> &'a str {
        self.text
    }

    pub fn syntax(&self, error: &toml::de::Error) {
        let problem = format!("{}; this is no valid TOML", error.message().trim());
        self.note(error.span(), String::new(), problem, false);
    }

    /// How many errors were noted so far.
    pub fn noted(&self) -> usize {
        self.errors.borrow().len()
    }

    /// Takes out the errors that were noted after so many.
    pub fn take_after(&self, noted: usize) -> Vec<ConfigError> {
        self.errors.borrow_mut().split_off(noted)
    }

    /// All that was noted, once every section is dropped.
    pub fn finish(&self) -> Vec<ConfigError> {
        self.errors.take()
    }

    /// What stood under every key that was asked for.
    pub fn values(&self) -> Values {
        self.values.take()
    }

    /// What is wrong at a place of the fleet's settings.
    pub fn refuse(&self, at: Range<usize>, key: String, problem: &str) {
        self.note(Some(at), key, problem.to_owned(), false);
    }

    fn note(&self, at: Option<Range<usize>>, key: String, problem: String, missing: bool) {
        let in_fleets = at.as_ref().is_some_and(|at| at.start > self.text.len());
        // The space before the fleet's text ends with a line of its own.
        let (text, first) = if in_fleets { (self.fleets, 0) } else { (self.text, 1) };
        let line =
            at.map(|at| first + text.as_bytes()[..at.start.min(text.len())].iter().filter(|b| **b == b'\n').count());
        self.errors.borrow_mut().push(ConfigError { line, key, problem, missing, in_fleets });
    }
}

/// One text that is read by `read`, from its root on. Files that it names are sought in the folder of `file_name`.
///
/// # Errors
/// Every error of the text.
pub fn read<T>(text: &str, file_name: &str, read: impl FnOnce(Section<'_>) -> T) -> Result<T, ConfigErrors> {
    let folder = Path::new(file_name).parent().map(PathBuf::from).unwrap_or_default();
    let (document, syntax) = DeTable::parse_recoverable(text);
    let reader = Reader::new(text, folder);
    syntax.iter().for_each(|error| reader.syntax(error));
    let value = read(reader.root(document.get_ref()));
    let errors = reader.finish();
    if errors.is_empty() { Ok(value) } else { Err(ConfigErrors::new(file_name, errors)) }
}

/// Every key that `read` asks for, with what it says of it.
pub fn reference(read: impl FnOnce(&Section<'_>)) -> Reference {
    let reader = Reader { reference: Some(RefCell::default()), ..Reader::default() };
    read(&reader.root(&DeTable::new()));
    reader.reference.map(RefCell::into_inner).unwrap_or_default()
}

/// A table, or one that is absent and so has all defaults. Keys that nobody asked for are errors when it is dropped.
#[derive(Debug)]
pub struct Section<'a> {
    reader: &'a Reader<'a>,
    table: Option<&'a DeTable<'a>>,
    path: String,
    at: Option<Range<usize>>,
    known: RefCell<Vec<&'static str>>,
    /// Keys of which an error was noted.
    refused: RefCell<Vec<String>>,
}

impl<'a> Section<'a> {
    fn new(reader: &'a Reader<'a>, table: Option<&'a DeTable<'a>>, path: String, at: Option<Range<usize>>) -> Self {
        Self { reader, table, path, at, known: RefCell::default(), refused: RefCell::default() }
    }

    /// What the section is for, as the reference says it above its keys.
    pub fn about(&self, text: &'static str) {
        self.entry(|entry| entry.about = text);
    }

    /// A key, with what it means as the reference says it.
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
        let Some(value) = self.written(key) else { return self.below(key, None) };
        let section = self.below(key, Some(value));
        if !section.is_there() {
            self.refuse(key, format!("is {}; write a table [{}]", kind(value.get_ref()), section.path));
        }
        section
    }

    /// Tables written as `[[key]]`.
    pub fn tables(&self, key: &'static str) -> Vec<Section<'a>> {
        self.known.borrow_mut().push(key);
        if self.reader.reference.is_some() {
            let one = self.below(key, None);
            one.entry(|entry| entry.is_repeated = true);
            return vec![one];
        }
        let Some(value) = self.written(key) else { return Vec::new() };
        let DeValue::Array(items) = value.get_ref() else {
            self.refuse(key, format!("is {}; write tables [[{key}]]", kind(value.get_ref())));
            return Vec::new();
        };
        for item in items.iter().filter(|item| !item.get_ref().is_table()) {
            self.wrong(key, Some(item.span()), format!("holds {}; write tables [[{key}]]", kind(item.get_ref())));
        }
        items.iter().map(|item| self.below(key, Some(item))).filter(Section::is_there).collect()
    }

    /// What stands under this key as a section, which is absent where that is no table.
    fn below(&self, key: &str, value: Option<&'a Spanned<DeValue<'a>>>) -> Section<'a> {
        let (table, at) = (value.and_then(|value| value.get_ref().as_table()), value.map(Spanned::span));
        Section::new(self.reader, table, self.path_of(key), at)
    }

    fn written(&self, key: &str) -> Option<&'a Spanned<DeValue<'a>>> {
        self.table?.get(key)
    }

    /// Whether the table itself stands in the file.
    pub const fn is_there(&self) -> bool {
        self.table.is_some()
    }

    /// Whether the key stands in the file.
    pub fn has(&self, key: &str) -> bool {
        self.table.is_some_and(|table| table.contains_key(key))
    }

    /// No error was noted of these keys, so that none of them gave a fallback: asked before their values are judged together.
    pub fn are_good(&self, keys: &[&str]) -> bool {
        !self.refused.borrow().iter().any(|key| keys.contains(&key.as_str()))
    }

    /// The same of all keys that were read so far.
    pub fn is_good(&self) -> bool {
        self.refused.borrow().is_empty()
    }

    /// What stands under this key means this now, by which it is compared.
    pub fn note(&self, key: &str, means: &str) {
        self.reader.values.borrow_mut().note(self.path_of(key), means);
    }

    /// An error of this key that more than one value make together.
    pub fn refuse(&self, key: &str, problem: impl Into<String>) {
        let span = self.written(key).map(Spanned::span);
        self.wrong(key, span.or_else(|| self.at.clone()), problem.into());
    }

    /// A required key that may stand under either of two names, and stands under none.
    pub fn absent_key(&self, key: &str, problem: &str) {
        self.refused.borrow_mut().push(key.to_owned());
        self.reader.note(self.at.clone(), self.path_of(key), problem.to_owned(), true);
    }

    fn wrong(&self, key: &str, at: Option<Range<usize>>, problem: String) {
        self.refused.borrow_mut().push(key.to_owned());
        self.reader.note(at, self.path_of(key), problem, false);
    }

    fn path_of(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    /// Where files are sought that this one names.
    pub fn folder(&self) -> &std::path::Path {
        &self.reader.folder
    }

    /// Keys that somebody else reads.
    pub fn leave(&self, keys: &[&'static str]) {
        self.known.borrow_mut().extend(keys);
    }

    /// Drops it without a word on its keys.
    pub fn ignore(mut self) {
        self.table = None;
    }
}

impl Drop for Section<'_> {
    fn drop(&mut self) {
        let known = self.known.borrow();
        for (key, _) in self.table.iter().flat_map(|table| table.iter()) {
            let name: &str = key.get_ref();
            if !known.contains(&name) {
                let near = known.iter().map(|known| (distance(name, known), known)).min();
                // A word of three letters is two letters away from too many others.
                let near = near.filter(|(far, known)| *far <= 2 && far * 2 < name.len().max(known.len()));
                let hint = near.map_or_else(
                    || "take it away; docs/ref/config.md has every key".to_owned(),
                    |(_, known)| format!("did you mean {known:?}?"),
                );
                self.wrong(name, Some(key.span()), format!("is no known key; {hint}"));
            }
        }
    }
}

/// For `FromStr` types whose errors say what to write.
pub fn parsed<T: FromStr<Err: Display>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}

fn kind(value: &DeValue<'_>) -> &'static str {
    match value {
        DeValue::String(_) => "a text",
        DeValue::Integer(_) | DeValue::Float(_) => "a number",
        DeValue::Boolean(_) => "true or false",
        DeValue::Datetime(_) => "a date",
        DeValue::Array(_) => "a list",
        DeValue::Table(_) => "a table",
    }
}

/// As a default is written, so that a key that stands there with it is like one that does not.
pub fn plain(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => text.to_string(),
        DeValue::Boolean(flag) => flag.to_string(),
        DeValue::Array(items) => {
            let items: Vec<String> = items.iter().map(|item| format!("{:?}", plain(item.get_ref()))).collect();
            format!("[{}]", items.join(","))
        }
        DeValue::Table(table) => {
            let keys = table.iter().map(|(key, value)| format!("{}={:?}", key.get_ref(), plain(value.get_ref())));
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

/// Edit distance (Levenshtein), for "did you mean".
fn distance(a: &str, b: &str) -> usize {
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
