//! The outside: settings, connections, and what is held.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::BytesMut;
use mtxfleet_rtsp::node::{self, Node};
use mtxfleet_rtsp::{Call, Load, Logins, Sessions, Slot, Socket, Successor, Tickets};
use mtxfleet_wire::{Mono, NodeId};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::handshake::Connection;
use crate::ring::KEPT_FOR;
use crate::{choice, greeting, held};

#[derive(Debug, Clone)]
pub struct PublishSettings {
    /// Of either role.
    pub nodes: watch::Receiver<Arc<Vec<Node>>>,
    /// Nodes are told the client's address by the PROXY protocol, version 2.
    pub send_proxy: bool,
    pub successor: Successor,
    pub logins: Logins,
    pub tickets: Arc<Tickets>,
    pub sessions: Sessions,
}

/// What is held now, and sums since the start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// Their paths.
    pub cameras: Vec<String>,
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

/// All connections to the ingestion ports of one balancer.
#[derive(Debug)]
pub struct Publishing {
    pub(crate) settings: PublishSettings,
    pub(crate) began: Instant,
    load: Load<NodeId>,
    /// By path. A camera whose entry is replaced is superseded.
    cameras: Mutex<BTreeMap<String, DropGuard>>,
    /// Without the cameras.
    sums: Mutex<Status>,
}

impl Publishing {
    pub fn new(settings: PublishSettings) -> Arc<Self> {
        let (load, cameras, sums) = Default::default();
        Arc::new(Self { settings, began: Instant::now(), load, cameras, sums })
    }

    /// Serves a connection until it ends, or the successor has it.
    ///
    /// # Errors
    /// When it breaks.
    pub async fn serve(self: &Arc<Self>, socket: Socket, client: SocketAddr, slot: &Slot) -> io::Result<()> {
        greeting::serve(self, socket, client, slot).await
    }

    /// The same for a camera that the process before this one has held.
    ///
    /// # Errors
    /// When it stays there, or its connection breaks.
    pub async fn take_over(self: &Arc<Self>, call: Call) -> io::Result<()> {
        held::take_over(self, call).await
    }

    /// A camera was sent away before it came here.
    pub fn count_refused(&self) {
        self.sums().refused += 1;
    }

    pub fn status(&self) -> Status {
        let cameras = lock(&self.cameras).keys().cloned().collect();
        Status { cameras, ..*self.sums() }
    }

    pub(crate) fn sums(&self) -> MutexGuard<'_, Status> {
        lock(&self.sums)
    }

    /// Begins late enough for what the process before this one has kept.
    pub(crate) fn now(&self) -> Mono {
        Mono(self.began.elapsed() + 2 * KEPT_FOR)
    }

    /// Nodes that take new cameras, the best for this path first.
    pub(crate) fn ranked(&self, path: &str) -> Vec<Node> {
        choice::ranked(&self.settings.nodes.borrow(), path, |node| self.load.of(node))
    }

    pub(crate) async fn connect(&self, node: &Node, client: SocketAddr) -> io::Result<Connection> {
        let socket = node::open(node.rtsp, &node.encryption, self.settings.send_proxy.then_some(client)).await?;
        Ok(self.connection(node.id.clone(), socket))
    }

    pub(crate) fn connection(&self, node: NodeId, socket: Socket) -> Connection {
        Connection { _counted: self.load.add(node.clone()), node, socket, read: BytesMut::new(), session: None }
    }

    pub(crate) fn holds(&self, path: &str) -> bool {
        lock(&self.cameras).contains_key(path)
    }

    /// A camera is held from now on. One that was held for the same path before is superseded: the later one wins.
    pub(crate) fn claim(self: &Arc<Self>, path: &str) -> Claim {
        let superseded = CancellationToken::new();
        // Dropped under the lock, which the older one's end takes, too.
        drop(lock(&self.cameras).insert(path.to_owned(), superseded.clone().drop_guard()));
        Claim { publishing: Arc::clone(self), path: path.to_owned(), superseded }
    }
}

/// A held camera's claim to its path.
#[derive(Debug)]
pub(crate) struct Claim {
    publishing: Arc<Publishing>,
    pub path: String,
    /// Another camera publishes for this one.
    pub superseded: CancellationToken,
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut cameras = lock(&self.publishing.cameras);
        if !self.superseded.is_cancelled() {
            cameras.remove(&self.path);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing in there can be left half done.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
pub(crate) mod tests;
