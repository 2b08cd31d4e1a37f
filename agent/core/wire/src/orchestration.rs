//! The status of the two orchestrators. This module defines the bodies of `/v1/orchestrators` and
//! `/v1/decisions`, and the values of two gossip keys.
//!
//! | Key | Published by | Value |
//! |---|---|---|
//! | `decisions` | an orchestrator | [`DecisionsReport`]: its latest decisions, so that every agent can show them |
//! | `controls` | every agent | the newest [`Control`] that the agent has received for each role |

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{ImageId, NodeId, Role, UnixMillis};

/// Identifies a scaling plan. Plans are ordered by the election term of the orchestrator that made
/// them, then by their number within that term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlanId {
    /// The election term of the orchestrator that made the plan. The number increases with every
    /// election.
    pub epoch: u64,
    /// The sequence number of the plan within the orchestrator's election term.
    pub number: u64,
}

impl std::fmt::Display for PlanId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.epoch, self.number)
    }
}

/// The orchestrator of one role, as seen by the agent that responds to `GET /v1/orchestrators`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct OrchestratorView {
    /// The role that this applies to.
    pub role: Role,
    /// The node that currently acts as the orchestrator, if the agent knows one.
    pub leader: Option<NodeId>,
    /// The orchestrator's election term. The number increases with every election.
    pub epoch: Option<u64>,
    /// The responding agent's own status in the election of this role's orchestrator.
    pub standing: ElectionStatusView,
    /// A human-readable explanation of the agent's election status (`standing`). It may be empty.
    #[serde(default)]
    pub why: String,
    /// Autoscaling is off for this role, because none of its nodes has the orchestrator enabled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub off: bool,
    /// Whether the orchestrator only records its scaling decisions and does not execute them.
    #[serde(default)]
    pub dry_run: bool,
    /// The operator's pause request, present while autoscaling is paused for the role. It says
    /// which node received the request and why it was made.
    #[serde(default)]
    pub paused: Option<Control>,
    /// The most recent request to replace all machines of this role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewal: Option<Renewal>,
    /// The scaling plan that is in effect.
    #[serde(default)]
    pub plan: Option<PlanView>,
    /// The most recent scaling decisions, oldest first. `GET /v1/decisions` on the orchestrator's
    /// node returns a longer history.
    #[serde(default)]
    pub decisions: Vec<DecisionView>,
}

/// An agent's status in the election of a role's orchestrator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", schemars(rename = "StandingView"))]
pub enum ElectionStatusView {
    /// The agent is the elected orchestrator. It makes scaling decisions and executes them.
    Acting,
    /// Redis is unreachable. This agent is the only one that may add nodes, and it removes none.
    GrowOnly,
    /// The agent could be elected, but another agent is the orchestrator.
    Following,
    /// The agent cannot be elected, because it has the other role, is out of service, or has the
    /// orchestrator disabled.
    Idle,
}

impl ElectionStatusView {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Acting => "acting",
            Self::GrowOnly => "grow only",
            Self::Following => "following",
            Self::Idle => "idle",
        }
    }
}

/// The orchestrator's desired state for a role.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlanView {
    /// The ID of the plan.
    pub id: PlanId,
    /// The desired number of nodes, counting both serving and launching nodes.
    pub size: u32,
    /// The nodes to drain.
    pub drains: Vec<PlannedDrain>,
    /// The policy rule that determined the plan.
    pub rule: String,
    /// Human-readable reasons for the plan.
    pub reasons: Vec<String>,
}

/// A node that the plan drains, and the reason why it was chosen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlannedDrain {
    /// The name of the node.
    pub node: NodeId,
    /// Why the node was chosen.
    pub why: String,
}

/// A scaling decision. Consecutive identical decisions are merged into one entry, which shows the
/// inputs of the latest.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DecisionView {
    /// The role that this applies to.
    pub role: Role,
    /// The node that made the decision.
    pub by: NodeId,
    /// The election term of the orchestrator that made the decision. The number increases with
    /// every election.
    pub epoch: Option<u64>,
    /// The sequence number of the decision, counted since the deciding node's agent started.
    pub number: u64,
    /// When the decision was first made.
    pub first: UnixMillis,
    /// When the decision was last repeated.
    pub last: UnixMillis,
    /// How many times the decision was made.
    pub count: u64,
    /// Whether the decision was executed.
    pub effect: DecisionEffect,
    /// What the orchestrator decided.
    pub outcome: OutcomeView,
    /// The policy rule that determined the outcome: `range`, `load`, `cpu`, `window`, `hold`,
    /// `underway` or `schedule`.
    pub rule: String,
    /// The number of nodes that the current load requires, limited to the policy's range.
    /// Stabilization windows and step limits are not applied.
    pub wanted: u32,
    /// The measurements on which the decision was based.
    pub inputs: InputsView,
    /// The reasons for the decision. The deciding reason comes first.
    pub reasons: Vec<String>,
    /// The nodes chosen to be drained, each with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub victims: Vec<PlannedDrain>,
}

/// Whether a decision is executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum DecisionEffect {
    /// The decision is executed.
    Live,
    /// The decision is only recorded, because `dry_run` is set.
    DryRun,
    /// The decision is only recorded, because the role is paused.
    Paused,
    /// Redis is unreachable, so only decisions that add nodes are executed.
    GrowOnly,
}

/// What an orchestrator decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case", tag = "is")]
pub enum OutcomeView {
    /// Keep the current nodes.
    Nothing,
    /// Add capacity by cancelling `cancel` drains and launching `launch` new nodes.
    Grow { cancel: u32, launch: u32 },
    /// Remove capacity by draining `drain` nodes.
    Shrink { drain: u32 },
}

impl OutcomeView {
    /// Returns the name used in metrics and tables.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Nothing => "nothing",
            Self::Grow { .. } => "grow",
            Self::Shrink { .. } => "shrink",
        }
    }
}

/// The node counts and load measurements on which a decision was based.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct InputsView {
    /// The number of nodes in service.
    pub serving: u32,
    /// The number of nodes that are starting.
    pub launching: u32,
    /// The number of nodes that are draining.
    pub draining: u32,
    /// The number of draining nodes that the orchestrator could return to service.
    pub cancellable: u32,
    /// The number of unhealthy nodes.
    pub unhealthy: u32,
    /// The load, with one entry for each metric.
    pub loads: Vec<MetricView>,
    /// The mean CPU utilization of the serving nodes, as a fraction of all cores. Null if any
    /// serving node did not report it.
    pub cpu: Option<f64>,
    /// The measured time from launching a node to its first reader, in seconds. Null if the
    /// configured value is used instead.
    pub lead_seconds: Option<f64>,
}

/// One load metric, summed over the nodes of a role.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MetricView {
    /// The metric's name: `cameras`, `readers`, `inbound` or `outbound`. The last two are in bits
    /// per second.
    pub metric: String,
    /// The sum of the metric over the nodes that reported it.
    pub known: f64,
    /// The number of nodes that did not report the metric.
    pub missing: u32,
    /// The capacity of one node for this metric.
    pub per_node: f64,
}

/// An orchestrator's recent decisions, published under the gossip key `decisions`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DecisionsReport {
    pub role: Role,
    pub epoch: Option<u64>,
    #[serde(default)]
    pub dry_run: bool,
    /// The decisions, oldest first.
    pub decisions: Vec<DecisionView>,
}

/// Whether autoscaling is paused for a role. Every agent stores and gossips this value, and the
/// copy with the highest (`version`, `by`) pair wins. The value therefore needs no Redis and
/// survives the loss of the node that set it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Control {
    /// The role that this applies to.
    pub role: Role,
    /// Whether autoscaling is paused.
    pub paused: bool,
    /// A counter that increases with every change.
    pub version: u64,
    /// The node whose agent received the request.
    pub by: NodeId,
    /// The reason that the operator gave.
    #[serde(default)]
    pub why: String,
    /// When the request was made.
    pub at: UnixMillis,
    /// The request to replace all machines of the role (a renewal). It is gossiped together with
    /// the pause state, but has its own version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewal: Option<Renewal>,
}

impl Control {
    /// Whether this pause state is newer than `other`, and so replaces it.
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.version, &self.by) > (other.version, &other.by)
    }
}

/// The body of `POST /v1/pause` and `POST /v1/resume`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", schemars(rename = "ControlOrder"))]
pub struct ControlCommand {
    /// The role that this applies to.
    pub role: Role,
    /// A free-text reason, which is stored with the request.
    #[serde(default)]
    pub why: String,
}

/// A request to replace all machines of a role, one at a time (a renewal).
///
/// Renewals use version numbers instead of clocks. Each machine remembers the renewal version that
/// was current when it joined (`joined_after` in its load report), and is replaced if that version
/// is lower than `since`. If the request names an image, machines are selected by their image
/// instead (see `old_images`).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Renewal {
    /// A counter that increases with every change.
    pub version: u64,
    /// The value of `version` when this replacement of the machines was started. Stopping and
    /// continuing the replacement do not change it.
    pub since: u64,
    /// Whether an operator has stopped replacing the machines.
    pub stopped: bool,
    /// Machines with one of these images are replaced, regardless of when they joined. Only images
    /// that were in use at the time of the request are listed. Any other image counts as new, even
    /// if it is not the image that the request named.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_images: Option<BTreeSet<ImageId>>,
    /// Whether machines are replaced even if they hold the only copy of recordings.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
    /// The node whose agent received the request.
    pub by: NodeId,
    /// The reason that the operator gave.
    #[serde(default)]
    pub why: String,
    /// When the request was made.
    pub at: UnixMillis,
}

impl Renewal {
    /// Whether this request to replace machines is newer than `other`.
    ///
    /// For equal versions, the copy with `old_images` or `force` wins, because older agents drop
    /// those fields when they relay the request.
    pub fn supersedes(&self, other: &Self) -> bool {
        let own = (self.old_images.is_some(), self.force);
        let others = (other.old_images.is_some(), other.force);
        (self.version, &self.by, own) > (other.version, &other.by, others)
    }
}

/// The body of `POST /v1/renew`, which controls the rolling replacement of all machines of a role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", schemars(rename = "RenewalOrder"))]
pub struct RenewalCommand {
    /// The role that this applies to.
    pub role: Role,
    /// Whether to start, stop or resume replacing the machines.
    #[serde(default)]
    pub step: RenewalStep,
    /// For the `begin` step: keep the machines that have this image and replace the others. Agents
    /// that do not support this field reject the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<ImageId>,
    /// Replace machines even if their recordings are lost with them. Agents that do not support
    /// this field reject the request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
    /// A free-text reason, which is stored with the request.
    #[serde(default)]
    pub why: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum RenewalStep {
    /// Start replacing all machines that currently exist.
    #[default]
    Begin,
    /// Stop replacing machines. A machine that is already draining is still replaced.
    Stop,
    /// Resume a stopped replacement with the remaining machines.
    Continue,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_with_images_supersedes_a_copy_without_them() {
        let renewal = |version, images: Option<&str>| Renewal {
            force: false,
            version,
            since: 1,
            stopped: false,
            old_images: images.map(|image| BTreeSet::from([ImageId::new(image).expect("valid")])),
            by: NodeId::new("a").expect("valid"),
            why: String::new(),
            at: UnixMillis(1),
        };
        assert!(
            renewal(1, Some("ami-1")).supersedes(&renewal(1, None))
                && !renewal(1, None).supersedes(&renewal(1, Some("ami-1")))
        );
        assert!(renewal(2, None).supersedes(&renewal(1, Some("ami-1"))));
    }
}
