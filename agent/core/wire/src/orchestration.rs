//! What the two orchestrators show of themselves: bodies of `/v1/orchestrators` and `/v1/decisions`, and two gossip keys.
//!
//! | key | said by | holds |
//! |---|---|---|
//! | `decisions` | an orchestrator | [`DecisionsReport`]: the last of its decisions, so that every agent can show them |
//! | `controls` | every agent | a list of [`Control`], one a role: the newest that it has heard of |

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{ImageId, NodeId, Role, UnixMillis};

/// Plans are ordered: by the term of the orchestrator that made them, then by their number in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlanId {
    pub epoch: u64,
    pub number: u64,
}

impl std::fmt::Display for PlanId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.epoch, self.number)
    }
}

/// One role's orchestrator in `GET /v1/orchestrators`, as the agent that answers sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct OrchestratorView {
    pub role: Role,
    /// The node that acts, as far as the agent knows.
    pub leader: Option<NodeId>,
    /// Number of its term.
    pub epoch: Option<u64>,
    /// What the agent that answers is for this role.
    pub standing: StandingView,
    /// Why it is that, in words; may be empty.
    #[serde(default)]
    pub why: String,
    /// Nobody is to decide on this role's size: no node of it has an orchestrator.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub off: bool,
    /// The leader decides and records, and does nothing.
    #[serde(default)]
    pub dry_run: bool,
    /// Set while the role is paused: who paused it and why.
    #[serde(default)]
    pub paused: Option<Control>,
    /// The last order to replace all machines.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewal: Option<Renewal>,
    /// The plan that holds.
    #[serde(default)]
    pub plan: Option<PlanView>,
    /// The last ones, the newest last; `GET /v1/decisions` has more of them at the orchestrator itself.
    #[serde(default)]
    pub decisions: Vec<DecisionView>,
}

/// What an agent is for a role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum StandingView {
    /// Holds the lease: decides, plans, acts.
    Acting,
    /// Redis is away, and this node alone lets the cluster grow.
    GrowOnly,
    /// Could act, and another one does.
    Following,
    /// Is no candidate: of the other role, not in service, or told not to orchestrate.
    Idle,
}

impl StandingView {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Acting => "acting",
            Self::GrowOnly => "grow only",
            Self::Following => "following",
            Self::Idle => "idle",
        }
    }
}

/// What is wanted, as it is shown.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlanView {
    pub id: PlanId,
    /// Nodes that are to serve or to launch.
    pub size: u32,
    pub drains: Vec<PlannedDrain>,
    pub rule: String,
    pub reasons: Vec<String>,
}

/// A node that is to go, and why this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlannedDrain {
    pub node: NodeId,
    pub why: String,
}

/// One decision, or several in a row that were alike: of those, the figures are the last one's.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DecisionView {
    pub role: Role,
    /// The node that decided, in which of its terms, and the number of the decision since its agent started.
    pub by: NodeId,
    pub epoch: Option<u64>,
    pub number: u64,
    /// When it was first and last decided so, and how often.
    pub first: UnixMillis,
    pub last: UnixMillis,
    pub count: u64,
    pub effect: DecisionEffect,
    pub outcome: OutcomeView,
    /// Which part of the policy had the last word: `range`, `load`, `cpu`, `window`, `hold`, `underway`, `schedule`.
    pub rule: String,
    /// What the load asks for now, before windows and steps, within the range.
    pub wanted: u32,
    pub inputs: InputsView,
    /// The one that decided first.
    pub reasons: Vec<String>,
    /// Nodes chosen to be drained, each with its reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub victims: Vec<PlannedDrain>,
}

/// What becomes of a decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum DecisionEffect {
    /// It is carried out.
    Live,
    /// `dry_run`: recorded only.
    DryRun,
    /// The role is paused: recorded only.
    Paused,
    /// Redis is away: only growing is carried out.
    GrowOnly,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case", tag = "is")]
pub enum OutcomeView {
    Nothing,
    /// `cancel` drains end and their nodes serve again; `launch` nodes are new.
    Grow {
        cancel: u32,
        launch: u32,
    },
    Shrink {
        drain: u32,
    },
}

impl OutcomeView {
    /// As metrics and tables call it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Nothing => "nothing",
            Self::Grow { .. } => "grow",
            Self::Shrink { .. } => "shrink",
        }
    }
}

/// The cluster as it was counted for a decision.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct InputsView {
    pub serving: u32,
    pub launching: u32,
    pub draining: u32,
    /// Of those draining, how many the orchestrator could put back into service.
    pub cancellable: u32,
    pub unhealthy: u32,
    pub loads: Vec<MetricView>,
    /// Mean share of all cores in use over the serving nodes; `None` when one of them did not say.
    pub cpu: Option<f64>,
    /// Seconds from a launch to its first reader, as measured; `None` when the configuration's is taken.
    pub lead_seconds: Option<f64>,
}

/// One metric over the whole cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MetricView {
    /// `cameras`, `readers`, `inbound`, `outbound` (bits per second).
    pub metric: String,
    /// The sum of what is known.
    pub known: f64,
    /// Nodes that did not say.
    pub missing: u32,
    /// What one node carries.
    pub per_node: f64,
}

/// Gossip key `decisions`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DecisionsReport {
    pub role: Role,
    pub epoch: Option<u64>,
    #[serde(default)]
    pub dry_run: bool,
    /// The newest last.
    pub decisions: Vec<DecisionView>,
}

/// Whether a role is paused: a register with a version, which every agent keeps and passes on. The highest
/// ([`Control::version`], [`Control::by`]) wins, so it needs no Redis and outlives whoever set it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Control {
    pub role: Role,
    pub paused: bool,
    pub version: u64,
    /// The node whose agent took the order.
    pub by: NodeId,
    #[serde(default)]
    pub why: String,
    pub at: UnixMillis,
    /// Another register, which is passed on with this one and has a version of its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewal: Option<Renewal>,
}

impl Control {
    /// Whether this one is newer than `other`.
    pub fn beats(&self, other: &Self) -> bool {
        (self.version, &self.by) > (other.version, &other.by)
    }
}

/// Body of `POST /v1/pause` and `POST /v1/resume`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ControlOrder {
    pub role: Role,
    /// For the record.
    #[serde(default)]
    pub why: String,
}

/// An order to replace all machines of a role, one after the other.
///
/// It is counted, and no clock asked: a machine keeps the version of the last order that was there when it joined
/// ([`crate::LoadReport::joined_after`]), and goes when that is below [`Renewal::since`]. Where the order names an image, the
/// machines' own count ([`Renewal::old_images`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Renewal {
    pub version: u64,
    /// The version that began it; stopping and going on leave it as it is.
    pub since: u64,
    pub stopped: bool,
    /// Machines of these go, whenever they joined. One that nobody had when it was ordered is newer, whatever was ordered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_images: Option<BTreeSet<ImageId>>,
    /// The node whose agent took the order.
    pub by: NodeId,
    #[serde(default)]
    pub why: String,
    pub at: UnixMillis,
}

impl Renewal {
    /// Whether this one is newer than `other`, or the same as it was before an agent passed it on that knows no images.
    pub fn beats(&self, other: &Self) -> bool {
        let (own, others) = (self.old_images.is_some(), other.old_images.is_some());
        (self.version, &self.by, own) > (other.version, &other.by, others)
    }
}

/// Body of `POST /v1/renew`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RenewalOrder {
    pub role: Role,
    #[serde(default)]
    pub step: RenewalStep,
    /// To begin with: machines that have it stay, and those of others go. An agent that does not know this refuses the order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageId>,
    /// For the record.
    #[serde(default)]
    pub why: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum RenewalStep {
    /// All machines that are there now.
    #[default]
    Begin,
    /// One that drains already goes; no other does.
    Stop,
    /// Those that are left of the order that was stopped.
    Continue,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_that_lost_its_images_on_the_way_gives_way_to_the_whole_one() {
        let order = |version, images: Option<&str>| Renewal {
            version,
            since: 1,
            stopped: false,
            old_images: images.map(|image| BTreeSet::from([ImageId::new(image).expect("valid")])),
            by: NodeId::new("a").expect("valid"),
            why: String::new(),
            at: UnixMillis(1),
        };
        assert!(order(1, Some("ami-1")).beats(&order(1, None)) && !order(1, None).beats(&order(1, Some("ami-1"))));
        assert!(order(2, None).beats(&order(1, Some("ami-1"))));
    }
}
