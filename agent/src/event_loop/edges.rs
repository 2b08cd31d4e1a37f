//! Everything outside: where effects go, and events come from. `command/agent/` starts it.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use futures::stream::{BoxStream, SelectAll};
use mtxfleet_wire::{NodeFacts, Terms};
use tokio::sync::{mpsc, watch};

use crate::config::CameraFields;
use crate::edge::availability_file::AvailabilityFile;
use crate::edge::cloud::CloudHandle;
use crate::edge::diagnostics::Diagnostics;
use crate::edge::forwarder::Forwarder;
use crate::edge::gossip::Gossip;
use crate::edge::http::{EventFeed, HttpRequest, Snapshot};
use crate::edge::inventory;
use crate::edge::load_balancer::{LoadBalancer, Poll};
use crate::edge::mediamtx::{MediaMtx, Pulls, RemovedPaths, Warmer};
use crate::edge::names::Names;
use crate::edge::registry::{RegistryEvent, RegistryHandle};
use crate::edge::resolver::Resolver;
use crate::edge::state_file::StateFile;
use crate::edge::system::MachineSampler;
use crate::edge::webhook::Webhooks;
use crate::node::drain::Saved;
use crate::node::event::{Checked, Event, Peer};
use crate::node::sizing::controls::SavedControls;

/// What goes to the node as it comes, from any number of parts.
pub type Events = SelectAll<BoxStream<'static, Event>>;

pub struct Edges {
    pub fleet: Fleet,
    pub server: Server,
    pub api: Api,
    pub files: Files,
    pub diagnostics: Diagnostics,
    pub snapshot: watch::Sender<Arc<Snapshot>>,
    pub events: Events,
}

/// What faces the rest of the fleet.
pub struct Fleet {
    pub facts: NodeFacts,
    pub gossip: Gossip,
    pub peers: mpsc::Receiver<Vec<Peer>>,
    pub registry: Option<RegistryHandle>,
    pub registry_events: Option<mpsc::Receiver<RegistryEvent>>,
    pub cloud: Option<CloudHandle>,
    /// On distribution nodes.
    pub resolver: Option<Arc<Resolver>>,
    pub balancers: Vec<Arc<dyn LoadBalancer>>,
    pub polls: mpsc::Receiver<Poll>,
    pub names: Names,
}

/// What faces this node's MediaMTX, and its machine.
pub struct Server {
    pub mediamtx: Arc<MediaMtx>,
    pub warmer: Warmer,
    pub removed_paths: RemovedPaths,
    /// On ingestion nodes.
    pub pulls: Option<Pulls>,
    /// Of cameras in the registry.
    pub inventory: inventory::Reading<CameraFields>,
    pub machine: MachineSampler,
    /// `mediamtx.restart_command`; empty where none is configured.
    pub restart_command: Vec<String>,
    pub checked: mpsc::Sender<Checked>,
}

/// What faces people and their programs.
pub struct Api {
    pub requests: mpsc::Receiver<HttpRequest>,
    pub feed: EventFeed,
    pub webhooks: Webhooks,
    /// Answers from this node's recordings that are under way.
    pub recordings_fetched: Arc<AtomicU32>,
    pub forwarder: Forwarder,
}

/// What the node keeps in the state folder.
pub struct Files {
    pub drain: StateFile<Saved>,
    pub terms: StateFile<Terms>,
    pub controls: StateFile<SavedControls>,
    pub availability: AvailabilityFile,
}
