//! Runs the unit tests of the web player, `players/mtxfleet.js`, in Node.js with a mock browser.

use std::process::Command;

use mtxfleet_tests::cluster::programs;
use mtxfleet_tests::notes;

#[test]
fn web_player_passes_its_unit_tests() {
    let Ok(node) = programs::find("node") else {
        return notes::skipped(
            "the web player's unit tests",
            "node is not on PATH (Debian: nodejs)",
        );
    };

    let tests = concat!(env!("CARGO_MANIFEST_DIR"), "/../players/tests.js");
    let output = Command::new(node).arg(tests).output().expect("node runs");
    let printed = [output.stdout, output.stderr].concat();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&printed)
    );
}
