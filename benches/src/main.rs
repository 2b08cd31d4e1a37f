//! The benchmark runner: `mtxfleet-bench NAME`. All benchmarks share one binary so that it is
//! linked only once.
//!
//! Each benchmark prints its [`measurement::Measurement`]s to standard output, one JSON object per
//! line, and its progress to standard error. `make bench` runs them all and collects the results in
//! `target/bench.json`.

mod agent_cost;
mod amplification;
mod balancer_load;
mod camera_restarts;
mod connection_cost;
mod crashes;
mod cycles;
mod detection;
mod drains;
mod failover;
mod frontier;
mod handovers;
mod ingestion;
mod last_hop;
mod load_step;
mod measurement;
mod odd_cameras;
mod outage;
mod placement;
mod planning;
mod python;
mod relay;
mod settings;
mod starved;
mod stitch;
mod tls;
mod video_wall;
mod viewers;
mod worker_memory;
mod zones;

use anyhow::{Result, bail};

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (name, rest) = arguments
        .split_first()
        .map_or(("", &[][..]), |(name, rest)| (name.as_str(), rest));
    match name {
        "agent_cost" => agent_cost::run(),
        "amplification" => amplification::run(),
        "balancer_load" => balancer_load::run(),
        "camera_restarts" => camera_restarts::run(),
        "crashes" => crashes::run(),
        "cycles" => cycles::run(),
        "detection" => detection::run(rest),
        "connection_cost" => connection_cost::run(),
        "drains" => drains::run(),
        "failover" => failover::run(),
        "frontier" => frontier::run(),
        "handovers" => handovers::run(),
        "ingestion" => ingestion::run(),
        "last_hop" => last_hop::run(rest),
        "load_step" => load_step::run(),
        "odd_cameras" => odd_cameras::run(rest),
        "outage" => outage::run(),
        "placement" => {
            placement::run();
            Ok(())
        }
        "planning" => planning::run(),
        "python" => python::run(rest),
        "relay" => relay::run(),
        "settings" => settings::run(rest),
        "starved" => starved::run(),
        "stitch" => stitch::run(),
        "tls" => tls::run(),
        "video_wall" => video_wall::run(),
        "viewers" => viewers::run(),
        "worker_memory" => worker_memory::run(rest),
        "zones" => zones::run(),
        _ => bail!(
            "usage: mtxfleet-bench NAME, where NAME is a file in benches/src: agent_cost, \
             crashes, ..."
        ),
    }
}
