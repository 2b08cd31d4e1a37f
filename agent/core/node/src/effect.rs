//! What the node wants done.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_leader::OwnReport;
use mtxfleet_leader::cloud::CloudAsk;
use mtxfleet_leader::election::LeaseOrder;
use mtxfleet_leader::lifecycle::HookAsk;
use mtxfleet_wire::{
    DrainId, DrainRefusal, DrainView, FleetEvent, LegRecord, NodeId, NodeRecord, Role, StreamName, StreamRecord, Terms,
    Token, WorkerReport,
};

use super::drain::Saved;
use super::event::Ticket;
use super::server::sample::Protocol;
use super::sizing::controls::SavedControls;
use super::sizing::fenced::FencedWrites;
use crate::inventory::Camera;

#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// By gossip.
    Publish(OwnReport),
    /// Write this to disk, so that it outlives the agent.
    PersistControls(SavedControls),
    /// Redis: this node's whole projection, and records of dead peers it speaks for.
    Project(Box<Projection>),
    /// Redis pub/sub and event log, SSE, webhook.
    Announce(FleetEvent),
    /// SSE of this agent only: an event that another node announced by gossip.
    Echo(FleetEvent),
    /// Run the admission script.
    Admit {
        drain: DrainId,
        node: NodeId,
        role: Role,
        serving: Vec<NodeId>,
        minimum: u32,
        /// The plan that wants it carries this token: refused when Redis knows of another term. `None`: an operator does.
        plan: Option<Token>,
    },
    /// Free the place that the admission script gave, at the end of a drain.
    ReleaseAdmission {
        node: NodeId,
    },
    /// Write this to disk (`None`: remove the file) before anything after it in the list is done, but for
    /// [`OwnReport::Drain`].
    Persist(Option<Saved>),
    /// Ask Redis for a lease; [`super::event::Event::LeaseAnswered`] is the answer, always.
    Lease(LeaseOrder),
    /// Write to the registry as an orchestrator; [`super::event::Event::FencedWritten`] is the answer, always.
    WriteFenced(FencedWrites),
    /// Call the cloud; [`super::event::Event::CloudAnswered`] is the answer, always.
    Cloud(CloudAsk),
    /// Tell the group that launches or ends this machine; [`super::event::Event::HookAnswered`] is the answer.
    AnswerHook(HookAsk),
    /// Write the terms to disk; [`super::event::Event::TermsSaved`] says whether they are there.
    SaveTerms(Terms),
    /// What the agent-check answers from now on.
    BalancerWord(BalancerWord),
    /// Zones whose load balancers are to send next to nobody here ([`super::publishing`]).
    ServedZones(BTreeSet<String>),
    /// Owners of all streams, for the resolver.
    Owners(Vec<(StreamName, StreamOwner)>),
    /// Streams that this node keeps open by reading them itself, the whole list each time.
    KeepWarm(Vec<StreamName>),
    /// Pulled streams whose paths MediaMTX must not have, since another node has them now; the whole list each time.
    /// What is not in it any more is put back as it was.
    RemovePaths(Vec<StreamName>),
    /// MediaMTX was seen with a path of that list a while after it was given: it was restarted, or somebody added it.
    CheckRemovedPaths,
    /// Pulled cameras, the whole list each time: MediaMTX is to have exactly these paths beside the operator's own.
    Pull(PullOrders),
    /// MediaMTX was seen without a path that it should have.
    CheckPulls,
    /// Ask this camera, of which MediaMTX has no path now, why it delivers nothing; [`super::event::Event::CameraAsked`] is
    /// the answer, always. `after`: until MediaMTX has hung up on it.
    AskCamera {
        camera: Arc<Camera>,
        after: Duration,
    },
    Disconnect {
        protocol: Protocol,
        session: String,
        /// What it publishes, if it does, where that is a plain path.
        publishes: Option<StreamName>,
    },
    /// Look whether these answer.
    Check(CheckList),
    /// Run `mediamtx.restart_command`.
    RestartServer,
    /// Write [`super::Node::availability_record`] to disk, when it suits.
    KeepAvailability,
    /// Pass a worker's report on to the agent at this URL, whose drain it is about.
    ForwardReport {
        http: String,
        /// [`mtxfleet_wire::NodeFacts::knows_agents`] of that agent.
        knows_agents: bool,
        report: WorkerReport,
    },
    Answer {
        ticket: Ticket,
        answer: Result<DrainView, DrainRefusal>,
    },
    /// How often the event loop ticks and looks at MediaMTX from now on.
    SetPace(Pace),
    /// The drain is over and the configuration says that the agent ends then.
    Exit,
}

/// A node that has a stream from its camera.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamOwner {
    pub node: NodeId,
    /// `host:port` of its RTSP server.
    pub rtsp: String,
    /// That speaks through TLS only.
    pub tls: bool,
    /// Where the fleet reads from it instead.
    pub rtsps: Option<mtxfleet_wire::Rtsps>,
    /// This node's MediaMTX trusts the certificate there.
    pub is_trusted: bool,
    /// The node is dead. It may be that only its agent is.
    pub dead: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// In service: a look at MediaMTX and a tick as often as configured, every second.
    Calm,
    /// In a drain, where each look may end a phase: every 200 ms.
    Brisk,
}

/// What the agent says to a load balancer's agent-check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BalancerWord {
    /// In service: `up` with a weight of 1 to 100 %. (100 % on hashed backends.)
    Up { weight: u8 },
    /// The same for one that heard `drain` last, or is new: `ready up`, which ends a drain. See [`super::publishing::ready_heard`].
    Ready { weight: u8 },
    /// Nothing new: `drain`.
    Drain,
    /// MediaMTX is away, or its recordings have no room: `down`.
    Down,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Projection {
    pub node: NodeRecord,
    /// Streams owned here; the same list for as long as none changes.
    pub streams: Arc<[StreamRecord]>,
    /// Legs connected here.
    pub legs: Vec<LegRecord>,
    /// Peers found dead, whose records this node (the first live one in order) marks `offline`.
    pub offline: Vec<NodeRecord>,
}

/// Paths of pulled cameras as they are to be in MediaMTX, all of them.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PullOrders {
    /// Cameras whose path MediaMTX has to have.
    pub pull: Vec<Arc<Camera>>,
    /// Paths of ours that stay as they are: the inventory cannot be read, so nobody knows better.
    pub keep: BTreeSet<StreamName>,
    /// Cameras of this node whose paths MediaMTX must not have for now, since the agent asks them in its place.
    pub asked: BTreeSet<StreamName>,
}

impl PullOrders {
    /// Cameras that MediaMTX tries, or the agent in its place.
    pub(crate) fn tried(&self) -> impl Iterator<Item = &StreamName> {
        self.pull.iter().map(|camera| &camera.name).chain(&self.asked)
    }
}

/// RTSP servers to look at.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckList {
    /// `host:port` of this node's own RTSP server, when it is its turn.
    pub own: Option<String>,
    pub peers: Vec<PeerToCheck>,
    /// Members that gossip has for dead, and `host:port` of their RTSP servers.
    pub silent: Vec<(NodeId, String)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerToCheck {
    pub node: NodeId,
    /// `host:port` of its RTSP server.
    pub rtsp: String,
    /// `http://host:port` of its agent.
    pub http: String,
}
