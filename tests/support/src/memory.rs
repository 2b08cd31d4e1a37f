//! Measures the peak memory use of a test.

use std::process::Command;

const ALONE: &str = "MTXFLEET_TEST_ALONE";

/// Runs the named test in a process of its own, so that other tests do not affect its memory use.
pub fn alone(module: &str, name: &str, test: impl Future<Output = ()>) {
    if std::env::var_os(ALONE).is_some() {
        return tokio::runtime::Runtime::new()
            .expect("started")
            .block_on(test);
    }

    let (_crate, module) = module.split_once("::").expect("a module");
    let mut again = Command::new(std::env::current_exe().expect("this test"));
    let again = again
        .args(["--exact", &format!("{module}::{name}"), "--nocapture"])
        .env(ALONE, "1");
    let output = again.output().expect("it runs");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && stdout.contains("1 passed"),
        "{stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

/// Returns this process's peak resident memory in bytes, excluding file-backed pages such as its
/// own code.
pub fn peak_memory() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let value = |name: &str| {
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .expect("it exists");
        line.trim_end_matches("kB")
            .trim()
            .parse::<usize>()
            .expect("a number")
            * 1024
    };

    value("VmHWM:") - value("RssFile:")
}
