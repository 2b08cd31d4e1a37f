//! Starts the program with a low soft limit on open files, as container runtimes do.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use mtxfleet_tests::cluster::programs;

#[test]
fn soft_limit_is_raised_to_the_hard_limit() -> anyhow::Result<()> {
    // This command waits for its input.
    let mut program = Command::new("prlimit")
        .arg("--nofile=256:512")
        .arg(programs::of_workspace("mtxfleet")?)
        .arg("hash-password")
        .stdin(Stdio::piped())
        .spawn()?;

    let deadline = Instant::now() + Duration::from_secs(30);
    let mut is_raised = false;
    while !is_raised && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
        let limits = std::fs::read_to_string(format!("/proc/{}/limits", program.id()))?;
        let words = Vec::from_iter(limits.split_whitespace());
        is_raised = words.join(" ").contains("Max open files 512 512 ");
    }

    program.kill()?;
    program.wait()?;
    assert!(is_raised, "the soft limit is still below the hard limit");
    Ok(())
}
