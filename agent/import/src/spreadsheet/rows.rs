//! Splits delimited text into rows, and writes rows back. The syntax is that of RFC 4180 with any
//! separator. Unlike in the RFC, spaces around a cell are dropped unless they are inside quotes.

use crate::MAX_ENTRIES;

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
    let mut reader = mtxfleet_csv::Reader::new(separator)
        .ok_or_else(|| format!("{separator:?} cannot be the separator; use a comma"))?;
    let mut rows = Vec::new();

    let mut row = Row {
        line: 1,
        cells: Vec::new(),
    };
    let mut line = 1;
    let mut cells = 0;
    for cell in reader.cells(text) {
        line += cell.text.matches('\n').count();
        row.cells.push(unescape(cell.text));
        if row.cells.len() > MAX_COLUMNS {
            return Err(format!(
                "line {} has more than {MAX_COLUMNS} cells",
                row.line
            ));
        }

        if cell.ends_row {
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
    }
    Ok(rows)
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
    match cell
        .strip_prefix("=\"")
        .and_then(|text| text.strip_suffix('"'))
    {
        Some(text) => text.replace("\"\"", "\""),
        None => cell,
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
