//! Secrets, which may stand in files of their own.

use std::io::Read as _;
use std::path::Component;

use mtxfleet_wire::text_of;

use super::{Key, Section};

impl Key<'_, '_> {
    /// A secret in the file itself, or the first line of the file named under `file_key`; not both.
    pub fn secret<T>(
        self,
        file_key: &'static str,
        example: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Option<T> {
        let here = self.optional(example, &parse);
        let from_file = self.in_file(file_key, "a file whose first line is the value", |lines| parse(&lines[0]));
        here.or(from_file)
    }

    /// The same where several may be good: a text or a list of them, or each line of the file.
    pub fn secrets<T>(
        self,
        file_key: &'static str,
        example: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Vec<T> {
        let written = self.section.written(self.name);
        let here = if written.is_some_and(|value| value.get_ref().is_array()) {
            self.list(&[example], &parse)
        } else {
            self.optional(example, &parse).into_iter().collect()
        };
        let from_file = self.in_file(file_key, "a file with one on each line", |lines| {
            // A remark may follow the first.
            let parsed = lines.iter().map(|line| parse(line)).enumerate();
            parsed.filter(|(at, one)| *at == 0 || one.is_ok()).map(|(_, one)| one).collect::<Result<Vec<T>, _>>()
        });
        here.into_iter().chain(from_file.into_iter().flatten()).collect()
    }

    fn in_file<T>(
        self,
        file_key: &'static str,
        what: &str,
        parse: impl Fn(&[String]) -> Result<T, String>,
    ) -> Option<T> {
        let Self { section, name, .. } = self;
        let meaning = format!("Instead of `{name}`: {what}.");
        let value = section.key(file_key, &meaning).optional("/etc/mtxfleet/secret", |file| {
            parse(&section.secret_lines(file_key, file)?).map_err(|problem| format!("its content {problem}"))
        });
        if section.has(name) && section.has(file_key) {
            section.refuse(file_key, format!("stands beside {name}; keep one of the two"));
        }
        value
    }
}

impl Section<'_> {
    /// At least one, and the first is the file's first.
    fn secret_lines(&self, key: &str, name: &str) -> Result<Vec<String>, String> {
        let mut bytes = Vec::new();
        let folder = &self.reader.folder;
        let path = folder.join(name);
        let is_inside = || path.starts_with(folder) && !path.components().any(|part| part == Component::ParentDir);
        if self.reader.is_confined && !is_inside() {
            return Err(format!("{name:?} lies outside of {}; move it there", folder.display()));
        }
        // Bounded: a wrong name may be a device that never ends.
        let text = std::fs::File::open(&path)
            .and_then(|file| file.take(4096).read_to_end(&mut bytes))
            .and_then(|_| text_of(bytes))
            .map_err(|error| format!("{} cannot be read: {error}; make it, readable to the agent", path.display()))?;
        // A full disk or a power cut leaves such files; nobody's secret is empty for that.
        if text.lines().next().is_none_or(|line| line.trim().is_empty()) {
            return Err(format!("{} begins with an empty line; write it anew", path.display()));
        }
        self.note(key, &text);
        Ok(text.lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect())
    }
}
