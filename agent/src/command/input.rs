//! What commands are given on standard input, or in a file in its place.

use std::io::{self, IsTerminal as _, Read as _};
use std::path::Path;

use anyhow::Context as _;
use mtxfleet_wire::text_of;

/// No more of it than `most` bytes; `-` is standard input.
pub(super) fn text(file: &Path, most: u64) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let read = match file == Path::new("-") {
        true => io::stdin().take(most).read_to_end(&mut bytes),
        false => std::fs::File::open(file).and_then(|file| file.take(most).read_to_end(&mut bytes)),
    };
    read.and_then(|_| text_of(bytes)).with_context(|| format!("{} cannot be read", file.display()))
}

/// One line, without its end; `None`: no more come. Only at a terminal somebody reads the question.
pub(super) fn answer(question: &str) -> io::Result<Option<String>> {
    if io::stdin().is_terminal() {
        eprint!("{question}");
    }
    io::stdin().lines().next().transpose()
}

/// `advice`: for who gives none.
pub(super) fn password(question: &str, advice: &str) -> anyhow::Result<String> {
    let line = answer(question).context("no password could be read")?.unwrap_or_default();
    let password = line.trim_end_matches('\r');
    anyhow::ensure!(!password.is_empty(), "no password came; {advice}");
    Ok(password.to_owned())
}
