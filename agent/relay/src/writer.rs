//! What goes out on one connection.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{mpsc, oneshot};

use crate::channel::Counters;
use crate::line::Line;
use crate::packet::Unit;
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

/// Writes what comes in `queue`, until the queue is closed, the connection fails, or the reader takes nothing any more. With
/// `latest`, frames are left out for a reader that is further behind, and it is given no more than it reads.
pub(crate) async fn write_all(
    mut to: impl AsyncWrite + Unpin,
    queue: mpsc::Receiver<Outgoing>,
    counters: Arc<Counters>,
    latest: Option<(Duration, Unread)>,
    Before { written, next }: Before,
) -> io::Result<()> {
    let (latest, mut unread) = latest.unzip();
    let mut line = Line::new(queue, Arc::clone(&counters), latest).after(next);
    let mut batch = Batch { written, ..Batch::default() };
    while let Some(first) = line.next().await {
        let picture = matches!(first, Outgoing::Unit { video: true, .. });
        batch.append(first);
        while unread.is_none()
            && batch.bytes.len() < BATCH_BYTES
            && batch.pause.is_none()
            && let Some(next) = line.try_next()
        {
            batch.append(next);
        }
        // Its memory goes to the next reader, while the processor still has it at hand.
        let sent = write(&mut to, &std::mem::take(&mut batch.bytes)).await?;
        counters.queued.fetch_sub(std::mem::take(&mut batch.of_units), Relaxed);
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
    to.shutdown().await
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

/// Nearly always it is done at once, and needs no timer.
async fn patiently<T>(writing: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let mut writing = pin!(writing);
    if let Poll::Ready(done) = poll_fn(|context| Poll::Ready(writing.as_mut().poll(context))).await {
        return done;
    }
    let done = Box::pin(tokio::time::timeout(TAKES_NOTHING, writing)).await;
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
        let (rtp, rtcp, unit, report) = match outgoing {
            Outgoing::Message(message) => return self.bytes.extend_from_slice(&message),
            Outgoing::Pause(pause) => return self.pause = Some(pause),
            Outgoing::Filler { rtp, track, mut packet } => {
                of_track(&mut self.written, track).one_more(&mut packet);
                interleave(&mut self.bytes, rtp, &packet);
                return;
            }
            Outgoing::Unit { rtp, rtcp, unit, report, video: _ } => (rtp, rtcp, unit, report),
        };
        self.bytes.reserve(unit.bytes + 4 * unit.packets.len());
        let Written { last, shift } = of_track(&mut self.written, unit.track);
        if let Some(report) = unit.report.as_ref().filter(|_| report)
            && let (Some(report), Some(shift)) = (interleave(&mut self.bytes, rtcp, report), *shift)
        {
            shift.report(report);
        }
        for packet in &unit.packets {
            if let (Some(packet), Some(shift)) = (interleave(&mut self.bytes, rtp, packet), *shift) {
                shift.packet(packet);
            }
        }
        self.of_units += unit.bytes;
        *last = Some(unit);
    }
}

fn of_track(written: &mut Vec<Written>, track: usize) -> &mut Written {
    written.resize(written.len().max(track + 1), Written::default());
    &mut written[track]
}

/// One packet, to be sent as it is.
pub(crate) fn interleaved(channel: u8, packet: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    interleave(&mut bytes, channel, packet);
    bytes
}

/// RFC 2326, section 10.12. Gives the packet where it stands now.
fn interleave<'a>(bytes: &'a mut Vec<u8>, channel: u8, packet: &[u8]) -> Option<&'a mut [u8]> {
    // The upstream's packets came behind such a length too, with headers at least as long.
    let length = u16::try_from(packet.len()).ok()?;
    bytes.extend_from_slice(&[b'$', channel]);
    bytes.extend_from_slice(&length.to_be_bytes());
    let at = bytes.len();
    bytes.extend_from_slice(packet);
    Some(&mut bytes[at..])
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn packets_stand_behind_their_channel_and_length_and_the_report_before_them() {
        let unit = Arc::new(Unit {
            track: 0,
            keyframe: true,
            packets: vec![Bytes::from_static(b"one"), Bytes::from_static(b"three")],
            bytes: 8,
            sequence: 0,
            timestamp: 0,
            came: tokio::time::Instant::now(),
            report: Some([7; 28]),
        });
        let (queue, outgoing) = mpsc::channel(8);
        let counters = Arc::new(Counters::default());
        counters.queued.store(16, Relaxed);
        let send = |report| Outgoing::Unit { rtp: 2, rtcp: 3, unit: Arc::clone(&unit), report, video: true };
        for outgoing in [Outgoing::Message(b"RTSP".to_vec()), send(true), send(false)] {
            queue.try_send(outgoing).expect("room");
        }
        drop(queue);
        let mut written = Vec::new();
        write_all(&mut written, outgoing, Arc::clone(&counters), None, Before::default()).await.expect("written");
        let packets = b"$\x02\x00\x03one$\x02\x00\x05three";
        let wanted = [&b"RTSP$\x03\x00\x1c"[..], &[7; 28], packets, packets].concat();
        assert_eq!(written, wanted);
        assert_eq!(counters.queued.load(Relaxed), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_that_takes_nothing_is_given_up() {
        let (to, _from) = tokio::io::duplex(4);
        let (queue, outgoing) = mpsc::channel(1);
        queue.try_send(Outgoing::Message(vec![0; 100])).expect("room");
        let failed = write_all(to, outgoing, Arc::default(), None, Before::default()).await.expect_err("given up");
        assert_eq!(failed.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_that_takes_little_at_a_time_is_waited_for() {
        let (to, mut from) = tokio::io::duplex(4);
        let (queue, outgoing) = mpsc::channel(1);
        queue.try_send(Outgoing::Message(vec![7; 100])).expect("room");
        drop(queue);
        let reading = async {
            let mut read = Vec::new();
            while from.read_buf(&mut read).await.expect("open") > 0 {
                tokio::time::sleep(TAKES_NOTHING / 2).await;
            }
            read
        };
        let (written, read) = tokio::join!(write_all(to, outgoing, Arc::default(), None, Before::default()), reading);
        written.expect("written");
        assert_eq!(read, [7; 100]);
    }
}
