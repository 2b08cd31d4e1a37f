//! Parses numbers in the regional formats that spreadsheets export. The decimal separator is
//! determined once for the whole file, and one unambiguous number is enough to determine it.

use super::TraceError;

/// The cell contents that mean "no value".
const BLANK: [&str; 7] = ["", "-", "null", "nan", "na", "n/a", "#n/a"];

/// The number format of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Numbers {
    /// The decimal separator.
    decimal: char,
}

/// What one number reveals about the file's decimal separator.
#[derive(Debug, PartialEq, Eq)]
enum Marks {
    None,
    /// The number shows that this character is the decimal separator. Either the number uses it as
    /// one, or it uses the other of `.` and `,` to separate thousands.
    Decimal(char),
    /// The number has a single `.` or `,` followed by three digits, so that character could
    /// separate decimals or thousands.
    Either(char),
}

pub(super) fn is_blank(cell: &str) -> bool {
    BLANK.iter().any(|blank| cell.eq_ignore_ascii_case(blank))
}

/// Whether a cell starts like a number.
pub(super) fn looks_numeric(cell: &str) -> bool {
    cell.trim_start_matches(['-', '+', '.', ','])
        .starts_with(|c: char| c.is_ascii_digit())
}

impl Numbers {
    /// Determines the number format from all value cells, each paired with its line number.
    pub(super) fn detect<'a>(
        cells: impl Iterator<Item = (usize, &'a str)>,
        separator: char,
    ) -> Result<Self, TraceError> {
        let mut decimal = None;
        let mut unclear = None;
        for (line, text) in cells {
            match marks(text) {
                Marks::None => {}
                Marks::Decimal(mark) if decimal.is_some_and(|known| known != mark) => {
                    return Err(ambiguous_number(line, text));
                }
                Marks::Decimal(mark) => decimal = Some(mark),
                Marks::Either(_) => _ = unclear.get_or_insert((line, text)),
            }
        }

        match (decimal, unclear) {
            (Some(decimal), _) => Ok(Self { decimal }),
            // Default to a point. Files that use decimal commas do not also use commas between
            // cells.
            (None, None) => Ok(Self { decimal: '.' }),
            (None, Some(_)) if separator == ',' => Ok(Self { decimal: '.' }),
            (None, Some((line, text))) => Err(ambiguous_number(line, text)),
        }
    }

    /// Parses a number. Returns `None` unless it is finite and non-negative.
    pub(super) fn read(self, text: &str) -> Option<f64> {
        let text = text.replace(['\u{a0}', '\u{202f}', '\u{2009}', '\''], " ");
        let (whole, decimals) = text.split_once(self.decimal).unwrap_or((&text, ""));
        let mut groups = whole.split([' ', '.', ',']);
        let first = groups.next()?;
        let rest: Vec<&str> = groups.collect();
        let has_digits = |group: &&str, count: &[usize]| {
            count.contains(&group.len()) && group.bytes().all(|byte| byte.is_ascii_digit())
        };

        // Indian digit grouping, as in `12,34,567`, has two digits in the groups before the last.
        let fits = match &rest[..] {
            [] => true,
            [between @ .., last] => {
                has_digits(&first, &[1, 2, 3])
                    && has_digits(last, &[3])
                    && between.iter().all(|group| has_digits(group, &[2, 3]))
            }
        };
        let plain = format!(
            "{first}{}{}{decimals}",
            rest.concat(),
            if decimals.is_empty() { "" } else { "." }
        );

        plain
            .parse()
            .ok()
            .filter(|value: &f64| fits && value.is_finite() && *value >= 0.0)
    }
}

fn marks(text: &str) -> Marks {
    let other = |mark| if mark == '.' { ',' } else { '.' };
    let Some(last) = text.rfind(['.', ',']) else {
        return Marks::None;
    };

    let mark = if text[last..].starts_with('.') {
        '.'
    } else {
        ','
    };
    let before = &text[..last];
    let after = &text[last + 1..];
    if before.contains(other(mark)) {
        return Marks::Decimal(mark);
    }
    if before.contains(mark) {
        return Marks::Decimal(other(mark));
    }

    let groups = (1..=3).contains(&before.len()) && !before.starts_with('0') && after.len() == 3;
    if groups && after.bytes().all(|byte| byte.is_ascii_digit()) {
        Marks::Either(mark)
    } else {
        Marks::Decimal(mark)
    }
}

fn ambiguous_number(line: usize, text: &str) -> TraceError {
    let (whole, decimals) = text.split_once(['.', ',']).unwrap_or((text, ""));
    let fix = match decimals.len() {
        3 => format!("{whole}{decimals}, or {whole}.{decimals}0"),
        _ => format!("{whole}.{decimals}, as elsewhere in the file"),
    };
    TraceError::AmbiguousNumber {
        line,
        text: text.chars().take(40).collect(),
        fix: fix.chars().take(80).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_unambiguous_number_determines_the_format() {
        let read = |cells: &[&str], separator| {
            let numbers = Numbers::detect((1..).zip(cells.iter().copied()), separator)?;
            Ok::<_, TraceError>(
                cells
                    .iter()
                    .map(|text| numbers.read(text))
                    .collect::<Vec<_>>(),
            )
        };
        let some = |values: &[f64]| Ok(values.iter().copied().map(Some).collect());
        assert_eq!(read(&["1,234.5", "1,000"], ';'), some(&[1234.5, 1000.0]));
        assert_eq!(read(&["1.234,5", "1.000"], ';'), some(&[1234.5, 1000.0]));
        assert_eq!(
            read(&["1\u{a0}234,5", "2,5e3", "12"], ';'),
            some(&[1234.5, 2500.0, 12.0])
        );
        assert_eq!(
            read(&["1.234.567", "0,125"], ';'),
            some(&[1_234_567.0, 0.125])
        );
        assert_eq!(read(&["12,34,567"], '\t'), some(&[1_234_567.0]));
        assert_eq!(read(&["1,000", "1.234"], ','), some(&[1000.0, 1.234]));
        assert_eq!(
            read(&["1'000.50", "5e6", "7."], ','),
            some(&[1000.5, 5e6, 7.0])
        );

        let unclear = |text: &str, fix: &str| TraceError::AmbiguousNumber {
            line: 2,
            text: text.into(),
            fix: fix.into(),
        };
        assert_eq!(
            read(&["12", "1.234"], ';'),
            Err(unclear("1.234", "1234, or 1.2340"))
        );
        assert_eq!(
            read(&["1.5", "2,5"], ';'),
            Err(unclear("2,5", "2.5, as elsewhere in the file"))
        );

        for wrong in [
            "12 34", "1 2", "-5", "5 %", "inf", "1,2345", "3 Mb/s", "１２",
        ] {
            assert_eq!(Numbers { decimal: '.' }.read(wrong), None, "{wrong}");
        }
    }
}
