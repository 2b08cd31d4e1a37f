//! Reads a load trace from a CSV export of a dashboard or spreadsheet. The file holds the whole
//! cluster's load over time.
//!
//! | Input | Handling |
//! |---|---|
//! | UTF-8 or UTF-16, any line endings, commas, semicolons or tabs as separators, optional quotes | all accepted ([`table`]) |
//! | `1,234.5`, `1.234,5`, `1 234,5` | accepted if the file shows which mark is the decimal separator ([`number`]) |
//! | seconds, milliseconds, `2026-01-05 10:00:00`, `05.01.2026 10:00` | all accepted ([`time`]) |
//! | titles, units and blank rows, columns without numbers | ignored |
//!
//! Ambiguous input is rejected with its line number and a suggested fix.

mod number;
mod table;
mod time;

use std::ops::Range;
use std::time::Duration;

use mtxfleet_wire::UnixMillis;

use self::number::Numbers;
use self::table::{Row, Table};
use super::trace::{Column, MONDAY, STEP, Series, Trace};

/// The maximum number of simulation steps in a load trace, equal to one year. It prevents a misread
/// time column from exhausting memory.
const MAX_STEPS: usize = 366 * 24 * 720;

/// These limits keep the parsed table below 1 GiB. A year at one line per minute has a third as
/// many lines.
const MAX_LINES: usize = 1_600_000;
const MAX_CELLS: usize = 4 * MAX_LINES;

/// Times of at least this many seconds are interpreted as Unix time.
const MIN_UNIX_SECONDS: f64 = 1e9;

/// The reason why a CSV file cannot be read as a trace.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TraceError {
    #[error(
        "line {line}: expected a time and one number per column, such as \"60,120\", but found \
         {text:?}"
    )]
    NotNumbers { line: usize, text: String },
    #[error(
        "line {line}: {text:?} is ambiguous because its separator could mark thousands or \
         decimals; write {fix}"
    )]
    AmbiguousNumber {
        line: usize,
        text: String,
        fix: String,
    },
    #[error(
        "line {line}: the date {text:?} is ambiguous; write the year first, such as 2026-01-31 \
         14:00, or use seconds"
    )]
    AmbiguousDate { line: usize, text: String },
    #[error("line {line}: the time is not later than on the previous line; sort the lines by time")]
    NotLater { line: usize },
    #[error(
        "unknown column {0:?}; the supported columns are time, readers (or viewers, cameras), \
         bandwidth (or outbound, inbound) and cpu; rename or remove the column"
    )]
    UnknownColumn(String),
    #[error("the header has no time column; name one \"time\"")]
    NoTime,
    #[error("column {0} appears twice")]
    Twice(Column),
    #[error("column {0} has no values")]
    Empty(Column),
    #[error("there is no readers or cameras column")]
    NoReaders,
    #[error("a trace needs at least two lines")]
    TooShort,
    #[error(
        "the times are less than a second apart; use seconds, milliseconds since 1970, or dates \
         such as 2026-01-31 14:00"
    )]
    TooClose,
    #[error("the trace is longer than a year; check that the first column is in seconds")]
    TooLong,
    #[error(
        "the file has more than {MAX_LINES} lines or {MAX_CELLS} cells; export the load at a \
         longer interval"
    )]
    TooLarge,
}

/// One line's time in seconds, and its values.
type Measured = (f64, Vec<Option<f64>>);

impl Trace {
    /// Decodes a file in any supported encoding and parses it with [`Trace::from_csv`].
    ///
    /// # Errors
    /// Returns the same errors as [`Trace::from_csv`].
    pub fn from_csv_file(bytes: &[u8]) -> Result<Self, TraceError> {
        Self::from_csv(&table::decoded(bytes))
    }

    /// Parses lines of `TIME,READERS,BANDWIDTH,CPU` with increasing times. The last two columns are
    /// optional, and a header can change the column order. Values are interpolated linearly between
    /// lines. A blank value is hidden from the autoscaler until the next line, but the simulated
    /// load continues.
    ///
    /// # Errors
    /// Returns the first error in the file.
    pub fn from_csv(text: &str) -> Result<Self, TraceError> {
        let table = Table::read(text)?;
        let layout = Layout::detect(&table)?;
        let rows = layout.measured(&table)?;
        let [(first, _), .., (last, _)] = rows[..] else {
            return Err(TraceError::TooShort);
        };
        if last - first < (rows.len() - 1) as f64 {
            return Err(TraceError::TooClose);
        }
        if (last - first) / STEP.as_secs_f64() > MAX_STEPS as f64 {
            return Err(TraceError::TooLong);
        }

        let series = |wanted: Column| {
            let at = layout
                .columns
                .iter()
                .position(|(_, column)| *column == wanted)?;
            Some(column(&rows, at).ok_or(TraceError::Empty(wanted)))
        };
        let start = if first >= MIN_UNIX_SECONDS {
            UnixMillis((first * 1e3) as u64)
        } else {
            after(MONDAY, first)
        };

        Ok(Self {
            step: STEP,
            start,
            readers: series(Column::Readers).ok_or(TraceError::NoReaders)??,
            bandwidth: series(Column::Bandwidth).transpose()?,
            cpu: series(Column::Cpu).transpose()?,
        })
    }
}

fn after(start: UnixMillis, seconds: f64) -> UnixMillis {
    UnixMillis(
        start.0
            + Duration::try_from_secs_f64(seconds)
                .unwrap_or_default()
                .as_millis() as u64,
    )
}

/// The positions of the columns and of the first data row.
struct Layout {
    /// The index of the time column.
    time: usize,
    /// The index and meaning of each value column.
    columns: Vec<(usize, Column)>,
    /// The index of the first data row.
    first: usize,
}

impl Layout {
    fn detect(table: &Table) -> Result<Self, TraceError> {
        let rows = &table.rows;
        if let Some(heading) = rows
            .iter()
            .position(|row| row.cells.iter().any(|cell| named(cell).is_some()))
        {
            // Skip any rows of units below the header.
            let has_digits = |row: &Row| {
                row.cells
                    .iter()
                    .any(|cell| cell.contains(|c: char| c.is_ascii_digit()))
            };
            let first = heading
                + 1
                + rows[heading + 1..]
                    .iter()
                    .take_while(|row| !has_digits(row))
                    .count();

            return Self::by_names(&rows[heading].cells, &rows[first..], first);
        }

        let is_measured = |row: &Row| row.cells.len() > 1 && time::is_time(&row.cells[0]);
        let first = rows.iter().position(is_measured).unwrap_or(rows.len());
        // A row with only one non-empty cell is a title.
        let is_heading = |row: &&Row| row.cells.iter().filter(|cell| !cell.is_empty()).count() > 1;
        let heading = rows[..first].iter().rfind(is_heading);
        if let Some(row) = heading.filter(|row| {
            row.cells[1..]
                .iter()
                .any(|cell| cell.parse::<f64>().is_ok())
        }) {
            return Err(row.unreadable());
        }

        let width = rows.get(first).map_or(0, |row| row.cells.len());
        let values: Vec<usize> = (1..width)
            .filter(|at| has_numbers(&rows[first..], *at))
            .collect();
        let columns = match (heading, &values[..]) {
            // A single value column is the load, whatever the dashboard has named it.
            (Some(_), [only]) => vec![(*only, Column::Readers)],
            (Some(row), _) => return Err(unknown(row.cells.get(1))),
            (None, values) => (1..=values.last().map_or(1, |last| *last))
                .zip(Column::ALL)
                .collect(),
        };

        Ok(Self {
            time: 0,
            columns,
            first,
        })
    }

    fn by_names(names: &[String], rows: &[Row], first: usize) -> Result<Self, TraceError> {
        let time = names
            .iter()
            .position(|name| time::NAMES.contains(&name.to_lowercase().as_str()));
        let time = time
            .or_else(|| named(&names[0]).is_none().then_some(0))
            .ok_or(TraceError::NoTime)?;
        let mut columns: Vec<(usize, Column)> = Vec::new();
        for (at, name) in names.iter().enumerate().filter(|(at, _)| *at != time) {
            match named(name) {
                Some(column) if columns.iter().any(|(_, known)| *known == column) => {
                    return Err(TraceError::Twice(column));
                }
                Some(column) => columns.push((at, column)),
                None if has_numbers(rows, at) => return Err(unknown(Some(name))),
                None => {}
            }
        }

        Ok(Self {
            time,
            columns,
            first,
        })
    }

    fn measured(&self, table: &Table) -> Result<Vec<Measured>, TraceError> {
        let rows = || {
            table.rows[self.first..]
                .iter()
                .filter(|row| !row.is_blank())
        };
        let values = rows().flat_map(|row| {
            self.columns
                .iter()
                .filter_map(move |(at, _)| Some((row.line, row.cells.get(*at)?.as_str())))
        });
        let numbers = Numbers::detect(values, table.separator)?;
        let mut measured: Vec<Measured> = Vec::new();
        let mut unit = None;

        for row in rows() {
            let time = row.cells.get(self.time).ok_or_else(|| row.unreadable())?;
            let time = match time::read(time, &numbers, &mut unit) {
                Some(time) => time,
                None if time::is_ambiguous_date(time) => {
                    return Err(TraceError::AmbiguousDate {
                        line: row.line,
                        text: time.clone(),
                    });
                }
                None => return Err(row.unreadable()),
            };
            let value = |(at, _): &(usize, Column)| match row.cells.get(*at)? {
                blank if number::is_blank(blank) => Some(None),
                text => numbers.read(text).map(Some),
            };
            let values: Option<Vec<_>> = self.columns.iter().map(value).collect();
            let values = values
                .filter(|_| !self.has_extra_value(row))
                .ok_or_else(|| row.unreadable())?;

            if measured.last().is_some_and(|(last, _)| time <= *last) {
                return Err(TraceError::NotLater { line: row.line });
            }
            measured.push((time, values));
        }

        Ok(measured)
    }

    /// Whether the row has a number beyond the last known column.
    fn has_extra_value(&self, row: &Row) -> bool {
        let last = self
            .columns
            .iter()
            .map(|(at, _)| *at)
            .chain([self.time])
            .max()
            .unwrap_or_default();
        row.cells
            .iter()
            .skip(last + 1)
            .any(|cell| number::looks_numeric(cell))
    }
}

fn named(name: &str) -> Option<Column> {
    Some(match name.to_lowercase().as_str() {
        "readers" | "viewers" | "cameras" => Column::Readers,
        "bandwidth" | "outbound" | "inbound" => Column::Bandwidth,
        "cpu" => Column::Cpu,
        _ => return None,
    })
}

fn unknown(name: Option<&String>) -> TraceError {
    TraceError::UnknownColumn(
        name.into_iter()
            .flat_map(|name| name.chars().take(40))
            .collect(),
    )
}

fn has_numbers(rows: &[Row], at: usize) -> bool {
    rows.iter().any(|row| {
        row.cells
            .get(at)
            .is_some_and(|cell| number::looks_numeric(cell))
    })
}

/// Resamples one column to the simulation step. Returns `None` if the column has no values.
fn column(rows: &[Measured], at: usize) -> Option<Series> {
    let known: Vec<(f64, f64)> = rows
        .iter()
        .filter_map(|(time, row)| Some((*time, row[at]?)))
        .collect();
    let start = rows[0].0;
    let end = rows[rows.len() - 1].0;
    let step = |time: f64| ((time - start) / STEP.as_secs_f64()).ceil() as usize;
    let steps = ((end - start) / STEP.as_secs_f64()) as usize;
    let first = known.first()?;
    let mut next = 0;
    let figure = |at: usize| {
        let time = start + at as f64 * STEP.as_secs_f64();
        while next < known.len() && known[next].0 < time {
            next += 1;
        }

        match (
            next.checked_sub(1).map(|before| known[before]),
            known.get(next),
        ) {
            (Some((t0, r0)), Some((t1, r1))) => r0 + (r1 - r0) * ((time - t0) / (t1 - t0)),
            (Some((_, value)), None) | (None, Some(&(_, value))) => value,
            (None, None) => first.1,
        }
    };

    let values = (0..=steps).map(figure).collect();
    let ends = rows
        .iter()
        .skip(1)
        .map(|(time, _)| step(*time))
        .chain([steps + 1]);
    let blank =
        |((time, row), end): (&Measured, usize)| row[at].is_none().then(|| step(*time)..end);
    let unknown: Vec<Range<usize>> = rows.iter().zip(ends).filter_map(blank).collect();
    Some(Series { values, unknown })
}

#[cfg(test)]
mod tests;
