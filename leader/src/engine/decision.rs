//! What was decided, by which rule, and why: also when the outcome is "nothing".

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Metric, Outcome, Snapshot};

/// Which part of the policy had the last word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rule {
    /// The least and the most nodes of the policy.
    Range,
    /// What the load asks for, against what a node carries.
    Load,
    /// CPU has a rule of its own.
    Cpu,
    /// A window has not agreed yet.
    Window,
    /// Figures are missing: nothing shrinks.
    Hold,
    /// The calendar lets nothing shrink.
    Schedule,
    /// Nodes that launch or drain have to arrive first.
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

/// One line of the answer to "why?", or to "why not?".
// No error: `thiserror` is here for `Display`, so that the words stand beside their variant.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case", tag = "is")]
pub enum Reason {
    /// The metric that asks for the most nodes.
    #[error("{load:.0} {metric}{} ask for {nodes} node(s)", growing(*.growth_per_s))]
    LoadWants { metric: Metric, load: f64, growth_per_s: f64, nodes: u32 },
    #[error("fewer than the least, {min}")]
    BelowMin { min: u32 },
    #[error("at the least, {min}")]
    AtMin { min: u32 },
    #[error("at the most, {max}, where {wanted} are wanted: raise max")]
    AtMax { max: u32, wanted: u32 },
    /// More is wanted, and not for long enough yet.
    #[error("more must be wanted for {} s yet", .remaining.as_secs_f64().ceil())]
    UpWindow { remaining: Duration },
    /// Less is wanted, and some moment of the window wanted more, or was not seen.
    #[error(fmt = down_window)]
    DownWindow { remaining: Duration, highest: u32 },
    #[error("{step} of {wanted} at once, by the step set")]
    StepLimited { wanted: u32, step: u32 },
    /// The load asks for the size there is.
    #[error("{nodes} are wanted and there")]
    InBand { nodes: u32 },
    #[error("{nodes} node(s) do not say their {metric}: nothing shrinks")]
    Missing { metric: Metric, nodes: u32 },
    #[error("a node does not say its CPU: nothing shrinks")]
    CpuMissing,
    #[error("CPU at {} %, above {} %: a fifth more", percent(*.cpu), percent(*.limit))]
    CpuHigh { cpu: f64, limit: f64 },
    /// The nodes that stay would be above the limit after taking the load.
    #[error("CPU of the nodes that stay would be {} %, limit {} %", percent(*.cpu), percent(*.limit))]
    CpuAfterShrink { cpu: f64, limit: f64 },
    #[error("{nodes} node(s) are launching")]
    Launching { nodes: u32 },
    /// Ill or silent for a moment only.
    #[error("{nodes} node(s) may be back in a moment, or dead: nothing shrinks")]
    Doubted { nodes: u32 },
    #[error("{nodes} node(s) are draining")]
    Draining { nodes: u32 },
    /// Load came back: a drain is cancelled before anything is launched.
    #[error("{nodes} drain(s) cancelled, since the load came back")]
    DrainCancelled { nodes: u32 },
    /// What the calendar says now.
    #[error("by schedule {}: {min} to {max} nodes, {spare} spare", .names.join(", "))]
    Schedules { names: Vec<String>, min: u32, max: u32, spare: f64 },
    /// Wanted beside what the load asks for.
    #[error("{nodes} more is kept spare")]
    Spare { nodes: f64 },
    /// Less is wanted, and a schedule keeps what is there.
    #[error("schedule {schedule} lets nothing shrink")]
    InhibitedBy { schedule: String },
    /// Every node that could go is protected or carries out something else.
    #[error("no node may go: each is protected, or kept by the cloud")]
    NoVictim,
    /// An orchestrator of a later version says something that this one does not know. Its plan holds all the same.
    #[serde(other)]
    #[error("a reason that this version does not know")]
    Unknown,
}

fn growing(per_s: f64) -> String {
    if per_s > 0.0 { format!(", growing by {per_s:.2} a second,") } else { String::new() }
}

fn down_window(remaining: &Duration, highest: &u32, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    if remaining.is_zero() {
        write!(f, "within the window down, {highest} were wanted")
    } else {
        write!(f, "the window down lasts {} s yet", remaining.as_secs())
    }
}

fn percent(share: f64) -> f64 {
    (share * 100.0).round()
}

/// A decision with all that it was made from.
#[derive(Debug, Clone, PartialEq)]
pub struct Decision {
    /// What was seen.
    pub inputs: Snapshot,
    /// What the load asks for now, before windows and steps, within the range.
    pub wanted: u32,
    pub rule: Rule,
    pub outcome: Outcome,
    /// The one that decided first.
    pub reasons: Vec<Reason>,
    /// More will be launched after so long, if the load stays as it is.
    pub agrees_in: Option<Duration>,
}
