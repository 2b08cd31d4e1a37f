//! What goes out on one connection.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{mpsc, oneshot};

use crate::backlog::Backlog;
use crate::channel::Counters;
use crate::packet::{PREFIX, Unit, places, usual_channel};
use crate::shift::Written;
use crate::unread::Unread;

/// Written with one call, about; a larger frame is written whole.
const BATCH_BYTES: usize = 64 * 1024;

/// A reader that takes nothing at all for this long is cut off. A slow one takes some now and then, seldom where it looks at
/// few frames: the kernel lets more be written only when a third of its buffer is free.
const TAKES_NOTHING: Duration = Duration::from_secs(60);

/// Something to be sent.
#[derive(Debug)]
pub(crate) enum Outgoing {
    /// An answer, or a packet that is [`interleaved`].
    Message(Vec<u8>),
    /// A frame, on the interleaved channels of its track; a sender report before it where `report` says so.
    Unit { rtp: u8, rtcp: u8, unit: Arc<Unit>, report: bool, video: bool },
    /// A packet for this reader alone, with the numbers of the track's last one.
    Filler { rtp: u8, track: usize, packet: Vec<u8> },
    /// All before this is written, and nothing after it until the sender that is given back is dropped.
    Pause(oneshot::Sender<(Vec<Written>, oneshot::Sender<()>)>),
}

/// Where a reader stands who comes from another process.
#[derive(Debug, Default)]
pub(crate) struct Before {
    /// By track.
    pub written: Vec<Written>,
    /// What was taken from his queue, and is still to be written.
    pub next: VecDeque<Outgoing>,
}

/// A connection, and what is written to it next.
struct Writer {
    to: Box<dyn AsyncWrite + Send + Unpin>,
    batch: Batch,
}

/// Where a [`Writer`] lies while nothing waits for it. Who has a frame then writes it himself, which spares it the queue and the
/// waking of a task.
#[derive(Default)]
pub(crate) struct Idle(Mutex<Option<Writer>>);

impl std::fmt::Debug for Idle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Idle").finish_non_exhaustive()
    }
}

impl Idle {
    /// Writes a frame at once, or else puts it into `queue`. Never waits. False where there is no room for it.
    pub(crate) fn write(&self, frame: Outgoing, queue: &mpsc::Sender<Outgoing>, queued: &AtomicUsize) -> bool {
        let mut idle = self.lock();
        let Some(Writer { to, batch }) = idle.as_mut().filter(|_| queue.capacity() == queue.max_capacity()) else {
            return queue.try_send(frame).is_ok();
        };
        let (bytes, context) = (batch.bytes_of(&frame), &mut Context::from_waker(Waker::noop()));
        batch.bytes = match Pin::new(&mut *to).poll_write(context, &bytes) {
            Poll::Ready(Ok(taken)) => bytes[taken..].to_vec(),
            Poll::Ready(Err(_)) | Poll::Pending => bytes.into_owned(),
        };
        if batch.bytes.is_empty() && matches!(Pin::new(to).poll_flush(context), Poll::Ready(Ok(()))) {
            batch.is_written(queued);
        } else {
            // Wakes its task for the rest, or for the error.
            _ = queue.try_send(Outgoing::Message(Vec::new()));
        }
        true
    }

    /// The writer lies here until `backlog` has something for it.
    #[expect(clippy::expect_used, reason = "nobody else takes it")]
    async fn wait(&self, writer: Writer, backlog: &mut Backlog) -> (Writer, Option<Outgoing>) {
        let (mut writer, mut next) = (Some(writer), pin!(backlog.next()));
        poll_fn(|context| {
            // Taken from the queue under this lock, so that no frame passes it.
            let mut idle = self.lock();
            *idle = writer.take().or_else(|| idle.take());
            next.as_mut().poll(context).map(|next| (idle.take().expect("it lies there"), next))
        })
        .await
    }

    fn lock(&self) -> MutexGuard<'_, Option<Writer>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Writes what comes in `queue`, until the queue is closed, the connection fails, or the reader takes nothing any more. With
/// `latest`, frames are left out for a reader that is further behind, and it is given no more than it reads.
pub(crate) async fn write_all(
    to: impl AsyncWrite + Send + Unpin + 'static,
    queue: mpsc::Receiver<Outgoing>,
    (counters, idle): (Arc<Counters>, Arc<Idle>),
    latest: Option<(Duration, Unread)>,
    Before { written, next }: Before,
) -> io::Result<()> {
    let (latest, mut unread) = latest.unzip();
    let mut backlog = Backlog::new(queue, Arc::clone(&counters), latest).after(next);
    let mut writer = Writer { to: Box::new(to), batch: Batch { written, ..Batch::default() } };
    loop {
        let first;
        (writer, first) = match unread {
            None => idle.wait(writer, &mut backlog).await,
            Some(_) => (writer, backlog.next().await),
        };
        let Writer { to, batch } = &mut writer;
        let Some(first) = first else { return to.shutdown().await };
        let picture = matches!(first, Outgoing::Unit { video: true, .. });
        batch.append(first);
        while unread.is_none()
            && batch.bytes.len() < BATCH_BYTES
            && batch.pause.is_none()
            && let Some(next) = backlog.try_next()
        {
            batch.append(next);
        }
        let sent = write(to, &batch.bytes).await?;
        batch.is_written(&counters.queued);
        if let Some(pause) = batch.pause.take() {
            let (goes_on, ended) = oneshot::channel();
            _ = pause.send((batch.written.clone(), goes_on));
            _ = ended.await;
        }
        if let Some(unread) = &mut unread {
            unread.sent(sent, picture);
            // Before the next one is chosen, so that it is new then.
            unread.read(TAKES_NOTHING).await?;
        }
    }
}

/// All of it, for as long as some is taken now and then. Gives its length.
async fn write(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<usize> {
    let mut left = bytes;
    while !left.is_empty() {
        match patiently(to.write(left)).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            taken => left = &left[taken..],
        }
    }
    // TLS keeps what the socket did not take at once.
    patiently(to.flush()).await.map(|()| bytes.len())
}

async fn patiently<T>(writing: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let done = tokio::time::timeout(TAKES_NOTHING, writing).await;
    done.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the reader takes no data"))?
}

/// What is written with one call.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    /// Those of packets, as [`Counters::queued`] counts them.
    of_units: usize,
    written: Vec<Written>,
    pause: Option<oneshot::Sender<(Vec<Written>, oneshot::Sender<()>)>>,
}

impl Batch {
    fn append(&mut self, outgoing: Outgoing) {
        if let Outgoing::Pause(pause) = outgoing {
            return self.pause = Some(pause);
        }
        let bytes = self.bytes_of(&outgoing);
        self.bytes.extend_from_slice(&bytes);
    }

    /// As this reader is to get it; it counts as given from now on.
    fn bytes_of<'a>(&mut self, outgoing: &'a Outgoing) -> Cow<'a, [u8]> {
        let (rtp, rtcp, unit, report) = match outgoing {
            Outgoing::Message(message) => return message.into(),
            Outgoing::Pause(_) => return Cow::default(),
            Outgoing::Filler { rtp, track, packet } => {
                let mut bytes = interleaved(*rtp, packet);
                of_track(&mut self.written, *track).one_more(&mut bytes[PREFIX..]);
                return bytes.into();
            }
            Outgoing::Unit { rtp, rtcp, unit, report, video: _ } => (*rtp, *rtcp, unit, *report),
        };
        let Written { last, shift } = of_track(&mut self.written, unit.track);
        let mut bytes = Cow::from(&unit.bytes);
        if shift.is_some() || rtp != usual_channel(unit.track) {
            let own = bytes.to_mut();
            for place in places(&unit.bytes) {
                own[place.start - PREFIX + 1] = rtp;
                shift.inspect(|shift| shift.packet(&mut own[place]));
            }
        }
        if let Some(mut report) = unit.report.filter(|_| report) {
            shift.inspect(|shift| shift.report(&mut report));
            bytes = [&interleaved(rtcp, &report), &*bytes].concat().into();
        }
        self.of_units += unit.bytes.len();
        *last = Some(Arc::clone(unit));
        bytes
    }

    fn is_written(&mut self, queued: &AtomicUsize) {
        // Its memory goes to the next reader, while the processor still has it at hand.
        self.bytes = Vec::new();
        queued.fetch_sub(std::mem::take(&mut self.of_units), Relaxed);
    }
}

fn of_track(written: &mut Vec<Written>, track: usize) -> &mut Written {
    written.resize(written.len().max(track + 1), Written::default());
    &mut written[track]
}

/// One small packet, to be sent as it is.
pub(crate) fn interleaved(channel: u8, packet: &[u8]) -> Vec<u8> {
    [&[b'$', channel], &(packet.len() as u16).to_be_bytes(), packet].concat()
}

#[cfg(test)]
pub(crate) mod tests;
