//! The resolver, a small RTSP server that tells a distribution node's MediaMTX where to pull each
//! stream from.
//!
//! The node's `mediamtx.yml` has a single path with the source `rtsp://127.0.0.1:PORT/$G1`.
//! MediaMTX sends DESCRIBE to that address, and follows the `302` redirect to the stream's owner
//! (tested with v1.20.1). If no owner is known, the request is **held**, because gossip announces
//! new owners within a second. It gets a `404` if the hold times out. A request is also held while
//! the owner has briefly lost the stream (`presence`).
//!
//! In relay mode, which is the default, the connection is instead passed to the [`relay`] process,
//! which reads from the owner and follows changes of owner. MediaMTX is still redirected if the
//! relay is full or not running, or if the owner requires TLS with a certificate that is not
//! pinned.
//!
//! The resolver never redirects to its own node, because that creates a loop of about 1,650
//! requests per second. It limits the number of connections, the size and duration of a request,
//! and the number of held requests.

mod connection;
mod counters;
#[doc(hidden)]
pub mod fuzzing;
mod owners;
mod pinned;
mod presence;
pub mod relay;
pub mod settings;

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::broadcast;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::task::TaskTracker;

use mtxfleet_config_reader::Credentials;
use mtxfleet_node::effect::StreamOwner;
use mtxfleet_wire::{NodeId, StreamName};

pub use counters::ResolverCounters;

use self::connection::Connection;
use self::owners::{HeldRequests, Own, Owners};
use self::relay::{RelaySettings, RelayTotals, Supervisor};

/// The delay after a failed `accept`, which usually means that the process has run out of file
/// descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Clone)]
pub struct ResolverSettings {
    /// Must be a loopback address. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// This node's ID. It is never a redirect target, and is sent to owners as `pull=NODE`.
    pub node: NodeId,
    /// The `host:port` of this node's RTSP server, which is never a redirect target.
    pub own_rtsp: String,
    /// The credentials for reading from owners.
    pub credentials: Credentials,
    pub limits: ResolverLimits,
}

#[derive(Debug, Clone, Copy)]
pub struct ResolverLimits {
    /// How long a request waits if its stream has no known owner. For comparison, MediaMTX waits
    /// 10 s for a source to respond.
    pub hold: Duration,
    /// The maximum number of connections. Further connections are closed immediately. A quarter of
    /// the limit is reserved for requests that do not have to wait for an owner.
    pub connections: usize,
    /// The size limit for one request in bytes, including headers and body.
    pub request: usize,
    /// The time allowed for a complete request, counted from the connection's start or the previous
    /// response.
    pub request_time: Duration,
    /// The maximum number of requests per stream that may wait for an owner. Further requests get a
    /// `503` immediately.
    pub held_per_stream: usize,
}

impl Default for ResolverLimits {
    fn default() -> Self {
        Self {
            hold: Duration::from_secs(8),
            connections: 1024,
            request: 8 * 1024,
            request_time: Duration::from_secs(5),
            held_per_stream: 32,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ResolverError {
    #[error(
        "cannot listen on {listen} for requests from MediaMTX: choose another address in \
         resolver.listen"
    )]
    Bind {
        listen: SocketAddr,
        source: io::Error,
    },
    #[error(
        "resolver.listen {0} is not a loopback address: use 127.0.0.1 or [::1], so that only \
         the local MediaMTX can connect"
    )]
    NotLoopback(SocketAddr),
}

/// A running resolver. Dropping it closes the listener and all connections, except those that the
/// relay serves.
#[derive(Debug)]
pub struct Resolver {
    owners: watch::Sender<Owners>,
    shared: Arc<Shared>,
    task: AbortHandle,
}

/// The state shared by all connections.
#[derive(Debug)]
struct Shared {
    settings: ResolverSettings,
    own: Own,
    held: HeldRequests,
    missing: broadcast::Sender<StreamName>,
    /// The resolver's counters. The number of requests that are waiting for an owner (`holding`) is
    /// not kept here, but read from `held`.
    counters: Mutex<ResolverCounters>,
    /// Whether a request has been redirected or relayed since the last call to `has_sent`.
    sent: AtomicBool,
    relay: OnceLock<Supervisor>,
    /// The `Authorization` values that admit a client to the relay. If there are none, every client
    /// is admitted.
    accepted: Mutex<Vec<String>>,
    /// The TLS tunnels through which MediaMTX reads from owners whose certificate it does not
    /// trust.
    tunnels: TaskTracker,
}

impl Shared {
    fn counters(&self) -> MutexGuard<'_, ResolverCounters> {
        self.counters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn admits_to_relay(&self, authorization: Option<&str>) -> bool {
        let accepted = self.accepted.lock().unwrap_or_else(PoisonError::into_inner);
        let given = authorization.unwrap_or("");
        // The time that this takes does not depend on where the values differ.
        let difference = |value: &str| {
            value
                .bytes()
                .zip(given.bytes())
                .fold(0, |sum, (a, b)| sum | (a ^ b))
        };
        accepted.is_empty()
            || accepted
                .iter()
                .any(|value| value.len() == given.len() && difference(value) == 0)
    }

    /// Returns the supervisor of the relay, unless the node is in redirect mode.
    fn relay(&self) -> Option<&Supervisor> {
        self.relay.get().filter(|relay| relay.is_enabled())
    }
}

impl Resolver {
    /// Starts the resolver with no known stream owners. Until the relay is enabled, it answers
    /// requests by redirecting MediaMTX to the owner.
    ///
    /// # Errors
    ///
    /// Fails if the address is not a loopback address or cannot be bound.
    pub async fn start(settings: ResolverSettings) -> Result<Self, ResolverError> {
        let listen = settings.listen;
        if !listen.ip().is_loopback() {
            return Err(ResolverError::NotLoopback(listen));
        }

        let failed = |source| ResolverError::Bind { listen, source };
        let listener = TcpListener::bind(listen).await.map_err(failed)?;
        let resolver = listener.local_addr().map_err(failed)?;
        let own = Own {
            node: settings.node.clone(),
            rtsp: settings.own_rtsp.clone(),
            resolver,
        };
        let (owners, known) = watch::channel(Owners::default());
        let connections = settings.limits.connections;
        let held = HeldRequests::new(
            settings.limits.held_per_stream,
            connections - connections / 4,
        );
        let (counters, sent, relay, accepted, tunnels) = Default::default();
        let shared = Arc::new(Shared {
            missing: broadcast::Sender::new(256),
            settings,
            own,
            held,
            counters,
            sent,
            relay,
            accepted,
            tunnels,
        });

        let task = tokio::spawn(serve(listener, known, Arc::clone(&shared))).abort_handle();
        Ok(Self {
            owners,
            shared,
            task,
        })
    }

    /// Connects to the relay processes that are running, and allows [`Self::relay`] to start one.
    #[must_use]
    pub fn with_relay(self, settings: RelaySettings) -> Self {
        let own = self.shared.own.clone();
        let credentials = self.shared.settings.credentials.clone();
        self.shared
            .relay
            .get_or_init(|| Supervisor::start(settings, own, credentials, self.owners.subscribe()));
        self
    }

    /// Relays up to `max_streams` streams from now on, or none if it is `None`. Streams that are
    /// already being relayed continue.
    pub fn relay(&self, max_streams: Option<usize>) {
        if let Some(relay) = self.shared.relay.get() {
            relay.set_max_streams(max_streams);
        }
    }

    /// Relays streams only for clients with one of these credentials, or for every client if there
    /// are none. A client with other credentials is redirected, so that the owner decides.
    pub fn require_credentials(&self, credentials: impl IntoIterator<Item = Credentials>) {
        let values = credentials
            .into_iter()
            .map(|credentials| credentials.basic())
            .collect();
        *self
            .shared
            .accepted
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = values;
    }

    /// Whether any stream passes through this process, and would therefore be interrupted if it
    /// stopped.
    pub fn carries_streams(&self) -> bool {
        !self.shared.tunnels.is_empty()
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.shared.own.resolver
    }

    /// Replaces the list of owners. The resolver redirects only to these.
    pub fn set_owners(&self, owners: Vec<(StreamName, StreamOwner)>) {
        // Notify only on a change, so that requests that are waiting for an owner are not woken
        // needlessly.
        self.owners
            .send_if_modified(|known| std::mem::replace(known, owners.into()) != *known);
    }

    /// Returns the number of relay processes and their totals, or `None` in redirect mode without a
    /// running relay.
    pub fn relayed(&self) -> Option<(usize, RelayTotals)> {
        self.shared.relay.get()?.totals()
    }

    /// Stops relaying a stream that ended `since` ago, so that MediaMTX discards its HLS segments.
    pub fn end_stream(&self, stream: &str, since: Duration) {
        if let Some(relay) = self.shared.relay.get() {
            relay.end_stream(stream, since);
        }
    }

    /// Returns why new streams are redirected although the node is in relay mode.
    pub fn relay_failure(&self) -> Option<String> {
        self.shared.relay.get()?.failure()
    }

    /// Whether a request has been redirected or relayed since the previous call.
    pub fn has_sent(&self) -> bool {
        self.shared.sent.swap(false, Ordering::Relaxed)
    }

    /// Reports each stream that MediaMTX asks for while no node has it.
    pub fn missing_streams(&self) -> broadcast::Receiver<StreamName> {
        self.shared.missing.subscribe()
    }

    pub fn counters(&self) -> ResolverCounters {
        let holding = self.shared.held.count() as u64;
        ResolverCounters {
            holding,
            ..*self.shared.counters()
        }
    }
}

impl Drop for Resolver {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(listener: TcpListener, owners: watch::Receiver<Owners>, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok(_) if connections.len() >= shared.settings.limits.connections => {
                    shared.counters().refused_connections += 1;
                }
                Ok((stream, _)) => {
                    let connection = Connection::new(stream, owners.clone(), Arc::clone(&shared));
                    connections.spawn(connection.serve());
                }
                Err(error) => {
                    tracing::warn!(%error, "resolver: cannot accept a connection (if file descriptors ran out, \
                         raise LimitNOFILE)");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(_) = connections.join_next() => while connections.try_join_next().is_some() {},
        }
    }
}

#[cfg(test)]
mod tests;
