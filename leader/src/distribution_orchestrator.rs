//! Sizes the distribution cluster: by viewers and workers, then by outbound bandwidth. What its [`Orchestrator`](crate::Orchestrator) has for itself.

use std::time::Duration;

use crate::engine::{Lead, Metric, MetricRule, Policy};

/// Two to twenty nodes; down after ten minutes below. Short window, slope and what is kept free (nodes, and not a share:
/// crowds come in any hour) are those that did best on the generated weeks 1 to 3 of seeds 1 to 5 with a lead of 90 s, at
/// 0.01 % of viewer-seconds over capacity (docs/ref/simulate.md).
pub fn policy() -> Policy {
    Policy {
        min: 2,
        max: 20,
        metrics: vec![
            MetricRule { metric: Metric::Readers, per_node: 100.0 },
            MetricRule { metric: Metric::Outbound, per_node: 800e6 },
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
