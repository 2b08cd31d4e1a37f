//! The input of the drain state machine. The node builds an [`Observation`] from MediaMTX samples,
//! load balancer polls and gossip.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{
    Bitrate, CameraSource, Candidate, LegId, Mono, NodeId, StreamName, UnixMillis, WorkerId,
};

/// A snapshot of the draining node and of the nodes that can take over.
#[derive(Debug, Clone, Default)]
pub struct Observation {
    pub now: Mono,
    pub wall: UnixMillis,
    /// When the connection lists below were sampled. This is `None` while MediaMTX is not
    /// responding. The lists are then empty, which does not mean that the clients have left.
    pub sampled_at: Option<Mono>,
    pub legs: Vec<ObservedLeg>,
    /// RTSP readers that count as workers but have no leg ID, so they cannot be told to move.
    pub readers: Vec<Reader>,
    pub viewers: Vec<Reader>,
    /// How often each load balancer has polled since it first received the `drain` state.
    pub polls_since_drain: BTreeMap<String, Polls>,
    /// The load balancers that polled before the drain began.
    pub known_pollers: BTreeSet<String>,
    /// When a new session last appeared.
    pub last_new_session: Option<Mono>,
    /// Load balancers may route new connections here until this time, although they have received
    /// the `drain` state.
    pub new_clients_until: Option<Mono>,
    /// The other healthy nodes with the same role, which can take over this node's clients.
    pub candidates: Vec<Successor>,
    /// The upload progress of recordings, if an archive is configured.
    pub archived: Option<Archived>,
    /// The state of this node's cameras and their readers. It is `None` unless this is an ingestion
    /// node.
    pub ingestion: Option<IngestionSide>,
}

impl Observation {
    /// The cameras of an ingestion node. Empty on other nodes.
    pub(crate) fn cameras(&self) -> impl Iterator<Item = &ObservedCamera> {
        self.ingestion.iter().flat_map(|side| &side.cameras)
    }

    /// The IDs of all sessions on this node.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = &String> {
        let legs = self.legs.iter().map(|leg| &leg.session);
        let others = self
            .readers
            .iter()
            .chain(&self.viewers)
            .map(|reader| &reader.session);
        let theirs = self.cameras().flat_map(|it| {
            it.session
                .iter()
                .chain(it.pulls.iter().map(|pull| &pull.session))
        });
        legs.chain(others).chain(theirs)
    }
}

/// The progress of uploading recordings to object storage. The default value means that the upload
/// status has not been checked yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Archived {
    /// When the upload status was checked. The check covers the recordings written up to this time.
    pub sampled_at: Mono,
    /// The number of recordings that have not been uploaded yet.
    pub left: u32,
    /// How long ago the oldest of them was last written.
    pub longest_wait: Duration,
    /// The reason why uploads are failing.
    pub why: Option<String>,
}

/// An ingestion node's view of its cameras and of their readers on other nodes.
#[derive(Debug, Clone, Default)]
pub struct IngestionSide {
    /// The streams that this node receives directly from cameras.
    pub cameras: Vec<ObservedCamera>,
    /// The drain's streams that are in the inventory of pulled cameras.
    pub listed: BTreeSet<StreamName>,
    /// Legs that read this node's cameras through nodes that pull from this node.
    pub legs_elsewhere: Vec<ObservedLeg>,
    /// The worker legs that are connected directly to other ingestion nodes.
    pub legs_at_owners: Vec<ObservedLeg>,
    /// Healthy distribution nodes.
    pub distribution: Vec<Successor>,
    /// For each stream, another healthy ingestion node that also receives and serves it.
    pub owners: BTreeMap<StreamName, Owner>,
    /// The number of workers that are reading this node's recordings or may need them. A worker may
    /// need them if it has lost its connection to one of this node's cameras.
    pub recording_readers: u32,
}

impl IngestionSide {
    pub(crate) fn has(&self, stream: &StreamName) -> bool {
        self.cameras.iter().any(|camera| camera.stream == *stream)
    }
}

/// A stream that this node receives directly from a camera.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedCamera {
    pub stream: StreamName,
    pub source: CameraSource,
    /// Whether the stream can be read on this node. An unreachable pulled camera is listed but not
    /// available.
    pub available: bool,
    /// Whether media has arrived recently. A camera can be connected, and therefore available,
    /// while it sends nothing.
    pub sending: bool,
    /// Whether a balancer has stated that it holds this publishing camera.
    pub is_held: bool,
    /// Whether the source is tied to this machine.
    pub is_pinned: bool,
    /// The session ID, if the camera is a publisher.
    pub session: Option<String>,
    /// The connections of distribution nodes that pull this stream.
    pub pulls: Vec<Pull>,
}

/// A distribution node's connection to this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pull {
    pub session: String,
    pub node: NodeId,
    /// True if the connection belongs to the distribution node's relay. A relay switches to the
    /// next owner automatically, so it should not be disconnected before it has done so.
    pub moves: bool,
}

/// Another ingestion node that has the stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    pub node: NodeId,
    /// `host:port` of its RTSP server.
    pub rtsp: String,
    /// When the owner got the stream, by the owner's clock.
    pub since: UnixMillis,
}

/// A load balancer's polls since the node's state changed to `drain`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Polls {
    pub first: Mono,
    pub count: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedLeg {
    pub leg: LegId,
    pub worker: WorkerId,
    pub stream: StreamName,
    /// The node that the leg is connected to, or `None` for this node.
    pub at: Option<NodeId>,
    /// The MediaMTX session ID. Empty if the leg is on another node.
    pub session: String,
    pub bitrate: Option<Bitrate>,
}

/// A connection that cannot be told to move and can only be disconnected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reader {
    pub session: String,
    pub stream: String,
}

/// A healthy node that can take over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Successor {
    pub node: NodeId,
    /// `host:port` of its RTSP server.
    pub rtsp: String,
    /// The spare outbound bandwidth, or `None` if the node did not report it.
    pub spare: Option<Bitrate>,
    /// The streams that the node already has open.
    pub warm: BTreeSet<StreamName>,
}

impl Successor {
    /// Describes this node as a move target in a drain notice for a worker that reads `stream`.
    pub(crate) fn to_candidate(&self, stream: &StreamName) -> Candidate {
        Candidate {
            node: self.node.clone(),
            rtsp: self.rtsp.clone(),
            warm: self.warm.contains(stream),
        }
    }
}
