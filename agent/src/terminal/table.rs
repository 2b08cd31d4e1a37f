//! Formats plain-text tables and their cells for terminal output.

use std::time::Duration;

/// A longer cell is printed in full, but the other rows are not padded to it.
const MAX_COLUMN_WIDTH: usize = 256;

/// A table whose columns are padded to their widest cell.
#[derive(Debug)]
pub struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub fn new(heading: &[&str]) -> Self {
        Self {
            rows: vec![heading.iter().map(|cell| (*cell).to_owned()).collect()],
        }
    }

    /// Creates a table without a heading, for rows that continue an earlier table.
    pub const fn headless() -> Self {
        Self { rows: Vec::new() }
    }

    /// Starts a table with one row per item, which is then built column by column.
    pub fn with_rows<T>(items: &[T]) -> Columns<'_, T> {
        Columns {
            items,
            table: Self {
                rows: vec![Vec::new(); 1 + items.len()],
            },
        }
    }

    pub fn row(&mut self, cells: Vec<String>) {
        self.rows.push(cells);
    }
}

/// A builder that adds columns to a [`Table`].
#[derive(Debug)]
pub struct Columns<'a, T> {
    items: &'a [T],
    pub table: Table,
}

impl<'a, T> Columns<'a, T> {
    /// Appends a column.
    #[must_use]
    pub fn column<Cell: ToString>(mut self, heading: &str, cell: impl Fn(&'a T) -> Cell) -> Self {
        let cells = std::iter::once(heading.to_owned())
            .chain(self.items.iter().map(|item| cell(item).to_string()));
        self.table
            .rows
            .iter_mut()
            .zip(cells)
            .for_each(|(row, cell)| row.push(cell));
        self
    }
}

impl std::fmt::Display for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |column: usize| {
            self.rows
                .iter()
                .filter_map(|row| Some(row.get(column)?.chars().count()))
                .max()
        };
        let widths: Vec<usize> = (0..columns)
            .map(|column| width(column).unwrap_or(0).min(MAX_COLUMN_WIDTH))
            .collect();
        for row in &self.rows {
            let cells = row
                .iter()
                .zip(&widths)
                .map(|(cell, width)| format!("{cell:<width$}"));
            writeln!(f, "{}", cells.collect::<Vec<_>>().join("  ").trim_end())?;
        }

        Ok(())
    }
}

/// Formats a value, or `-` if it is unknown. An unknown value must never be shown as zero.
pub fn or_dash<T: std::fmt::Display>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Formats an age coarsely, such as `4s`, `12m`, `3h` or `2d`, because it is computed from the
/// clocks of two machines.
pub fn age(age: Duration) -> String {
    match age.as_secs() {
        seconds @ 0..60 => format!("{seconds}s"),
        seconds @ 60..3_600 => format!("{}m", seconds / 60),
        seconds @ 3_600..86_400 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_unknown_values_are_dashes() {
        let mut table = Table::new(&["NODE", "CPU"]);
        table.row(vec!["dist-1".into(), or_dash(Some(3))]);
        table.row(vec!["d".into(), or_dash::<u32>(None)]);
        assert_eq!(table.to_string(), "NODE    CPU\ndist-1  3\nd       -\n");
    }

    #[test]
    fn column_builder_prints_the_heading_without_rows() {
        let shown = |nodes: &[(&str, u32)]| {
            Table::with_rows(nodes)
                .column("NODE", |node| node.0)
                .column("CPU", |node| node.1)
                .table
                .to_string()
        };
        assert_eq!(
            shown(&[("dist-1", 3), ("d", 12)]),
            "NODE    CPU\ndist-1  3\nd       12\n"
        );
        assert_eq!(shown(&[]), "NODE  CPU\n");
    }

    #[test]
    fn age_uses_the_largest_unit() {
        let shown =
            [0, 59, 60, 3_599, 3_600, 90_000].map(|seconds| age(Duration::from_secs(seconds)));
        assert_eq!(shown, ["0s", "59s", "1m", "59m", "1h", "1d"]);
    }
}
