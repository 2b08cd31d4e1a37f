//! The RTSP responder that tells MediaMTX where a stream lives.
//!
//! A distribution node's `mediamtx.yml` has one path whose source is `rtsp://127.0.0.1:PORT/$G1`. MediaMTX asks here
//! with DESCRIBE and is answered `302` with the owner's address, which it follows (tried with v1.20.1). A question
//! about a stream that nobody is known to own is **held**, since owners become known by gossip within a second, and
//! answered `404` when the time is over. So is one whose owner has lost it a moment ago, until it has it again (`presence`).
//!
//! Where it is told to relay, it answers such a question with the stream itself: the connection goes on as that of a reader of
//! [`mtxfleet_fanout::Source`], which reads from the owner, and from the next one when it changes (`relaying`). It reads no TLS: to an
//! owner that speaks nothing else, MediaMTX is sent.
//!
//! Never points at this node itself: such a loop was tried, at 1,650 questions a second.
//!
//! Everything is bounded: connections, the size and time of a request, questions held per stream and in all.

mod connection;
mod counters;
#[doc(hidden)]
pub mod fuzzing;
mod owners;
mod presence;
mod relaying;
pub mod settings;
mod vouched;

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
use self::owners::{HeldQuestions, Own, Owners};

/// After `accept` failed, as it does when the process has no file descriptor left.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);

#[derive(Debug, Clone)]
pub struct ResolverSettings {
    /// On loopback; port 0 takes a free one.
    pub listen: SocketAddr,
    /// This node, which is never pointed at, and which the owner's server sees as `pull=NODE`.
    pub node: NodeId,
    /// `host:port` of this node's own RTSP server, which is never pointed at either.
    pub own_rtsp: String,
    /// What owners' servers ask for.
    pub login: Credentials,
    pub limits: ResolverLimits,
}

#[derive(Debug, Clone, Copy)]
pub struct ResolverLimits {
    /// How long a question about an unknown stream is held. MediaMTX gives a source 10 s to answer.
    pub hold: Duration,
    /// Connections beyond are closed at once. A quarter is left for questions that need not be held.
    pub connections: usize,
    /// Bytes of one request, headers and body.
    pub request: usize,
    /// From the opening of a connection, or the last answer, to the end of a request.
    pub request_time: Duration,
    /// Questions held at the same time about one stream. Those beyond are answered `503` at once.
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
    #[error("cannot listen for the questions of MediaMTX on {listen}; choose another address in resolver.listen")]
    Bind { listen: SocketAddr, source: io::Error },
    #[error(
        "resolver.listen {0} is not on loopback, where only this machine's MediaMTX can ask; choose 127.0.0.1 or [::1]"
    )]
    NotLoopback(SocketAddr),
}

/// The responder. Dropping it closes the listener and every connection.
#[derive(Debug)]
pub struct Resolver {
    owners: watch::Sender<Owners>,
    shared: Arc<Shared>,
    task: AbortHandle,
}

/// What all connections share.
#[derive(Debug)]
struct Shared {
    settings: ResolverSettings,
    own: Own,
    held: HeldQuestions,
    /// But for the questions that wait now, which `held` knows.
    counters: Mutex<ResolverCounters>,
    /// A question was answered with an owner's address, or with the stream, since somebody looked.
    sent: AtomicBool,
    relays: Mutex<Relays>,
    /// Through which MediaMTX reads owners whose certificate it does not trust.
    tunnels: TaskTracker,
}

#[derive(Debug, Default)]
struct Relays {
    /// For new questions, with the most streams that it takes.
    now: Option<(usize, Arc<Source>)>,
    /// They go on with what they have.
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
    /// Knows no owner yet, and redirects.
    ///
    /// # Errors
    /// When the address cannot be bound, or is not on loopback.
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
        let held = HeldQuestions::new(settings.limits.held_per_stream, connections - connections / 4);
        let (counters, sent, relays, tunnels) = Default::default();
        let shared = Arc::new(Shared { settings, own, held, counters, sent, relays, tunnels });
        let task = tokio::spawn(serve(listener, known, Arc::clone(&shared))).abort_handle();
        Ok(Self { owners, shared, task })
    }

    /// From now on so many streams at a time are served instead of redirected; `None`: none. Those that are served already go on.
    pub fn relay(&self, max_streams: Option<usize>) {
        let Relays { now, earlier } = &mut *self.shared.relays();
        if now.as_ref().map(|(most, _)| *most) != max_streams {
            earlier.retain(|source| source.is_in_use());
            earlier.extend(now.take().map(|(_, source)| source));
            let source = |most| relaying::source(most, &self.shared, self.owners.subscribe());
            *now = max_streams.map(|most| (most, Arc::new(source(most))));
        }
    }

    /// Whether some stream would end with this process.
    pub fn carries_streams(&self) -> bool {
        let Relays { now, earlier } = &*self.shared.relays();
        !self.shared.tunnels.is_empty()
            || now.iter().map(|(_, source)| source).chain(earlier).any(|source| source.is_in_use())
    }

    pub fn local_addr(&self) -> SocketAddr {
        self.shared.own.resolver
    }

    /// The whole list each time. Nothing else is ever pointed at.
    pub fn set_owners(&self, owners: Vec<(StreamName, StreamOwner)>) {
        // Held questions are woken by a change only.
        self.owners.send_if_modified(|known| std::mem::replace(known, owners.into()) != *known);
    }

    /// What is relayed; `None` where nothing is.
    pub fn relayed(&self) -> Option<Totals> {
        self.shared.source().map(|source| source.totals())
    }

    /// Whether MediaMTX was sent to an owner, or given its stream, since this was asked last.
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
                    tracing::warn!(%error, "resolver: a connection could not be accepted; if files ran out, raise LimitNOFILE");
                    tokio::time::sleep(ACCEPT_AGAIN).await;
                }
            },
            Some(_) = connections.join_next() => while connections.try_join_next().is_some() {},
        }
    }
}

#[cfg(test)]
mod tests;
