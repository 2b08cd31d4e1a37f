//! Bodies of the HTTP API, `docs/ref/http-api.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    CameraFault, CameraOutcome, CamerasReport, DrainId, DrainReport, LegNotice, LegOutcome, LoadReport, NodeFacts,
    NodeId, PhaseTime, SettingsReport, StreamName, StreamReport, UnixMillis, WorkerRecord,
};

/// A client keeps an idle connection to an agent for so long. The agent closes it after [`CLOSED_AFTER`]: an order that
/// met that would fail, and nobody could say whether it was taken.
pub const KEPT_FOR: Duration = Duration::from_secs(10);
pub const CLOSED_AFTER: Duration = Duration::from_secs(15);
const _: () = assert!(KEPT_FOR.as_secs() < CLOSED_AFTER.as_secs());

/// The five phases of a drain, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    PreNotification,
    LoadBalancer,
    WorkerMigration,
    ViewerDraining,
    Cleanup,
}

impl Phase {
    pub const ALL: [Self; 5] =
        [Self::PreNotification, Self::LoadBalancer, Self::WorkerMigration, Self::ViewerDraining, Self::Cleanup];

    pub const fn name(self) -> &'static str {
        match self {
            Self::PreNotification => "pre-notification",
            Self::LoadBalancer => "load balancer",
            Self::WorkerMigration => "worker migration",
            Self::ViewerDraining => "viewer draining",
            Self::Cleanup => "cleanup",
        }
    }

    /// 1 to 5.
    pub fn number(self) -> u8 {
        self as u8 + 1
    }
}

impl std::fmt::Display for Phase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.name())
    }
}

/// How sure an agent is that another node lives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Liveness {
    Alive,
    /// Silent just now: nothing new is sent there.
    Suspect,
    /// Silent for long: marked `offline`.
    Dead,
}

/// One node in `GET /v1/fleet`; `GET /v1/node` gives the agent's own.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MemberView {
    pub node: NodeId,
    pub liveness: Liveness,
    pub facts: Option<NodeFacts>,
    pub load: Option<LoadReport>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainReport>,
    /// Cameras that it hands over while it stays in service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moves: Option<DrainReport>,
    /// On an ingestion node that pulls cameras.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cameras: Option<CamerasReport>,
    /// Which of the fleet's settings it has; `None` from an agent that knows of none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<SettingsReport>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FleetView {
    pub cluster: String,
    /// The agent that answered.
    pub seen_by: NodeId,
    pub at: UnixMillis,
    pub members: Vec<MemberView>,
}

/// One stream in `GET /v1/streams`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StreamView {
    #[serde(flatten)]
    pub stream: StreamReport,
    pub node: NodeId,
    /// Of a camera that delivers nothing for some time: why, as far as it was asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<CameraFault>,
}

/// `GET /v1/workers`: what workers say of themselves, every 3 s. `GET /v1/worker-records`: the same of those that told this agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct WorkersView {
    pub at: UnixMillis,
    /// By worker and stream. One that was killed stays until its record is forgotten, with an `updated` that grows old.
    pub workers: Vec<WorkerRecord>,
    /// There are more than are shown.
    #[serde(default)]
    pub left_out: usize,
    /// Whoever could say something was heard: no agent is silent, or takes nothing from workers, and Redis can be read.
    #[serde(default)]
    pub whole: bool,
    /// By name and process.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub balancers: Vec<BalancerRecord>,
}

/// Whom `mtxfleet balancer` serves over RTSP itself, as it says every 2 s.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BalancerRecord {
    pub balancer: String,
    /// A balancer has two while one takes over from the other.
    pub process: u32,
    /// By stream.
    pub viewers: BTreeMap<StreamName, u32>,
    /// Those that publish, and are held.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<StreamName>"))]
    pub cameras: BTreeSet<StreamName>,
    /// Whom nodes refuse.
    pub refused: Vec<crate::Refusal>,
    /// By the balancer's clock.
    pub updated: UnixMillis,
}

/// Who comes through balancers to one stream, or to all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Through<'a> {
    /// By balancer.
    pub viewers: BTreeMap<&'a str, u32>,
    pub cameras: BTreeMap<&'a str, u32>,
}

impl<'a> Through<'a> {
    /// Balancers that serve nobody of that stream are left out.
    pub fn of(records: &'a [BalancerRecord], stream: Option<&StreamName>) -> Self {
        let mut through = Self::default();
        for BalancerRecord { balancer, viewers, cameras, .. } in records {
            let (viewers, cameras) = match stream {
                Some(stream) => (viewers.get(stream).copied(), cameras.contains(stream).then_some(1)),
                None => {
                    (Some(viewers.values().fold(0, |sum, count| count.saturating_add(sum))), Some(cameras.len() as u32))
                }
            };
            for (sums, count) in [(&mut through.viewers, viewers), (&mut through.cameras, cameras)] {
                if let Some(count) = count {
                    sums.entry(balancer).and_modify(|sum| *sum = sum.saturating_add(count)).or_insert(count);
                }
            }
        }
        through
    }
}

/// Of one stream.
impl std::fmt::Display for Through<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let cameras = self.cameras.keys().map(|balancer| format!("camera at {balancer}"));
        let viewers = self.viewers.iter().map(|(balancer, count)| format!("{count} watching at {balancer}"));
        f.pad(&cameras.chain(viewers).collect::<Vec<_>>().join(", "))
    }
}

/// Body of `POST /v1/worker-records`: what a program that reaches no Redis says of all streams that it reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ToldRecords {
    pub records: Vec<WorkerRecord>,
    /// From `mtxfleet balancer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balancer: Option<BalancerRecord>,
}

/// Body of `POST /v1/drain`. All fields may be left out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct DrainOrder {
    /// Begin even where the rules refuse: last serving nodes, no Redis.
    pub force: bool,
    /// Its machine stays, drained, until the node is brought back; else an instance of a cloud ends itself. Also where a drain is
    /// under way.
    pub keep: bool,
    /// For the record.
    pub reason: String,
    /// Say what it would do, and do nothing. An agent that does not know this refuses the order.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
    /// The machine is gone after so long: what the drain may take is made to fit, also of one that is under way. An agent that
    /// does not know this refuses the order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub within_seconds: Option<u32>,
    /// For the record, where whoever ordered it looks for its own. An agent that does not know this refuses the order.
    #[serde(skip_serializing_if = "OrderedBy::is_operator")]
    pub ordered_by: OrderedBy,
}

/// Who orders a drain by hand.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum OrderedBy {
    /// `mtxfleet drain`, or a program of the operator's.
    #[default]
    Operator,
    /// `mtxfleet apply`, which brings the node back.
    Apply,
}

impl OrderedBy {
    pub const fn is_operator(&self) -> bool {
        matches!(self, Self::Operator)
    }
}

impl DrainOrder {
    pub fn within(&self) -> Option<Duration> {
        self.within_seconds.map(|seconds| Duration::from_secs(seconds.into()))
    }
}

/// Why a drain was not begun: body of a 409.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "refused", rename_all = "snake_case")]
pub enum DrainRefusal {
    /// `drain` is its id.
    #[error("drain {drain} of this node is under way already")]
    AlreadyDraining { drain: DrainId },
    /// It was drained before.
    #[error("this node is out of service already; `mtxfleet undrain` brings it back")]
    AlreadyOffline,
    /// Too few nodes of this role would be left.
    #[error("only {serving} {role} node(s) would be left, and {minimum} must be; start another first, or use --force")]
    BelowMinimum { role: crate::Role, serving: u32, minimum: u32 },
    /// Redis is away, so two drains at once could not be told apart.
    #[error("Redis is away, so two drains could slip below the minimum together; wait for it, or use --force")]
    NoRegistry,
    /// Only for a drain that a plan ordered, so never over HTTP: a newer term has begun.
    #[error("the plan that wants this drain is of term {epoch}, which is not the latest; the next plan decides")]
    PlanSuperseded { epoch: u64 },
    /// There is nothing to cancel.
    #[error("this node is not in a drain")]
    NotDraining,
    /// It is in cleanup.
    #[error(
        "the drain is in cleanup and cannot be cancelled; `mtxfleet undrain` brings the node back when it has ended"
    )]
    TooLate,
    /// Its cloud ends its instance, or has it in standby.
    #[error("the cloud ends its instance, or has it in standby; out of standby it serves again by itself")]
    InstanceEnds,
}

/// What came of reading a node's configuration again: the answer to `POST /v1/reload`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReloadView {
    pub node: NodeId,
    /// Keys that have changed and are in force now, such as `drain.notice`.
    pub taken: Vec<String>,
    /// Keys that have changed and need a restart of the agent.
    pub needs_restart: Vec<String>,
    /// Keys that have changed, and for which the agent starts anew by itself in a moment.
    #[serde(default)]
    pub starts_anew: Vec<String>,
}

/// Body of `POST /v1/forget`: a camera, or a load balancer, that was removed for good, and is to be missed no more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ForgetOrder {
    pub stream: StreamName,
}

/// The answer to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Forgotten {
    /// The agent that answered.
    pub node: NodeId,
    /// Whether it had anything to forget.
    pub was_known: bool,
}

/// `GET /v1/drain`: the drain under way, live, or the last one.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DrainView {
    pub drain: DrainId,
    pub node: NodeId,
    pub started: UnixMillis,
    /// The phase it is in; `None` when it has ended.
    pub phase: Option<Phase>,
    pub seconds_in_phase: f64,
    /// Seconds until this phase ends whatever it waits for.
    pub seconds_left: f64,
    /// What it waits for, in words.
    pub waiting_for: Vec<String>,
    /// Phases behind it.
    pub phases: Vec<PhaseTime>,
    pub legs: Vec<LegOutcome>,
    /// On an ingestion node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cameras: Vec<CameraOutcome>,
    pub viewers: u32,
    /// Of a drain that was only asked about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outlook: Option<DrainOutlook>,
    /// `Some` when it has ended.
    pub record: Option<crate::DrainRecord>,
}

/// What a drain would do now: the answer to an order with `dry_run`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DrainOutlook {
    /// Workers' connections that move, and where to; those without a candidate wait for their camera's next owner.
    pub legs: Vec<LegNotice>,
    /// RTSP readers that cannot be told, and are cut when the workers have moved.
    pub readers: u32,
    /// Who watches cameras of this ingestion node at nodes that pull them from here: cut once, when these have another owner.
    #[serde(default)]
    pub readers_elsewhere: u32,
    /// They have this long to leave, and are then cut; seconds.
    pub viewer_window: f64,
}

impl DrainView {
    /// Of a drain that is in no phase: it has not begun, or is over.
    pub const fn in_no_phase(drain: DrainId, node: NodeId, started: UnixMillis) -> Self {
        Self {
            drain,
            node,
            started,
            phase: None,
            seconds_in_phase: 0.0,
            seconds_left: 0.0,
            waiting_for: Vec::new(),
            phases: Vec::new(),
            legs: Vec::new(),
            cameras: Vec::new(),
            viewers: 0,
            outlook: None,
            record: None,
        }
    }
}
