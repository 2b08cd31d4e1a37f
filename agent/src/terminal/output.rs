//! Prints to standard output without panicking when the pipe is closed, as in
//! `mtxfleet streams | head`.

use std::io::{self, ErrorKind, IsTerminal as _, Write as _};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

static IS_CLOSED: AtomicBool = AtomicBool::new(false);

/// Whether a write has found the pipe closed. A command that prints endlessly must then end.
pub fn is_closed() -> bool {
    IS_CLOSED.load(Relaxed)
}

/// Prints the text without adding a newline. If the reader has closed the pipe, the text is discarded.
/// The command continues, because it may be in the middle of a change.
///
/// # Errors
/// Fails on any other write error.
pub fn print_text(text: impl std::fmt::Display) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    match write!(out, "{text}").and_then(|()| out.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => {
            IS_CLOSED.store(true, Relaxed);
            Ok(())
        }
        done => Ok(done?),
    }
}

/// Prints the result of a command, as JSON if `json` is set and as `message` otherwise.
///
/// # Errors
/// Fails in the same cases as [`print_text`].
pub fn print_result(
    json: bool,
    value: &impl serde::Serialize,
    message: String,
) -> anyhow::Result<()> {
    if json {
        print_json(value)
    } else {
        print_text(message)
    }
}

/// Prints the value as pretty JSON.
///
/// # Errors
/// Fails in the same cases as [`print_text`].
pub fn print_json(value: &impl serde::Serialize) -> anyhow::Result<()> {
    print_text(serde_json::to_string_pretty(value)? + "\n")
}

/// Clears the terminal and prints as much of the text as fits. If standard output is not a
/// terminal, appends the whole text.
///
/// # Errors
/// Fails in the same cases as [`print_text`].
pub fn redraw(text: impl std::fmt::Display) -> anyhow::Result<()> {
    if !io::stdout().is_terminal() {
        return print_text(format!("{text}\n"));
    }
    let size = rustix::termios::tcgetwinsize(io::stdout())
        .ok()
        .filter(|size| size.ws_row > 0 && size.ws_col > 0);
    let size = size.map_or((usize::MAX, 80), |size| {
        (size.ws_row.into(), size.ws_col.into())
    });

    // Move the cursor to the top left and erase the display (ECMA-48 CUP and ED).
    print_text(format!(
        "\x1b[H\x1b[J{}",
        lines_that_fit(&text.to_string(), size)
    ))
}

/// Returns the leading lines that fit the terminal, leaving one row for the cursor.
fn lines_that_fit(text: &str, (rows, columns): (usize, usize)) -> String {
    let mut taken = 1;
    let fits = |line: &&str| {
        taken += line.trim_end().chars().count().div_ceil(columns).max(1);
        taken <= rows
    };
    text.split_inclusive('\n').take_while(fits).collect()
}

#[cfg(test)]
mod tests {
    use super::lines_that_fit;

    #[test]
    fn long_output_keeps_its_first_lines() {
        assert_eq!(lines_that_fit("a\nb\nc\n", (3, 80)), "a\nb\n");
        assert_eq!(lines_that_fit("abcdef\nb\n", (3, 3)), "abcdef\n");
    }
}
