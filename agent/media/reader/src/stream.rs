//! The [`Stream`] handle that applications use. Opening a stream starts the tasks that read frames,
//! send reports to the fleet and write checkpoints.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use mtxfleet_rtsp::sdp::Description;
use mtxfleet_wire::{LegId, StitchCounters};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tracing::Instrument as _;

use crate::checkpoint::{Start, Store};
use crate::config::{CheckedConfig, StreamConfig};
use crate::error::Error;
use crate::frame::{Item, Track};
use crate::items::{Items, NewestItems, report_panic};
use crate::lag::Lag;
use crate::ledger::LedgerEntry;
use crate::leg::Described;
use crate::leg_change::State;
use crate::session::{Outlets, Session};
use crate::status::Status;
use crate::uplink::StatusSource;
use crate::{access, agent, sharing, spawn, uplink};

/// The capacity of the queue of handover reports that are waiting to be sent to the fleet.
const QUEUE: usize = 64;

/// How long [`Stream::close`] waits for the final checkpoint, and again for the final reports.
const LAST_REPORTS: Duration = Duration::from_secs(2);

/// The frames of one camera. Dropping the stream closes its connections. [`Stream::close`] also
/// waits for that to finish.
#[derive(Debug)]
pub struct Stream {
    items: Items,
    tracks: Vec<Track>,
    sdp: Arc<Description>,
    status: watch::Receiver<Status>,
    lag: watch::Receiver<Lag>,
    stop: Option<oneshot::Sender<()>>,
    session: JoinHandle<()>,
    uplink: JoinHandle<()>,
    start: Start,
    checkpoints: Option<CheckpointWriter>,
    /// The worker name and the stream name.
    names: (String, String),
}

/// The handle to the task that writes checkpoints.
#[derive(Debug)]
struct CheckpointWriter {
    /// True if only the application marks frames as processed.
    explicit: bool,
    /// The handle that marks the most recently returned frame as processed.
    given: Option<LedgerEntry>,
    /// Dropping this makes the task write its final checkpoint.
    stop: watch::Sender<()>,
    task: JoinHandle<()>,
}

impl Stream {
    /// Connects to the configured URL, retrying until the first packet arrives or `open_timeout`
    /// expires.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] lists all configuration problems, and [`Error::NotOpened`] describes the
    /// last attempts. No tasks are left running after an error.
    pub async fn open(config: StreamConfig) -> Result<Self, Error> {
        let span = tracing::info_span!("worker", stream = config.stream);
        Self::connect(config, false).instrument(span).await
    }

    /// Like [`Stream::open`], but returns as soon as a server has answered PLAY. This avoids
    /// waiting for the first packet, which may be a keyframe that is ten seconds away.
    #[doc(hidden)]
    pub async fn open_without_packets(config: StreamConfig) -> Result<Self, Error> {
        let span = tracing::info_span!("worker", stream = config.stream);
        Self::connect(config, true).instrument(span).await
    }

    async fn connect(config: StreamConfig, without_packets: bool) -> Result<Self, Error> {
        let mut settings = CheckedConfig::try_from(config).map_err(Error::Config)?;
        if let Some(follow) = &mut settings.given.follow {
            let known = follow.owner.wait_for(Option::is_some);
            if !matches!(
                tokio::time::timeout(settings.given.open_timeout, known).await,
                Ok(Ok(_))
            ) {
                let why = "the stream has no known owner".to_owned();
                return Err(Error::NotOpened {
                    after: settings.given.open_timeout,
                    why,
                });
            }
        }

        let http = agent::http_client(&settings.given.trust).map_err(Error::Http)?;
        let names = (settings.worker.to_string(), settings.stream.to_string());
        let (store, start, resuming) = match &settings.given.checkpoints {
            Some(rules) => {
                let (store, start, resuming) = Store::open(&settings, rules.clone()).await?;
                (Some(store), start, Some(resuming))
            }
            None => (None, Start::Live, None),
        };
        let (to_app, items) = mpsc::channel(settings.given.buffer);
        let (to_uplink, reports) = mpsc::channel(QUEUE);
        let (ready, opened) = oneshot::channel();
        let (stop, stopped) = oneshot::channel();
        let (to_status, status) = watch::channel(Status::opening());
        let (to_lag, lag) = watch::channel(Lag::default());

        // The event subscription ends when the session drops its receiver. The task that sends
        // reports ends when the session drops its sender.
        let status_source = StatusSource {
            status: status.clone(),
            lag: lag.clone(),
        };
        let events = sharing::join(&settings, &http, status_source);
        let uplink = spawn(uplink::run(settings.clone(), http.clone(), reports));
        let outlets = Outlets {
            to_app: to_app.clone(),
            reports: to_uplink,
            status: to_status,
            lag: to_lag.clone(),
            ready,
            without_packets,
        };

        spawn(access::check(settings.clone(), http.clone()));
        let session = Session::new(settings.clone(), http.clone(), outlets, resuming);
        let session = spawn(report_panic(session.run(events, stopped), to_app));
        let Described { tracks, sdp } = access::opened(&settings, &http, opened).await?;
        let main_track = tracks
            .iter()
            .find(|track| track.media == "video")
            .or(tracks.first());
        let checkpoints = store.zip(main_track.cloned()).map(|(store, track)| {
            let explicit = settings
                .given
                .checkpoints
                .as_ref()
                .is_some_and(|rules| rules.explicit);
            let (stop, stopped) = watch::channel(());
            CheckpointWriter {
                explicit,
                given: None,
                stop,
                task: spawn(store.run(track, stopped)),
            }
        });

        let items = match settings.given.latest {
            Some(latest) => Items::Newest(NewestItems::start(latest, &tracks, items, to_lag)),
            None => Items::Every(items),
        };
        Ok(Self {
            items,
            tracks,
            sdp,
            status,
            lag,
            stop: Some(stop),
            session,
            uplink,
            start,
            checkpoints,
            names,
        })
    }

    /// Returns the next frame or gap, or `None` after an error. Cancel-safe.
    ///
    /// If the application falls behind by [`StreamConfig::buffer`] frames, reading pauses, unless
    /// [`StreamConfig::latest`] is set.
    ///
    /// # Errors
    /// [`Error::Gone`], [`Error::TracksChanged`], [`Error::Checkpoint`], or [`Error::Task`] after
    /// a panic in this library. Any error ends the stream.
    pub async fn next(&mut self) -> Option<Result<Item, Error>> {
        std::future::poll_fn(|context| self.poll(context, false)).await
    }

    /// Like [`Stream::next`], for an application that decodes every frame but uses only the newest.
    /// With [`StreamConfig::latest`], it returns the frames since the last keyframe (up to 20 s)
    /// instead of waiting for the next keyframe.
    ///
    /// # Errors
    /// See [`Stream::next`].
    pub async fn next_to_decode(&mut self) -> Option<Result<Item, Error>> {
        std::future::poll_fn(|context| self.poll(context, true)).await
    }

    fn poll(
        &mut self,
        context: &mut Context<'_>,
        decodes: bool,
    ) -> Poll<Option<Result<Item, Error>>> {
        self.finish_given();
        let next = self.items.poll_next(context, decodes);
        if let Poll::Ready(item) = &next {
            self.note_given(item.as_ref());
        }
        next
    }

    /// Returns whether an item is already queued. Always false with [`StreamConfig::latest`].
    #[doc(hidden)]
    #[must_use]
    pub fn has_more(&self) -> bool {
        matches!(&self.items, Items::Every(items) if !items.is_empty())
    }

    /// Returns the position at which the stream started. Without checkpoints, this is always
    /// [`Start::Live`].
    #[must_use]
    pub const fn start(&self) -> &Start {
        &self.start
    }

    /// Returns the worker name and the stream name.
    #[must_use]
    pub fn names(&self) -> (&str, &str) {
        (&self.names.0, &self.names.1)
    }

    /// Marks the previously returned frame as processed, unless the application marks frames itself
    /// (`explicit` checkpoints).
    fn finish_given(&mut self) {
        if let Some(entry) = self
            .checkpoints
            .as_mut()
            .filter(|writing| !writing.explicit)
            .and_then(|w| w.given.take())
        {
            entry.done();
        }
    }

    fn note_given(&mut self, item: Option<&Result<Item, Error>>) {
        if let (Some(writing), Some(Ok(Item::Frame(frame)))) = (&mut self.checkpoints, item) {
            writing.given.clone_from(&frame.entry);
        }
    }

    /// Returns the tracks, indexed by [`crate::Frame::track`]. They stay the same across moves.
    #[must_use]
    pub fn tracks(&self) -> &[Track] {
        &self.tracks
    }

    /// The SDP of the first leg. With [`StreamConfig::transparent`], its formats are the stream's
    /// tracks, in order.
    #[doc(hidden)]
    #[must_use]
    pub fn sdp(&self) -> &Description {
        &self.sdp
    }

    /// Returns the totals since the stream was opened.
    #[must_use]
    pub fn counters(&self) -> StitchCounters {
        self.status.borrow().counters
    }

    /// Returns the leg that is delivering frames, or `None` if there is none.
    #[must_use]
    pub fn leg(&self) -> Option<LegId> {
        self.status.borrow().leg.clone()
    }

    #[must_use]
    pub fn state(&self) -> State {
        self.status.borrow().state
    }

    /// Returns how far the application is behind and how many frames were skipped.
    #[must_use]
    pub fn lag(&self) -> Lag {
        *self.lag.borrow()
    }

    /// Returns a receiver for changes to [`Stream::lag`], which another task can use.
    #[must_use]
    pub fn watch_lag(&self) -> watch::Receiver<Lag> {
        self.lag.clone()
    }

    /// Returns a receiver for changes to the stream's [`Status`], which another task can use.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// Closes the connections with TEARDOWN, sends the final reports and returns the counters. This
    /// takes at most a few seconds. Unread frames are dropped.
    pub async fn close(mut self) -> StitchCounters {
        drop(self.stop.take());
        self.items.close();
        self.finish_given();
        if let Some(CheckpointWriter { stop, mut task, .. }) = self.checkpoints.take() {
            drop(stop);
            let written = tokio::time::timeout(LAST_REPORTS, &mut task).await;
            if !matches!(written, Ok(Ok(()))) {
                tracing::warn!("the last checkpoint could not be written");
                task.abort();
            }
        }

        let _ = (&mut self.session).await;
        if tokio::time::timeout(LAST_REPORTS, &mut self.uplink)
            .await
            .is_err()
        {
            tracing::debug!("the last reports could not be sent");
            self.uplink.abort();
        }
        self.counters()
    }
}

impl futures::Stream for Stream {
    type Item = Result<Item, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll(context, false)
    }
}
