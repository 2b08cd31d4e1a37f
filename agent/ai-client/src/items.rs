//! Items on their way from the session to the application: every one, or the newest.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

use crate::frame::{Discontinuity, Frame, Item, Track};
use crate::lag::Lag;
use crate::newest::{Kind, Newest};
use crate::{Error, lock};

pub(crate) type Given = Result<Item, Error>;

/// What the application takes from.
#[derive(Debug)]
pub(crate) enum Items {
    Every(mpsc::Receiver<Given>),
    Newest(NewestItems),
}

impl Items {
    /// The next one; `None` after the end. Cancel-safe. `decodes`: see [`Newest::set_decodes`].
    pub(crate) fn poll_next(&mut self, context: &mut Context<'_>, decodes: bool) -> Poll<Option<Given>> {
        match self {
            Self::Every(items) => items.poll_recv(context),
            Self::Newest(newest) => lock(&newest.state).poll_next(context, decodes),
        }
    }

    /// Nothing more is wanted.
    pub(crate) fn close(&mut self) {
        match self {
            Self::Every(items) => items.close(),
            Self::Newest(newest) => newest.filling.abort(),
        }
    }
}

/// Takes from the session at once, and holds no more than can still be wanted. A channel does not do: what waits in one cannot
/// be left out any more.
#[derive(Debug)]
pub(crate) struct NewestItems {
    state: Arc<Mutex<Buffered>>,
    /// The session ends when this does, which has its receiver.
    filling: AbortOnDropHandle<()>,
}

#[derive(Debug)]
struct Buffered {
    newest: Newest<(Option<Discontinuity>, Frame)>,
    /// Left out when a frame was taken, and not told yet.
    left_out: usize,
    /// Whether each track is one of pictures.
    video: Vec<bool>,
    /// Of each track, what is to be told before its next frame.
    gaps: Vec<Option<Discontinuity>>,
    /// A frame whose gap was given.
    next: Option<Frame>,
    ended: bool,
    error: Option<Error>,
    waits: Option<Waker>,
}

impl NewestItems {
    pub(crate) fn start(
        latest: Duration,
        tracks: &[Track],
        items: mpsc::Receiver<Given>,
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
            waits: None,
        }));
        let filling = AbortOnDropHandle::new(tokio::spawn(fill(Arc::clone(&state), items, lag)));
        Self { state, filling }
    }
}

async fn fill(state: Arc<Mutex<Buffered>>, mut items: mpsc::Receiver<Given>, lag: watch::Sender<Lag>) {
    while let Some(item) = items.recv().await {
        let skipped = lock(&state).put(item);
        if skipped > 0 {
            lag.send_modify(|lag| lag.skipped += skipped);
        }
    }
    let mut state = lock(&state);
    state.ended = true;
    state.wake();
}

impl Buffered {
    /// How many frames are left out for it. A gap before one of them is told by [`Frame::skipped`] as well.
    fn put(&mut self, item: Given) -> u64 {
        let left_out = match item {
            Ok(Item::Frame(frame)) => {
                let gap = self.gaps.get_mut(frame.track).and_then(Option::take);
                let video = self.video.get(frame.track).copied().unwrap_or_default();
                let kind = Kind { track: frame.track, video, keyframe: frame.keyframe };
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
        if let Some(waker) = self.waits.take() {
            waker.wake();
        }
    }

    fn poll_next(&mut self, context: &mut Context<'_>, decodes: bool) -> Poll<Option<Given>> {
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
        self.waits = Some(context.waker().clone());
        Poll::Pending
    }
}
