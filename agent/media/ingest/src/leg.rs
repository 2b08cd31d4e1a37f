//! Sends a publishing camera's packets to one node, and tracks how far the node has read.
//!
//! To learn that, it inserts requests (probes) between the packets, which the node answers in
//! order. A probe is `GET_PARAMETER` in RTSP and a ping in RTMP. Successful writes prove nothing,
//! because the kernel buffers megabytes even for a frozen server.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use mtxfleet_rtsp::Socket;
use mtxfleet_rtsp::message::parse;
use mtxfleet_wire::Mono;
use rtsp_types::Message;
use tokio::io::AsyncWrite as _;
use tokio_util::io::poll_read_buf;

use crate::handshake::Connection;
use crate::plan::LegId;
use crate::ring::{MAX_BYTES, Ring, StartPoint};

/// How often the node is asked to confirm how far it has read, while packets are flowing.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// How often the node is sent a request while the camera is paused. These requests keep the session
/// alive.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(4);

/// A node that takes longer than this to read the data sent to it is frozen or too slow.
const READ_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a new node may take to read the several seconds of buffered packets that it gets first.
/// It replaces the shorter `READ_TIMEOUT` during that time.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// The balancer stops reading from the camera while this many bytes wait for a working node.
///
/// A publisher that sends faster than real time is then slowed down, as it would be by MediaMTX,
/// instead of losing data.
const MAX_UNSENT_BYTES: u64 = MAX_BYTES as u64 / 2;

/// An event on the connection to the node.
#[derive(Debug)]
pub(crate) enum LegEvent {
    /// An interleaved packet for the camera, normally an RTCP receiver report.
    Data(Bytes),
    /// The node answered a request that was inserted between the packets, so it has read everything
    /// sent before that request.
    Acknowledged,
    /// The connection closed for the given reason.
    Closed(String),
}

#[derive(Debug)]
pub(crate) struct Leg {
    pub id: LegId,
    pub connection: Connection,
    probe: Bytes,
    /// Bytes to write before any more buffered packets: a request that checks the node's progress,
    /// a repeated keyframe, or the rest of a partially written chunk.
    first: Bytes,
    /// The offset, in the ring buffer of the camera's packets, of the next byte to send.
    next: u64,
    /// The stream offset and time at which the node was asked to confirm its progress, if it has
    /// not answered yet.
    pending_probe: Option<(u64, Mono)>,
    /// When the node was last asked to confirm how far it has read.
    last_probe_at: Mono,
    acknowledged: u64,
    /// The time since which writes have been blocked.
    blocked_since: Option<Mono>,
    /// The offset of the end of the buffered packets when this connection was opened. The node is
    /// catching up until it has acknowledged this offset.
    backlog_end: u64,
    /// Bytes that were skipped because the node was too slow.
    pub skipped_bytes: u64,
}

impl Leg {
    pub(crate) fn new(
        id: LegId,
        probe: Bytes,
        connection: Connection,
        ring: &Ring,
        start: StartPoint,
        now: Mono,
    ) -> Self {
        Self {
            id,
            connection,
            probe,
            first: start.first,
            next: start.at,
            pending_probe: None,
            last_probe_at: now,
            acknowledged: start.at,
            blocked_since: None,
            backlog_end: ring.end(),
            skipped_bytes: 0,
        }
    }

    /// Returns the offset, in the ring buffer, of the first packet that the node may not have read.
    pub(crate) const fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Returns the offset, in the ring buffer, of the next byte to send to the node.
    pub(crate) const fn sent(&self) -> u64 {
        self.next
    }

    /// Whether reading from the camera must pause until this node catches up. A node that has
    /// stopped reading does not count, because the camera is about to leave it.
    pub(crate) fn is_far_behind(&self, ring: &Ring, now: Mono) -> bool {
        ring.end() - self.next > MAX_UNSENT_BYTES && !self.is_stuck(now)
    }

    /// Whether the node has confirmed that it has read all of the camera's buffered packets.
    pub(crate) fn is_done(&self, ring: &Ring) -> bool {
        self.acknowledged >= ring.end()
    }

    /// Marks all buffered packets as sent to the node and read by it. Used after an upgrade,
    /// because the previous process has already sent them.
    pub(crate) const fn mark_caught_up(&mut self, ring: &Ring) {
        self.next = ring.end();
        self.acknowledged = ring.end();
    }

    /// Whether the node has read the packets that were buffered when this connection was opened.
    pub(crate) const fn has_caught_up(&self) -> bool {
        self.acknowledged >= self.backlog_end
    }

    /// Whether all buffered packets have been sent, and the node has answered every request to
    /// confirm its progress.
    pub(crate) fn is_idle(&self, ring: &Ring) -> bool {
        self.first.is_empty() && self.next == ring.end() && self.pending_probe.is_none()
    }

    /// Makes the next request that checks how far the node has read due immediately.
    pub(crate) fn probe_now(&mut self) {
        self.last_probe_at = Mono::default();
    }

    pub(crate) fn is_stuck(&self, now: Mono) -> bool {
        self.waited_for(now)
            >= if self.acknowledged < self.backlog_end {
                CATCH_UP_TIMEOUT
            } else {
                READ_TIMEOUT
            }
    }

    /// Whether the node is slow to respond but has not timed out yet. The fleet's failure detector
    /// may report a frozen node before this connection times out.
    pub(crate) fn is_late(&self, now: Mono) -> bool {
        self.waited_for(now) >= PROBE_INTERVAL
    }

    /// Returns how long the node has left a progress check unanswered, or writes to it have been
    /// blocked.
    fn waited_for(&self, now: Mono) -> Duration {
        let since = [
            self.pending_probe.map(|(_, since)| since),
            self.blocked_since,
        ]
        .into_iter()
        .flatten()
        .min();
        since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Writes as much as possible without blocking. [`Self::poll`] writes the rest.
    pub(crate) fn send(&mut self, ring: &Ring, now: Mono) -> io::Result<()> {
        self.write(&mut Context::from_waker(Waker::noop()), ring, now)
    }

    fn write(&mut self, cx: &mut Context<'_>, ring: &Ring, now: Mono) -> io::Result<()> {
        loop {
            if self.first.is_empty() && self.next < ring.begin() {
                // The ring buffer has already evicted data that the node has not been sent, so skip
                // ahead to a keyframe.
                let StartPoint { at, first } = ring.start(now, Mono::default());
                self.skipped_bytes += at - self.next;
                self.next = at;
                self.first = first;
            }
            if self.first.is_empty() && self.is_probe_due(now) {
                self.pending_probe = Some((self.next, now));
                self.last_probe_at = now;
                self.first = self.probe.clone();
            }

            // Write only one chunk if an injected keyframe or a `GET_PARAMETER` probe may have to
            // be sent directly after it.
            let max_pieces = if self.next < ring.begin() || self.is_probe_due(now) {
                1
            } else {
                usize::MAX
            };
            let first = (!self.first.is_empty()).then(|| IoSlice::new(&self.first));
            let pieces = first
                .into_iter()
                .chain(ring.pieces(self.next))
                .take(max_pieces);
            let written = write_or_flush(cx, Pin::new(&mut self.connection.socket), pieces);

            let Poll::Ready(written) = written? else {
                self.blocked_since.get_or_insert(now);
                return Ok(());
            };

            self.blocked_since = None;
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

    fn is_probe_due(&self, now: Mono) -> bool {
        let every = if self.acknowledged < self.next {
            PROBE_INTERVAL
        } else {
            IDLE_PROBE_INTERVAL
        };
        self.pending_probe.is_none() && now.since(self.last_probe_at) >= every
    }

    /// Continues blocked writes, and returns the next event from the node.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, ring: &Ring, now: Mono) -> Poll<LegEvent> {
        if self.blocked_since.is_some()
            && let Err(error) = self.write(cx, ring, now)
        {
            return Poll::Ready(LegEvent::Closed(error.to_string()));
        }

        loop {
            match self.parse_event() {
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

    fn parse_event(&mut self) -> io::Result<Option<LegEvent>> {
        let Connection { read, chunks, .. } = &mut self.connection;
        loop {
            let is_response = if let Some(chunks) = chunks {
                let Some(message) = chunks.read(read)? else {
                    return Ok(None);
                };
                message.is_ping_response()
            } else {
                let Some((message, length)) = parse(read)? else {
                    return Ok(None);
                };
                let bytes = read.split_to(length);
                if let Message::Data(_) = message {
                    return Ok(Some(LegEvent::Data(bytes.freeze())));
                }
                matches!(message, Message::Response(_))
            };

            if is_response && let Some((offset, _)) = self.pending_probe.take() {
                self.acknowledged = offset;
                return Ok(Some(LegEvent::Acknowledged));
            }
        }
    }
}

/// Writes `pieces`. If there are none, flushes the socket and returns 0.
fn write_or_flush<'a>(
    cx: &mut Context<'_>,
    socket: Pin<&mut Socket>,
    mut pieces: impl Iterator<Item = IoSlice<'a>>,
) -> Poll<io::Result<usize>> {
    match (pieces.next(), pieces.next()) {
        (None, _) => socket.poll_flush(cx).map_ok(|()| 0),
        // The common case is a single frame, which needs no allocation.
        (Some(only), None) => socket.poll_write(cx, &only),
        (Some(one), Some(two)) => {
            socket.poll_write_vectored(cx, &Vec::from_iter([one, two].into_iter().chain(pieces)))
        }
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_connections::ConnectionGuard;
    use mtxfleet_wire::NodeId;
    use tokio::io::AsyncReadExt as _;

    use super::*;

    const fn at(ms: u64) -> Mono {
        Mono(Duration::from_millis(ms))
    }

    /// Returns a connection that sends `ring` to a node from its start, and the node's end of that
    /// connection.
    fn leg(ring: &Ring) -> (Leg, tokio::io::DuplexStream) {
        // With this buffer size, no write ends on a packet boundary.
        let (socket, node) = tokio::io::duplex(37);
        let connection = Connection {
            node: NodeId::new("ingest-1").expect("valid"),
            socket: Socket::plaintext(socket),
            read: bytes::BytesMut::new(),
            session: None,
            chunks: None,
            _counted: ConnectionGuard::default(),
        };
        let probe = Bytes::from_static(b"GET_PARAMETER * RTSP/1.0\r\n\r\n");
        (
            Leg::new(0, probe, connection, ring, StartPoint::default(), at(0)),
            node,
        )
    }

    #[tokio::test]
    async fn camera_waits_for_a_slow_node_before_the_ring_overflows_but_not_for_a_stuck_one() {
        let mut ring = Ring::new(MAX_BYTES);
        let (mut leg, _node) = leg(&ring);
        while !leg.is_far_behind(&ring, at(0)) {
            ring.push(at(0), vec![0; 1 << 20].into());
            leg.send(&ring, at(0)).expect("open");
            assert_eq!(ring.begin(), 0, "the ring has overflowed");
        }
        assert!(!leg.is_far_behind(&ring, at(0) + READ_TIMEOUT));
    }

    #[tokio::test]
    async fn lagging_node_gets_each_packet_once_with_probes_between_packets() {
        let mut ring = Ring::new(1 << 20);
        let (mut leg, mut node) = leg(&ring);
        let packets: Vec<_> = (0..10)
            .map(|number| [&[b'$', 0, 0, 96][..], &[number; 96]].concat())
            .collect();
        packets
            .iter()
            .for_each(|packet| ring.push(at(0), packet.clone().into()));

        let wanted = [
            packets[..3].concat(),
            leg.probe.to_vec(),
            packets[3..].concat(),
        ]
        .concat();
        let mut read = Vec::with_capacity(2048);

        // A `GET_PARAMETER` probe becomes due while the third packet is partially written.
        for now in (0..wanted.len().div_ceil(37)).map(|turn| at(40 * turn as u64)) {
            leg.send(&ring, now).expect("open");
            let reading = tokio::time::timeout(READ_TIMEOUT, node.read_buf(&mut read));
            reading
                .await
                .expect("more data should have been sent")
                .expect("open");
        }
        assert_eq!(read, wanted);
    }
}
