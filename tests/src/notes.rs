//! Collects the notes that `make test` prints at the end: which server the tests ran against, and what was skipped.

use std::fs::OpenOptions;
use std::io::Write as _;

/// This environment variable names the file in which `make test` collects notes.
pub const NOTES_FILE: &str = "MTXFLEET_TEST_NOTES";

/// Records what the tests ran against, such as `drain tests on mediamtx v1.20.1`. `make test` prints each distinct note
/// once.
pub fn ran(what: &str) {
    note(&format!("ran:     {what}"));
}

/// Records that something was not tested, and why.
pub fn skipped(what: &str, why: &str) {
    note(&format!("skipped: {what}: {why}"));
}

fn note(line: &str) {
    eprintln!("{line}");
    let Some(path) = std::env::var_os(NOTES_FILE) else { return };
    // Write the line in one call, because several test processes may append at the same time.
    let written = OpenOptions::new()
        .create(true)
        .append(true)
        .open(&path)
        .and_then(|mut f| f.write_all(format!("{line}\n").as_bytes()));
    if let Err(error) = written {
        eprintln!("cannot write the note to {}: {error}", path.display());
    }
}
