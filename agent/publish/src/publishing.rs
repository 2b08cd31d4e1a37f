//! The outside: settings, connections, and what is held.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mtxfleet_connection::node::Way;
use mtxfleet_connection::{Call, Logins, Socket, Successor};
use mtxfleet_wire::{Mono, NodeId};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::plan::Plan;
use crate::ring::KEPT_FOR;
use crate::{choice, greeting, held};

/// An ingestion node.
#[derive(Debug, Clone, PartialEq)]
pub struct Node {
    pub id: NodeId,
    pub rtsp: SocketAddr,
    pub way: Way,
    /// Its share of new cameras, above 0.
    pub weight: f64,
    /// It takes new cameras.
    pub is_open: bool,
    /// It was heard lately.
    pub is_alive: bool,
}

#[derive(Debug, Clone)]
pub struct PublishSettings {
    pub nodes: watch::Receiver<Arc<Vec<Node>>>,
    /// Nodes are told the client's address by the PROXY protocol, version 2.
    pub send_proxy: bool,
    pub successor: Successor,
    pub logins: Logins,
}

/// A camera that is held.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Camera {
    pub path: String,
    pub client: SocketAddr,
    /// Where it is published; the newest is last.
    pub nodes: Vec<NodeId>,
}

/// What is held now, and sums since the start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    pub cameras: Vec<Camera>,
    /// Cameras that changed nodes.
    pub moved: u64,
    /// Those among them whose node had failed.
    pub rescued: u64,
    /// Cameras that could not be held, and were passed on to one node.
    pub passed_on: u64,
    /// Cameras beyond the connections that the balancer allows.
    pub refused: u64,
    /// Bytes that no node got in time.
    pub lost_bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Sums {
    pub moved: AtomicU64,
    pub rescued: AtomicU64,
    pub passed_on: AtomicU64,
    pub refused: AtomicU64,
    pub lost_bytes: AtomicU64,
}

/// All connections to the ingestion ports of one balancer.
#[derive(Debug)]
pub struct Publishing {
    pub(crate) settings: PublishSettings,
    pub(crate) sums: Sums,
    pub(crate) began: Instant,
    held: Mutex<HeldCameras>,
}

#[derive(Debug, Default)]
struct HeldCameras {
    next: u64,
    cameras: BTreeMap<u64, (Camera, CancellationToken)>,
    /// Connections to each node.
    load: BTreeMap<NodeId, usize>,
}

impl Publishing {
    #[must_use]
    pub fn new(settings: PublishSettings) -> Arc<Self> {
        let (sums, began, held) = (Sums::default(), Instant::now(), Mutex::default());
        Arc::new(Self { settings, sums, began, held })
    }

    /// Serves a connection until it ends, or the successor has it.
    ///
    /// # Errors
    /// When it breaks.
    pub async fn serve(self: &Arc<Self>, socket: Socket, client: SocketAddr) -> std::io::Result<()> {
        greeting::serve(self, socket, client).await
    }

    /// The same for a camera that the process before this one has held.
    ///
    /// # Errors
    /// When it stays there, or its connection breaks.
    pub async fn take_over(self: &Arc<Self>, call: Call) -> std::io::Result<()> {
        held::take_over(self, call).await
    }

    /// A camera was sent away before it came here.
    pub fn count_refused(&self) {
        self.sums.refused.fetch_add(1, Relaxed);
    }

    #[must_use]
    pub fn status(&self) -> Status {
        let cameras = self.held().cameras.values().map(|(camera, _)| camera.clone()).collect();
        let Sums { moved, rescued, passed_on, refused, lost_bytes } = &self.sums;
        let [moved, rescued, passed_on, refused, lost_bytes] =
            [moved, rescued, passed_on, refused, lost_bytes].map(|sum| sum.load(Relaxed));
        Status { cameras, moved, rescued, passed_on, refused, lost_bytes }
    }

    /// Begins late enough for what the process before this one has kept.
    pub(crate) fn now(&self) -> Mono {
        Mono(self.began.elapsed() + 2 * KEPT_FOR)
    }

    pub(crate) fn holds(&self, path: &str) -> bool {
        self.held().cameras.values().any(|(camera, _)| camera.path == path)
    }

    /// Nodes that take new cameras, the best for this path first.
    pub(crate) fn ranked(&self, path: &str) -> Vec<Node> {
        let nodes = Arc::clone(&self.settings.nodes.borrow());
        let held = self.held();
        choice::ranked(&nodes, path, |node| held.load.get(node).copied().unwrap_or_default())
    }

    /// Counts a connection to a node for as long as the answer is kept.
    pub(crate) fn connected(self: &Arc<Self>, node: &NodeId) -> Connected {
        *self.held().load.entry(node.clone()).or_default() += 1;
        Connected { at: Arc::clone(self), node: node.clone() }
    }

    /// A camera is held from now on. One that was held for the same path before is let go: the later one wins.
    pub(crate) fn hold(self: &Arc<Self>, camera: Camera) -> CameraPermit {
        let mut held = self.held();
        let superseded = CancellationToken::new();
        for (older, ended) in held.cameras.values().filter(|(older, _)| older.path == camera.path) {
            tracing::info!(path = older.path, client = %older.client, "another camera publishes for this one");
            ended.cancel();
        }
        let id = held.next;
        held.next += 1;
        held.cameras.insert(id, (camera, superseded.clone()));
        CameraPermit { at: Arc::clone(self), id, superseded }
    }

    fn held(&self) -> MutexGuard<'_, HeldCameras> {
        // Nothing in there can be left half done.
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A connection to a node, counted.
#[derive(Debug)]
pub(crate) struct Connected {
    at: Arc<Publishing>,
    node: NodeId,
}

impl Connected {
    pub(crate) const fn node(&self) -> &NodeId {
        &self.node
    }
}

impl Drop for Connected {
    fn drop(&mut self) {
        let mut held = self.at.held();
        if let Some(load) = held.load.get_mut(&self.node) {
            *load -= 1;
            if *load == 0 {
                held.load.remove(&self.node);
            }
        }
    }
}

/// A camera's place among those that are held.
#[derive(Debug)]
pub(crate) struct CameraPermit {
    at: Arc<Publishing>,
    id: u64,
    /// Another camera publishes for this one.
    pub superseded: CancellationToken,
}

impl CameraPermit {
    pub(crate) fn published_at(&self, plan: &Plan) {
        if let Some((camera, _)) = self.at.held().cameras.get_mut(&self.id)
            && !camera.nodes.iter().eq(plan.nodes())
        {
            camera.nodes = plan.nodes().cloned().collect();
        }
    }
}

impl Drop for CameraPermit {
    fn drop(&mut self) {
        self.at.held().cameras.remove(&self.id);
    }
}

#[cfg(test)]
mod tests;
