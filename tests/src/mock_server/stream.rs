//! Fans out the packets of one source to the queue of every reader.
//!
//! The behaviour follows MediaMTX 1.20.1 (`internal/protocols/rtsp/to_stream.go`). RTP packets are
//! unchanged except for the SSRC. A reader starts with the next packet, even in the middle of an
//! access unit. A video track starts at its first keyframe. With `useAbsoluteTimestamp`, each track
//! starts only after the source's wall-clock time is known.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use bytes::{Bytes, BytesMut};
use tokio::{sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    media::{self, Codec, Track},
    message::Outgoing,
    recording::Recorder,
};

/// The interval between sender reports to one reader, as in MediaMTX. The first report follows the
/// first packet.
const SENDER_REPORT_PERIOD: Duration = Duration::from_secs(10);

/// The seconds between the NTP epoch (1900) and the Unix epoch.
const NTP_UNIX_OFFSET: u64 = 2_208_988_800;

const RTP_HEADER: usize = 12;
const RTCP_SENDER_REPORT: u8 = 200;

/// Traffic counters of one session or path. The byte counts include both RTP and RTCP.
#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) inbound_bytes: AtomicU64,
    pub(super) inbound_rtp: AtomicU64,
    pub(super) inbound_rtcp: AtomicU64,
    pub(super) outbound_bytes: AtomicU64,
    pub(super) outbound_rtp: AtomicU64,
    pub(super) outbound_rtcp: AtomicU64,
    pub(super) outbound_discarded: AtomicU64,
}

impl Counters {
    pub(super) fn received(&self, bytes: usize, rtcp: bool) {
        self.inbound_bytes.fetch_add(bytes as u64, Relaxed);
        if rtcp {
            &self.inbound_rtcp
        } else {
            &self.inbound_rtp
        }
        .fetch_add(1, Relaxed);
    }

    fn sent(&self, bytes: usize, rtcp: bool) {
        self.outbound_bytes.fetch_add(bytes as u64, Relaxed);
        if rtcp {
            &self.outbound_rtcp
        } else {
            &self.outbound_rtp
        }
        .fetch_add(1, Relaxed);
    }
}

/// A session that reads the stream, and the queue for its packets.
#[derive(Debug)]
pub(super) struct Reader {
    pub(super) session: Uuid,
    /// The RTP and RTCP channels of each track, or `None` if the track was not set up.
    pub(super) channels: Vec<Option<(u8, u8)>>,
    pub(super) queue: mpsc::Sender<Outgoing>,
    pub(super) counters: Arc<Counters>,
}

/// The tracks and readers of an active source.
#[derive(Debug)]
pub(super) struct Stream {
    /// Cancelled when the source ends, which disconnects its readers.
    pub(super) closed: CancellationToken,
    pub(super) tracks: Vec<Track>,
    path: Arc<Counters>,
    absolute_timestamp: bool,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    tracks: Vec<TrackState>,
    readers: Vec<JoinedReader>,
    /// The stream's recorder. It is dropped when the stream closes, even if other tasks still hold
    /// the stream.
    recorder: Option<Recorder>,
}

#[derive(Debug)]
struct TrackState {
    ssrc: u32,
    /// Whether the track has had a packet at which decoding can start, such as the start of a
    /// keyframe.
    started: bool,
    last: Option<LastPacket>,
    packets: u32,
    octets: u32,
    /// Whether an RTP packet has arrived. Until then, MediaMTX does not know the SSRC and ignores
    /// sender reports.
    knows_source: bool,
    /// The NTP time (32.32 fixed point) and RTP timestamp from the source's latest sender report.
    source_clock: Option<(u64, u32)>,
}

#[derive(Debug, Clone, Copy)]
struct LastPacket {
    sequence: u16,
    timestamp: u32,
}

#[derive(Debug)]
struct JoinedReader {
    to: Reader,
    /// When the next sender report is due, for each track.
    reports_due: Vec<Instant>,
}

impl Stream {
    /// Creates a stream. If `absolute_timestamp` is set, sender reports carry the source's
    /// wall-clock time instead of this server's.
    pub(super) fn new(
        tracks: Vec<Track>,
        path: Arc<Counters>,
        absolute_timestamp: bool,
        recorder: Option<Recorder>,
    ) -> Self {
        let state = |track: &Track| TrackState {
            // A UUID serves as the source of randomness.
            ssrc: Uuid::new_v4().as_u128() as u32,
            started: matches!(track.codec, Codec::Other(_)),
            last: None,
            packets: 0,
            octets: 0,
            knows_source: false,
            source_clock: None,
        };
        let inner = Inner {
            tracks: tracks.iter().map(state).collect(),
            readers: Vec::new(),
            recorder,
        };
        let closed = CancellationToken::new();

        Stream {
            closed,
            tracks,
            path,
            absolute_timestamp,
            inner: Mutex::new(inner),
        }
    }

    /// Returns the SDP for readers.
    pub(super) fn describe(&self) -> Vec<u8> {
        media::describe(&self.tracks)
    }

    /// Returns the SSRC of a track's packets.
    pub(super) fn ssrc(&self, track: usize) -> u32 {
        self.lock().tracks[track].ssrc
    }

    /// Returns the next sequence number and the last timestamp for `RTP-Info`, or `None` before the
    /// first packet.
    pub(super) fn next_packet(&self, track: usize) -> Option<(u16, u32)> {
        let last = self.lock().tracks[track].last?;
        Some((last.sequence.wrapping_add(1), last.timestamp))
    }

    /// Adds a reader, which receives each track from its next packet.
    pub(super) fn add_reader(&self, reader: Reader) {
        let reports_due = vec![Instant::now(); self.tracks.len()];
        self.lock().readers.push(JoinedReader {
            to: reader,
            reports_due,
        });
    }

    /// Removes a reader, if it is present.
    pub(super) fn remove_reader(&self, session: Uuid) {
        self.lock()
            .readers
            .retain(|reader| reader.to.session != session);
    }

    /// Forwards an RTP packet from the source. Invalid packets are dropped.
    pub(super) fn write_rtp(&self, track: usize, mut packet: BytesMut) {
        self.path.received(packet.len(), false);
        let Some(header) = rtp_header(&packet) else {
            return;
        };

        let inner = &mut *self.lock();
        let state = &mut inner.tracks[track];
        state.knows_source = true;
        if !state.started && !self.tracks[track].codec.starts_decoding(payload(&packet)) {
            return;
        }

        state.started = true;
        if self.absolute_timestamp && state.source_clock.is_none() {
            return;
        }

        state.last = Some(header);
        state.packets = state.packets.wrapping_add(1);
        state.octets = state
            .octets
            .wrapping_add((packet.len() - RTP_HEADER) as u32);
        packet[8..RTP_HEADER].copy_from_slice(&state.ssrc.to_be_bytes());

        let packet = packet.freeze();
        if let Some(recorder) = inner
            .recorder
            .as_mut()
            .filter(|recorder| recorder.track == track)
        {
            recorder.write(header.timestamp, packet[1] & 0x80 != 0, payload(&packet));
        }

        let now = Instant::now();
        let mut report = None;
        for reader in &mut inner.readers {
            let Some((rtp, rtcp)) = reader.to.channels[track] else {
                continue;
            };
            let report_due = &mut reader.reports_due[track];
            reader.to.send(rtp, packet.clone(), false, &self.path);
            if now >= *report_due {
                let clock_rate = self.tracks[track].clock_rate;
                let report = report.get_or_insert_with(|| {
                    state.sender_report(self.absolute_timestamp, clock_rate)
                });
                if let Some(report) = report {
                    reader.to.send(rtcp, report.clone(), true, &self.path);
                    *report_due = now + SENDER_REPORT_PERIOD;
                }
            }
        }
    }

    /// Handles an RTCP packet from the source, and stores the wall-clock time of a sender report.
    pub(super) fn write_rtcp(&self, track: usize, packet: &[u8]) {
        self.path.received(packet.len(), true);
        if let [_, RTCP_SENDER_REPORT, _, _, _, _, _, _, rest @ ..] = packet
            && let Some((ntp, rest)) = rest.split_first_chunk::<8>()
            && let Some(rtp) = rest.first_chunk::<4>()
        {
            let state = &mut self.lock().tracks[track];
            if state.knows_source {
                state.source_clock = Some((u64::from_be_bytes(*ntp), u32::from_be_bytes(*rtp)));
            }
        }
    }

    /// Disconnects the readers and finishes the recording, after the source has ended.
    pub(super) fn close(&self) {
        self.lock().recorder = None;
        self.closed.cancel();
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Reader {
    fn send(&self, channel: u8, data: Bytes, rtcp: bool, path: &Counters) {
        let length = data.len();
        match self.queue.try_send(Outgoing::Data { channel, data }) {
            Ok(()) => {
                self.counters.sent(length, rtcp);
                path.sent(length, rtcp);
            }
            Err(mpsc::error::TrySendError::Full(_)) if !rtcp => {
                self.counters.outbound_discarded.fetch_add(1, Relaxed);
            }
            // Ignore the failure. Either a sender report did not fit into the queue and will be
            // repeated, or the connection is closing.
            Err(_) => {}
        }
    }
}

impl TrackState {
    /// Builds a sender report (RFC 3550, section 6.4.1) for the latest packet, or returns `None` if
    /// the source's time is not yet known.
    fn sender_report(&self, absolute: bool, clock_rate: u32) -> Option<Bytes> {
        let last = self.last?;
        let ntp = match absolute {
            false => ntp_now(),
            true => {
                let (ntp, rtp) = self.source_clock?;
                // The difference is signed, because B-frame timestamps go backwards.
                let ticks = i64::from(last.timestamp.wrapping_sub(rtp) as i32);
                ntp.wrapping_add_signed((ticks << 32) / i64::from(clock_rate))
            }
        };
        let mut report = BytesMut::with_capacity(28);
        report.extend_from_slice(&[0x80, RTCP_SENDER_REPORT, 0, 6]);
        report.extend_from_slice(&self.ssrc.to_be_bytes());
        report.extend_from_slice(&ntp.to_be_bytes());

        for word in [last.timestamp, self.packets, self.octets] {
            report.extend_from_slice(&word.to_be_bytes());
        }
        Some(report.freeze())
    }
}

fn rtp_header(packet: &[u8]) -> Option<LastPacket> {
    let header = packet.first_chunk::<RTP_HEADER>()?;
    (header[0] >> 6 == 2).then(|| LastPacket {
        sequence: u16::from_be_bytes([header[2], header[3]]),
        timestamp: u32::from_be_bytes([header[4], header[5], header[6], header[7]]),
    })
}

/// Returns the bytes after the RTP header, CSRC list and extension. Padding is not removed.
fn payload(packet: &[u8]) -> &[u8] {
    let mut start = RTP_HEADER + 4 * usize::from(packet[0] & 0x0f);
    if packet[0] & 0x10 != 0 {
        let words = packet
            .get(start + 2..start + 4)
            .map_or(0, |words| u16::from_be_bytes([words[0], words[1]]));
        start += 4 + 4 * usize::from(words);
    }
    packet.get(start..).unwrap_or_default()
}

fn ntp_now() -> u64 {
    let since_1970 = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    ((since_1970.as_secs() + NTP_UNIX_OFFSET) << 32)
        | ((u64::from(since_1970.subsec_nanos()) << 32) / 1_000_000_000)
}

#[cfg(test)]
mod tests;
