//! Reads secrets, which can be set inline or in a separate file.

use std::io::Read as _;
use std::path::Component;

use mtxfleet_wire::decode_text;

use super::{Key, Section};

impl Key<'_, '_> {
    /// Reads a secret from this key, or from the first line of the file that `file_key` names.
    /// Setting both is an error.
    pub fn secret<T>(
        self,
        file_key: &'static str,
        example: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Option<T> {
        let here = self.optional(example, &parse);
        let from_file = self.in_file(file_key, "a file whose first line is the value", |lines| {
            parse(&lines[0])
        });
        here.or(from_file)
    }

    /// Like [`Self::secret`], but allows several values: a string or a list inline, or one value
    /// per line in the file.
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
        let from_file = self.in_file(file_key, "a file with one value per line", |lines| {
            // Only the first line of the file must be valid. Invalid lines after it are ignored,
            // because they may be comments.
            let parsed = lines.iter().map(|line| parse(line)).enumerate();
            parsed
                .filter(|(at, one)| *at == 0 || one.is_ok())
                .map(|(_, one)| one)
                .collect::<Result<Vec<T>, _>>()
        });

        here.into_iter()
            .chain(from_file.into_iter().flatten())
            .collect()
    }

    fn in_file<T>(
        self,
        file_key: &'static str,
        what: &str,
        parse: impl Fn(&[String]) -> Result<T, String>,
    ) -> Option<T> {
        let Self { section, name, .. } = self;
        let meaning = format!("Alternative to `{name}`: {what}.");
        let value = section
            .key(file_key, &meaning)
            .optional("/etc/mtxfleet/secret", |file| {
                parse(&section.secret_lines(file_key, file)?)
                    .map_err(|problem| format!("its content {problem}"))
            });
        if section.has(name) && section.has(file_key) {
            section.refuse(
                file_key,
                format!("cannot be used together with {name}; remove one of the two keys"),
            );
        }

        value
    }
}

impl Section<'_> {
    /// Returns the non-empty lines of a secret file. The file's first line must not be empty.
    fn secret_lines(&self, key: &str, name: &str) -> Result<Vec<String>, String> {
        let mut bytes = Vec::new();
        let dir = &self.reader.dir;
        let path = dir.join(name);
        let is_inside =
            || path.starts_with(dir) && !path.components().any(|part| part == Component::ParentDir);
        if self.reader.is_confined && !is_inside() {
            return Err(format!(
                "{name:?} is outside {directory}; move the file into that directory",
                directory = dir.display()
            ));
        }

        // Limit the read, because a wrong path may name an endless device.
        let text = std::fs::File::open(&path)
            .and_then(|file| file.take(4096).read_to_end(&mut bytes))
            .and_then(|_| decode_text(bytes))
            .map_err(|error| {
                format!(
                    "cannot read {file}: {error}; create the file and make it readable by the \
                     agent",
                    file = path.display()
                )
            })?;

        // A full disk or a power failure can leave an empty file, which must not become an empty
        // secret.
        if text
            .lines()
            .next()
            .is_none_or(|line| line.trim().is_empty())
        {
            return Err(format!(
                "the first line of {file} is empty; write the secret to the file again",
                file = path.display()
            ));
        }

        self.note(key, &text);
        Ok(text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .map(str::to_owned)
            .collect())
    }
}
