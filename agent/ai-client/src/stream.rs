//! The application's handle.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use mtxfleet_wire::{LegId, StitchCounters};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tracing::Instrument as _;

use crate::checkpoint::{CheckpointError, Start, Store};
use crate::config::{CheckedConfig, StreamConfig};
use crate::frame::{Item, Track};
use crate::items::{Items, NewestItems};
use crate::lag::Lag;
use crate::ledger::LedgerEntry;
use crate::leg_change::State;
use crate::session::{Outlets, Session};
use crate::uplink::Figures;
use crate::{access, agent, sharing, spawn, uplink};

/// Reports that wait for the uplink.
const QUEUE: usize = 64;

/// How long [`Stream::close`] waits for the last reports after the legs are closed.
const LAST_REPORTS: Duration = Duration::from_secs(2);

/// Why a stream could not be opened, or is over. After an error [`Stream::next`] gives `None`.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Nothing was started.
    #[error("the stream's configuration is not valid:\n{0}")]
    Config(String),
    /// Nothing was started.
    #[error("the HTTP client cannot be set up")]
    Http(#[source] reqwest::Error),
    #[error("{}", not_opened(*after, why))]
    NotOpened { after: Duration, why: String },
    #[error("the stream has been away for {after:.1?}, longer than `give_up_after`. Last: {why}")]
    Gone { after: Duration, why: String },
    /// The camera's settings were changed: decoders must be set up anew.
    #[error("the camera has other tracks now, so open the stream again ({0})")]
    TracksChanged(String),
    /// At the opening: nothing is left running. Later: the stream is over.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    #[error("the stream's task has ended unexpectedly; this is a defect")]
    Task,
}

fn not_opened(after: Duration, why: &str) -> String {
    if why.ends_with("(401)") {
        return format!("the stream cannot be opened: {why}; check user and password, and what they may read");
    }
    format!(
        "the stream did not open in {after:.1?}; check that the camera publishes and the stable URL is right. \
         Last: {why}"
    )
}

/// What a stream is doing.
#[derive(Debug, Clone, PartialEq)]
pub struct Status {
    pub state: State,
    /// The leg that delivers; `None` while none does.
    pub leg: Option<LegId>,
    /// Legs that deliver: with `redundancy = 2` two, as a rule.
    pub legs: usize,
    pub counters: StitchCounters,
    /// `Some` while frames come from a recording.
    pub replay: Option<ReplayStatus>,
    /// Longest pause between two frames in the last handover, be it ordered or because a leg was lost, less the frame
    /// interval; `None` before the first.
    pub last_pause: Option<Duration>,
}

impl Status {
    /// Of a stream from which nothing has come yet.
    #[must_use]
    pub fn opening() -> Self {
        let counters = StitchCounters::default();
        Self { state: State::Opening, leg: None, legs: 0, counters, replay: None, last_pause: None }
    }
}

/// How a worker catches up from a recording.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ReplayStatus {
    /// How far the last frame handed over lies behind the camera, in steps of 100 ms.
    pub backlog: Duration,
    /// Seconds of recording handed over in a second, since it began; `None` in its first fifth of a second. Above 1 it
    /// catches up.
    pub rate: Option<f64>,
}

/// Frames of one camera. Dropping it closes the connections; [`Stream::close`] also waits until that is done.
#[derive(Debug)]
pub struct Stream {
    items: Items,
    tracks: Vec<Track>,
    status: watch::Receiver<Status>,
    lag: watch::Receiver<Lag>,
    stop: Option<oneshot::Sender<()>>,
    session: JoinHandle<()>,
    uplink: JoinHandle<()>,
    start: Start,
    checkpoints: Option<Writing>,
    /// Of the worker and of the stream.
    names: (String, String),
}

/// Checkpoints as they are written.
#[derive(Debug)]
struct Writing {
    /// Only the application itself says what is finished with.
    explicit: bool,
    /// The frame given last.
    given: Option<LedgerEntry>,
    /// When it is dropped, the last checkpoint is written.
    stop: watch::Sender<()>,
    task: JoinHandle<()>,
}

impl Stream {
    /// Connects through the stable URL, and tries again until a packet has come or `open_timeout` has passed.
    ///
    /// # Errors
    /// [`Error::Config`] with every fault at once, [`Error::NotOpened`] with what was tried last. Nothing is left
    /// running then.
    pub async fn open(config: StreamConfig) -> Result<Self, Error> {
        let span = tracing::info_span!("worker", stream = config.stream);
        Self::connect(config, false).instrument(span).await
    }

    /// The same, but only until a server plays: its first packet may be a keyframe that is ten seconds away.
    #[doc(hidden)]
    pub async fn open_without_packets(config: StreamConfig) -> Result<Self, Error> {
        let span = tracing::info_span!("worker", stream = config.stream);
        Self::connect(config, true).instrument(span).await
    }

    async fn connect(config: StreamConfig, without_packets: bool) -> Result<Self, Error> {
        let mut settings = CheckedConfig::try_from(config).map_err(Error::Config)?;
        if let Some(follow) = &mut settings.given.follow {
            let known = follow.owner.wait_for(Option::is_some);
            if !matches!(tokio::time::timeout(settings.given.open_timeout, known).await, Ok(Ok(_))) {
                let why = "nobody is known to own it".to_owned();
                return Err(Error::NotOpened { after: settings.given.open_timeout, why });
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
        // The notices end when the session, which receives them, does; the uplink when it has no sender any more.
        let figures = Figures { status: status.clone(), lag: lag.clone() };
        let events = sharing::join(&settings, &http, figures);
        let uplink = spawn(uplink::run(settings.clone(), http.clone(), reports));
        let outlets =
            Outlets { to_app, reports: to_uplink, status: to_status, lag: to_lag.clone(), ready, without_packets };
        spawn(access::check(settings.clone(), http.clone()));
        let session = Session::new(settings.clone(), http.clone(), outlets, resuming);
        let session = spawn(session.run(events, stopped));
        let tracks = access::opened(&settings, &http, opened).await?;
        let watched = tracks.iter().find(|track| track.media == "video").or(tracks.first());
        let checkpoints = store.zip(watched.cloned()).map(|(store, track)| {
            let explicit = settings.given.checkpoints.as_ref().is_some_and(|rules| rules.explicit);
            let (stop, stopped) = watch::channel(());
            Writing { explicit, given: None, stop, task: spawn(store.run(track, stopped)) }
        });
        let items = match settings.given.latest {
            Some(latest) => Items::Newest(NewestItems::start(latest, &tracks, items, to_lag)),
            None => Items::Every(items),
        };
        Ok(Self { items, tracks, status, lag, stop: Some(stop), session, uplink, start, checkpoints, names })
    }

    /// The next frame or gap; `None` after an error. Cancel-safe.
    ///
    /// An application that is behind by [`StreamConfig::buffer`] frames makes reading pause, unless it asks for the
    /// [`StreamConfig::latest`].
    ///
    /// # Errors
    /// [`Error::Gone`] and [`Error::TracksChanged`]; the stream is over then.
    pub async fn next(&mut self) -> Option<Result<Item, Error>> {
        std::future::poll_fn(|context| self.poll(context, false)).await
    }

    /// The same for an application that decodes all that it gets, and looks at the newest picture alone. With
    /// [`StreamConfig::latest`] it gets what came since the last keyframe, however old that is, and so need not wait for the next.
    ///
    /// # Errors
    /// As [`Stream::next`].
    pub async fn next_to_decode(&mut self) -> Option<Result<Item, Error>> {
        std::future::poll_fn(|context| self.poll(context, true)).await
    }

    fn poll(&mut self, context: &mut Context<'_>, decodes: bool) -> Poll<Option<Result<Item, Error>>> {
        self.finish_given();
        let next = self.items.poll_next(context, decodes);
        if let Poll::Ready(item) = &next {
            self.note_given(item.as_ref());
        }
        next
    }

    /// Whether the next item is here already; with [`StreamConfig::latest`] never.
    #[doc(hidden)]
    #[must_use]
    pub fn has_more(&self) -> bool {
        matches!(&self.items, Items::Every(items) if !items.is_empty())
    }

    /// Where the stream began. Without checkpoints always [`Start::Live`].
    #[must_use]
    pub const fn start(&self) -> &Start {
        &self.start
    }

    /// Names of the worker and of the stream.
    #[must_use]
    pub fn names(&self) -> (&str, &str) {
        (&self.names.0, &self.names.1)
    }

    /// Who asks for the next item has finished with the one before, unless it says so itself.
    fn finish_given(&mut self) {
        if let Some(entry) = self.checkpoints.as_mut().filter(|writing| !writing.explicit).and_then(|w| w.given.take())
        {
            entry.done();
        }
    }

    fn note_given(&mut self, item: Option<&Result<Item, Error>>) {
        if let (Some(writing), Some(Ok(Item::Frame(frame)))) = (&mut self.checkpoints, item) {
            writing.given.clone_from(&frame.entry);
        }
    }

    /// The tracks, in the order that [`crate::Frame::track`] counts. They stay the same over all moves.
    #[must_use]
    pub fn tracks(&self) -> &[Track] {
        &self.tracks
    }

    /// Totals since the start.
    #[must_use]
    pub fn counters(&self) -> StitchCounters {
        self.status.borrow().counters
    }

    /// The leg that delivers; `None` while none does.
    #[must_use]
    pub fn leg(&self) -> Option<LegId> {
        self.status.borrow().leg.clone()
    }

    #[must_use]
    pub fn state(&self) -> State {
        self.status.borrow().state
    }

    /// How far the application is behind, and what was left out for it.
    #[must_use]
    pub fn lag(&self) -> Lag {
        *self.lag.borrow()
    }

    /// Follows [`Stream::lag`], also from another task.
    #[must_use]
    pub fn watch_lag(&self) -> watch::Receiver<Lag> {
        self.lag.clone()
    }

    /// Follows state, leg and counters, also from another task.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// Closes the connections (with TEARDOWN) and sends the last reports; a few seconds at most. Frames that were not
    /// fetched are dropped.
    pub async fn close(mut self) -> StitchCounters {
        drop(self.stop.take());
        self.items.close();
        self.finish_given();
        if let Some(Writing { stop, mut task, .. }) = self.checkpoints.take() {
            drop(stop);
            if tokio::time::timeout(LAST_REPORTS, &mut task).await.is_err() {
                tracing::warn!("the last checkpoint could not be written");
                task.abort();
            }
        }
        let _ = (&mut self.session).await;
        if tokio::time::timeout(LAST_REPORTS, &mut self.uplink).await.is_err() {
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
