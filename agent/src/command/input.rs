//! Reads command input from standard input or a file, and prompts for answers and passwords.

use std::io::{self, IsTerminal as _, Read as _};
use std::path::Path;

use anyhow::Context as _;
use mtxfleet_wire::decode_text;

/// Reads up to `max_bytes` of text from `file`. The path `-` means standard input.
pub(super) fn text(file: &Path, max_bytes: u64) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let read = match file == Path::new("-") {
        true => io::stdin().take(max_bytes).read_to_end(&mut bytes),
        false => std::fs::File::open(file).and_then(|file| file.take(max_bytes).read_to_end(&mut bytes)),
    };
    read.and_then(|_| decode_text(bytes)).with_context(|| format!("cannot read {}", file.display()))
}

/// Reads one line without its line ending, or returns `None` at the end of input. The prompt is printed only on a
/// terminal.
pub(super) fn answer(question: &str) -> io::Result<Option<String>> {
    if io::stdin().is_terminal() {
        eprint!("{question}");
    }
    io::stdin().lines().next().transpose()
}

/// Reads a non-empty password. `advice` is appended to the error if none is given.
pub(super) fn password(question: &str, advice: &str) -> anyhow::Result<String> {
    let line = answer(question).context("cannot read the password")?.unwrap_or_default();
    let password = line.trim_end_matches('\r');
    anyhow::ensure!(!password.is_empty(), "no password was given; {advice}");
    Ok(password.to_owned())
}
