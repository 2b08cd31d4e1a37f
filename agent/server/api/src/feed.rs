//! The event feed behind `GET /v1/events`, in the server-sent events format (WHATWG HTML, section
//! 9.2). It broadcasts new events to all clients and retains recent ones for replay.

mod frame;

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::body::Bytes;
use futures::{Stream, StreamExt as _, stream};
use mtxfleet_wire::{FleetEvent, WorkerId};
use tokio::sync::broadcast;
use tokio::time::Instant;

use self::frame::Frame;
use super::client_limit::{ClientLimit, Permit};

/// The number of recent events retained for clients that reconnect or connect late.
pub const REPLAY_CAPACITY: usize = 256;

/// Events older than this are not replayed to worker processes, because they cannot concern a leg
/// that is still open.
const WORKER_REPLAY_WINDOW: Duration = Duration::from_secs(60);

/// A client that lags by this many events is disconnected. It can reconnect with `Last-Event-ID`
/// without missing any.
const MAX_LAG: usize = 256;

/// The maximum number of clients. Each worker process uses one connection, which costs about
/// 20 KiB.
const MAX_CLIENTS: usize = 1024;

/// An idle stream gets a comment at this interval, so that both ends can detect a dead connection.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Distributes published events to subscribed clients. Clones share the same feed.
#[derive(Debug, Clone)]
pub struct EventFeed {
    ring: Arc<Mutex<VecDeque<Arc<Frame>>>>,
    sender: broadcast::Sender<Arc<Frame>>,
    client_limit: Arc<ClientLimit>,
    published: Arc<AtomicU64>,
    dropped: Arc<AtomicU64>,
}

impl Default for EventFeed {
    fn default() -> Self {
        Self {
            ring: Arc::default(),
            sender: broadcast::Sender::new(MAX_LAG),
            client_limit: Arc::new(ClientLimit::new(MAX_CLIENTS)),
            published: Arc::default(),
            dropped: Arc::default(),
        }
    }
}

/// Selects the past events to send to a new client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Replay {
    /// The events that follow the event with this ID. If that event is no longer retained, all
    /// retained events are sent.
    After(String),
    /// The given number of most recent events.
    Last(usize),
}

/// The parameters of a new subscription.
#[derive(Debug)]
pub(super) struct Subscription {
    pub from: IpAddr,
    pub replay: Replay,
    /// Restricts the feed to events that concern these workers. `None` selects all events.
    pub workers: Option<BTreeSet<WorkerId>>,
}

impl EventFeed {
    /// Sends the event to every client, without blocking.
    pub fn publish(&self, event: &FleetEvent) {
        for frame in Frame::from_event(event).into_iter().map(Arc::new) {
            let mut ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
            if ring.len() == REPLAY_CAPACITY {
                ring.pop_front();
            }
            ring.push_back(Arc::clone(&frame));
            // Send while holding the lock, so that a client subscribing concurrently gets the event
            // exactly once. Having no receivers is not an error.
            let _ = self.sender.send(frame);
            self.published.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the client's event stream, or `None` if the client limit has been reached.
    pub(super) fn subscribe(
        &self,
        listener: Subscription,
    ) -> Option<impl Stream<Item = Result<Bytes, Infallible>> + use<>> {
        let Subscription {
            from,
            replay,
            workers,
        } = listener;
        let permit = self.client_limit.take(from)?;
        let ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
        let skip = match &replay {
            Replay::After(id) => ring
                .iter()
                .position(|frame| frame.id.as_str() == id.as_str())
                .map_or(0, |at| at + 1),
            Replay::Last(_) => 0,
        };

        let is_relevant = |frame: &&Arc<Frame>| {
            let is_theirs = |workers| {
                frame.published.elapsed() < WORKER_REPLAY_WINDOW && frame.concerns(workers)
            };
            workers.as_ref().is_none_or(is_theirs)
        };
        let mut waiting: VecDeque<_> = ring
            .iter()
            .skip(skip)
            .filter(is_relevant)
            .cloned()
            .collect();

        // Filter the events first, and only then keep the last `count`. Otherwise the events of a
        // large drain on another node could displace all events that concern this client.
        if let Replay::Last(count) = replay {
            waiting.drain(..waiting.len().saturating_sub(count));
        }

        let new = self.sender.subscribe();
        let client = Client {
            waiting,
            new,
            workers,
            feed: self.clone(),
            _permit: permit,
        };
        let events = stream::unfold(client, |mut client| async {
            let bytes = client.next().await?;
            Some((Ok(bytes), client))
        });

        // An initial comment makes proxies and clients see the start of the response immediately.
        let opening = Ok(Bytes::from_static(b": mtxfleet events\n\n"));
        Some(stream::once(std::future::ready(opening)).chain(events))
    }

    pub(super) fn clients(&self) -> usize {
        self.client_limit.taken()
    }

    pub(super) fn published(&self) -> u64 {
        self.published.load(Ordering::Relaxed)
    }

    /// Returns the number of clients that were disconnected for lagging.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }
}

struct Client {
    waiting: VecDeque<Arc<Frame>>,
    new: broadcast::Receiver<Arc<Frame>>,
    workers: Option<BTreeSet<WorkerId>>,
    feed: EventFeed,
    _permit: Permit,
}

impl Client {
    /// Returns the next chunk to send, or `None` to end the response.
    async fn next(&mut self) -> Option<Bytes> {
        let quiet = Instant::now() + KEEP_ALIVE;
        loop {
            let frame = match self.waiting.pop_front() {
                Some(frame) => frame,
                None => match tokio::time::timeout_at(quiet, self.new.recv()).await {
                    Ok(Ok(frame)) => frame,
                    // The client has fallen too far behind. That is the only possible error here:
                    // the channel cannot be closed, because `self.feed` holds a sender.
                    Ok(Err(_)) => {
                        self.feed.dropped.fetch_add(1, Ordering::Relaxed);
                        return None;
                    }
                    Err(_) => return Some(Bytes::from_static(b": keep-alive\n\n")),
                },
            };

            let Some(workers) = &self.workers else {
                return Some(frame.whole.clone());
            };
            if let Some(theirs) = frame.for_workers(workers) {
                return Some(theirs);
            }
        }
    }
}
