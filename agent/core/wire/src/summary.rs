//! The fleet's health summary, which `GET /v1/health` returns. It lists each problem with the
//! affected subjects, an explanation and a remedy.

use serde::{Deserialize, Serialize};

use crate::{NodeId, UnixMillis};

/// How serious a problem is.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The condition may be intentional. A fleet that has only notes is healthy.
    #[default]
    Note,
    /// No client is affected yet, but the next crash, drain or new reader will cause an outage.
    Warning,
    /// Frames are being lost, or readers or cameras cannot connect.
    Critical,
}

impl Severity {
    pub const ALL: [Self; 3] = [Self::Note, Self::Warning, Self::Critical];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Note => "note",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

impl std::fmt::Display for Severity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// A node, camera, worker or address that a problem affects.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "Concerned"))]
pub struct Subject {
    /// The name of the node, camera or worker, or the address.
    pub name: String,
    /// Details of the problem that are specific to this node, camera, worker or address. It may be
    /// empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub why: String,
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.why.as_str() {
            "" => f.write_str(&self.name),
            why => write!(f, "{} ({why})", self.name),
        }
    }
}

/// One problem and the subjects that it affects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Problem {
    /// The problem's ID, such as `node_dead`. It is also the `problem` label of the
    /// `mtxfleet_problems` metric and the heading in the runbook.
    pub problem: String,
    /// How serious the problem is.
    pub severity: Severity,
    /// The affected nodes, cameras, workers or addresses, up to a limit of 20.
    pub concerns: Vec<Subject>,
    /// The number of affected nodes, cameras, workers or addresses that did not fit into the
    /// `concerns` list.
    #[serde(default, skip_serializing_if = "crate::is_zero")]
    pub more: u32,
    /// A one-sentence explanation of the problem.
    #[serde(rename = "means")]
    pub explanation: String,
    /// A command that fixes the problem or shows more detail.
    #[serde(rename = "helps")]
    pub remedy: String,
    /// When the responding agent first detected the problem for any of the nodes, cameras or other
    /// subjects that it currently affects.
    pub since: UnixMillis,
}

impl Problem {
    pub const MAX_SUBJECTS: usize = 20;

    /// Returns the total number of nodes, cameras and other subjects that the problem affects.
    pub fn count(&self) -> usize {
        self.concerns.len() + self.more as usize
    }
}

/// The response of `GET /v1/health`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HealthView {
    /// The version of this format.
    pub schema: u16,
    /// The name of the fleet.
    pub cluster: String,
    /// The node whose agent sent this response.
    pub seen_by: NodeId,
    /// When this response was created.
    pub at: UnixMillis,
    /// Whether the fleet is healthy. A healthy fleet can still have problems of the lowest
    /// severity, `note`.
    #[serde(rename = "well")]
    pub healthy: bool,
    /// A one-sentence summary. It describes the healthy fleet, or says how many problems there are.
    pub summary: String,
    /// The problems, most severe first.
    pub problems: Vec<Problem>,
}

impl HealthView {
    /// Returns the highest severity of any problem.
    pub fn severity(&self) -> Severity {
        self.problems
            .iter()
            .map(|problem| problem.severity)
            .max()
            .unwrap_or_default()
    }
}

/// A problem that only the reporting node can detect. The node gossips it in its load report, so
/// that every agent can include it in the health summary.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "Finding"))]
pub struct ProblemReport {
    /// The problem's ID.
    pub problem: String,
    #[serde(flatten)]
    pub subject: Subject,
}

impl ProblemReport {
    /// The maximum number of problems in one load report.
    pub const MAX_PER_NODE: usize = 50;
}
