//! Reads CSV with `csv-core`, and forgives two habits of typed files: spaces around a cell are
//! dropped unless they are inside quotes, and a quote that is never closed is ordinary text, so
//! that it cannot swallow the rows that follow.

use csv_core::{ReadFieldResult, ReaderBuilder, Terminator};

#[derive(Debug)]
pub struct Cell {
    pub text: String,
    pub ends_row: bool,
}

#[derive(Debug)]
pub struct Reader {
    separator: char,
    with_quotes: csv_core::Reader,
    without_quotes: csv_core::Reader,
}

impl Reader {
    /// Returns `None` unless the separator is an ASCII character.
    pub fn new(separator: char) -> Option<Self> {
        let delimiter = u8::try_from(separator).ok().filter(u8::is_ascii)?;
        let parser = |quoting| {
            ReaderBuilder::new()
                .delimiter(delimiter)
                .terminator(Terminator::Any(b'\n'))
                .quoting(quoting)
                .build()
        };
        Some(Self {
            separator,
            with_quotes: parser(true),
            without_quotes: parser(false),
        })
    }

    /// Iterates over the cells of `text`, whose lines end with `\n`. An empty line has one cell.
    pub fn cells(&mut self, text: &str) -> impl Iterator<Item = Cell> {
        let mut rest = Some(text);
        std::iter::from_fn(move || {
            let (text, after) = self.first_cell(rest?);
            rest = after.get(1..);
            Some(Cell {
                text,
                ends_row: !after.starts_with(self.separator),
            })
        })
    }

    /// Returns the first cell, and the text from its separator or line ending onwards.
    fn first_cell<'a>(&mut self, text: &'a str) -> (String, &'a str) {
        let separator = self.separator;
        let is_padding = |c: char| {
            c != separator
                && c != '\n'
                && (c.is_whitespace() || matches!(c, '\u{200b}' | '\u{feff}'))
        };
        let text = text.trim_start_matches(is_padding);
        // The parser would skip this as an empty line.
        if text.starts_with('\n') {
            return (String::new(), text);
        }

        if text.starts_with('"') {
            let (mut cell, length) = field(&mut self.with_quotes, text);
            let raw = text[..length].trim_end_matches(is_padding);
            cell.truncate(cell.len().saturating_sub(length - raw.len()));
            if raw == format!("\"{}\"", cell.replace('"', "\"\"")) {
                return (cell, &text[length..]);
            }
        }

        let (cell, length) = field(&mut self.without_quotes, text);
        (
            cell.trim_end_matches(is_padding).to_owned(),
            &text[length..],
        )
    }
}

/// Returns the first field and its length in `text`, without the separator or line ending.
fn field(parser: &mut csv_core::Reader, text: &str) -> (String, usize) {
    let mut field = Vec::new();
    let mut length = 0;
    parser.reset();

    while length < text.len() {
        let mut part = [0; 256];
        let (result, read, written) = parser.read_field(&text.as_bytes()[length..], &mut part);
        field.extend_from_slice(&part[..written]);
        length += read;
        if matches!(result, ReadFieldResult::Field { .. }) {
            length -= 1;
            break;
        }
    }
    (String::from_utf8_lossy(&field).into_owned(), length)
}
