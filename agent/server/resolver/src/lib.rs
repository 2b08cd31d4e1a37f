//! The resolver, a small RTSP server that tells a distribution node's MediaMTX where to pull each stream from.
//!
//! The node's `mediamtx.yml` has a single path with the source `rtsp://127.0.0.1:PORT/$G1`. MediaMTX sends DESCRIBE to
//! that address, and follows the `302` redirect to the stream's owner (tested with v1.20.1). If no owner is known, the
//! request is **held**, because gossip announces new owners within a second. It gets a `404` if the hold times out. A
//! request is also held while the owner has briefly lost the stream (`presence`).
//!
//! In relay mode, the resolver serves the stream itself. The connection is passed to [`mtxfleet_fanout::Source`], which
//! reads from the owner and follows changes of owner (`relaying`). If an owner requires TLS with a certificate that is
//! not pinned, MediaMTX is redirected instead.
//!
//! The resolver never redirects to its own node, because that creates a loop of about 1,650 requests per second. It
//! limits the number of connections, the size and duration of a request, and the number of held requests.

mod connection;
mod counters;
#[doc(hidden)]
pub mod fuzzing;
mod owners;
mod pinned;
mod presence;
mod relaying;
pub mod settings;

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::task::TaskTracker;

use mtxfleet_config_reader::Credentials;
use mtxfleet_fanout::{Source, Totals};
use mtxfleet_node::effect::StreamOwner;
use mtxfleet_wire::{NodeId, StreamName};

pub use counters::ResolverCounters;

use self::connection::Connection;
use self::owners::{HeldRequests, Own, Owners};

/// The delay after a failed `accept`, which usually means that the process has run out of file descriptors.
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
    /// How long a request for a stream without an owner is held. MediaMTX waits 10 s for a source to respond.
    pub hold: Duration,
    /// The maximum number of connections. Further ones are closed immediately. A quarter is reserved for requests that
    /// are not held.
    pub connections: usize,
    /// The size limit for one request in bytes, including headers and body.
    pub request: usize,
    /// The time allowed for a complete request, counted from the connection's start or the previous response.
    pub request_time: Duration,
    /// The maximum number of held requests per stream. Further ones get a `503` immediately.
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
    #[error("cannot listen on {listen} for requests from MediaMTX: choose another address in resolver.listen")]
    Bind { listen: SocketAddr, source: io::Error },
    #[error(
        "resolver.listen {0} is not a loopback address: use 127.0.0.1 or [::1], so that only the local \
         MediaMTX can connect"
    )]
    NotLoopback(SocketAddr),
}

/// A running resolver. Dropping it closes the listener and all connections.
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
    /// All counters except `holding`, which comes from `held`.
    counters: Mutex<ResolverCounters>,
    /// Whether a request has been redirected or relayed since the last call to `has_sent`.
    sent: AtomicBool,
    relays: Mutex<Relays>,
    /// The TLS tunnels through which MediaMTX reads from owners whose certificate it does not trust.
    tunnels: TaskTracker,
}

#[derive(Debug, Default)]
struct Relays {
    /// The relay for new requests, with its stream limit.
    now: Option<(usize, Arc<Source>)>,
    /// Relays from earlier settings, which keep serving their existing streams.
    earlier: Vec<Arc<Source>>,
}

impl Shared {
    fn counters(&self) -> MutexGuard<'_, ResolverCounters> {
        self.counters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn relays(&self) -> MutexGuard<'_, Relays> {
        self.relays.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn source(&self) -> Option<Arc<Source>> {
        self.relays().now.as_ref().map(|(_, source)| Arc::clone(source))
    }
}

impl Resolver {
    /// Starts the resolver in redirect mode, with no known owners.
    ///
    /// # Errors
    /// Fails if the address is not a loopback address or cannot be bound.
    pub async fn start(settings: ResolverSettings) -> Result<Self, ResolverError> {
        let listen = settings.listen;
        if !listen.ip().is_loopback() {
            return Err(ResolverError::NotLoopback(listen));
        }
        let failed = |source| ResolverError::Bind { listen, source };
        let listener = TcpListener::bind(listen).await.map_err(failed)?;
        let resolver = listener.local_addr().map_err(failed)?;
        let own = Own { node: settings.node.clone(), rtsp: settings.own_rtsp.clone(), resolver };
        let (owners, known) = watch::channel(Owners::default());
        let connections = settings.limits.connections;
        let held = HeldRequests::new(settings.limits.held_per_stream, connections - connections / 4);
        let (counters, sent, relays, tunnels) = Default::default();
        let shared = Arc::new(Shared { settings, own, held, counters, sent, relays, tunnels });
        let task = tokio::spawn(serve(listener, known, Arc::clone(&shared))).abort_handle();
        Ok(Self { owners, shared, task })
    }

    /// Relays up to `max_streams` streams from now on, or none if it is `None`. Streams that are already being relayed
    /// continue.
    pub fn relay(&self, max_streams: Option<usize>) {
        let Relays { now, earlier } = &mut *self.shared.relays();
        if now.as_ref().map(|(limit, _)| *limit) != max_streams {
            earlier.retain(|source| source.is_in_use());
            earlier.extend(now.take().map(|(_, source)| source));
            let source = |limit| relaying::source(limit, &self.shared, self.owners.subscribe());
            *now = max_streams.map(|limit| (limit, Arc::new(source(limit))));
        }
    }

    /// Whether any stream passes through this process, and would therefore be interrupted if it stopped.
    pub fn carries_streams(&self) -> bool {
        let Relays { now, earlier } = &*self.shared.relays();
        !self.shared.tunnels.is_empty()
            || now.iter().map(|(_, source)| source).chain(earlier).any(|source| source.is_in_use())
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.shared.own.resolver
    }

    /// Replaces the list of owners. The resolver redirects only to these.
    pub fn set_owners(&self, owners: Vec<(StreamName, StreamOwner)>) {
        // Notify only on a change, so that held requests are not woken needlessly.
        self.owners.send_if_modified(|known| std::mem::replace(known, owners.into()) != *known);
    }

    /// Returns the totals of the current relay, or `None` in redirect mode.
    pub fn relayed(&self) -> Option<Totals> {
        self.shared.source().map(|source| source.totals())
    }

    /// Whether a request has been redirected or relayed since the previous call.
    pub fn has_sent(&self) -> bool {
        self.shared.sent.swap(false, Ordering::Relaxed)
    }

    pub fn counters(&self) -> ResolverCounters {
        let holding = self.shared.held.count() as u64;
        ResolverCounters { holding, ..*self.shared.counters() }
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
                    tracing::warn!(%error, "resolver: cannot accept a connection (if file descriptors ran out, raise LimitNOFILE)");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(_) = connections.join_next() => while connections.try_join_next().is_some() {},
        }
    }
}

#[cfg(test)]
mod tests;
