//! Runs many planned handovers, and measures lost, repeated and reordered frames and the workers'
//! pauses.
//!
//! Sixteen workers move between servers concurrently, with skews of up to 450 ms (see
//! [`mtxfleet_tests::handovers`]). The default is 3,000 handovers on the mock server and 100 on the
//! real MediaMTX, if available. `MTXFLEET_BENCH_HANDOVERS` overrides both numbers.

use std::time::Duration;

use crate::measurement::{Measurement, quantile};
use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::handovers::{self, Outcome, Plan};
use mtxfleet_tests::server_binary::{self, ServerBinary, ServerKind};
use mtxfleet_tests::stamped::INTERVAL;

const ON_MOCK: usize = 3_000;
const ON_REAL: usize = 100;
const STREAMS: usize = 16;

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run() -> Result<()> {
    let asked = std::env::var("MTXFLEET_BENCH_HANDOVERS").ok();
    let asked: Option<usize> = asked
        .map(|text| text.parse())
        .transpose()
        .context("MTXFLEET_BENCH_HANDOVERS")?;
    let mut servers = vec![server_binary::find_mock()?];
    match tokio::task::spawn_blocking(server_binary::find_real).await?? {
        Ok(real) => servers.push(real),
        Err(reasons) => eprintln!("NOT MEASURED with MediaMTX: {}", reasons.join("; ")),
    }

    let mut missed = Vec::new();
    for server in servers {
        let wanted = asked.unwrap_or(if server.kind == ServerKind::Mock {
            ON_MOCK
        } else {
            ON_REAL
        });
        missed.extend(bench(&server, wanted).await?);
    }

    // Fail only at the end, so that all results are printed.
    ensure!(missed.is_empty(), "{}", missed.join("\n"));
    Ok(())
}

/// Runs the handovers, prints the results, and returns the missed goals.
async fn bench(server: &ServerBinary, wanted: usize) -> Result<Vec<String>> {
    let plan = Plan {
        streams: STREAMS,
        moves: wanted,
        control_moves: 12,
    };
    let outcome = handovers::run(server, plan).await?;
    let on = format!(
        "{} planned handovers, {STREAMS} streams at once, {}",
        outcome.tally.handovers, server.kind
    );
    eprintln!("{on}: {:.0} s", outcome.took.as_secs_f64());
    Ok(report(&on, &outcome, wanted))
}

fn report(on: &str, outcome: &Outcome, wanted: usize) -> Vec<String> {
    let Outcome {
        tally,
        moves,
        control,
        ..
    } = outcome;
    let reconnects = 12 * control.len();
    let peer =
        format!("without the stitch, {reconnects} moves of plain readers that reconnect at once");
    let sum =
        |of: fn(&mtxfleet_tests::compare::Comparison) -> u64| control.iter().map(of).sum::<u64>();
    let both = |what: &str, ours: u64, theirs: u64| {
        let figure = Measurement::new(format!("{what}, {on}"), ours as f64, "frames", "0");
        figure.with_baseline(&peer, theirs as f64).print();
    };

    both("frames lost", tally.lost, sum(|found| found.lost));
    both(
        "frames that came twice",
        tally.duplicated,
        sum(|found| found.duplicated),
    );
    both(
        "frames out of order",
        tally.out_of_order,
        sum(|found| found.out_of_order),
    );
    both("damaged frames", tally.damaged, sum(|found| found.foreign));
    Measurement::new(
        format!("frames of all tracks that were checked, {on}"),
        tally.frames as f64,
        "frames",
        "none",
    )
    .print();

    let millis = |time: Duration| time.as_secs_f64() * 1000.0;
    let mut extra: Vec<f64> = moves
        .iter()
        .map(|moved| millis(moved.pause.saturating_sub(moved.skew)))
        .collect();
    extra.sort_by(f64::total_cmp);

    let interval = millis(INTERVAL);
    let most = |what: &str, found: f64, allowed: f64| {
        let goal = format!("at most {allowed:.0}");
        Measurement::new(
            format!("{what} of the extra pause over the skew, {on}"),
            found,
            "ms",
            goal,
        )
        .print();
        (found > allowed)
            .then(|| format!("{what} of the extra pause over the skew: {found:.1} ms, {on}"))
    };

    let median = most("median", quantile(&extra, 0.5), interval);
    let p99 = most("99th percentile", quantile(&extra, 0.99), interval);
    let longest = most("longest", quantile(&extra, 1.0), 2.0 * interval + 50.0);

    let mut missed: Vec<String> = median.into_iter().chain(p99).chain(longest).collect();
    if !tally.is_perfect() || tally.handovers != wanted as u64 {
        missed.push(format!("{on}: {tally:?}, {wanted} handovers wanted"));
    }
    if sum(|found| found.lost) == 0 {
        missed.push(format!(
            "the plain readers lost nothing either, so this proves nothing: {on}"
        ));
    }
    missed
}
