//! Hands open connections to the process that replaces this one. Each connection is handed over
//! separately, and the old process keeps the connection if any step fails.
//!
//! ```text
//!   old process                              successor, listening on a Unix socket
//!   HandoverKind ------------------------->
//!   connection state and sockets --------->  prepares, but does not use the sockets yet
//!                 <------------------------  ready  (HandoverConnection::take)
//!   commit  (HandoverConnection::give) --->  starts serving the connection
//! ```
//! Messages are JSON. A successor that cannot parse a message closes the Unix socket, so releases
//! need no other version negotiation.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mtxfleet_wire::Backoff;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::HandoverConnection;
use crate::departure::{Departures, Ends};

/// The delay before a connection's first handover attempt. It doubles with each retry.
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// The handovers of connections to a new process start at one of `STAGGER_SLOTS` delays that are
/// this far apart, so that they do not all start together.
const STAGGER_INTERVAL: Duration = Duration::from_millis(5);
const STAGGER_SLOTS: u32 = 400;

/// The first message on a handover connection, which states what the caller wants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandoverKind {
    /// Asks the running process for its settings.
    #[serde(rename = "Look")]
    GetSettings,
    /// Tells the running process to stop accepting connections.
    Retire,
    /// Tells the running process to stop accepting connections and to pass its listening sockets to
    /// the caller.
    #[serde(rename = "Succeed")]
    TakeListeners,
    /// Hands over a client's socket and a node's socket, between which all bytes are forwarded
    /// unchanged.
    #[serde(rename = "Splice")]
    Passthrough,
    Camera,
    /// Hands over a viewer, with the stream name and credentials that a node accepted.
    Viewer(serde_json::Value),
}

/// A handle to the process that will replace this one. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct Successor {
    socket: Arc<PathBuf>,
    /// Cancelled once a successor has started.
    pub started: CancellationToken,
    next_slot: Arc<AtomicU32>,
    pub departures: Arc<Departures>,
}

impl Successor {
    pub fn at(socket: PathBuf) -> Self {
        Self {
            socket: Arc::new(socket),
            ..Self::default()
        }
    }

    /// Waits for a new process to start, and then connects to it. Each connection waits for a
    /// different short delay, so that the handovers do not all start together.
    ///
    /// `tries` is the number of earlier failed handovers of this connection, and sets the backoff.
    pub async fn connect(&self, kind: &HandoverKind, tries: u32) -> HandoverConnection {
        self.connect_locally(|| kind.clone(), tries).await
    }

    /// Like [`Self::connect`], but connects to another machine if the client's address moves there
    /// first.
    pub async fn connect_anywhere(
        &self,
        introduction: &Introduction,
        tries: u32,
        ends: Ends,
    ) -> HandoverConnection {
        tokio::select! {
            call = self.connect_locally(&*introduction.0, tries) => call,
            call = self.departures.connect(introduction, ends) => call,
        }
    }

    async fn connect_locally(
        &self,
        kind: impl Fn() -> HandoverKind,
        mut tries: u32,
    ) -> HandoverConnection {
        // This future is polled for every packet. A child token avoids contending with other
        // connections for the parent token's lock.
        self.started.child_token().cancelled().await;
        loop {
            let pause = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF).after(tries);
            tokio::time::sleep(
                pause + STAGGER_INTERVAL * (self.next_slot.fetch_add(1, Relaxed) % STAGGER_SLOTS),
            )
            .await;
            match HandoverConnection::to(&self.socket, &kind()).await {
                Ok(call) => return call,
                Err(_) => tries += 1,
            }
        }
    }
}

/// Builds a client's first handover message. It is built late, because it contains times and grants
/// that expire.
#[derive(Clone)]
pub struct Introduction(pub Arc<dyn Fn() -> HandoverKind + Send + Sync>);

impl From<HandoverKind> for Introduction {
    fn from(kind: HandoverKind) -> Self {
        Self(Arc::new(move || kind.clone()))
    }
}

impl std::fmt::Debug for Introduction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Introduction")
    }
}
