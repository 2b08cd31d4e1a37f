//! The default scaling policy of the distribution cluster, which its
//! [`Orchestrator`](crate::Orchestrator) uses. The cluster is sized by the number of viewers and
//! workers, and by outbound bandwidth.

use std::time::Duration;

use crate::engine::{Lead, Metric, MetricRule, Policy};

/// Returns the default policy: 2 to 20 nodes, scaling down after ten minutes of low load.
///
/// The scale-up window, the forecast settings and the spare capacity were tuned on simulated load
/// (weeks 1 to 3 of seeds 1 to 5, see `docs/ref/simulate.md`). The simulation assumed that a node
/// takes 90 s to start, and allowed 0.01 % of viewing time to exceed the capacity. The spare
/// capacity is a node count and not a percentage, because a crowd can arrive at any hour.
pub fn policy() -> Policy {
    Policy {
        min: 2,
        max: 20,
        metrics: vec![
            MetricRule {
                metric: Metric::Readers,
                per_node: 100.0,
            },
            MetricRule {
                metric: Metric::Outbound,
                per_node: 800e6,
            },
        ],
        headroom: 0.0,
        tolerance: 0.0,
        up_window: Duration::from_secs(2),
        down_window: Duration::from_secs(10 * 60),
        shrink_step: 1,
        grow_step: None,
        spare: 1.0,
        lead: Lead {
            assumed: Duration::from_secs(90),
            lag: Duration::from_secs(2),
            gain: 2.0,
            window: Duration::from_secs(30),
            noise: 2.0,
        },
        cpu_limit: Some(0.8),
        dry_run: false,
        schedules: Vec::new(),
    }
}
