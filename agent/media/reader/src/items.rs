//! The queue between a stream's background task and the application. It delivers either every item
//! or, with the `latest` option, only recent frames.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::FutureExt as _;
use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

use crate::frame::{Discontinuity, Frame, Item, Track};
use crate::lag::Lag;
use crate::newest::{Kind, Newest};
use crate::{Error, lock};

pub(crate) type ItemResult = Result<Item, Error>;

/// Runs a session, and queues [`Error::Task`] if it panics. Otherwise the queue would just close,
/// and the application would take that for the normal end of the stream.
pub(crate) async fn report_panic(
    session: impl Future<Output = ()>,
    to_app: mpsc::Sender<ItemResult>,
) {
    if AssertUnwindSafe(session).catch_unwind().await.is_err() {
        _ = to_app.send(Err(Error::Task)).await;
    }
}

/// The receiving end of the queue, which the application reads.
#[derive(Debug)]
pub(crate) enum Items {
    Every(mpsc::Receiver<ItemResult>),
    Newest(NewestItems),
}

impl Items {
    /// Polls for the next item, or `None` at the end of the stream. Cancel-safe.
    ///
    /// Set `decodes` if the application decodes every frame but uses only the newest. See
    /// [`Newest::set_decodes`].
    pub(crate) fn poll_next(
        &mut self,
        context: &mut Context<'_>,
        decodes: bool,
    ) -> Poll<Option<ItemResult>> {
        match self {
            Self::Every(items) => items.poll_recv(context),
            Self::Newest(newest) => lock(&newest.state).poll_next(context, decodes),
        }
    }

    /// Closes the queue, which signals the session to stop.
    pub(crate) fn close(&mut self) {
        match self {
            Self::Every(items) => items.close(),
            Self::Newest(newest) => newest.filling.abort(),
        }
    }
}

/// Receives items from the session immediately and keeps only recent frames. A plain channel would
/// not work, because queued frames could not be skipped.
#[derive(Debug)]
pub(crate) struct NewestItems {
    state: Arc<Mutex<Buffered>>,
    /// The task that owns the channel's receiver. The session stops when this task ends.
    filling: AbortOnDropHandle<()>,
}

#[derive(Debug)]
struct Buffered {
    newest: Newest<(Option<Discontinuity>, Frame)>,
    /// The number of frames skipped during `poll_next` that have not been added to [`Lag`] yet.
    left_out: usize,
    /// Whether each track is a video track.
    video: Vec<bool>,
    /// For each track, the discontinuity to report before its next frame.
    gaps: Vec<Option<Discontinuity>>,
    /// A frame that was held back so that the discontinuity before it could be returned first. It
    /// is the next item to return.
    next: Option<Frame>,
    ended: bool,
    error: Option<Error>,
    waker: Option<Waker>,
}

impl NewestItems {
    pub(crate) fn start(
        latest: Duration,
        tracks: &[Track],
        items: mpsc::Receiver<ItemResult>,
        lag: watch::Sender<Lag>,
    ) -> Self {
        let state = Arc::new(Mutex::new(Buffered {
            newest: Newest::new(latest),
            left_out: 0,
            video: tracks.iter().map(|track| track.media == "video").collect(),
            gaps: vec![None; tracks.len()],
            next: None,
            ended: false,
            error: None,
            waker: None,
        }));
        let filling = AbortOnDropHandle::new(tokio::spawn(fill(Arc::clone(&state), items, lag)));
        Self { state, filling }
    }
}

async fn fill(
    state: Arc<Mutex<Buffered>>,
    mut items: mpsc::Receiver<ItemResult>,
    lag: watch::Sender<Lag>,
) {
    let filling = async {
        while let Some(item) = items.recv().await {
            let skipped = lock(&state).put(item);
            if skipped > 0 {
                lag.send_modify(|lag| lag.skipped += skipped);
            }
        }
    };
    let has_panicked = AssertUnwindSafe(filling).catch_unwind().await.is_err();

    let mut state = lock(&state);
    if has_panicked {
        state.error = Some(Error::Task);
    }
    state.ended = true;
    state.wake();
}

impl Buffered {
    /// Adds an item and returns the number of newly skipped frames. A gap before a skipped frame is
    /// reported only through [`Frame::skipped`].
    fn put(&mut self, item: ItemResult) -> u64 {
        let left_out = match item {
            Ok(Item::Frame(frame)) => {
                let gap = self.gaps.get_mut(frame.track).and_then(Option::take);
                let video = self.video.get(frame.track).copied().unwrap_or_default();
                let kind = Kind {
                    track: frame.track,
                    video,
                    keyframe: frame.keyframe,
                };
                self.newest.push(frame.received, kind, (gap, frame)).len()
            }
            Ok(Item::Discontinuity(gap)) => {
                if let Some(before) = self.gaps.get_mut(gap.track) {
                    *before = Some(gap);
                }
                return 0;
            }
            Err(error) => {
                self.error = Some(error);
                0
            }
        };

        self.wake();
        (left_out + std::mem::take(&mut self.left_out)) as u64
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    fn poll_next(&mut self, context: &mut Context<'_>, decodes: bool) -> Poll<Option<ItemResult>> {
        if let Some(frame) = self.next.take() {
            return Poll::Ready(Some(Ok(Item::Frame(frame))));
        }
        self.left_out += self.newest.set_decodes(decodes).len();

        if let Some(((gap, frame), skipped)) = self.newest.pop() {
            let frame = Frame { skipped, ..frame };
            return Poll::Ready(Some(Ok(match gap {
                Some(gap) => {
                    self.next = Some(frame);
                    Item::Discontinuity(gap)
                }
                None => Item::Frame(frame),
            })));
        }
        if let Some(error) = self.error.take() {
            return Poll::Ready(Some(Err(error)));
        }
        if self.ended {
            return Poll::Ready(None);
        }

        self.waker = Some(context.waker().clone());
        Poll::Pending
    }
}
