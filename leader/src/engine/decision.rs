//! The result of one scaling decision, with the rule and the reasons behind it. Decisions to do
//! nothing are explained too.

use std::fmt;
use std::time::Duration;

use mtxfleet_wire::{counted, counted_as};
use serde::{Deserialize, Serialize};

use super::{Metric, Outcome, Snapshot};

/// The part of the scaling policy that determined a scaling decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rule {
    /// The policy's minimum or maximum number of nodes determined the size.
    Range,
    /// The size follows from the load, divided by the capacity of one node.
    Load,
    /// The policy's limit on CPU usage determined the decision.
    Cpu,
    /// The load has not yet been high or low for a whole stabilization window.
    Window,
    /// Metrics are missing, so the cluster does not shrink.
    Hold,
    /// A schedule prevents scaling down.
    Schedule,
    /// Launches or drains in progress must finish first.
    Underway,
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Range => "range",
            Self::Load => "load",
            Self::Cpu => "cpu",
            Self::Window => "window",
            Self::Hold => "hold",
            Self::Underway => "underway",
            Self::Schedule => "schedule",
        })
    }
}

/// One reason why the engine did or did not change the cluster's size.
// This is not an error type. `thiserror` only derives `Display`, which keeps each message next to
// its variant.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case", tag = "is")]
pub enum Reason {
    /// The load requires `nodes` nodes, according to `metric`, which is the metric that requires
    /// the most.
    #[error("{} {}", load_needs(*.metric, *.load, *.growth_per_s), counted(.nodes, "node"))]
    LoadWants {
        metric: Metric,
        load: f64,
        growth_per_s: f64,
        nodes: u32,
    },
    #[error("below the minimum of {min}")]
    BelowMin { min: u32 },
    #[error("at the minimum of {min}")]
    AtMin { min: u32 },
    /// The maximum keeps the cluster from growing, or was lowered below its size.
    #[error("{}", beyond_max(*.max, *.wanted))]
    AtMax { max: u32, wanted: u32 },
    /// The load needs more nodes, but has not yet needed them for the whole scale-up window.
    #[error("waiting {} s more for the scale-up window", .remaining.as_secs_f64().ceil())]
    UpWindow { remaining: Duration },
    /// The load needs fewer nodes now. However, the scale-down window has not fully elapsed, or the
    /// demand was higher at some point within it.
    #[error(fmt = down_window)]
    DownWindow { remaining: Duration, highest: u32 },
    /// The surplus nodes have readers, and the rise for which they were launched has not receded.
    #[error("keeping the nodes that have readers until fewer than {readers:.0} remain, for at most {} min", .remaining.as_secs().div_ceil(60))]
    CrowdStays { readers: f64, remaining: Duration },
    #[error("launching {step} of {}, limited by grow_step", counted(.wanted, "node"))]
    StepLimited { wanted: u32, step: u32 },
    /// The current size matches the load.
    #[error("the current {} the load", counted_as(.nodes, "node matches", "nodes match"))]
    InBand { nodes: u32 },
    #[error("not scaling down: {} {metric}", counted_as(.nodes, "node does not report its", "nodes do not report their"))]
    Missing { metric: Metric, nodes: u32 },
    #[error("not scaling down: a node does not report its CPU usage")]
    CpuMissing,
    #[error("CPU usage is {} %, above the limit of {} %; adding 20 % more nodes", percent(*.cpu), percent(*.limit))]
    CpuHigh { cpu: f64, limit: f64 },
    /// The remaining nodes would exceed the CPU limit after taking over the load.
    #[error("CPU usage of the remaining nodes would be {} %, above the limit of {} %", percent(*.cpu), percent(*.limit))]
    CpuAfterShrink { cpu: f64, limit: f64 },
    #[error("{} launching", counted_as(.nodes, "node is", "nodes are"))]
    Launching { nodes: u32 },
    /// The cluster does not shrink yet, because this many nodes recently became unhealthy or
    /// unresponsive and may still recover.
    #[error("not scaling down until {} declared dead", counted_as(.nodes, "unhealthy node recovers or is", "unhealthy nodes recover or are"))]
    Doubted { nodes: u32 },
    #[error("{} draining", counted_as(.nodes, "node is", "nodes are"))]
    Draining { nodes: u32 },
    /// The load rose again. Drains are cancelled before new nodes are launched.
    #[error("{} cancelled because the load rose again", counted(.nodes, "drain"))]
    DrainCancelled { nodes: u32 },
    /// The limits set by the active schedules.
    #[error("schedule {} sets {min} to {max} nodes, {spare} spare", .names.join(", "))]
    Schedules {
        names: Vec<String>,
        min: u32,
        max: u32,
        spare: f64,
    },
    /// The cluster keeps this many nodes of spare capacity in addition to what the load needs.
    #[error("keeping {}", counted(.nodes, "spare node"))]
    Spare { nodes: f64 },
    /// The load needs fewer nodes, but a schedule prevents scaling down.
    #[error("schedule {schedule} prevents scaling down")]
    InhibitedBy { schedule: String },
    /// The cluster should shrink, but every node that could be drained is protected or declines the
    /// drain.
    #[error("no node can be drained: all are protected by an operator or by the cloud")]
    NoVictim,
    /// A reason sent by an orchestrator of a newer release, which this release does not recognize.
    /// The plan that carries it is still valid.
    #[serde(other)]
    #[error("a reason that this version does not recognize")]
    Unknown,
}

fn beyond_max(max: u32, wanted: u32) -> String {
    if wanted > max {
        format!("at the maximum of {max}, but at least {wanted} are needed; raise max")
    } else {
        format!("above the maximum of {max}")
    }
}

fn load_needs(metric: Metric, load: f64, per_s: f64) -> String {
    let is_rate = matches!(metric, Metric::Inbound | Metric::Outbound);
    let per_s = if is_rate { per_s / 1e6 } else { per_s };
    let growing = if per_s > 0.0 {
        format!(", after growing by {per_s:.2} per second,")
    } else {
        String::new()
    };
    match (format!("{load:.0}").as_str(), metric) {
        _ if is_rate => format!("{:.1} Mbit/s of {metric}{growing} need", load / 1e6),
        ("1", Metric::Cameras) => format!("1 camera{growing} needs"),
        ("1", Metric::Readers) => format!("1 reader{growing} needs"),
        (load, _) => format!("{load} {metric}{growing} need"),
    }
}

fn down_window(remaining: &Duration, highest: &u32, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    if remaining.is_zero() {
        write!(
            f,
            "{} needed within the scale-down window",
            counted_as(highest, "node was", "nodes were")
        )
    } else {
        write!(
            f,
            "waiting {} s more for the scale-down window",
            remaining.as_secs()
        )
    }
}

fn percent(share: f64) -> f64 {
    (share * 100.0).round()
}

/// A scaling decision and its inputs.
#[derive(Debug, Clone, PartialEq)]
pub struct Decision {
    /// The cluster's node counts and load on which the decision was based.
    pub inputs: Snapshot,
    /// The number of nodes that the current load requires, limited to the policy's range. The
    /// scale-up and scale-down windows and the step limits are not applied to it.
    pub wanted: u32,
    pub rule: Rule,
    pub outcome: Outcome,
    /// The reasons for the decision. The deciding reason comes first.
    pub reasons: Vec<Reason>,
    /// The time until more nodes will be launched, if the load stays the same.
    pub grows_in: Option<Duration>,
}
