//! Runs the unit tests of the web player, `players/mtxfleet.js`, in Node.js with a mock browser.

use std::process::Command;

use mtxfleet_tests::lab::programs;
use mtxfleet_tests::notes;

#[test]
fn the_script_for_web_pages_passes_its_own_tests() {
    let Ok(node) = programs::find("node") else {
        return notes::skipped("the web player's unit tests", "node is not on PATH (Debian: nodejs)");
    };
    let tests = concat!(env!("CARGO_MANIFEST_DIR"), "/../players/tests.js");
    let output = Command::new(node).arg(tests).output().expect("node runs");
    let said = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&said));
}
