//! Reads an operator's files within size limits. A parsed TOML document can need several hundred
//! times the memory of its text, so its structure is limited as well as its length.

use std::cell::Cell;
use std::io::{self, Read as _};
use std::path::Path;

use mtxfleet_wire::decode_text;
use toml_parser::Source;
use toml_parser::lexer::TokenKind;
use toml_parser::parser::{Event, EventKind, RecursionGuard, ValidateWhitespace, parse_document};

// These limits fit the largest fleet settings and an inventory of 20,000 cameras together, as a
// backup holds them.
const MAX_BYTES: usize = 18 << 20;
const MAX_TOKENS: usize = 2_000_000;
const MAX_VALUES: usize = 400_000;
const MAX_TABLES: usize = 150_000;

/// The parser keeps every error, and a file that is not TOML can have one in each byte.
const MAX_SYNTAX_ERRORS: usize = 1000;

/// The nesting limit of the `toml` crate.
const MAX_DEPTH: u32 = 80;

/// Reads a UTF-8 or UTF-16 text file.
///
/// # Errors
/// Fails if the file is unreadable, too large or not text.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?
        .take(MAX_BYTES as u64 + 1)
        .read_to_end(&mut bytes)?;
    check_length(&bytes)?;
    decode_text(bytes)
}

/// Reads the text of a TOML file.
///
/// # Errors
/// Fails as [`read_text`] and [`check_toml_size`] do.
pub fn read_toml(path: impl AsRef<Path>) -> io::Result<String> {
    let text = read_text(path)?;
    check_toml_size(&text)?;
    Ok(text)
}

/// Checks that the text is small enough to be parsed.
///
/// # Errors
/// The error names the limit that the text exceeds.
pub fn check_toml_size(text: &str) -> io::Result<()> {
    check_length(text.as_bytes())?;
    let mut values = 0;
    let mut tables = 0;
    for (tokens, token) in Source::new(text).lex().enumerate() {
        match token.kind() {
            TokenKind::Equals | TokenKind::Comma => values += 1,
            TokenKind::Dot | TokenKind::LeftCurlyBracket | TokenKind::LeftSquareBracket => {
                tables += 1
            }
            _ => {}
        }
        check(tokens, MAX_TOKENS, "TOML tokens")?;
        check(values, MAX_VALUES, "values")?;
        check(tables, MAX_TABLES, "tables and arrays")?;
    }

    check(
        count_syntax_errors(Source::new(text)),
        MAX_SYNTAX_ERRORS,
        "syntax errors",
    )
}

fn count_syntax_errors(source: Source<'_>) -> usize {
    let errors = Cell::new(0);
    let mut count = |_| errors.set(errors.get() + 1);
    let mut decode = move |event: Event| match (event.kind(), source.get(event)) {
        (EventKind::SimpleKey, Some(text)) => text.decode_key(&mut (), &mut count),
        (EventKind::Scalar, Some(text)) => _ = text.decode_scalar(&mut (), &mut count),
        _ => {}
    };
    let mut validate = ValidateWhitespace::new(&mut decode, source);
    parse_document(
        &Vec::from_iter(source.lex()),
        &mut RecursionGuard::new(&mut validate, MAX_DEPTH),
        &mut count,
    );
    errors.get()
}

fn check_length(bytes: &[u8]) -> io::Result<()> {
    check(
        bytes.len().div_ceil(1 << 20),
        MAX_BYTES >> 20,
        "MiB of text",
    )
}

fn check(count: usize, max: usize, unit: &str) -> io::Result<()> {
    if count > max {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("the file has more than {max} {unit}"),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_inventory_fits() {
        let camera = format!(
            "[[camera]]\n{}\n",
            "  key = \"a.b, [c]\" # Note.\n".repeat(9)
        );
        check_toml_size(&camera.repeat(20_000)).unwrap();
    }

    #[test]
    fn errors_inside_one_token_are_counted() {
        for text in [
            format!("a = \"{}\"", r"\q".repeat(2000)),
            format!("#{}", "\u{1}".repeat(2000)),
        ] {
            assert!(
                check_toml_size(&text)
                    .unwrap_err()
                    .to_string()
                    .contains("syntax errors")
            );
        }
    }
}
