//! Checks that a skipped test fails the run in CI.

use std::process::Command;

#[test]
fn only_listed_skips_pass_in_ci() {
    let notes = tempfile::NamedTempFile::new().expect("a file");
    let passes = |ci: &str, arguments: &[&str]| {
        let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/setup/notes.sh"));
        script
            .args(arguments)
            .env("MTXFLEET_TEST_NOTES", notes.path())
            .env("CI", ci);
        script.output().expect("it runs").status.success()
    };
    assert!(passes(
        "true",
        &["skipped", "drains", "mediamtx is not installed"]
    ));
    assert!(passes("true", &["summary"]));

    assert!(passes(
        "true",
        &[
            "skipped",
            "a capture of the traffic between nodes",
            "it needs root or CAP_NET_RAW"
        ]
    ));
    assert!(!passes("true", &["summary"]));
    assert!(passes("", &["summary"]));
}
