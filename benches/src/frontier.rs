//! Compares the cost of the scaling policy with Kubernetes' HPA over thirty generated weeks that
//! were not used for tuning.
//!
//! Cost is node-hours relative to a scaler with perfect foresight. The comparison covers each
//! autoscaler's frontier, which is its lowest cost at each level of overload. It is made for nodes
//! that take 90 s and 20 s to start.
//!
//! `MTXFLEET_BENCH_SEEDS` sets the number of seeds (default 10).
//! `mtxfleet simulate --set lag=5s --frontier` prints and plots the points for one seed.

use std::time::Duration;

use crate::measurement::Measurement;
use anyhow::{Context as _, Result, ensure};
use mtxfleet_leader::distribution_orchestrator;
use mtxfleet_leader::engine::{Engine, Metric, Policy};
use mtxfleet_leader::simulation::frontier::{Frontier, RESERVES, TARGETS, sweep, with_reserve};
use mtxfleet_leader::simulation::rules::{Hpa, Own};
use mtxfleet_leader::simulation::{Trace, World};

/// The number of random seeds. Each seed generates three weeks of simulated load.
const SEEDS: u64 = 10;
/// The number of readers at the evening peak of a busy day.
const PEAK: f64 = 800.0;
/// The overload level at which the autoscalers' costs are compared, as the fraction of all viewing
/// time that exceeded the cluster's capacity.
const OVER: f64 = 1e-4;
/// How old the load metrics are when a simulated autoscaler sees them, as in `mtxfleet simulate`.
const LAG: Duration = Duration::from_secs(5);

pub fn run() -> Result<()> {
    let seeds = match std::env::var("MTXFLEET_BENCH_SEEDS") {
        Ok(text) => text
            .parse()
            .context("MTXFLEET_BENCH_SEEDS is not a number")?,
        Err(_) => SEEDS,
    };
    ensure!(seeds > 0, "MTXFLEET_BENCH_SEEDS is 0: nothing to measure");

    let mut costlier = 0;
    for lead in [90, 20] {
        let each = (1..=seeds).map(|seed| -> Result<(Frontier, Frontier)> {
            let (own, hpa) =
                frontiers(&Trace::weeks(seed, 4..=6, PEAK), Duration::from_secs(lead))?;
            // The result for a single seed is only logged, not checked. With one seed, a single
            // load spike decides the cost at the lowest overload levels.
            let compared = own.against(&hpa);
            let cheaper = compared.iter().filter(|point| point.cost < 1.0).count();
            eprintln!(
                "lead {lead} s, seed {seed} alone: cheaper than HPA at {cheaper} of {} points",
                compared.len()
            );
            Ok((own, hpa))
        });

        let (own, hpa): (Vec<_>, Vec<_>) = each.collect::<Result<Vec<_>>>()?.into_iter().unzip();
        let (own, hpa) = Frontier::mean(&own)
            .zip(Frontier::mean(&hpa))
            .context("one sweep differs from the next")?;
        let cost = |frontier: &Frontier| frontier.at(OVER).map(|point| point.cost);
        let (own_cost, hpa_cost) = cost(&own)
            .zip(cost(&hpa))
            .context("the sweep is too short")?;
        let what = format!("node-hours at 0.01 % over capacity, nodes that take {lead} s");
        Measurement::new(what, own_cost, "times a clairvoyant's", "less than HPA's")
            .with_baseline("HPA", hpa_cost)
            .print();

        let compared = own.against(&hpa);
        let costliest = compared
            .iter()
            .max_by(|a, b| a.cost.total_cmp(&b.cost))
            .context("no point that both reach")?;
        let what = format!(
            "the dearest of the frontier's {} points, nodes that take {lead} s",
            compared.len()
        );
        Measurement::new(
            what,
            costliest.cost,
            "times HPA's",
            "below 1: left of it everywhere",
        )
        .print();

        eprintln!("  it is at {:.5} % over capacity", costliest.over * 100.0);
        costlier += compared.iter().filter(|point| point.cost >= 1.0).count();
    }

    ensure!(
        costlier == 0,
        "HPA uses as few or fewer node-hours at {costlier} points"
    );
    Ok(())
}

fn frontiers(trace: &Trace, lead: Duration) -> Result<(Frontier, Frontier)> {
    let mut policy = distribution_orchestrator::policy();
    // The synthetic load traces contain only reader counts, so the policy uses no other metric.
    policy.metrics.retain(|rule| rule.metric == Metric::Readers);
    policy.cpu_limit = None;

    // Give the policy the true node start time and metric lag.
    policy.lead.assumed = lead;
    policy.lead.lag = LAG;
    let world = World {
        lead,
        lag: LAG,
        drain: Duration::from_secs(60),
        per_node: policy
            .metrics
            .first()
            .context("readers are counted")?
            .per_node,
        bandwidth_per_node: f64::INFINITY,
        viewing_time: Some(mtxfleet_leader::simulation::spread::VIEWING_TIME),
        min: policy.min,
        max: policy.max,
    };

    let own = |policy: Policy| Box::new(Own::new(Engine::new(policy).expect("a good policy"))) as _;
    let ours = sweep(("mtxfleet", "reserve"), &RESERVES, trace, &world, |at| {
        own(with_reserve(&policy, at))
    });
    let hpa = sweep(("HPA's rule", "target"), &TARGETS, trace, &world, |at| {
        Box::new(Hpa::new(at, world.min, world.max))
    });
    Ok((ours, hpa))
}
