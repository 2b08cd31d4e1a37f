//! How much memory a test takes.

use std::process::Command;

const ALONE: &str = "MTXFLEET_TEST_ALONE";

/// Starts the test of this name again: in a process of its own no other one takes memory.
pub fn alone(module: &str, name: &str, test: impl Future<Output = ()>) {
    if std::env::var_os(ALONE).is_some() {
        return tokio::runtime::Runtime::new().expect("started").block_on(test);
    }
    let (_crate, module) = module.split_once("::").expect("a module");
    let mut again = Command::new(std::env::current_exe().expect("this test"));
    let again = again.args(["--exact", &format!("{module}::{name}"), "--nocapture"]).env(ALONE, "1");
    let output = again.output().expect("it runs");
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && said.contains("1 passed"), "{said}{}", String::from_utf8_lossy(&output.stderr));
}

/// The most that this process has held at a time, in bytes, without what it has read of its own program so far.
pub fn most_memory() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let value = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("there");
        line.trim_end_matches("kB").trim().parse::<usize>().expect("a number") * 1024
    };
    value("VmHWM:") - value("RssFile:")
}
