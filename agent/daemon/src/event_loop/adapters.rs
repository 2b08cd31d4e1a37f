//! The handles through which the event loop receives events and performs effects. `command/agent/`
//! starts the adapters behind them.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use futures::stream::{BoxStream, SelectAll};
use mtxfleet_agent_check::Poll;
use mtxfleet_api::{EventFeed, HttpRequest, Snapshot};
use mtxfleet_cloud::CloudHandle;
use mtxfleet_config::CameraFields;
use mtxfleet_gossip::Gossip;
use mtxfleet_mediamtx::{MediaMtx, Pulls, RemovedPaths, Warmer};
use mtxfleet_node::event::{Checked, Event, Peer};
use mtxfleet_node::load_balancer::LoadBalancer;
use mtxfleet_node::roster::SavedRoster;
use mtxfleet_node::saved::{Saved, SavedControls};
use mtxfleet_registry::{RegistryEvent, RegistryHandle};
use mtxfleet_resolver::Resolver;
use mtxfleet_state_dir::availability_file::AvailabilityFile;
use mtxfleet_state_dir::state_file::StateFile;
use mtxfleet_wire::{NodeFacts, Terms};
use tokio::sync::{mpsc, watch};

use crate::adapter::diagnostics::Diagnostics;
use crate::adapter::forwarder::Forwarder;
use crate::adapter::inventory;
use crate::adapter::stable_names::NameMonitor;
use crate::adapter::system::MachineSampler;
use crate::adapter::webhook::Webhooks;

/// The merged stream of events that components send directly to the node.
pub type Events = SelectAll<BoxStream<'static, Event>>;

pub struct Adapters {
    pub fleet: Fleet,
    pub server: Server,
    pub api: Api,
    pub files: Files,
    pub diagnostics: Diagnostics,
    pub snapshot: watch::Sender<Arc<Snapshot>>,
    pub events: Events,
}

/// The adapters that communicate with the rest of the fleet.
pub struct Fleet {
    pub facts: NodeFacts,
    pub gossip: Gossip,
    pub peers: mpsc::Receiver<Vec<Peer>>,
    pub registry: Option<RegistryHandle>,
    pub registry_events: Option<mpsc::Receiver<RegistryEvent>>,
    pub cloud: Option<CloudHandle>,
    /// The resolver, which tells MediaMTX where to pull each stream from. Only distribution nodes
    /// have one.
    pub resolver: Option<Arc<Resolver>>,
    pub balancers: Vec<Arc<dyn LoadBalancer>>,
    pub polls: mpsc::Receiver<Poll>,
    pub names: NameMonitor,
}

/// The adapters for this node's MediaMTX and machine.
pub struct Server {
    pub mediamtx: Arc<MediaMtx>,
    pub warmer: Warmer,
    pub removed_paths: RemovedPaths,
    /// The task that manages MediaMTX's paths for pulled cameras. Only ingestion nodes have one.
    pub pulls: Option<Pulls>,
    /// Parses the camera inventory when it is stored in Redis.
    pub inventory: inventory::InventoryReader<CameraFields>,
    pub machine: MachineSampler,
    /// The value of `mediamtx.restart_command`, which is empty if unset.
    pub restart_command: Vec<String>,
    pub checked: mpsc::Sender<Checked>,
}

/// The adapters that serve operators and client programs.
pub struct Api {
    pub requests: mpsc::Receiver<HttpRequest>,
    pub feed: EventFeed,
    pub webhooks: Webhooks,
    /// The number of responses from this node's recordings that are in progress.
    pub recordings_fetched: Arc<AtomicU32>,
    pub forwarder: Forwarder,
    pub archive: Option<mtxfleet_archive::Archive>,
}

/// The files in which the node persists its state.
pub struct Files {
    pub drain: StateFile<Saved>,
    pub terms: StateFile<Terms>,
    pub controls: StateFile<SavedControls>,
    pub roster: StateFile<SavedRoster>,
    pub availability: AvailabilityFile,
}
