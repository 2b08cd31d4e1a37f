//! The native side of a stream, for both blocking callers and asyncio.
//!
//! Waiting for items and returning them to Python are separate steps. [`SourceState::fill`] waits
//! with the GIL released and moves items into [`Buffered`]. Python then removes them from there one
//! at a time. Cancelling a wait (by Ctrl-C or asyncio) therefore loses no item, and reading metrics
//! never blocks.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{join_all, select_all};
use mtxfleet_ai_client::{self as client, Item, StreamConfig};
use pyo3::exceptions::{PyRuntimeError, PyTimeoutError};
use pyo3::prelude::*;
use pyo3::types::PyDict;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::errors::{StreamError, to_python};
use crate::frame::{Discontinuity, Frame, Start, Track};
use crate::metrics;
use crate::notifier::Notifier;
use crate::options::{Options, duration};
use crate::runtime::runtime;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(8);

/// How often a blocking wait lets Python run its signal handlers (Ctrl-C).
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum number of frames and discontinuities that are fetched from the worker library in one
/// batch. If the `latest` option is set, they are fetched one at a time.
const BATCH: usize = 32;

/// The native stream object, which runs without the GIL. Programs use the `mtxfleet.Stream`
/// wrapper.
#[pyclass(frozen, module = "mtxfleet")]
#[derive(Debug)]
pub(crate) struct Source(Arc<SourceState>);

#[derive(Debug)]
struct SourceState {
    /// The stream's lifecycle state. A caller holds this lock for as long as it waits for the
    /// stream to open or to deliver a frame.
    phase: tokio::sync::Mutex<Phase>,
    /// The frames and discontinuities that Python has not read yet. The lock is held only briefly,
    /// never across an await.
    buffered: Mutex<Buffered>,
    opened: OnceLock<Opened>,
    closed: watch::Sender<bool>,
    /// The maximum number of frames and discontinuities that are fetched from the worker library in
    /// one batch. They are queued in addition to the library's own `buffer`.
    batch: usize,
}

#[derive(Debug, Default)]
struct Buffered {
    items: VecDeque<Result<Item, client::Error>>,
    /// Discontinuities that were already returned and still need to be attached to the next frame
    /// of their track.
    gaps: Vec<Discontinuity>,
}

/// Information about an open stream that can be read while another thread waits for a frame.
#[derive(Debug)]
struct Opened {
    tracks: Vec<client::Track>,
    start: client::Start,
    status: watch::Receiver<client::Status>,
    lag: watch::Receiver<client::Lag>,
}

#[derive(Debug)]
enum Phase {
    Configured(Box<StreamConfig>),
    /// Opening runs in its own task, so that it continues after a wait is cancelled.
    Opening(JoinHandle<Result<client::Stream, client::Error>>),
    Open(Box<client::Stream>),
    Over,
}

/// A frame or discontinuity that is returned to Python.
#[derive(IntoPyObject)]
#[expect(
    clippy::large_enum_variant,
    reason = "nearly every item is a frame, so boxing would only add an allocation"
)]
pub(crate) enum Taken {
    Frame(Frame),
    Gap(Discontinuity),
}

#[pymethods]
impl Source {
    #[new]
    fn new(options: Options) -> PyResult<Self> {
        let config = StreamConfig::try_from(options)?;
        let batch = if config.latest.is_some() { 1 } else { BATCH };
        Ok(Self(Arc::new(SourceState {
            phase: tokio::sync::Mutex::new(Phase::Configured(Box::new(config))),
            buffered: Mutex::default(),
            opened: OnceLock::new(),
            closed: watch::Sender::new(false),
            batch,
        })))
    }

    /// Waits until the stream is open, with the GIL released.
    fn open(&self, python: Python<'_>) -> PyResult<()> {
        self.wait(python, None, Wait::Open)
    }

    /// Starts opening the stream for asyncio. Returns true if it is already open. Otherwise
    /// `notifier` signals the outcome.
    fn open_async(&self, notifier: &Notifier) -> PyResult<bool> {
        let state = Arc::clone(&self.0);
        notifier.after(async move { state.reach(Wait::Open).await })
    }

    /// Waits for the next frame or discontinuity with the GIL released. Returns `None` once the
    /// stream is closed.
    ///
    /// Set `decodes` if the caller decodes every frame but uses only the newest one.
    #[pyo3(signature = (timeout=None, decodes=false))]
    fn next(
        &self,
        python: Python<'_>,
        timeout: Option<f64>,
        decodes: bool,
    ) -> PyResult<Option<Taken>> {
        // Return an error in a forked child process, even if items are already buffered.
        runtime()?;
        if let Some(taken) = self.take()? {
            return Ok(Some(taken));
        }

        let limit = timeout
            .map(|limit| duration("timeout", limit))
            .transpose()?;
        let began = Instant::now();
        loop {
            self.wait(
                python,
                limit.map(|limit| limit.saturating_sub(began.elapsed())),
                Wait::Item { decodes },
            )?;
            match self.take()? {
                // Another thread took the item.
                None if !self.is_over() => {}
                taken => return Ok(taken),
            }
        }
    }

    /// Waits, for asyncio, until [`Source::take`] has an item or the stream has ended. Returns true
    /// if that is already the case. Otherwise `notifier` signals it.
    #[pyo3(signature = (notifier, decodes=false))]
    fn ready_async(&self, notifier: &Notifier, decodes: bool) -> PyResult<bool> {
        let state = Arc::clone(&self.0);
        notifier.after(async move { state.reach(Wait::Item { decodes }).await })
    }

    /// Returns the next buffered item, if there is one.
    fn take(&self) -> PyResult<Option<Taken>> {
        let mut buffered = self.0.buffered();
        match buffered.items.pop_front() {
            None => Ok(None),
            Some(Err(error)) => Err(to_python(&error)),
            Some(Ok(Item::Discontinuity(gap))) => {
                let gap = Discontinuity::new(
                    gap,
                    self.0
                        .opened
                        .get()
                        .map(|opened| opened.tracks.as_slice())
                        .unwrap_or_default(),
                );
                buffered.gaps.push(gap.clone());
                Ok(Some(Taken::Gap(gap)))
            }
            Some(Ok(Item::Frame(frame))) if buffered.gaps.is_empty() => {
                Ok(Some(Taken::Frame(Frame::new(frame, None))))
            }
            Some(Ok(Item::Frame(frame))) => {
                let before = buffered
                    .gaps
                    .extract_if(.., |gap| gap.track() == frame.track);
                let gap = before.reduce(|whole, next| whole.and(&next));
                Ok(Some(Taken::Frame(Frame::new(frame, gap))))
            }
        }
    }

    /// Like [`Source::next`], but returns `None` instead of waiting.
    fn now(&self, decodes: bool) -> PyResult<Option<Taken>> {
        if let Some(taken) = self.take()? {
            return Ok(Some(taken));
        }
        let _entered = runtime()?.enter();
        match self.0.reach(Wait::Item { decodes }).now_or_never() {
            Some(reached) => reached
                .map_err(|error| to_python(&error))
                .and_then(|()| self.take()),
            None => Ok(None),
        }
    }

    /// Returns whether another item is available without waiting. A caller that uses only the
    /// newest frame keeps decoding while this is true.
    fn has_more(&self) -> PyResult<bool> {
        let _entered = runtime()?.enter();
        Ok(self
            .0
            .reach(Wait::Item { decodes: true })
            .now_or_never()
            .is_some()
            && !self.0.buffered().items.is_empty())
    }

    /// True if the stream has been neither opened nor closed.
    #[getter]
    fn is_fresh(&self) -> bool {
        self.0
            .phase
            .try_lock()
            .is_ok_and(|phase| matches!(*phase, Phase::Configured(_)))
            && !*self.0.closed.borrow()
    }

    /// True if the stream was closed, or has ended and has no items left.
    #[getter]
    fn is_over(&self) -> bool {
        let over = || {
            self.0
                .phase
                .try_lock()
                .is_ok_and(|phase| matches!(*phase, Phase::Over))
        };
        *self.0.closed.borrow() || (over() && self.0.buffered().items.is_empty())
    }

    /// Closes the connections, sends the final reports and ends all pending waits. This takes at
    /// most a few seconds. After Ctrl-C, closing continues in the background.
    fn close(&self, python: Python<'_>) -> PyResult<()> {
        close(python, vec![Arc::clone(&self.0)])
    }

    fn close_async(&self, notifier: &Notifier) -> PyResult<bool> {
        let state = Arc::clone(&self.0);
        notifier.after(async move {
            state.close().await;
            Ok(())
        })
    }

    #[getter]
    fn tracks(&self) -> PyResult<Vec<Track>> {
        Ok(self.0.opened()?.tracks.iter().map(Track::from).collect())
    }

    #[getter]
    fn start(&self) -> PyResult<Start> {
        Ok(Start::from(&self.0.opened()?.start))
    }

    /// Returns the stream's counters as a `dict`. The values are totals since the stream was
    /// opened.
    #[getter]
    fn counters<'py>(&self, python: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let counters = self.0.opened()?.status.borrow().counters;
        let dict = PyDict::new(python);
        dict.set_item("frames", counters.frames)?;
        dict.set_item("handovers", counters.handovers)?;
        dict.set_item("unproven_handovers", counters.unproven_handovers)?;
        dict.set_item("lost_packets", counters.lost_packets)?;
        dict.set_item("duplicates_dropped", counters.duplicates_dropped)?;
        dict.set_item("replayed", counters.replayed)?;
        dict.set_item("missed_frames", counters.missed_frames)?;
        Ok(dict)
    }

    /// The stream's Prometheus metrics, keyed by name.
    #[getter]
    fn metrics<'py>(&self, python: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let dict = PyDict::new(python);
        let status = self.0.opened()?.status.borrow().clone();
        let lag = *self.0.opened()?.lag.borrow();
        for (name, value) in client::metrics::figures(&status, &lag) {
            dict.set_item(name, value)?;
        }
        Ok(dict)
    }

    #[getter]
    fn state(&self) -> &'static str {
        let Some(opened) = self.0.opened.get() else {
            return if self.is_over() { "closed" } else { "opening" };
        };
        match opened.status.borrow().state {
            client::State::Opening => "opening",
            client::State::Live => "live",
            client::State::Moving => "moving",
            client::State::Reconnecting => "reconnecting",
            client::State::Closed => "closed",
        }
    }

    /// The ID of the connection that currently delivers frames, or `None` if there is none.
    #[getter]
    fn leg(&self) -> PyResult<Option<String>> {
        Ok(self
            .0
            .opened()?
            .status
            .borrow()
            .leg
            .as_ref()
            .map(ToString::to_string))
    }
}

/// Waits until any of `sources` has an item for [`Source::now`] or has ended. Returns false on
/// timeout.
#[pyfunction]
pub(crate) fn wait_any(
    python: Python<'_>,
    sources: Vec<PyRef<'_, Source>>,
    timeout: f64,
    decodes: bool,
) -> PyResult<bool> {
    let runtime = runtime()?;
    let limit = duration("timeout", timeout)?;
    let sources: Vec<Arc<SourceState>> =
        sources.iter().map(|source| Arc::clone(&source.0)).collect();
    if sources.is_empty() {
        return Ok(false);
    }

    Ok(python.detach(|| {
        runtime.block_on(async {
            let waits = sources
                .iter()
                .map(|source| Box::pin(source.reach(Wait::Item { decodes })));
            tokio::time::timeout(limit, select_all(waits)).await.is_ok()
        })
    }))
}

/// Closes several sources concurrently. See [`Source::close`].
#[pyfunction]
pub(crate) fn close_all(python: Python<'_>, sources: Vec<PyRef<'_, Source>>) -> PyResult<()> {
    close(
        python,
        sources.iter().map(|source| Arc::clone(&source.0)).collect(),
    )
}

fn close(python: Python<'_>, sources: Vec<Arc<SourceState>>) -> PyResult<()> {
    let runtime = runtime()?;
    let mut closing = runtime.spawn(join_all(
        sources
            .into_iter()
            .map(|state| async move { state.close().await }),
    ));

    // Limit the wait, because an asyncio event loop on this thread may hold a stream's lock. In
    // that case, closing finishes when that event loop runs again.
    let end = Instant::now() + CLOSE_TIMEOUT;
    while Instant::now() < end
        && python
            .detach(|| {
                runtime.block_on(async { timeout(SIGNAL_CHECK_INTERVAL, &mut closing).await })
            })
            .is_err()
    {
        python.check_signals()?;
    }

    Ok(())
}

/// Returns the names of the fleet's current streams. Of `options`, only the settings for reaching
/// agents are used.
#[pyfunction]
pub(crate) fn published(python: Python<'_>, options: Options) -> PyResult<Vec<String>> {
    let config = StreamConfig::try_from(options)?;
    let runtime = runtime()?;
    python
        .detach(|| runtime.block_on(client::published(config)))
        .map_err(|error| StreamError::new_err(error.to_string()))
}

/// The condition that ends a wait.
#[derive(Debug, Clone, Copy)]
enum Wait {
    Open,
    /// Wait until an item is available. `decodes` is true if the caller decodes every frame but
    /// uses only the newest. See [`client::Stream::next_to_decode`].
    Item {
        decodes: bool,
    },
}

impl Source {
    fn wait(&self, python: Python<'_>, limit: Option<Duration>, what: Wait) -> PyResult<()> {
        let runtime = runtime()?;
        let deadline = limit.map(|limit| Instant::now() + limit);
        loop {
            let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            let step = left.map_or(SIGNAL_CHECK_INTERVAL, |left| {
                left.min(SIGNAL_CHECK_INTERVAL)
            });
            let came = python
                .detach(|| runtime.block_on(async { timeout(step, self.0.reach(what)).await }));
            if let Ok(reached) = came {
                return reached.map_err(|error| to_python(&error));
            }

            python.check_signals()?;
            if left.is_some_and(|left| left <= step) {
                return Err(PyTimeoutError::new_err(
                    "timed out waiting for a frame; no frames were lost, so you can retry",
                ));
            }
        }
    }
}

impl SourceState {
    /// Waits for the condition `what`, or until the source is closed. Cancel-safe.
    async fn reach(&self, what: Wait) -> Result<(), client::Error> {
        let mut closed = self.closed.subscribe();
        tokio::select! {
            // This cannot fail, because `self` owns the sender.
            _ = closed.wait_for(|closed| *closed) => Ok(()),
            reached = async {
                let mut phase = self.phase.lock().await;
                match (self.open(&mut phase).await, what) {
                    (opened, Wait::Open) => return opened,
                    (Ok(()), Wait::Item { decodes }) => self.fill(&mut phase, decodes).await,
                    // Queue the error so that the next `take` raises it.
                    (Err(error), Wait::Item { .. }) => self.buffered().items.push_back(Err(error)),
                }
                Ok(())
            } => reached,
        }
    }

    /// Opens the stream if necessary. Cancel-safe, because opening runs in its own task.
    async fn open(&self, phase: &mut Phase) -> Result<(), client::Error> {
        loop {
            match phase {
                Phase::Open(_) | Phase::Over => return Ok(()),
                Phase::Configured(config) => {
                    let config = (**config).clone();
                    *phase = Phase::Opening(tokio::spawn(client::Stream::open(config)));
                }
                Phase::Opening(opening) => {
                    let opened = opening.await.unwrap_or(Err(client::Error::Task));
                    *phase = Phase::Over;
                    let stream = opened?;
                    metrics::ALL.add(&stream);

                    let tracks = stream.tracks().to_vec();
                    let start = stream.start().clone();
                    // A source is opened only once, so `set` always succeeds and its result can be
                    // ignored.
                    let _ = self.opened.set(Opened {
                        tracks,
                        start,
                        status: stream.watch(),
                        lag: stream.watch_lag(),
                    });
                    *phase = Phase::Open(Box::new(stream));
                }
            }
        }
    }

    /// Waits for the next item or the end of the stream, then buffers up to `batch` items that are
    /// ready. Cancel-safe, because no item is held across an await.
    async fn fill(&self, phase: &mut Phase, decodes: bool) {
        if !self.buffered().items.is_empty() {
            return;
        }
        let Phase::Open(stream) = phase else { return };

        let mut next = if decodes {
            stream.next_to_decode().await
        } else {
            stream.next().await
        };
        loop {
            let Some(item) = next else {
                *phase = Phase::Over;
                return;
            };

            let mut buffered = self.buffered();
            buffered.items.push_back(item);
            if buffered.items.len() >= self.batch {
                return;
            }

            drop(buffered);
            match stream.next().now_or_never() {
                Some(more) => next = more,
                None => return,
            }
        }
    }

    async fn close(&self) {
        self.closed.send_replace(true);
        let mut phase = self.phase.lock().await;
        match std::mem::replace(&mut *phase, Phase::Over) {
            Phase::Open(stream) => drop(stream.close().await),
            Phase::Opening(opening) => opening.abort(),
            Phase::Configured(_) | Phase::Over => {}
        }
        self.buffered().items.clear();
    }

    fn buffered(&self) -> MutexGuard<'_, Buffered> {
        self.buffered.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn opened(&self) -> PyResult<&Opened> {
        let opened = self.opened.get();
        opened.ok_or_else(|| {
            PyRuntimeError::new_err(
                "the stream is not open yet; iterate over it, or use it with `with`",
            )
        })
    }
}
