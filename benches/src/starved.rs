//! Runs the agents of [`crate::detection`] on a deliberately overloaded machine. Crashes must still
//! be detected, and no live node may be declared dead.
//!
//! `MTXFLEET_BENCH_CRASHES` sets the number of SIGKILLs and of stalls (default 5).
//! `MTXFLEET_BENCH_NODES` sets the number of agents (30).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::detection::swarm::Crash;
use crate::detection::{AT_REST, NODES, Run};
use crate::measurement::number;

const SUSPECTED_WITHIN: Duration = Duration::from_secs(60);

pub fn run() -> Result<()> {
    let count = number("MTXFLEET_BENCH_CRASHES", 5)?;
    let nodes = number("MTXFLEET_BENCH_NODES", NODES)?;
    let mut missed = Vec::new();
    let mut run = Run::start(nodes, 0, "two busy threads a core beside it", &mut missed)?;
    let busy = Busy::start();
    run.crash(Crash::Kill, "SIGKILL", count, SUSPECTED_WITHIN, false, None)?;
    run.stall(count)?;
    run.rest(AT_REST);
    drop(busy);
    run.end();
    ensure!(missed.is_empty(), "{}", missed.join("\n"));
    Ok(())
}

/// Threads that keep every core busy until this value is dropped.
struct Busy(Arc<AtomicBool>);

impl Busy {
    fn start() -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        for _ in 0..2 * std::thread::available_parallelism().map_or(1, usize::from) {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        Self(stop)
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
