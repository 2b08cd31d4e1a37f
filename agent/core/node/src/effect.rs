//! The effects that the node asks the agent to perform. The agent's event loop passes each effect
//! to the adapter that does the I/O.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_leader::OwnReport;
use mtxfleet_leader::cloud::CloudRequest;
use mtxfleet_leader::election::LeaseRequest;
use mtxfleet_leader::lifecycle::HookRequest;
use mtxfleet_wire::{
    DrainId, DrainRefusal, DrainView, FleetEvent, LegRecord, NodeId, NodeRecord, Role, StreamName,
    StreamRecord, Terms, Token, WorkerReport,
};

use super::server::sample::Protocol;
use super::sizing::fenced::FencedWrites;
use crate::inventory::Camera;
use crate::saved::{Saved, SavedControls};

#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Publish this report by gossip.
    Publish(OwnReport),
    /// Write the operator controls to disk, so that they survive an agent restart.
    PersistControls(SavedControls),
    /// Write the permanent nodes to disk.
    PersistRoster(crate::roster::SavedRoster),
    /// Write this node's records to Redis. This includes the records that mark dead peers as
    /// offline, if this node is responsible for them.
    Project(Box<Projection>),
    /// Publish an event to Redis (pub/sub and event log), server-sent events and webhooks.
    Announce(FleetEvent),
    /// Send an event only to this agent's server-sent event clients. The event was derived from
    /// another node's gossip.
    Echo(FleetEvent),
    /// Run the Redis script that admits or refuses a drain.
    Admit {
        drain: DrainId,
        node: NodeId,
        role: Role,
        serving: Vec<NodeId>,
        minimum: u32,
        /// The fencing token of the scaling plan that requested the drain, or `None` if no plan
        /// requested it. Redis refuses the drain if the token is not from the current orchestrator
        /// term.
        plan: Option<Token>,
    },
    /// Release the node's permission to drain (its drain slot) in Redis. Sent when a drain ends.
    ReleaseAdmission { node: NodeId },
    /// Write the drain state to disk, or remove the file if `None`. This must finish before any
    /// later effect is performed, except [`OwnReport::Drain`].
    Persist(Option<Saved>),
    /// Send a lease request to Redis. Always answered by [`super::event::Event::LeaseAnswered`].
    Lease(LeaseRequest),
    /// Write to the registry as the orchestrator. Always answered by
    /// [`super::event::Event::FencedWritten`].
    WriteFenced(FencedWrites),
    /// Call the cloud API. Always answered by [`super::event::Event::CloudAnswered`].
    Cloud(CloudRequest),
    /// Respond to a lifecycle hook of this instance's scaling group. Answered by
    /// [`super::event::Event::HookAnswered`].
    AnswerHook(HookRequest),
    /// Write the orchestrator election's terms to disk. [`super::event::Event::TermsSaved`] reports
    /// whether that succeeded.
    SaveTerms(Terms),
    /// Set the state (such as up, drain or down) that the agent reports from now on when a load
    /// balancer polls it.
    BackendState(BackendState),
    /// Set the other availability zones that have enough capacity of their own. Their load
    /// balancers should send almost no clients to this node (see [`super::publishing`]).
    ServedZones(BTreeSet<String>),
    /// Sets the web players that should change to another node, by the hashes of their names.
    MovePlayers(BTreeSet<u32>),
    /// Update the table of stream owners in the resolver, which tells MediaMTX which ingestion node
    /// to pull a stream from.
    Owners(Vec<(StreamName, StreamOwner)>),
    /// Keep these streams open by reading them locally. The list replaces the previous one.
    KeepWarm(Vec<StreamName>),
    /// Remove the paths of these pulled streams from MediaMTX, because another node owns them now.
    /// The list replaces the previous one, and paths that are no longer on it are restored.
    RemovePaths(Vec<StreamName>),
    /// Apply the last `RemovePaths` list again. MediaMTX still has one of the listed paths, because
    /// MediaMTX restarted or the path was added back.
    CheckRemovedPaths,
    /// Set the pulled cameras. MediaMTX must have exactly these paths in addition to the operator's
    /// own.
    Pull(DesiredPulls),
    /// Apply the last `Pull` effect again, because MediaMTX lacks one of its paths.
    CheckPulls,
    /// Probe a camera whose path has been removed from MediaMTX, to find out why it delivers
    /// nothing. Wait for `after` first, so that MediaMTX has disconnected. Always answered by
    /// [`super::event::Event::CamerasProbed`].
    ProbeCamera {
        camera: Arc<Camera>,
        after: Duration,
    },
    Disconnect {
        protocol: Protocol,
        session: String,
        /// The stream that the session publishes. `None` for readers, and for names that are not
        /// plain paths.
        publishes: Option<StreamName>,
    },
    /// Check whether these RTSP servers respond.
    Check(CheckList),
    /// Run `mediamtx.restart_command`.
    RestartServer,
    /// Write the availability history ([`super::Node::availability_record`]) to disk. This is not
    /// urgent.
    SaveAvailability,
    /// Forward a worker's report to the agent at this URL, which runs the drain that the report is
    /// about.
    ForwardReport {
        http: String,
        /// Whether the target agent accepts the agent-to-agent credential. Older agents require a
        /// worker's credential instead. See [`mtxfleet_wire::NodeFacts::knows_agents`].
        knows_agents: bool,
        report: WorkerReport,
    },
    Answer {
        ticket: Ticket,
        answer: Result<DrainView, DrainRefusal>,
    },
    /// Set how often the event loop ticks and samples MediaMTX.
    SetPace(Pace),
    /// Exit the agent. The drain is complete, and the agent is configured to exit when drained.
    Exit,
}

/// A node that receives a stream directly from its camera.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamOwner {
    pub node: NodeId,
    /// The `host:port` of the node's RTSP server.
    pub rtsp: String,
    /// Whether that RTSP server accepts only TLS.
    pub tls: bool,
    /// The node's RTSPS endpoint, which other nodes use in preference to `rtsp`.
    pub rtsps: Option<mtxfleet_wire::Rtsps>,
    /// Whether the local MediaMTX trusts the certificate of the RTSPS endpoint.
    pub is_trusted: bool,
    /// Whether gossip considers the node dead. Its MediaMTX may still be running.
    pub dead: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// Tick and sample MediaMTX at the configured interval, which is one second by default.
    Normal,
    /// Sample MediaMTX every 200 ms. Used during a drain, when any sample may end a phase.
    Fast,
}

/// The backend state that the agent reports to a load balancer's agent-check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackendState {
    /// In service. Sends `up` with a weight of up to 100 %. It is 0 while this node is full and
    /// another has room.
    Up { weight: u8 },
    /// In service. Sends `ready up`, which makes the load balancer stop treating the node as
    /// draining. It goes to a load balancer that is new or that last received `drain`. See
    /// [`super::publishing::ready_tracker`].
    Ready { weight: u8 },
    /// The node takes no new connections. Sends `drain`.
    Drain,
    /// The node cannot serve, for example because MediaMTX is down or the recording disk is full.
    /// Sends `down`.
    Down,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Projection {
    pub node: NodeRecord,
    /// The streams that this node owns. The same `Arc` is reused until a stream changes.
    pub streams: Arc<[StreamRecord]>,
    /// The worker legs connected to this node.
    pub legs: Vec<LegRecord>,
    /// Records that mark dead peers as `offline`. Only two nodes write these records: the
    /// orchestrator, and the live node with the lowest ID.
    pub offline: Vec<NodeRecord>,
}

/// The complete set of camera paths that the agent wants in MediaMTX.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DesiredPulls {
    /// The cameras that MediaMTX must pull.
    pub pull: Vec<Arc<Camera>>,
    /// Agent-managed paths to leave unchanged, because their inventory entries cannot be read.
    pub keep: BTreeSet<StreamName>,
    /// Cameras whose paths must be absent from MediaMTX while the agent probes them.
    pub probing: BTreeSet<StreamName>,
    /// The cameras of all nodes, under whose names no client may publish. `None` if they are unknown.
    pub reserved: Option<Vec<StreamName>>,
}

impl DesiredPulls {
    /// Returns the cameras that MediaMTX pulls or the agent probes.
    pub(crate) fn tried(&self) -> impl Iterator<Item = &StreamName> {
        self.pull
            .iter()
            .map(|camera| &camera.name)
            .chain(&self.probing)
    }
}

/// The RTSP servers to health-check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckList {
    /// The `host:port` of this node's own RTSP server, if its check is due.
    pub own: Option<String>,
    pub peers: Vec<PeerToCheck>,
    /// Members that gossip considers suspect or dead, with the `host:port` of their RTSP servers.
    pub silent: Vec<(NodeId, String)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerToCheck {
    pub node: NodeId,
    /// The `host:port` of the peer's RTSP server.
    pub rtsp: String,
    /// The `http://host:port` of the peer's agent.
    pub http: String,
}

/// An ID that matches an HTTP API request with the node's answer to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Ticket(pub u64);
