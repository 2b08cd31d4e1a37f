//! Records what ran and what was skipped, for the summary at the end of `make test`. Every test
//! that cannot run must say so here, because that is how a skip fails in CI. Scripts write to the
//! same file with `tests/setup/notes.sh`.

use std::fs::OpenOptions;
use std::io::Write as _;

/// Records what the tests ran against, such as `drain tests on mediamtx v1.20.1`.
pub fn ran(what: &str) {
    note(&format!("ran:     {what}"));
}

/// Records that something was not tested, and why.
pub fn skipped(what: &str, why: &str) {
    note(&format!("skipped: {what}: {why}"));
}

fn note(text: &str) {
    // The line is written in one call, because several test processes may append at the same time.
    let line = text.replace('\n', " ") + "\n";
    let written = match std::env::var_os("MTXFLEET_TEST_NOTES") {
        Some(path) => OpenOptions::new()
            .create(true)
            .append(true)
            .open(path)
            .and_then(|mut file| file.write_all(line.as_bytes())),
        // Unlike `eprint!`, this bypasses the output capture of a plain `cargo test`.
        None => std::io::stderr().write_all(line.as_bytes()),
    };
    written.expect("the test notes can be written");
}
