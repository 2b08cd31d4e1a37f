//! Events for server-sent events (WHATWG HTML, section 9.2): the last ones kept, new ones handed to every client.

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
use super::places::{ClientLimit, Permit};

/// Events that a client coming back, or coming late, is told again.
pub const REPLAYED: usize = 256;

/// A worker process is told no older ones again: they cannot name a leg that it still has.
const LOOK_BACK: Duration = Duration::from_secs(60);

/// A client this many events behind is dropped; it comes back with `Last-Event-ID` and misses nothing.
const BEHIND_AT_MOST: usize = 256;

/// Clients at a time: worker processes, each with one connection. Some 20 KiB each.
const CLIENTS: usize = 1024;

/// A comment is sent this often when there is nothing else, so that both ends notice a dead connection.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Where events go in and clients come for them. Cheap to clone.
#[derive(Debug, Clone)]
pub struct EventFeed {
    ring: Arc<Mutex<VecDeque<Arc<Frame>>>>,
    sender: broadcast::Sender<Arc<Frame>>,
    places: Arc<ClientLimit>,
    published: Arc<AtomicU64>,
    dropped: Arc<AtomicU64>,
}

impl Default for EventFeed {
    fn default() -> Self {
        Self {
            ring: Arc::default(),
            sender: broadcast::Sender::new(BEHIND_AT_MOST),
            places: Arc::new(ClientLimit::new(CLIENTS)),
            published: Arc::default(),
            dropped: Arc::default(),
        }
    }
}

/// What a new client is told of the past.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Replay {
    /// Those after this one; all kept, when it is not among them any more.
    After(String),
    /// The last so many.
    Last(usize),
}

/// Who wants to be told.
#[derive(Debug)]
pub(super) struct Listener {
    pub from: IpAddr,
    pub replay: Replay,
    /// Of a worker process, which hears of these alone; `None`: everything.
    pub workers: Option<BTreeSet<WorkerId>>,
}

impl EventFeed {
    /// Hands the event to every client. Never waits.
    pub fn publish(&self, event: &FleetEvent) {
        for frame in Frame::of(event).into_iter().map(Arc::new) {
            let mut ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
            if ring.len() == REPLAYED {
                ring.pop_front();
            }
            ring.push_back(Arc::clone(&frame));
            // Under the same lock, so that a client that comes now gets it exactly once. No client is no error.
            let _ = self.sender.send(frame);
            self.published.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// `None` when there are too many clients.
    pub(super) fn subscribe(
        &self,
        listener: Listener,
    ) -> Option<impl Stream<Item = Result<Bytes, Infallible>> + use<>> {
        let Listener { from, replay, workers } = listener;
        let place = self.places.take(from)?;
        let ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
        let skip = match &replay {
            Replay::After(id) => ring.iter().position(|frame| frame.id.as_str() == id.as_str()).map_or(0, |at| at + 1),
            Replay::Last(_) => 0,
        };
        let is_told = |frame: &&Arc<Frame>| {
            let is_theirs = |workers| frame.published.elapsed() < LOOK_BACK && frame.concerns(workers);
            workers.as_ref().is_none_or(is_theirs)
        };
        let mut waiting: VecDeque<_> = ring.iter().skip(skip).filter(is_told).cloned().collect();
        // Of their own: a large drain elsewhere would leave nothing of them.
        if let Replay::Last(count) = replay {
            waiting.drain(..waiting.len().saturating_sub(count));
        }
        let new = self.sender.subscribe();
        let client = Client { waiting, new, workers, feed: self.clone(), _place: place };
        let events = stream::unfold(client, |mut client| async {
            let bytes = client.next().await?;
            Some((Ok(bytes), client))
        });
        // A first comment makes proxies and clients see the response's start at once.
        let opening = Ok(Bytes::from_static(b": mtxfleet events\n\n"));
        Some(stream::once(std::future::ready(opening)).chain(events))
    }

    pub(super) fn clients(&self) -> usize {
        self.places.taken()
    }

    pub(super) fn published(&self) -> u64 {
        self.published.load(Ordering::Relaxed)
    }

    /// Clients dropped since they were too slow.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }
}

struct Client {
    waiting: VecDeque<Arc<Frame>>,
    new: broadcast::Receiver<Arc<Frame>>,
    workers: Option<BTreeSet<WorkerId>>,
    feed: EventFeed,
    _place: Permit,
}

impl Client {
    /// `None` ends the response.
    async fn next(&mut self) -> Option<Bytes> {
        let quiet = Instant::now() + KEEP_ALIVE;
        loop {
            let frame = match self.waiting.pop_front() {
                Some(frame) => frame,
                None => match tokio::time::timeout_at(quiet, self.new.recv()).await {
                    Ok(Ok(frame)) => frame,
                    // It is too far behind: the feed that it holds is never closed.
                    Ok(Err(_)) => {
                        self.feed.dropped.fetch_add(1, Ordering::Relaxed);
                        return None;
                    }
                    Err(_) => return Some(Bytes::from_static(b": keep-alive\n\n")),
                },
            };
            let Some(workers) = &self.workers else { return Some(frame.whole.clone()) };
            if let Some(theirs) = frame.share(workers) {
                return Some(theirs);
            }
        }
    }
}
