//! The default scaling policy of the ingestion cluster, which its
//! [`Orchestrator`](crate::Orchestrator) uses. The cluster is sized by the number of cameras and by
//! inbound bandwidth.

use std::time::Duration;

use crate::engine::{Lead, Metric, MetricRule, Policy};

/// Returns the default policy: 1 to 10 nodes, scaling down after five minutes of low load.
pub fn policy() -> Policy {
    Policy {
        min: 1,
        max: 10,
        metrics: vec![
            MetricRule {
                metric: Metric::Cameras,
                per_node: 50.0,
            },
            MetricRule {
                metric: Metric::Inbound,
                per_node: 400e6,
            },
        ],
        headroom: 0.2,
        tolerance: 0.0,
        up_window: Duration::from_secs(10),
        down_window: Duration::from_secs(5 * 60),
        shrink_step: 1,
        grow_step: None,
        spare: 0.0,
        // Cameras are installed gradually and do not arrive in crowds, so the forecast is disabled.
        lead: Lead {
            assumed: Duration::from_secs(90),
            lag: Duration::from_secs(2),
            gain: 0.0,
            window: Duration::from_secs(120),
            noise: 2.0,
        },
        cpu_limit: Some(0.8),
        dry_run: false,
        schedules: Vec::new(),
    }
}
