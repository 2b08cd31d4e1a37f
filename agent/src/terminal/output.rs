//! Printing that survives a reader which has seen enough, as in `mtxfleet streams | head`.

use std::io::{self, ErrorKind, IsTerminal as _, Write as _};

/// Prints to standard output, as it stands.
///
/// # Errors
/// What the output says, except that nobody reads it any more: that ends the program well, at once.
pub fn say(text: impl std::fmt::Display) -> anyhow::Result<()> {
    let mut out = std::io::stdout().lock();
    match write!(out, "{text}").and_then(|()| out.flush()) {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(0),
        done => Ok(done?),
    }
}

/// Prints what came of an order: for programs, or in words.
///
/// # Errors
/// As [`say`].
pub fn tell(json: bool, value: &impl serde::Serialize, words: String) -> anyhow::Result<()> {
    if json { say_json(value) } else { say(words) }
}

/// Prints JSON for programs.
///
/// # Errors
/// As [`say`].
pub fn say_json(value: &impl serde::Serialize) -> anyhow::Result<()> {
    say(serde_json::to_string_pretty(value)? + "\n")
}

/// Prints in place of what was printed before, where the output is a terminal, as much as has room there; and below it elsewhere.
///
/// # Errors
/// As [`say`].
pub fn again(text: impl std::fmt::Display) -> anyhow::Result<()> {
    if !io::stdout().is_terminal() {
        return say(format!("{text}\n"));
    }
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok().filter(|size| size.ws_row > 0 && size.ws_col > 0);
    let size = size.map_or((usize::MAX, 80), |size| (size.ws_row.into(), size.ws_col.into()));
    // ANSI: to the upper left, and clear from there (ECMA-48, CUP and ED).
    say(format!("\x1b[H\x1b[J{}", top(&text.to_string(), size)))
}

/// The lines that have room; one more is the cursor's.
fn top(text: &str, (rows, columns): (usize, usize)) -> String {
    let mut taken = 1;
    let fits = |line: &&str| {
        taken += line.trim_end().chars().count().div_ceil(columns).max(1);
        taken <= rows
    };
    text.split_inclusive('\n').take_while(fits).collect()
}

#[cfg(test)]
mod tests {
    use super::top;

    #[test]
    fn what_is_watched_begins_with_its_first_line_however_much_there_is() {
        assert_eq!(top("a\nb\nc\n", (3, 80)), "a\nb\n");
        assert_eq!(top("abcdef\nb\n", (3, 3)), "abcdef\n");
    }
}
