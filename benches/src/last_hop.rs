//! Drains, kills and freezes nodes of both roles at random moments behind `mtxfleet balancer`. The
//! cameras publish with keyframe intervals of 1, 4 and 10 s, and each has an RTSP viewer and a
//! worker. The baseline is two more such cameras behind HAProxy.
//!
//! `MTXFLEET_BENCH_CRASHES` sets the number of drains and of crashes per role (default 50). Half of
//! the crashes are freezes. `mtxfleet-bench last_hop freeze` does nothing but freeze nodes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mtxfleet_leader::random::Random;
use mtxfleet_tests::cluster::last_hop::{Chain, ChainResult, Event, Scenario};
use mtxfleet_tests::server_binary;
use mtxfleet_wire::Role;

use crate::measurement::{Measurement, number};

const GOPS: [u64; 3] = [25, 100, 250];

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run(arguments: &[String]) -> Result<()> {
    let only_freezes = arguments == ["freeze"];
    ensure!(
        only_freezes || arguments.is_empty(),
        "usage: mtxfleet-bench last_hop [freeze]"
    );

    let count = number("MTXFLEET_BENCH_CRASHES", 50)?;
    let server = tokio::task::spawn_blocking(server_binary::find).await??;
    let events = if only_freezes {
        format!("{count} freezes")
    } else {
        format!("{count} drains and {count} crashes")
    };
    let of = format!("{events} of nodes of each role, {}", server.kind);
    let mut stage = Scenario::start(server, &GOPS).await?;
    let haproxy = [stage.cluster.balancer.ingest, stage.cluster.balancer.live];
    let start = async |stream| Chain::start(&stage.cluster, haproxy, stream, GOPS[0]).await;
    let controls = <[_; 2]>::from(tokio::try_join!(start("plain1"), start("plain2"))?);
    let mut random = Random::new(1);
    let mut pauses: BTreeMap<String, Vec<Duration>> = BTreeMap::new();

    for round in 0..count {
        let stream = format!("cam{}", 1 + round % GOPS.len());
        let crash = if round % 2 == 0 {
            Event::Kill
        } else {
            Event::Freeze
        };
        let events = if only_freezes {
            vec![Event::Freeze]
        } else {
            vec![Event::Drain, crash]
        };
        for (event, role) in events
            .into_iter()
            .flat_map(|event| [(event, Role::Ingestion), (event, Role::Distribution)])
        {
            tokio::time::sleep(Duration::from_millis(random.next() % 1_000)).await;
            let start = Instant::now();
            let node = stage.disrupt(event, role, &stream).await?;
            let pause = stage
                .chains
                .iter()
                .map(|chain| chain.longest_pause_since(start))
                .max()
                .unwrap_or_default();
            eprintln!(
                "round {} of {count}: {event:?} of {node}, which had {stream}: paused {pause:.2?}",
                round + 1
            );
            pauses
                .entry(format!("{event:?} of one {role} node").to_lowercase())
                .or_default()
                .push(pause);
        }
    }

    let held = stage.finish().await?;
    let controls = futures::future::try_join_all(controls.map(Chain::finish)).await?;
    let both = |what: &str, unit, metric: fn(&ChainResult) -> u64| {
        let sum = |results: &[ChainResult]| results.iter().map(metric).sum::<u64>() as f64;
        Measurement::new(format!("{what}, {of}"), sum(&held), unit, "0")
            .with_baseline("two cameras through HAProxy", sum(&controls))
            .print();
    };
    both("camera disconnections", "times", |result| {
        result.camera_disconnects
    });
    both("viewer disconnections", "times", |result| {
        result.viewer_disconnects
    });
    both("frames lost by workers", "frames", |result| {
        result.worker.lost
    });
    both("frames lost by viewers", "frames", |result| {
        result.viewer.lost
    });

    let sent = held.iter().map(|result| result.viewer.sent).sum::<u64>() as f64;
    Measurement::new(
        format!("frames sent to viewers, {of}"),
        sent,
        "frames",
        "none",
    )
    .print();

    let pause = |results: &[ChainResult]| {
        results
            .iter()
            .map(|result| result.viewer.longest_pause_ms)
            .max()
            .unwrap_or_default() as f64
    };

    // A frozen node is restarted once the clients of `mtxfleet balancer` have recovered. The
    // baseline viewers behind HAProxy stay paused until that restart.
    Measurement::new(
        format!("longest pause of a viewer, {of}"),
        pause(&held),
        "ms",
        "at most 3000",
    )
    .with_baseline(
        "through HAProxy, until the node is restarted",
        pause(&controls),
    )
    .print();

    for (event, pauses) in &mut pauses {
        pauses.sort();
        for (statistic, index) in [("median", pauses.len() / 2), ("longest", pauses.len() - 1)] {
            let milliseconds = pauses[index].as_millis() as f64;
            Measurement::new(
                format!("{statistic} pause at the {event}, {of}"),
                milliseconds,
                "ms",
                "none",
            )
            .print();
        }
    }

    ensure!(held.iter().all(ChainResult::noticed_nothing), "{held:#?}");
    ensure!(
        !controls.iter().all(ChainResult::noticed_nothing),
        "the HAProxy baseline was not affected either, so this proves nothing"
    );
    Ok(())
}
