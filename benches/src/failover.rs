//! Measures how long a role has no orchestrator after its leader is killed, or stops and releases
//! its lease.
//!
//! The fleet has three distribution nodes with mock servers, and the agents are polled for the
//! leader every 50 ms. `MTXFLEET_BENCH_FAILOVERS` sets the number of failovers of each kind
//! (default 20).

use std::time::{Duration, Instant};

use crate::measurement::Measurement;
use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::TestCluster;
use mtxfleet_tests::cluster::leadership::{self, wait_leader};
use mtxfleet_tests::cluster::redis::Persistence;
use mtxfleet_tests::cluster::wait::TIMEOUT;
use mtxfleet_tests::server_binary;
use mtxfleet_wire::Role;

const FAILOVERS: usize = 20;
const ROLE: Role = Role::Distribution;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run() -> Result<()> {
    let count = match std::env::var("MTXFLEET_BENCH_FAILOVERS") {
        Ok(text) => text
            .parse()
            .context("MTXFLEET_BENCH_FAILOVERS is not a number")?,
        Err(_) => FAILOVERS,
    };
    ensure!(
        count > 0,
        "MTXFLEET_BENCH_FAILOVERS is 0: nothing to measure"
    );

    let builder = TestCluster::builder()
        .server(server_binary::find_mock()?)
        .settings(leadership::settings());
    let mut lab = builder.redis(Some(Persistence::Everything)).start().await?;
    let killed = fail_over(&mut lab, count, libc::SIGKILL).await?;
    let released = fail_over(&mut lab, count, libc::SIGTERM).await?;
    let kept = [
        report("killed with SIGKILL", &killed, 7.0, true),
        report(
            "stopped with SIGTERM, lease released",
            &released,
            1.0,
            false,
        ),
    ];

    ensure!(
        kept == [true; 2],
        "a role had no orchestrator for longer than allowed"
    );
    Ok(())
}

/// Sends `signal` to the current orchestrator `count` times. Returns the sorted times, in seconds,
/// until another node took over.
async fn fail_over(lab: &mut TestCluster, count: usize, signal: libc::c_int) -> Result<Vec<f64>> {
    let mut seconds = Vec::new();
    for number in 1..=count {
        let (leader, _) = wait_leader(lab, ROLE, None, TIMEOUT).await?;
        // Vary the timing relative to lease renewals.
        tokio::time::sleep(Duration::from_millis(number as u64 * 370 % 1_500)).await;
        let began = Instant::now();
        lab.node_mut(&leader.node)?.agent.process.signal(signal);
        wait_leader(lab, ROLE, Some(&leader), TIMEOUT).await?;
        seconds.push(began.elapsed().as_secs_f64());
        eprintln!(
            "signal {signal}: {number} of {count}, {:.2} s",
            began.elapsed().as_secs_f64()
        );

        let node = lab.node_mut(&leader.node)?;
        node.agent.process.stop();
        node.restart_agent().await?;
    }

    seconds.sort_by(f64::total_cmp);
    Ok(seconds)
}

/// Prints the results and returns whether the longest failover met the goal.
fn report(how: &str, seconds: &[f64], goal: f64, peer: bool) -> bool {
    let times = format!(
        "until another orchestrator acts, {how}, {} times",
        seconds.len()
    );
    Measurement::new(
        format!("median {times}"),
        seconds[seconds.len() / 2],
        "s",
        format!("at most {goal}"),
    )
    .print();

    let longest = seconds.last().copied().unwrap_or_default();
    let figure = Measurement::new(
        format!("longest {times}"),
        longest,
        "s",
        format!("at most {goal}"),
    );
    match peer {
        // The baseline is not measured. Kubernetes' client-go documents a 15 s lease and a 2 s
        // retry period in `LeaderElectionConfig`.
        true => figure
            .with_baseline("client-go's defaults, by its documentation", 17.0)
            .print(),
        false => figure.print(),
    }

    longest <= goal
}
