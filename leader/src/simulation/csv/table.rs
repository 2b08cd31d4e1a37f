//! Splits CSV text into rows and cells. It detects the encoding, the line endings and the
//! separator.

use super::{MAX_CELLS, MAX_LINES, TraceError};

/// The candidate separators in order of preference. The comma is last because it also appears
/// inside numbers.
const SEPARATORS: [char; 3] = ['\t', ';', ','];

#[derive(Debug)]
pub(super) struct Table {
    pub(super) separator: char,
    /// The rows, excluding blank lines and comments.
    pub(super) rows: Vec<Row>,
}

#[derive(Debug)]
pub(super) struct Row {
    /// The line number, starting at 1.
    pub(super) line: usize,
    /// The cells, with quotes and surrounding spaces removed.
    pub(super) cells: Vec<String>,
    text: String,
}

impl Table {
    /// Parses a table. Lines that begin with `#` are comments.
    pub(super) fn read(text: &str) -> Result<Self, TraceError> {
        let text = text
            .trim_start_matches('\u{feff}')
            .replace("\r\n", "\n")
            .replace('\r', "\n");

        // Excel can name the separator in a first line such as `sep=;`.
        let declared = text
            .lines()
            .next()
            .and_then(|line| line.trim_matches('"').strip_prefix("sep="));
        let separator = declared
            .and_then(|declared| declared.chars().next())
            .filter(char::is_ascii)
            .unwrap_or_else(|| separator(&text));
        let lines = text.lines().count();
        if lines > MAX_LINES || lines + text.matches(separator).count() > MAX_CELLS {
            return Err(TraceError::TooLarge);
        }

        let mut reader = mtxfleet_csv::Reader::new(separator).expect("the separator is ASCII");
        let rows = text
            .lines()
            .enumerate()
            .skip(usize::from(declared.is_some()));
        let rows = rows
            .filter(|(_, line)| !line.trim().is_empty() && !line.starts_with('#'))
            .map(|(at, line)| Row {
                line: at + 1,
                cells: reader
                    .cells(line)
                    .map(|cell| cell.text.trim().to_owned())
                    .collect(),
                text: line.chars().take(80).collect(),
            });
        let rows = rows.collect();

        Ok(Self { separator, rows })
    }
}

impl Row {
    pub(super) fn is_blank(&self) -> bool {
        self.cells.iter().all(String::is_empty)
    }

    pub(super) fn unreadable(&self) -> TraceError {
        TraceError::NotNumbers {
            line: self.line,
            text: self.text.clone(),
        }
    }
}

/// Returns the first candidate separator that appears in most lines, or a comma if none does.
fn separator(text: &str) -> char {
    let lines = || {
        text.lines()
            .filter(|line| !line.trim().is_empty() && !line.starts_with('#'))
    };
    let is_in_most =
        |mark: &char| 2 * lines().filter(|line| line.contains(*mark)).count() > lines().count();
    SEPARATORS.into_iter().find(is_in_most).unwrap_or(',')
}

/// Decodes UTF-8 or UTF-16, and falls back to Latin-1. Other Western encodings have the same digits
/// and separators as Latin-1.
pub(super) fn decoded(bytes: &[u8]) -> String {
    mtxfleet_wire::decode_text(bytes.to_vec())
        .unwrap_or_else(|_| bytes.iter().map(|byte| char::from(*byte)).collect())
}
