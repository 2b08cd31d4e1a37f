//! What the edges tell the node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_drain::Archived;
pub use mtxfleet_leader::Peer;
use mtxfleet_leader::cloud::{CloudAnswer, CloudError};
use mtxfleet_leader::election::LeaseAnswer;
use mtxfleet_leader::lifecycle::{Farewell, HookAnswer};
use mtxfleet_leader::term_check::FencedAnswer;
use mtxfleet_wire::{
    CameraFault, ControlOrder, DrainId, DrainOrder, DrainRefusal, Finding, NodeId, RenewalOrder, Role, SettingsReport,
    StreamName, Terms, WorkerReport,
};

use super::NodeSettings;
use super::cameras::InventoryNews;
use super::effect::BalancerWord;
use super::health::availability::Record;
use super::server::sample::{MachineSample, ServerProblem, ServerSample};
use super::verdict::names::StableNames;

#[derive(Debug)]
pub enum Event {
    /// Time has passed; comes once a second, in a drain ten times.
    Tick,
    /// A look at MediaMTX, or why there was none.
    Server(Result<ServerSample, ServerProblem>),
    Machine(MachineSample),
    /// Problems that the edges see around this node now, all of them.
    Diagnostics(Vec<Finding>),
    /// Where the fleet's stable names lead now, and from where load balancers ask.
    Names(StableNames),
    /// So many answers from this node's recordings are under way.
    RecordingsFetched(u32),
    /// MediaMTX asked for a stream, and was sent to its owner.
    SentToOwner,
    /// The answer to [`super::effect::Effect::Check`].
    Checked(Checked),
    /// All peers as gossip knows them now (this node is not among them).
    Peers(Vec<Peer>),
    /// Redis answers, or does not.
    Registry {
        reachable: bool,
    },
    /// Other nodes that the registry lists as in service, or at least not as out of it.
    Registered(Vec<NodeId>),
    /// The answer to [`super::effect::Effect::Admit`].
    Admission {
        drain: DrainId,
        answer: Admission,
    },
    /// The answer to [`super::effect::Effect::Lease`] of this role with this number.
    LeaseAnswered {
        role: Role,
        number: u64,
        answer: LeaseAnswer,
    },
    /// The answer to [`super::effect::Effect::WriteFenced`] with this number.
    FencedWritten {
        number: Option<u64>,
        answer: FencedAnswer,
    },
    /// The call with this number takes longer than usual, and is under way.
    CloudGoesOn {
        number: u64,
    },
    /// The answer to [`super::effect::Effect::Cloud`] with this number.
    CloudAnswered {
        number: u64,
        answer: Result<CloudAnswer, CloudError>,
    },
    /// Whether this machine is to go, and why: once at the start, where the cloud has hooks, and when it changes.
    Farewell(Option<Farewell>),
    /// Whether somebody has put this machine in standby: once its cloud has said so, and when it changes.
    Standby(bool),
    /// Load balancers that were told `drain` may send newcomers here for so long yet.
    NewcomersSent(Duration),
    /// The answer to [`super::effect::Effect::AnswerHook`] with this number.
    HookAnswered {
        number: u64,
        answer: Result<HookAnswer, CloudError>,
    },
    /// The answer to [`super::effect::Effect::SaveTerms`].
    TermsSaved {
        terms: Terms,
        done: bool,
    },
    /// Another inventory of pulled cameras, or why there is none.
    Inventory(InventoryNews),
    /// The paths of pulled cameras in MediaMTX, after each comparison.
    PathsCompared(PullsReport),
    /// What came of asking a camera, as the inventory had it with this hash: why it delivers nothing, or that it should.
    CameraAsked {
        stream: StreamName,
        hash: String,
        answer: Result<(), CameraFault>,
    },
    /// A load balancer asked for this node's agent-check line and was answered `word`. `who` is the text that its
    /// `agent-send` makes it send.
    BalancerPolled {
        who: String,
        word: BalancerWord,
    },
    /// A worker said something, to whichever node it concerns.
    WorkerReport {
        report: WorkerReport,
        via: Via,
    },
    /// Somebody wants this node drained. The answer goes out as [`super::effect::Effect::Answer`] with the same ticket.
    DrainOrdered {
        ticket: Ticket,
        order: DrainOrder,
    },
    /// Somebody wants the drain cancelled, or the drained node back.
    UndrainOrdered {
        ticket: Ticket,
    },
    /// How far this node's recordings are in the archive.
    Archived(Archived),
    /// Somebody pauses or resumes a role.
    ControlOrdered {
        order: ControlOrder,
        paused: bool,
    },
    /// Somebody wants all machines of a role replaced, or no more of them.
    RenewalOrdered {
        order: RenewalOrder,
    },
    /// Somebody wants this node kept, or no longer.
    ProtectOrdered {
        protected: bool,
    },
    /// Somebody says that the camera, or the load balancer, of this name was removed for good.
    ForgetOrdered {
        stream: StreamName,
    },
    /// What another agent has seen of cameras.
    Learned(Record),
    /// Which of the fleet's settings this node has.
    Settings(SettingsReport),
    /// The configuration was read again, and this is what it says now.
    Reloaded(Box<NodeSettings>),
}

/// How a worker's report came.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Via {
    /// Every agent reads it there.
    Registry,
    /// Only this agent has it.
    Http,
}

/// Ties an HTTP request to its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Ticket(pub u64);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Admission {
    Admitted,
    Refused(DrainRefusal),
    /// Redis did not answer.
    Unreachable(String),
}

/// Paths of pulled cameras as they are in MediaMTX.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PullsReport {
    /// Paths that an agent added.
    pub ours: BTreeSet<StreamName>,
    /// What the inventory said of these when they were added: hashes of all of it, and of all but the login.
    pub hashes: BTreeMap<StreamName, (String, String)>,
    /// Those of them that were not known when the last orders were made, and are not in these: MediaMTX has them from an old file.
    /// They go unless the next orders keep them.
    pub unordered: BTreeSet<StreamName>,
    /// Cameras whose path is there and is not ours.
    pub in_the_way: BTreeSet<StreamName>,
    /// Cameras whose path was refused, with MediaMTX's words.
    pub refused: BTreeMap<StreamName, String>,
}

/// What was seen of RTSP servers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Checked {
    pub own: Option<bool>,
    /// Peers, and whether their RTSP port answered. A peer that could not be reached at all, its agent neither, is not
    /// among them: that says nothing of its server.
    pub peers: Vec<(NodeId, bool)>,
    /// Members that gossip has for dead, and whether their RTSP port answered.
    pub silent: Vec<(NodeId, bool)>,
}
