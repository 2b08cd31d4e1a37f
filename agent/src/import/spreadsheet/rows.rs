//! Splits delimited text into rows, and writes rows back. The syntax is that of RFC 4180 with any
//! separator. Unlike in the RFC, spaces around a cell are dropped unless they are inside quotes.

use crate::import::MAX_ENTRIES;

/// The width of a sheet in Excel and LibreOffice.
const MAX_COLUMNS: usize = 16_384;

/// The limit on the cells of all rows that are not empty, which bounds the memory.
const MAX_CELLS: usize = 2_000_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Row {
    /// The line on which the row starts, from 1.
    pub line: usize,
    pub cells: Vec<String>,
}

impl Row {
    pub(super) fn cell(&self, column: usize) -> &str {
        self.cells.get(column).map_or("", String::as_str)
    }

    pub(super) fn filled(&self) -> impl Iterator<Item = &str> {
        self.cells
            .iter()
            .map(String::as_str)
            .filter(|cell| !cell.is_empty())
    }
}

/// Returns the rows that are not empty. A quote that is never closed is kept as part of its cell,
/// so that it cannot swallow the rows that follow.
///
/// # Errors
/// Fails if there are too many rows, columns or cells.
pub(super) fn split(text: &str, separator: char) -> Result<Vec<Row>, String> {
    let is_padding =
        |c: char| c != separator && c != '\n' && (c.is_whitespace() || c == '\u{200b}');
    let mut rows = Vec::new();
    let mut rest = text;
    let mut row = Row {
        line: 1,
        cells: Vec::new(),
    };
    let mut line = 1;
    let mut cells = 0;
    loop {
        rest = rest.trim_start_matches(is_padding);
        let quoted =
            unquote(rest).map(|(cell, after)| (cell, after.trim_start_matches(is_padding)));
        let (cell, after) = match quoted
            .filter(|(_, after)| after.is_empty() || after.starts_with([separator, '\n']))
        {
            Some(quoted) => quoted,
            None => {
                let (cell, after) =
                    rest.split_at(rest.find([separator, '\n']).unwrap_or(rest.len()));
                (cell.trim_end_matches(is_padding).to_owned(), after)
            }
        };

        line += cell.matches('\n').count();
        row.cells.push(unescape(cell));
        if row.cells.len() > MAX_COLUMNS {
            return Err(format!(
                "line {} has more than {MAX_COLUMNS} cells",
                row.line
            ));
        }

        if !after.starts_with(separator) {
            line += 1;
            let finished = std::mem::replace(
                &mut row,
                Row {
                    line,
                    cells: Vec::new(),
                },
            );
            if finished.filled().next().is_some() {
                cells += finished.cells.len();
                rows.push(finished);
            }

            if rows.len() > MAX_ENTRIES || cells > MAX_CELLS {
                return Err(format!(
                    "the file has more than {MAX_ENTRIES} rows or {MAX_CELLS} cells"
                ));
            }
        }

        match after.chars().next() {
            Some(end) => rest = &after[end.len_utf8()..],
            None => return Ok(rows),
        }
    }
}

/// Reads a quoted cell at the start of `text`. Returns its contents and the text after the closing
/// quote.
fn unquote(text: &str) -> Option<(String, &str)> {
    let mut cell = String::new();
    let mut rest = text.strip_prefix('"')?;
    loop {
        let (part, after) = rest.split_once('"')?;
        cell += part;
        match after.strip_prefix('"') {
            Some(after) => rest = after,
            None => return Some((cell, after)),
        }
        cell.push('"');
    }
}

/// Whether a spreadsheet could run the cell as a formula. Leading apostrophes are skipped, so that
/// a cell that already looks escaped is escaped again and survives the round trip.
fn needs_escape(cell: &str) -> bool {
    cell.trim_start_matches('\'')
        .trim_start()
        .starts_with(['=', '+', '-', '@'])
}

/// Removes the escapes with which exports mark a cell as text: the apostrophe in `'=1+1`, and the
/// formula in `="0123"`.
fn unescape(cell: String) -> String {
    if let Some(text) = cell.strip_prefix('\'').filter(|text| needs_escape(text)) {
        return text.to_owned();
    }
    match cell.strip_prefix('=').and_then(unquote) {
        Some((text, "")) => text,
        _ => cell,
    }
}

/// Formats one row of a comma-separated file.
pub(super) fn join(cells: impl Iterator<Item = String>) -> String {
    let escape = |cell: String| {
        if needs_escape(&cell) {
            format!("'{cell}")
        } else {
            cell
        }
    };
    let quote = |cell: String| match cell.contains([',', ';', '\t', '"', '\n', '\r'])
        || cell.trim() != cell
    {
        true => format!("\"{}\"", cell.replace('"', "\"\"")),
        false => cell,
    };

    cells.map(escape).map(quote).collect::<Vec<_>>().join(",") + "\n"
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rows_keep_their_line_numbers() {
        let rows = split(
            "a; \"b;\"\"c\n d \" ;=\"01\"\n;;\n\n12\" dome;\"open\nlast",
            ';',
        )
        .unwrap();
        let rows: Vec<_> = rows
            .iter()
            .map(|row| (row.line, row.cells.join("|")))
            .collect();
        let expected = [(1, "a|b;\"c\n d |01"), (5, "12\" dome|\"open"), (6, "last")];
        assert_eq!(rows, expected.map(|(line, cells)| (line, cells.to_owned())));
    }

    proptest! {
        #[test]
        fn written_row_is_read_back(cells in prop::collection::vec("[a ,;\"\n\té'=@-]{1,6}", 1..5)) {
            prop_assert_eq!(split(&join(cells.iter().cloned()), ',').unwrap(), [Row { line: 1, cells }]);
        }
    }
}
