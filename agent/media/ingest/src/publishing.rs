//! The public interface of this crate. `Publishing` accepts camera connections and tracks which
//! camera holds each path.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::BytesMut;
use mtxfleet_connections::node::Node;
use mtxfleet_connections::{
    AuthFailures, Fallback, HandoverConnection, KeyframeClock, Load, Sessions, Slot, Successor,
    Tickets, Unprotected, node,
};
use mtxfleet_rtsp::Socket;
use mtxfleet_wire::Role;
use mtxfleet_wire::{Mono, NodeId};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::handshake::Connection;
use crate::ring::RETENTION;
use crate::{choice, held, rtmp, setup};

#[derive(Debug, Clone)]
pub struct PublishSettings {
    /// All nodes of the fleet, of both roles.
    pub nodes: watch::Receiver<Arc<Vec<Node>>>,
    /// Whether to send client addresses to nodes with the PROXY protocol, version 2.
    pub send_proxy: bool,
    /// The RTP port for cameras that use UDP.
    pub udp_port: Option<u16>,
    pub successor: Successor,
    pub logins: AuthFailures,
    pub tickets: Arc<Tickets>,
    pub sessions: Sessions,
}

/// The cameras whose connections currently end at this balancer, and counters since the process
/// started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// The paths of the cameras whose connections end at this balancer, which republishes them to
    /// nodes.
    pub cameras: Vec<String>,
    /// Moves of a camera to another node.
    pub moved: u64,
    /// The number of times that a camera was moved to another node because its node had failed.
    pub rescued: u64,
    /// The number of cameras that the balancer could not republish itself, and forwarded straight
    /// to a single node.
    pub passed_on: u64,
    /// Cameras that were rejected because of the connection limit.
    pub refused: u64,
    /// Bytes that were dropped because no node accepted them in time.
    pub lost_bytes: u64,
}

/// A camera that is connected to the balancer but sends no packets.
#[derive(Debug)]
pub struct SilentCamera {
    pub path: String,
    /// The nodes to which it is published.
    pub nodes: Vec<NodeId>,
    /// Cancelling this token disconnects the camera.
    pub supersede: CancellationToken,
}

/// The state of a publishing camera that is shared with tasks other than the one that serves it.
#[derive(Debug, Default)]
pub(crate) struct CameraState {
    /// Cancelled when another camera takes over the path.
    pub superseded: CancellationToken,
    pub keyframes: KeyframeClock,
    /// While the camera is silent, the nodes to which it is published.
    silent_at: Mutex<Option<Vec<NodeId>>>,
}

impl CameraState {
    pub(crate) fn set_silent_at(&self, nodes: Option<Vec<NodeId>>) {
        *lock(&self.silent_at) = nodes;
    }
}

/// The shared state of all connections to a balancer's ingestion ports.
#[derive(Debug)]
pub struct Publishing {
    pub(crate) settings: PublishSettings,
    pub(crate) began: Instant,
    load: Load<NodeId>,
    /// The connections that are passed straight through to one node. A drain or failure of that
    /// node disconnects them.
    pub unprotected: Unprotected,
    /// The cameras that this balancer republishes to nodes, by path.
    cameras: Mutex<BTreeMap<String, Arc<CameraState>>>,
    /// The counters since the process started. The `cameras` list of this value is unused and
    /// always empty.
    counters: Mutex<Status>,
}

impl Publishing {
    pub fn new(settings: PublishSettings) -> Arc<Self> {
        let (load, unprotected, cameras, counters) = Default::default();
        Arc::new(Self {
            settings,
            began: Instant::now(),
            load,
            unprotected,
            cameras,
            counters,
        })
    }

    /// Serves an RTSP connection until it closes or is handed to the successor process. `read`
    /// holds the bytes that were already read from it.
    ///
    /// # Errors
    /// Fails on an I/O error or a timeout.
    pub async fn serve(
        self: &Arc<Self>,
        socket: Socket,
        read: BytesMut,
        client: SocketAddr,
        slot: &Slot,
    ) -> io::Result<()> {
        setup::serve(self, socket, read, client, slot).await
    }

    /// Like [`Self::serve`], for an RTMP connection. A client that plays a stream is forwarded to a
    /// node of the role `viewers_at`.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the client does not use RTMP.
    pub async fn serve_rtmp(
        self: &Arc<Self>,
        socket: Socket,
        client: SocketAddr,
        slot: &Slot,
        viewers_at: Role,
    ) -> io::Result<()> {
        rtmp::setup::serve(self, socket, client, slot, viewers_at).await
    }

    /// Takes over a publishing camera from the previous process in an upgrade, and serves it.
    ///
    /// # Errors
    ///
    /// Fails if the handover does not complete or the connection breaks.
    pub async fn take_over(self: &Arc<Self>, call: HandoverConnection) -> io::Result<()> {
        held::take_over(self, call).await
    }

    /// Counts a camera that was rejected because of the connection limit.
    pub fn count_refused(&self) {
        self.counters().refused += 1;
    }

    pub fn status(&self) -> Status {
        let cameras = lock(&self.cameras).keys().cloned().collect();
        Status {
            cameras,
            ..*self.counters()
        }
    }

    pub fn silent_cameras(&self) -> Vec<SilentCamera> {
        let silent = |(path, state): (&String, &Arc<CameraState>)| {
            let nodes = lock(&state.silent_at).clone()?;
            Some(SilentCamera {
                path: path.clone(),
                nodes,
                supersede: state.superseded.clone(),
            })
        };
        lock(&self.cameras).iter().filter_map(silent).collect()
    }

    /// Returns the predictor of the next keyframe of the camera that publishes `path`. A drain uses
    /// it to time the camera's disconnection.
    pub fn keyframes(&self, path: &str) -> Option<KeyframeClock> {
        lock(&self.cameras)
            .get(path)
            .map(|state| state.keyframes.clone())
    }

    /// Counts a camera that must be forwarded straight to one node, and returns its entry for the
    /// list of clients that a node's drain would disconnect.
    pub(crate) fn report_unprotected(
        &self,
        client: SocketAddr,
        path: &str,
        why: &'static str,
    ) -> Fallback {
        self.counters().passed_on += 1;
        tracing::info!(%client, path, why, "cannot hold this camera, so it will be disconnected when its node drains or fails");
        Fallback::new(path, true, why)
    }

    pub(crate) fn counters(&self) -> MutexGuard<'_, Status> {
        lock(&self.counters)
    }

    /// Returns the monotonic time plus a fixed offset. The offset leaves room for the earlier
    /// timestamps of packets that were inherited from the previous balancer process.
    pub(crate) fn now(&self) -> Mono {
        Mono(self.began.elapsed() + 2 * RETENTION)
    }

    /// Returns the nodes that accept new cameras, in order of preference for `path`.
    pub(crate) fn ranked(&self, path: &str) -> Vec<Node> {
        choice::ranked(&self.settings.nodes.borrow(), path, |node| {
            self.load.count(node)
        })
    }

    /// Like [`Self::ranked`], but waits briefly if no node is open. The balancer learns of a started
    /// node only at its next poll, and a camera that is refused may never try again.
    pub(crate) async fn ranked_for_new(&self, path: &str) -> Vec<Node> {
        const NODE_WAIT: std::time::Duration = std::time::Duration::from_secs(2);
        let mut nodes = self.settings.nodes.clone();
        let has_open = nodes.wait_for(|nodes| !choice::ranked(nodes, path, |_| 0).is_empty());
        drop(tokio::time::timeout(NODE_WAIT, has_open).await);
        self.ranked(path)
    }

    pub(crate) async fn connect(&self, node: &Node, client: SocketAddr) -> io::Result<Connection> {
        let socket = node::open(
            node.rtsp,
            &node.encryption,
            self.settings.send_proxy.then_some(client),
        )
        .await?;
        Ok(self.connection(node.id.clone(), socket))
    }

    pub(crate) fn connection(&self, node: NodeId, socket: Socket) -> Connection {
        Connection {
            _counted: self.load.add(node.clone()),
            node,
            socket,
            read: BytesMut::new(),
            session: None,
            chunks: None,
        }
    }

    pub(crate) fn holds(&self, path: &str) -> bool {
        lock(&self.cameras).contains_key(path)
    }

    /// Registers a camera as the publisher of `path`. Any camera that held the path before is
    /// superseded.
    pub(crate) fn claim(self: &Arc<Self>, path: &str) -> Claim {
        let state = Arc::<CameraState>::default();
        if let Some(previous) = lock(&self.cameras).insert(path.to_owned(), Arc::clone(&state)) {
            previous.superseded.cancel();
        }
        Claim {
            publishing: Arc::clone(self),
            path: path.to_owned(),
            state,
        }
    }
}

/// Keeps a camera registered as the publisher of its path until this value is dropped.
#[derive(Debug)]
pub(crate) struct Claim {
    publishing: Arc<Publishing>,
    pub path: String,
    pub state: Arc<CameraState>,
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut cameras = lock(&self.publishing.cameras);
        if cameras
            .get(&self.path)
            .is_some_and(|current| Arc::ptr_eq(current, &self.state))
        {
            cameras.remove(&self.path);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Poisoning is harmless, because no update can leave the data inconsistent.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
pub(crate) mod tests;
