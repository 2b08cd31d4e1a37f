//! One node that is given a camera's packets. How far it has read them it says itself: questions stand between the packets, and are
//! answered in order. The kernel would take megabytes for a server that is frozen.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use mtxfleet_fanout::message::parse;
use mtxfleet_rtsp::Socket;
use mtxfleet_wire::Mono;
use rtsp_types::Message;
use tokio::io::AsyncWrite as _;
use tokio_util::io::poll_read_buf;

use crate::handshake::Connection;
use crate::plan::LegId;
use crate::ring::{Ring, StartPoint};

/// How often a node that reads is asked.
const ASKED_EVERY: Duration = Duration::from_millis(250);
/// The same while the camera pauses: the node would take it for gone.
const ASKED_IN_PAUSES: Duration = Duration::from_secs(4);

/// A node that has not read what was sent for so long is frozen, or too slow.
const READS_WITHIN: Duration = Duration::from_millis(1500);
/// The same while it is given what was kept for it: many seconds of packets at once.
const READS_ALL_WITHIN: Duration = Duration::from_secs(10);

/// What a node says to its camera.
#[derive(Debug)]
pub(crate) enum LegEvent {
    /// Receiver reports, as interleaved packets.
    Data(Bytes),
    /// It has read what it was sent before it was asked.
    HasRead,
    /// The connection is over.
    Closed(String),
}

#[derive(Debug)]
pub(crate) struct Leg {
    pub id: LegId,
    pub connection: Connection,
    question: Bytes,
    /// To be written before anything else: a question, or the rest of packets that are kept no more.
    first: Bytes,
    /// Where it goes on in the ring.
    next: u64,
    /// Up to where it was asked, and when.
    asked: Option<(u64, Mono)>,
    /// When it was asked last, and up to where it has read.
    asked_at: Mono,
    has_read: u64,
    /// Since when it takes no more.
    full_since: Option<Mono>,
    /// What there was when it came, which it is given at once, ends here.
    new_until: u64,
    /// Bytes that it did not get, since it was too slow.
    pub skipped_bytes: u64,
}

impl Leg {
    /// `url` is what the camera records to.
    pub(crate) fn new(id: LegId, url: &str, connection: Connection, ring: &Ring, start: StartPoint, now: Mono) -> Self {
        let session = connection.session.as_ref().map(|session| format!("Session: {session}\r\n")).unwrap_or_default();
        let question = format!("GET_PARAMETER {url} RTSP/1.0\r\nCSeq: 1\r\n{session}\r\n");
        Self {
            id,
            connection,
            question: question.into(),
            first: start.first,
            next: start.at,
            asked: None,
            asked_at: now,
            has_read: start.at,
            full_since: None,
            new_until: ring.end(),
            skipped_bytes: 0,
        }
    }

    /// The first packet that it may not have read.
    pub(crate) const fn has_read(&self) -> u64 {
        self.has_read
    }

    /// It has read all that there is.
    pub(crate) fn is_done(&self, ring: &Ring) -> bool {
        self.has_read >= ring.end()
    }

    /// From the process before this one.
    pub(crate) const fn has_all_of(&mut self, ring: &Ring) {
        (self.next, self.has_read) = (ring.end(), ring.end());
    }

    /// It was given all that there is, and owes no answer.
    pub(crate) fn is_idle(&self, ring: &Ring) -> bool {
        self.first.is_empty() && self.next == ring.end() && self.asked.is_none()
    }

    /// It is asked as soon as it has everything.
    pub(crate) fn ask_at_once(&mut self) {
        self.asked_at = Mono::default();
    }

    pub(crate) fn is_stuck(&self, now: Mono) -> bool {
        self.waited_for(now) >= if self.has_read < self.new_until { READS_ALL_WITHIN } else { READS_WITHIN }
    }

    /// It may be frozen, though it does not count as stuck yet: the fleet can know that sooner.
    pub(crate) fn is_late(&self, now: Mono) -> bool {
        self.waited_for(now) >= ASKED_EVERY
    }

    /// Since it owes an answer, or takes nothing.
    fn waited_for(&self, now: Mono) -> Duration {
        let since = [self.asked.map(|(_, since)| since), self.full_since].into_iter().flatten().min();
        since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Writes what it takes at once. The rest is for [`Self::poll`].
    pub(crate) fn send(&mut self, ring: &Ring, now: Mono) -> io::Result<()> {
        self.write(&mut Context::from_waker(Waker::noop()), ring, now)
    }

    fn write(&mut self, cx: &mut Context<'_>, ring: &Ring, now: Mono) -> io::Result<()> {
        loop {
            if self.first.is_empty() && self.next < ring.begin() {
                // It goes on at a keyframe, as a reader that is too slow does.
                let StartPoint { at, first } = ring.start(now, Mono::default());
                self.skipped_bytes += at - self.next;
                (self.next, self.first) = (at, first);
            }
            if self.first.is_empty() && self.wants_to_ask(now) {
                (self.asked, self.asked_at) = (Some((self.next, now)), now);
                self.first = self.question.clone();
            }
            // Behind the first, a keyframe or a question may have to come.
            let most = if self.next < ring.begin() || self.wants_to_ask(now) { 1 } else { usize::MAX };
            let first = (!self.first.is_empty()).then(|| IoSlice::new(&self.first));
            let pieces = first.into_iter().chain(ring.pieces(self.next)).take(most);
            let written = write_or_flush(cx, Pin::new(&mut self.connection.socket), pieces);
            let Poll::Ready(written) = written? else {
                self.full_since.get_or_insert(now);
                return Ok(());
            };
            self.full_since = None;
            if written == 0 {
                return Ok(());
            }
            let of_first = written.min(self.first.len());
            self.first.advance(of_first);
            if written > of_first {
                self.next += (written - of_first) as u64;
                self.first = ring.rest(self.next);
                self.next += self.first.len() as u64;
            }
        }
    }

    fn wants_to_ask(&self, now: Mono) -> bool {
        let every = if self.has_read < self.next { ASKED_EVERY } else { ASKED_IN_PAUSES };
        self.asked.is_none() && now.since(self.asked_at) >= every
    }

    /// Waits until the node says something, or takes more.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, ring: &Ring, now: Mono) -> Poll<LegEvent> {
        if self.full_since.is_some()
            && let Err(error) = self.write(cx, ring, now)
        {
            return Poll::Ready(LegEvent::Closed(error.to_string()));
        }
        loop {
            match self.cut() {
                Ok(Some(event)) => return Poll::Ready(event),
                Ok(None) => {}
                Err(error) => return Poll::Ready(LegEvent::Closed(error.to_string())),
            }
            let Connection { socket, read, .. } = &mut self.connection;
            read.reserve(4096);
            match ready!(poll_read_buf(Pin::new(socket), cx, read)) {
                Ok(0) => return Poll::Ready(LegEvent::Closed("closed by the node".to_owned())),
                Ok(_) => {}
                Err(error) => return Poll::Ready(LegEvent::Closed(error.to_string())),
            }
        }
    }

    fn cut(&mut self) -> io::Result<Option<LegEvent>> {
        while let Some((message, length)) = parse(&self.connection.read)? {
            let bytes = self.connection.read.split_to(length);
            match message {
                Message::Data(_) => return Ok(Some(LegEvent::Data(bytes.freeze()))),
                Message::Response(_) => {
                    if let Some((read, _)) = self.asked.take() {
                        self.has_read = read;
                        return Ok(Some(LegEvent::HasRead));
                    }
                }
                Message::Request(_) => {}
            }
        }
        Ok(None)
    }
}

/// 0 where there are no pieces, and all that was written before is on its way.
fn write_or_flush<'a>(
    cx: &mut Context<'_>,
    socket: Pin<&mut Socket>,
    mut pieces: impl Iterator<Item = IoSlice<'a>>,
) -> Poll<io::Result<usize>> {
    match (pieces.next(), pieces.next()) {
        (None, _) => socket.poll_flush(cx).map_ok(|()| 0),
        // A frame, as a rule: it needs no list.
        (Some(only), None) => socket.poll_write(cx, &only),
        (Some(one), Some(two)) => socket.poll_write_vectored(cx, &Vec::from_iter([one, two].into_iter().chain(pieces))),
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_rtsp::Counted;
    use mtxfleet_wire::NodeId;
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn a_node_that_is_always_behind_gets_each_packet_once_and_is_asked_between_two() {
        let at = |ms| Mono(Duration::from_millis(ms));
        // No write ends where a packet does.
        let (socket, mut node) = tokio::io::duplex(37);
        let connection = Connection {
            node: NodeId::new("ingest-1").expect("valid"),
            socket: Socket::Right(Box::new(socket)),
            read: bytes::BytesMut::new(),
            session: None,
            _counted: Counted::default(),
        };
        let mut ring = Ring::new(1 << 20);
        let mut leg = Leg::new(0, "rtsp://lb/cam1", connection, &ring, StartPoint::default(), at(0));
        let packets: Vec<_> = (0..10).map(|number| [&[b'$', 0, 0, 96][..], &[number; 96]].concat()).collect();
        packets.iter().for_each(|packet| ring.push(at(0), packet.clone().into()));
        let (wanted, mut read) =
            ([packets[..3].concat(), leg.question.to_vec(), packets[3..].concat()].concat(), Vec::with_capacity(2048));
        // It is due when the third packet is under way.
        for now in (0..wanted.len().div_ceil(37)).map(|turn| at(40 * turn as u64)) {
            leg.send(&ring, now).expect("open");
            let reading = tokio::time::timeout(READS_WITHIN, node.read_buf(&mut read));
            reading.await.expect("more was sent").expect("open");
        }
        assert_eq!(read, wanted);
    }
}
