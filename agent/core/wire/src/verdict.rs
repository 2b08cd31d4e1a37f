//! The verdict on a fleet: what is wrong in it, whom that concerns, what it means, and what helps. `GET /v1/health`.

use serde::{Deserialize, Serialize};

use crate::{NodeId, UnixMillis};

/// How much a problem matters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// As somebody may have wanted it. All is well with these.
    #[default]
    Note,
    /// Nobody lacks anything yet: the next crash, drain or new reader will.
    Warning,
    /// Frames are lost, or readers and cameras find nothing.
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

/// A node, camera, worker or address that has a problem.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Concerned {
    pub name: String,
    /// What is particular to it; may be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub why: String,
}

impl std::fmt::Display for Concerned {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.why.as_str() {
            "" => f.write_str(&self.name),
            why => write!(f, "{} ({why})", self.name),
        }
    }
}

/// One thing that is wrong, with all whom it concerns.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Problem {
    /// Its name, such as `node_dead`: the `problem` label of `mtxfleet_problems`, and its heading among the runbooks.
    pub problem: String,
    pub severity: Severity,
    /// [`Problem::CONCERNED_SAID`] of them at most.
    pub concerns: Vec<Concerned>,
    /// How many more there are.
    #[serde(default, skip_serializing_if = "crate::is_zero")]
    pub more: u32,
    /// One sentence.
    pub means: String,
    /// The command that helps, or shows more.
    pub helps: String,
    /// When the agent that answers found it first, of those whom it concerns now.
    pub since: UnixMillis,
}

impl Problem {
    pub const CONCERNED_SAID: usize = 20;

    /// How many it concerns.
    pub fn count(&self) -> usize {
        self.concerns.len() + self.more as usize
    }
}

/// The body of `GET /v1/health`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HealthView {
    pub schema: u16,
    pub cluster: String,
    /// The agent that answered.
    pub seen_by: NodeId,
    pub at: UnixMillis,
    /// Nothing is wrong; there may be notes.
    pub well: bool,
    /// One sentence: that all is well and what that rests on, or how much is wrong.
    pub summary: String,
    /// The worst first.
    pub problems: Vec<Problem>,
}

impl HealthView {
    /// The worst there is.
    pub fn severity(&self) -> Severity {
        self.problems.iter().map(|problem| problem.severity).max().unwrap_or_default()
    }
}

/// What only the node itself can see of a problem: in its [`crate::LoadReport`], for every agent's verdict.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Finding {
    pub problem: String,
    #[serde(flatten)]
    pub concerned: Concerned,
}

impl Finding {
    /// In one report.
    pub const SAID: usize = 50;
}
