//! Tests that the test cluster leaves no child processes behind, however it ends.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use mtxfleet_tests::cluster::process::ProcessSpec;

const CHILD_OF_THIS_TEST: &str = "LAB_TEST_STARTS_A_PART";
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn drop_stops_a_child_that_is_frozen_or_ignores_sigterm() {
    let logs = tempfile::tempdir().expect("a temporary directory");
    for script in [
        "exec sleep 1000",
        "trap '' TERM; while :; do sleep 0.2; done",
    ] {
        let mut child = ProcessSpec::new("part", "/bin/sh")
            .args(["-c", script])
            .start(logs.path())
            .expect("started");
        let pid = child.pid();
        assert!(is_running(pid));
        child.freeze();
        drop(child);
        assert!(!is_running(pid), "{script:?} is still there");
    }
}

#[test]
fn exited_child_reports_its_log_and_can_be_restarted() {
    let logs = tempfile::tempdir().expect("a temporary directory");
    let spec = ProcessSpec::new("part", "/bin/sh").args(["-c", "echo it said this; exit 7"]);
    let mut child = spec.start(logs.path()).expect("started");
    let started = Instant::now();
    while child.ended().is_none() {
        assert!(started.elapsed() < TIMEOUT, "it does not end");
        std::thread::sleep(Duration::from_millis(5));
    }

    let error = child.check_alive().expect_err("it has ended").to_string();
    assert!(
        error.contains("exit status: 7") && error.contains("it said this"),
        "{error}"
    );

    let first = child.pid();
    child.restart().expect("started again");
    assert_ne!(child.pid(), first);
}

/// The test reruns itself with an environment variable set. That process starts a child from a
/// short-lived thread and then waits to be killed.
#[test]
fn no_child_outlives_a_killed_test_process() {
    if std::env::var_os(CHILD_OF_THIS_TEST).is_some() {
        start_a_child_and_wait_to_be_killed();
    }
    let mut parent = Command::new(std::env::current_exe().expect("this test"))
        .args([
            "--exact",
            "fleet::merge::child_processes::no_child_outlives_a_killed_test_process",
            "--nocapture",
        ])
        .env(CHILD_OF_THIS_TEST, "1")
        .stdout(Stdio::piped())
        .spawn()
        .expect("this test again");

    let lines = BufReader::new(parent.stdout.take().expect("piped"))
        .lines()
        .map_while(Result::ok);
    let child = lines
        .filter_map(|line| {
            line.split_once("part has pid ")
                .and_then(|(_, pid)| pid.trim().parse().ok())
        })
        .next()
        .expect("the child's pid");
    assert!(
        is_running(child),
        "the child must outlive the thread that requested it"
    );

    parent.kill().expect("killed");
    parent.wait().expect("reaped");
    let killed = Instant::now();
    while is_running(child) {
        assert!(
            killed.elapsed() < TIMEOUT,
            "the child {child} outlived its parent"
        );
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn start_a_child_and_wait_to_be_killed() -> ! {
    let logs = tempfile::tempdir().expect("a temporary directory");
    let directory = logs.path().to_owned();
    let starter = std::thread::spawn(move || {
        ProcessSpec::new("part", "sleep")
            .args(["1000"])
            .start(&directory)
    });
    let child = starter.join().expect("no panic").expect("started");
    println!("part has pid {}", child.pid());
    std::thread::sleep(TIMEOUT);
    drop(child);
    std::process::exit(1);
}

/// Returns `false` if the process is gone or is a zombie that has not been reaped yet.
fn is_running(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ")
        .is_some_and(|(_, rest)| !rest.starts_with(['Z', 'X']))
}
