//! The events that adapters deliver to the node. They are the node's only input: samples, gossip,
//! answers to effects, API requests and the passing of time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_drain::Archived;
pub use mtxfleet_leader::Peer;
use mtxfleet_leader::cloud::{CloudError, CloudResponse};
use mtxfleet_leader::election::LeaseResponse;
use mtxfleet_leader::lifecycle::{HookResponse, TerminationNotice};
use mtxfleet_leader::term_check::FencedResponse;
use mtxfleet_wire::{
    CameraFault, ControlCommand, DrainCommand, DrainId, DrainRefusal, NodeId, ProblemReport,
    RenewalCommand, Role, SettingsReport, StreamName, Terms, WorkerReport,
};

use super::NodeSettings;
use super::effect::BackendState;
use super::health::availability::Record;
use super::server::sample::{MachineSample, ServerProblem, ServerSample};
use crate::effect::Ticket;
use crate::inventory::InventoryUpdate;
use crate::stable_names::StableNames;

#[derive(Debug)]
pub enum Event {
    /// Time has passed. Sent once per second, or ten times per second during a drain.
    Tick,
    /// A sample of MediaMTX's state, or the reason why sampling failed.
    Server(Result<ServerSample, ServerProblem>),
    Machine(MachineSample),
    /// The recordings on this node's disk, or `None` if they cannot be read.
    Stored(Option<crate::server::sample::Stored>),
    /// The complete list of problems that the adapters currently detect on this node.
    Diagnostics(Vec<ProblemReport>),
    /// The addresses that the fleet's DNS names resolve to, and the addresses that load balancers
    /// poll from.
    Names(StableNames),
    /// The number of downloads of this node's recordings that are in progress.
    RecordingsFetched(u32),
    /// MediaMTX asked the agent where to pull a stream from, and the agent directed it to the
    /// stream's owner.
    SentToOwner,
    /// The results of the RTSP health checks that [`super::effect::Effect::Check`] requested.
    Checked(Checked),
    /// The current gossip state of all other nodes.
    Peers(Vec<Peer>),
    /// Whether Redis is reachable.
    Registry {
        reachable: bool,
    },
    /// The other nodes that the registry does not list as out of service.
    Registered(Vec<NodeId>),
    /// Whether Redis admitted the drain. This answers [`super::effect::Effect::Admit`].
    Admission {
        drain: DrainId,
        answer: Admission,
    },
    /// The result of the [`super::effect::Effect::Lease`] request with this role and number.
    LeaseAnswered {
        role: Role,
        number: u64,
        answer: LeaseResponse,
    },
    /// The result of the [`super::effect::Effect::WriteFenced`] request with this number.
    FencedWritten {
        number: Option<u64>,
        answer: FencedResponse,
    },
    /// The cloud call with this number is taking longer than usual but is still in progress.
    CloudCallPending {
        number: u64,
    },
    /// The result of the [`super::effect::Effect::Cloud`] call with this number.
    CloudAnswered {
        number: u64,
        answer: Result<CloudResponse, CloudError>,
    },
    /// The cloud's termination notice for this instance, if there is one. Sent on every change, and
    /// once at startup if the cloud has lifecycle hooks.
    TerminationNotice(Option<TerminationNotice>),
    /// Whether this instance is in standby. Sent when the cloud first reports it and on every
    /// change.
    Standby(bool),
    /// The agent must exit within this time, and is to drain the node first.
    ShutdownRequested(std::time::Duration),
    /// Load balancers that have received `drain` may keep sending new clients here for this long.
    NewClientsExpected(Duration),
    /// The result of the [`super::effect::Effect::AnswerHook`] call with this number.
    HookAnswered {
        number: u64,
        answer: Result<HookResponse, CloudError>,
    },
    /// Whether the orchestrator election's terms were written to disk. This answers
    /// [`super::effect::Effect::SaveTerms`].
    TermsSaved {
        terms: Terms,
        done: bool,
    },
    /// A new camera inventory, or the reason why it could not be loaded.
    Inventory(InventoryUpdate),
    /// The camera paths that MediaMTX has. Sent after each comparison with the desired paths.
    PathsCompared(PullsReport),
    /// The results of camera probes. They are batched, because each event makes the node reconsider
    /// every camera.
    CamerasProbed(Vec<ProbeResult>),
    /// A load balancer polled this agent for the node's state and received `state`. `poller` is the
    /// name that the load balancer sent (HAProxy's `agent-send`).
    BalancerPolled {
        poller: String,
        state: BackendState,
    },
    /// `mtxfleet balancer` sent its own state with a poll.
    BalancerReported {
        poller: String,
        state: mtxfleet_wire::BalancerState,
    },
    /// `mtxfleet balancer` named the publishing cameras that it moves itself.
    CamerasHeld {
        poller: String,
        cameras: BTreeSet<StreamName>,
    },
    /// A worker's progress report, which may concern any node's drain.
    WorkerReport {
        report: WorkerReport,
        via: Via,
    },
    /// An API request to drain this node. The node replies with [`super::effect::Effect::Answer`],
    /// which carries the same `ticket` to identify the request.
    DrainRequested {
        ticket: Ticket,
        order: DrainCommand,
    },
    /// An API request to cancel the drain, or to return the drained node to service.
    UndrainRequested {
        ticket: Ticket,
    },
    /// The progress of uploading this node's recordings to the archive.
    Archived(Archived),
    /// An API request to pause or resume autoscaling for a role.
    ControlRequested {
        order: ControlCommand,
        paused: bool,
    },
    /// An API request to start, stop or continue replacing all instances of a role.
    RenewalRequested {
        order: RenewalCommand,
    },
    /// An API request to protect this node from automatic drains, or to remove the protection.
    ProtectRequested {
        protected: bool,
    },
    /// An API request to stop reporting a decommissioned camera or load balancer as missing.
    ForgetRequested {
        stream: StreamName,
    },
    /// Another agent's availability history, from which this node learns which cameras exist and
    /// when they are usually up.
    PeerAvailability(Record),
    /// The version of the fleet settings that this node has.
    Settings(SettingsReport),
    /// The configuration was reloaded, with these settings as the result.
    Reloaded(Box<NodeSettings>),
}

/// The channel through which a worker's report arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Via {
    /// Through Redis, so every agent receives the report.
    Registry,
    /// Over HTTP, so only this agent has the report.
    Http,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Admission {
    Admitted,
    Refused(DrainRefusal),
    /// Redis did not respond.
    Unreachable(String),
}

/// The camera paths that MediaMTX currently has.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PullsReport {
    /// The paths that an agent added.
    pub ours: BTreeSet<StreamName>,
    /// Two hashes of the inventory entry that each path was added from: one of the whole entry, and
    /// one without the credentials.
    pub hashes: BTreeMap<StreamName, (String, String)>,
    /// Agent-managed paths that MediaMTX restored from an old configuration file, and that the last
    /// `DesiredPulls` did not list. They are removed unless the next `DesiredPulls` includes them.
    pub unordered: BTreeSet<StreamName>,
    /// Cameras that cannot be pulled because the operator has a path with the same name.
    pub conflicting: BTreeSet<StreamName>,
    /// Cameras whose path MediaMTX rejected, with its error message.
    pub refused: BTreeMap<StreamName, String>,
}

/// The results of RTSP health checks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Checked {
    pub own: Option<bool>,
    /// Whether each peer's RTSP port responded. A peer is omitted if its agent is unreachable too,
    /// because the failed check then reveals nothing about its MediaMTX.
    pub peers: Vec<(NodeId, bool)>,
    /// Whether the RTSP port of each suspect or dead member responded.
    pub silent: Vec<(NodeId, bool)>,
}

/// The result of probing one camera.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeResult {
    pub stream: StreamName,
    /// The hash of the camera's inventory entry at the time of the probe.
    pub hash: String,
    pub answer: Result<(), CameraFault>,
}
