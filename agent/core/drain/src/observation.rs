//! What the machine is shown each time it is asked to go on.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_wire::{Bitrate, CameraSource, Candidate, LegId, Mono, NodeId, StreamName, UnixMillis, WorkerId};

/// One look at the draining node and at those that can take over.
#[derive(Debug, Clone, Default)]
pub struct Observation {
    pub now: Mono,
    pub wall: UnixMillis,
    /// When the lists of connections below were taken; `None` while MediaMTX does not answer, which leaves them empty
    /// and proves nothing.
    pub looked: Option<Mono>,
    pub legs: Vec<ObservedLeg>,
    /// RTSP readers that count as workers, but have no leg id and so cannot be told.
    pub readers: Vec<Reader>,
    pub viewers: Vec<Reader>,
    /// How often each load balancer has asked since it was first answered `drain`.
    pub polls_since_told: BTreeMap<String, Polls>,
    /// Balancers that polled in the time before the drain.
    pub known_pollers: BTreeSet<String>,
    /// When a session that was not there before was last seen.
    pub last_new_session: Option<Mono>,
    /// Until then load balancers that were told `drain` may send newcomers here all the same.
    pub newcomers_until: Option<Mono>,
    /// Healthy nodes of this role.
    pub candidates: Vec<Successor>,
    /// Where recordings are to be kept: how many are here only.
    pub archived: Option<Archived>,
    /// What only an ingestion node has.
    pub ingestion: Option<IngestionSide>,
}

impl Observation {
    /// Of an ingestion node; none elsewhere.
    pub(crate) fn cameras(&self) -> impl Iterator<Item = &ObservedCamera> {
        self.ingestion.iter().flat_map(|side| &side.cameras)
    }

    /// Of all who are connected here.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = &String> {
        let legs = self.legs.iter().map(|leg| &leg.session);
        let others = self.readers.iter().chain(&self.viewers).map(|reader| &reader.session);
        let theirs = self.cameras().flat_map(|it| it.session.iter().chain(it.pulls.iter().map(|pull| &pull.session)));
        legs.chain(others).chain(theirs)
    }
}

/// How far recordings are in object storage. By default: nobody has looked.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Archived {
    /// What was recorded by then counts.
    pub looked: Mono,
    /// Not there yet.
    pub left: u32,
    /// Why the storage does not take them.
    pub why: Option<String>,
}

/// What an ingestion node sees of its cameras, and of those that read them elsewhere.
#[derive(Debug, Clone, Default)]
pub struct IngestionSide {
    /// Streams that this node has from their cameras.
    pub cameras: Vec<ObservedCamera>,
    /// Legs that read these at nodes which pull them from here.
    pub legs_elsewhere: Vec<ObservedLeg>,
    /// Legs at other ingestion nodes.
    pub legs_at_owners: Vec<ObservedLeg>,
    /// Healthy distribution nodes.
    pub distribution: Vec<Successor>,
    /// Healthy ingestion nodes that have a camera's stream too, and deliver it.
    pub owners: BTreeMap<StreamName, Owner>,
    /// Workers that still read this node's recordings, or read its cameras and are away: they may want to.
    pub recording_readers: u32,
}

impl IngestionSide {
    pub(crate) fn has(&self, stream: &StreamName) -> bool {
        self.cameras.iter().any(|camera| camera.stream == *stream)
    }
}

/// A stream that this node has from its camera.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedCamera {
    pub stream: StreamName,
    pub source: CameraSource,
    /// A reader gets it here. A pulled camera that cannot be reached is listed and not available.
    pub available: bool,
    /// The session of a camera that publishes.
    pub session: Option<String>,
    /// Connections of distribution nodes.
    pub pulls: Vec<Pull>,
}

/// A distribution node's connection to this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pull {
    pub session: String,
    pub node: NodeId,
    /// It is a leg of that node's relay, which goes to the next owner by itself, and is not to be cut before.
    pub moves: bool,
}

/// Another ingestion node that has the stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    pub node: NodeId,
    /// `host:port` of its RTSP server.
    pub rtsp: String,
    /// Since when, by its clock.
    pub since: UnixMillis,
}

/// A load balancer's polls since the word `drain` was there for it.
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
    /// The node that it reads at; `None`: this one.
    pub at: Option<NodeId>,
    /// MediaMTX's id of its session; empty where it reads elsewhere.
    pub session: String,
    pub bitrate: Option<Bitrate>,
}

/// A connection that can only be ended.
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
    /// Outbound bits per second it can take on; `None` when it did not say.
    pub spare: Option<Bitrate>,
    /// Streams that it has open.
    pub warm: BTreeSet<StreamName>,
}

impl Successor {
    /// As a worker of this stream is told of it.
    pub(crate) fn told(&self, stream: &StreamName) -> Candidate {
        Candidate { node: self.node.clone(), rtsp: self.rtsp.clone(), warm: self.warm.contains(stream) }
    }
}
