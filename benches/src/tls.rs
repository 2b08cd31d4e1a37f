//! Measures the CPU cost of `cluster.tls` by running two fleets concurrently, one with TLS and one
//! without. In each, 20 cameras publish and are watched through the balancer. Each stream therefore
//! crosses TLS twice: to its ingestion node, and back to the balancer.
//!
//! Requires the real MediaMTX. `MTXFLEET_BENCH_SECONDS` sets the measurement time (default 20).

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mtxfleet_tests::cluster::TestCluster;
use mtxfleet_tests::cluster::fleet_balancer::FleetBalancer;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::quirky_camera::Quirk;
use mtxfleet_tests::server_binary;
use mtxfleet_wire::{NodeId, Role};

use crate::measurement::{Measurement, cpu_seconds, number};
use crate::relay::readers::Watching;
use crate::viewers::{SETTLED, cameras, viewers};

const CAMERAS: usize = 20;
const PARTS: [&str; 2] = ["the ingestion node's MediaMTX", "the balancer"];

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run() -> Result<()> {
    let measure_for = Duration::from_secs(number("MTXFLEET_BENCH_SECONDS", 20)? as u64);
    let Ok(server) = tokio::task::spawn_blocking(server_binary::find_real).await?? else {
        eprintln!("NOT MEASURED without MediaMTX");
        return Ok(());
    };

    let mut fleets = Vec::new();
    let mut watching = Vec::new();
    let mut pids = Vec::new();
    for tls in ["on", "off"] {
        let settings = Settings {
            tls: Some(tls),
            ..Settings::default()
        };
        let lab = TestCluster::builder()
            .distribution(1)
            .redis(None)
            .settings(settings)
            .server(server.clone())
            .start()
            .await?;
        let nodes: Vec<NodeId> = lab.nodes.iter().map(|node| node.id.clone()).collect();
        let balancer = FleetBalancer::start("lb-1", &lab, &nodes).await?;
        let cameras = cameras(balancer.ingest, "cam", CAMERAS, Quirk::LargeFrames).await?;

        watching.extend(viewers(balancer.live, "cam", CAMERAS, 1).await?);
        pids.extend(
            lab.of_role(Role::Ingestion)
                .map(|node| node.server.process.pid())
                .chain([balancer.rtsp_pid()?]),
        );
        fleets.push((cameras, balancer, lab));
    }

    tokio::time::sleep(SETTLED).await;
    let spent = || {
        pids.iter()
            .map(|pid| cpu_seconds(*pid))
            .collect::<Result<Vec<f64>>>()
    };
    let before = spent()?;
    let had = watching.iter().map(Watching::bytes).collect::<Vec<_>>();
    let began = Instant::now();
    tokio::time::sleep(measure_for).await;

    let after = spent()?;
    let took = began.elapsed().as_secs_f64();
    let got: Vec<u64> = watching
        .iter()
        .zip(had)
        .map(|(viewer, had)| viewer.bytes() - had)
        .collect();
    let most = got.iter().max().copied().unwrap_or_default();
    ensure!(
        got.iter().all(|got| *got > most / 10 * 9),
        "some viewers received too little data: {got:?}"
    );

    let percent = |at: usize| (after[at] - before[at]) / took * 100.0;
    for (at, part) in PARTS.into_iter().enumerate() {
        let what =
            format!("CPU of {part} with TLS between machines, {CAMERAS} cameras of 2 Mbit/s");
        Measurement::new(what, percent(at), "% of a core", "known")
            .with_baseline("without, same run", percent(at + PARTS.len()))
            .print();
    }
    Ok(())
}
