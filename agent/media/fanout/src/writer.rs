//! Writes responses and frames to one viewer's connection.
//!
//! While the viewer keeps up, the channel writes each frame directly to the socket through
//! [`IdleWriter`]. The writer task runs only when something had to be queued.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use mtxfleet_rtsp::Socket;
use mtxfleet_rtsp::message::{INTERLEAVED_PREFIX_LEN, interleave};
use tokio::io::{AsyncWrite, AsyncWriteExt as _, WriteHalf};
use tokio::sync::Notify;
use tokio::sync::{mpsc, oneshot};

use crate::backlog::Backlog;
use crate::channel::Counters;
use crate::packet::{Unit, packet_ranges};
use crate::shift::Written;
use crate::unread::Unread;

/// Queued frames are combined into writes of about this size. A larger frame is written whole.
const BATCH_BYTES: usize = 64 * 1024;

/// A viewer that accepts no data for this long is disconnected. The timeout is long because the
/// kernel accepts more data only when a third of its buffer is free, which takes a while for a slow
/// viewer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// A request to pause the writer for a handover.
type PauseRequest = oneshot::Sender<Paused>;

#[derive(Debug)]
pub(crate) struct Paused {
    pub written: Vec<Written>,
    /// The end of what `written` describes, if the writer was interrupted before it could send
    /// that.
    pub unsent: Vec<u8>,
    /// The writer stays paused until this is dropped.
    pub guard: oneshot::Sender<()>,
}

/// An item in a viewer's queue.
#[derive(Debug)]
pub(crate) enum Outgoing {
    /// Bytes to send as they are: an RTSP response or interleaved packets.
    Message(Vec<u8>),
    /// A frame, with the viewer's interleaved RTP and RTCP channel numbers for its track.
    /// `with_report` sends the frame's sender report before it.
    Unit {
        rtp: u8,
        rtcp: u8,
        unit: Arc<Unit>,
        with_report: bool,
        is_video: bool,
    },
    /// An interleaved packet of filler data for this viewer only. It carries the sequence number
    /// and timestamp of the track's latest packet.
    Filler { track: usize, packet: Vec<u8> },
    /// Pauses the writer after everything before this item has been written.
    Pause(PauseRequest),
}

/// The state of a viewer that was handed over by the previous process.
#[derive(Debug, Default)]
pub(crate) struct Inherited {
    /// What the previous process has written to the viewer, with one entry per track.
    pub written: Vec<Written>,
    /// Items that were already taken from the queue and must be written first.
    pub pending: VecDeque<Outgoing>,
}

struct Writer {
    socket: WriteHalf<Socket>,
    batch: Batch,
}

/// Holds a viewer's socket writer while the viewer's queue is empty. A new frame can then be
/// written directly, without queueing it and without waking a task.
#[derive(Default)]
pub(crate) struct IdleWriter {
    writer: Mutex<Option<Writer>>,
    /// Makes the writer skip ahead to the next [`Outgoing::Pause`] instead of waiting for a slow
    /// viewer.
    pub interrupt: Notify,
}

impl std::fmt::Debug for IdleWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IdleWriter").finish_non_exhaustive()
    }
}

impl IdleWriter {
    /// Writes a frame immediately if the writer is idle, and otherwise queues it. Returns false if
    /// the queue is full.
    pub(crate) fn write(
        &self,
        frame: Outgoing,
        queue: &mpsc::Sender<Outgoing>,
        queued: &AtomicUsize,
    ) -> bool {
        let mut idle = self.lock();
        let Some(Writer { socket, batch }) = idle
            .as_mut()
            .filter(|_| queue.capacity() == queue.max_capacity())
        else {
            return queue.try_send(frame).is_ok();
        };

        let bytes = batch.bytes_of(&frame);
        let context = &mut Context::from_waker(Waker::noop());
        batch.bytes = match Pin::new(&mut *socket).poll_write(context, &bytes) {
            Poll::Ready(Ok(written)) => bytes[written..].to_vec(),
            Poll::Ready(Err(_)) | Poll::Pending => bytes.into_owned(),
        };
        if batch.bytes.is_empty()
            && matches!(Pin::new(socket).poll_flush(context), Poll::Ready(Ok(())))
        {
            batch.mark_written(queued);
        } else {
            // Wake the writer task, which writes the remainder or reports the error.
            _ = queue.try_send(Outgoing::Message(Vec::new()));
        }

        true
    }

    /// Lends out `writer` so that new frames are written directly, without this task. Takes it back
    /// when `backlog` has an item or is closed.
    #[expect(clippy::expect_used, reason = "only this function removes the writer")]
    async fn park(&self, writer: Writer, backlog: &mut Backlog) -> (Writer, Option<Outgoing>) {
        let mut writer = Some(writer);
        let mut next = pin!(backlog.next());
        poll_fn(|context| {
            // The lock is held while the queue is read, so that a direct write cannot overtake a
            // queued item.
            let mut idle = self.lock();
            *idle = writer.take().or_else(|| idle.take());
            next.as_mut()
                .poll(context)
                .map(|next| (idle.take().expect("the writer is parked"), next))
        })
        .await
    }

    fn lock(&self) -> MutexGuard<'_, Option<Writer>> {
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Writes the items of `queue` until it is closed, and then returns the socket.
///
/// With `latest`, frames are skipped for a viewer that falls further behind than the given time,
/// and the kernel's buffers are kept nearly empty.
pub(crate) async fn write_all(
    socket: WriteHalf<Socket>,
    queue: mpsc::Receiver<Outgoing>,
    (counters, idle): (Arc<Counters>, Arc<IdleWriter>),
    latest: Option<(Duration, Unread)>,
    Inherited { written, pending }: Inherited,
) -> io::Result<WriteHalf<Socket>> {
    let (latest, mut unread) = latest.unzip();
    let mut backlog = Backlog::new(queue, Arc::clone(&counters), latest).starting_with(pending);
    let mut writer = Writer {
        socket,
        batch: Batch {
            written,
            ..Batch::default()
        },
    };
    loop {
        let first;
        (writer, first) = match unread {
            None => idle.park(writer, &mut backlog).await,
            Some(_) => (writer, backlog.next().await),
        };

        let Some(first) = first else {
            return Ok(writer.socket);
        };
        let Writer { socket, batch } = &mut writer;
        let is_video = matches!(first, Outgoing::Unit { is_video: true, .. });
        batch.append(first);

        while unread.is_none()
            && batch.bytes.len() < BATCH_BYTES
            && batch.pause.is_none()
            && let Some(next) = backlog.try_next()
        {
            batch.append(next);
        }

        let mut rest = &batch.bytes[..];
        let writing = async {
            write(socket, &mut rest).await?;
            if let Some(unread) = &mut unread {
                unread.sent(batch.bytes.len(), is_video);
                // Wait before choosing the next frame, so that it is still recent when it is sent.
                unread.wait_until_read(WRITE_TIMEOUT).await?;
            }
            io::Result::Ok(false)
        };
        let is_interrupted = tokio::select! {
            biased;
            () = idle.interrupt.notified() => true,
            result = writing => result?,
        };

        batch.bytes = rest.to_vec();
        while is_interrupted
            && batch.pause.is_none()
            && let Some(next) = backlog.next().await
        {
            batch.append(next);
        }
        if let Some(pause) = batch.pause.take() {
            let (guard, resumed) = oneshot::channel();
            _ = pause.send(Paused {
                written: batch.written.clone(),
                unsent: batch.bytes.clone(),
                guard,
            });
            _ = resumed.await;
            write(socket, &mut &batch.bytes[..]).await?;
        }
        batch.mark_written(&counters.queued);
    }
}

/// Writes all of `bytes`. The timeout restarts whenever the viewer accepts some of them.
async fn write(socket: &mut (impl AsyncWrite + Unpin), bytes: &mut &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match with_timeout(socket.write(bytes)).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => *bytes = &bytes[written..],
        }
    }
    // Flush, because TLS buffers the data that the socket did not accept immediately.
    with_timeout(socket.flush()).await
}

async fn with_timeout<T>(writing: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let result = tokio::time::timeout(WRITE_TIMEOUT, writing).await;
    result.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the viewer accepts no data"))?
}

/// The bytes for the next write.
#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    /// How many bytes to subtract from [`Counters::queued`] after the write.
    unit_bytes: usize,
    written: Vec<Written>,
    pause: Option<PauseRequest>,
}

impl Batch {
    fn append(&mut self, outgoing: Outgoing) {
        if let Outgoing::Pause(pause) = outgoing {
            return self.pause = Some(pause);
        }
        let bytes = self.bytes_of(&outgoing);
        self.bytes.extend_from_slice(&bytes);
    }

    /// Returns the bytes of the item, rewritten with this viewer's interleaved channels, sequence
    /// numbers and timestamps. Also records the item as written.
    fn bytes_of<'a>(&mut self, outgoing: &'a Outgoing) -> Cow<'a, [u8]> {
        let (rtp, rtcp, unit, with_report) = match outgoing {
            Outgoing::Message(message) => return message.into(),
            Outgoing::Pause(_) => return Cow::default(),
            Outgoing::Filler { track, packet } => {
                let mut bytes = packet.clone();
                self.track(*track)
                    .insert(&mut bytes[INTERLEAVED_PREFIX_LEN..]);
                return bytes.into();
            }
            Outgoing::Unit {
                rtp,
                rtcp,
                unit,
                with_report,
                is_video: _,
            } => (*rtp, *rtcp, unit, *with_report),
        };

        self.unit_bytes += unit.bytes.len();
        let Written { last, shift, gap } = self.track(unit.track);
        if let Some(gap) = gap.take() {
            *shift = Some(gap.shift_for(unit));
        }
        let mut bytes = Cow::from(&unit.bytes);
        if shift.is_some() || unit.bytes.get(1) != Some(&rtp) {
            let copy = bytes.to_mut();
            for range in packet_ranges(&unit.bytes) {
                copy[range.start - INTERLEAVED_PREFIX_LEN + 1] = rtp;
                shift.inspect(|shift| shift.apply_to_packet(&mut copy[range]));
            }
        }
        if let Some(mut report) = unit.report.filter(|_| with_report) {
            shift.inspect(|shift| shift.apply_to_report(&mut report));
            bytes = [&interleave(rtcp, &report), &*bytes].concat().into();
        }

        *last = Some(Arc::clone(unit));
        bytes
    }

    fn track(&mut self, track: usize) -> &mut Written {
        self.written
            .resize(self.written.len().max(track + 1), Written::default());
        &mut self.written[track]
    }

    fn mark_written(&mut self, queued: &AtomicUsize) {
        // Freeing the buffer lets the next viewer reuse the memory while it is still in the CPU
        // cache.
        self.bytes = Vec::new();
        queued.fetch_sub(std::mem::take(&mut self.unit_bytes), Relaxed);
    }
}

#[cfg(test)]
pub(crate) mod tests;
