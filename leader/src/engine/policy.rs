//! The scaling policy, which holds the orchestrator settings that an operator can change, and its
//! validation.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::schedule::{Schedule, Timetable};

/// The allowed range of spare capacity, in nodes. A negative value deliberately lets nodes exceed
/// their capacity at times.
pub(super) const SPARE: RangeInclusive<f64> = -100.0..=10_000.0;

/// A measure of a cluster's load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Metric {
    /// The ready streams that an ingestion node owns, plus its pulled cameras that are not
    /// responding.
    Cameras,
    /// Viewers and workers. A worker with two legs counts once.
    Readers,
    /// Inbound bits per second.
    Inbound,
    /// Outbound bits per second.
    Outbound,
}

impl Metric {
    /// Returns the name used in JSON and in metric labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Cameras => "cameras",
            Self::Readers => "readers",
            Self::Inbound => "inbound",
            Self::Outbound => "outbound",
        }
    }
}

impl std::fmt::Display for Metric {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(match self {
            Self::Cameras => "cameras",
            Self::Readers => "readers",
            Self::Inbound => "inbound bandwidth",
            Self::Outbound => "outbound bandwidth",
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct MetricRule {
    pub metric: Metric,
    /// The capacity of one node, in the metric's unit. It must be positive.
    pub per_node: f64,
}

/// Settings for the linear forecast of the load at the time when a node launched now will be ready.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Lead {
    /// The assumed time from a node's launch until its first reader. It is used until the cluster
    /// has measured its own launches.
    pub assumed: Duration,
    /// How old a metric is assumed to be when the scaling decision is made.
    pub lag: Duration,
    /// The factor applied to the forecast growth. 0 disables the forecast.
    pub gain: f64,
    /// The period of recent load samples from which the growth rate is estimated, by a
    /// least-squares fit.
    pub window: Duration,
    /// The number of standard errors that are subtracted from the estimated growth rate, so that
    /// random noise does not trigger a scale-up.
    pub noise: f64,
}

/// The scaling policy of one role.
#[derive(Debug, Clone, PartialEq)]
pub struct Policy {
    /// The minimum number of nodes in service. `max` is the maximum.
    pub min: u32,
    pub max: u32,
    /// The metrics to scale on. The metric that needs the most nodes determines the size.
    pub metrics: Vec<MetricRule>,
    /// Extra capacity, as a fraction of the load. A negative value deliberately lets nodes exceed
    /// their capacity at times.
    pub headroom: f64,
    /// The fraction by which the required size must differ from the current size before the cluster
    /// is resized.
    pub tolerance: f64,
    /// How long the load must need more nodes before any are launched.
    pub up_window: Duration,
    /// How long the load must need fewer nodes before one is drained.
    pub down_window: Duration,
    /// The maximum number of nodes that drain concurrently.
    pub shrink_step: u32,
    /// The maximum number of nodes that one decision launches.
    pub grow_step: Option<u32>,
    /// Spare capacity that is kept regardless of the load, in nodes. Fractions are allowed.
    pub spare: f64,
    pub lead: Lead,
    /// The mean CPU utilization above which the cluster grows by 20 %. `None` ignores CPU usage.
    pub cpu_limit: Option<f64>,
    /// Whether decisions are only recorded, without publishing a plan.
    pub dry_run: bool,
    /// Schedules that override the limits at certain times.
    pub schedules: Vec<Schedule>,
}

/// An invalid policy setting. `problem` says what is wrong with `key` and how to fix it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {problem}")]
pub struct PolicyError {
    pub key: &'static str,
    pub problem: String,
}

impl Policy {
    /// Returns all validation errors. The policy is usable if there are none.
    pub fn errors(&self) -> Vec<PolicyError> {
        let mut errors = Vec::new();
        let mut refuse = |key, problem: String| errors.push(PolicyError { key, problem });
        if self.min == 0 {
            refuse("min", "must be at least 1".to_owned());
        }
        if self.min > self.max {
            refuse(
                "min",
                format!(
                    "{} is greater than max ({}); lower min or raise max",
                    self.min, self.max
                ),
            );
        }

        if self.metrics.is_empty() {
            refuse(
                "metrics",
                "at least one metric is required to measure the load".to_owned(),
            );
        }

        for rule in &self.metrics {
            if !(rule.per_node.is_finite() && rule.per_node > 0.0) {
                refuse(
                    "per_node",
                    format!(
                        "the capacity for {} must be greater than 0, but is {}",
                        rule.metric, rule.per_node
                    ),
                );
            }
        }

        for (key, value, range) in [
            ("headroom", self.headroom, -0.5..=10.0),
            ("spare", self.spare, SPARE),
            ("tolerance", self.tolerance, 0.0..=0.5),
            ("gain", self.lead.gain, 0.0..=10.0),
            ("noise", self.lead.noise, 0.0..=100.0),
            ("cpu_limit", self.cpu_limit.unwrap_or(1.0), 0.05..=1.0),
        ] {
            if !range.contains(&value) {
                refuse(
                    key,
                    format!(
                        "{value} is out of range; use a value from {} to {}",
                        range.start(),
                        range.end()
                    ),
                );
            }
        }

        if self.shrink_step == 0 {
            refuse(
                "shrink_step",
                "must be at least 1, or the cluster could never shrink".to_owned(),
            );
        }
        if self.grow_step == Some(0) {
            refuse(
                "grow_step",
                "must be at least 1, or the cluster could never grow".to_owned(),
            );
        }

        let day = Duration::from_secs(86_400);
        for (key, value) in [
            ("up_window", self.up_window),
            ("down_window", self.down_window),
            ("lead", self.lead.assumed),
            ("lag", self.lead.lag),
            ("slope_window", self.lead.window),
        ] {
            if value > day {
                refuse(key, "must not be longer than one day".to_owned());
            }
        }

        errors.extend(Timetable::new(self).err().into_iter().flatten());
        errors
    }
}
