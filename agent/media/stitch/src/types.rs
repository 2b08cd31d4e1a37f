//! The input, output and configuration types of the stitch.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
pub use mtxfleet_codec::{Codec, RtpPacket};

/// Describes one track of the session. Tracks are listed in SDP order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrackConfig {
    pub codec: Codec,
    /// The RTP clock rate in ticks per second. 0 is treated as 1.
    pub clock_rate: u32,
}

/// Index of a track in the list given to [`Stitch::new`](crate::Stitch::new).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TrackId(pub usize);

/// Identifies a leg. Returned by [`Stitch::open_leg`](crate::Stitch::open_leg) and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LegKey(pub(crate) u32);

/// Time and memory limits. The defaults suit cameras of up to about 30 Mbit/s.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StitchConfig {
    /// The number of emitted access units remembered per track in order to recognize them on
    /// another leg. 1024 units are 41 s at 25 fps.
    pub history: usize,
    /// How long to keep the payloads of emitted access units while only one leg is open, so that a
    /// new leg can be matched against them.
    ///
    /// They are needed only when the old leg has died, and the new leg has different numbering and
    /// starts with access units that were already emitted. That is rare, because detecting a crash
    /// takes longer than the skew between legs. Keeping payloads also costs CPU cache. While a
    /// second leg is open, access units are hashed as they are emitted.
    pub retained: Duration,
    /// The maximum total size per track, in bytes, of the payloads that are kept after being
    /// emitted.
    pub max_retained_bytes: usize,
    /// The maximum number of bytes queued per leg and track. Above this limit, the oldest access
    /// units are dropped. It also limits the size of a single access unit.
    pub max_buffered_bytes: usize,
    /// Access units on two legs can be recognized as the same one only if their arrival times
    /// differ by no more than this.
    pub max_skew: Duration,
    /// If a track receives no packets for this long, a new leg may take it over without first
    /// matching its frames to the output.
    pub silent_track: Duration,
    /// How long to search for frames that a new leg has in common with the output. After this time,
    /// the stitch switches to the leg at a keyframe anyway. If an older leg still delivers and no
    /// track has anything in common with it, the search lasts up to `max_skew`.
    pub alignment_wait: Duration,
    /// How long to wait for another leg to deliver the access units that one leg has lost.
    pub straggler_wait: Duration,
    /// The number of consecutive, equally spaced frames that must have identical content on two
    /// legs to align them, if their RTP numbering differs.
    pub min_run: usize,
    /// If true, the stitch emits every packet, for a caller that forwards the stream instead of
    /// decoding it.
    ///
    /// Incomplete access units, duplicates and reordered packets come out as they arrived, unless
    /// another leg has the complete access unit.
    pub transparent: bool,
}

impl Default for StitchConfig {
    fn default() -> Self {
        Self {
            history: 1024,
            retained: Duration::ZERO,
            max_retained_bytes: 8 << 20,
            max_buffered_bytes: 32 << 20,
            max_skew: Duration::from_secs(10),
            silent_track: Duration::from_secs(2),
            alignment_wait: Duration::from_secs(3),
            straggler_wait: Duration::from_secs(2),
            min_run: 3,
            transparent: false,
        }
    }
}

/// An item returned by [`Stitch::poll`](crate::Stitch::poll).
#[derive(Clone, Debug)]
pub enum Output {
    /// The next access unit of its track, in decode order.
    Unit(AccessUnit),
    /// Packets are or may be missing between the track's previous access unit and its next one.
    Discontinuity(Discontinuity),
    /// `leg` is ready to take over every track, so older legs can be closed without loss. This is
    /// emitted once for each leg except the first.
    ///
    /// `lossless` is false if a track reported a discontinuity when it switched to this leg.
    Covered { leg: LegKey, lossless: bool },
}

/// One video or audio frame: all packets with the same RTP timestamp, as received on one leg.
#[derive(Clone, Debug)]
pub struct AccessUnit {
    pub track: TrackId,
    /// The extended RTP timestamp in ticks of the track's clock, on the first leg's unwrapped
    /// timeline. Units arrive in decode order, so timestamps can run backwards with B-frames.
    ///
    /// A timestamp is unique on its track, with two exceptions: the camera's clock goes back, or
    /// the sender sets the marker bit too early. An early marker splits one unit in two, after
    /// which the track ignores marker bits.
    pub rtp_time: i64,
    /// True if a decoder can start at this access unit, according to [`mtxfleet_codec::keyframe`].
    pub keyframe: bool,
    /// The unmodified packets, with their leg's own sequence numbers and timestamps.
    pub packets: Arc<Vec<RtpPacket>>,
    /// The leg that delivered this access unit.
    pub leg: LegKey,
    /// The arrival time of the unit's last packet, on the caller's clock.
    pub received: Duration,
}

impl AccessUnit {
    /// Returns the unit as an Annex B byte stream (ITU-T H.264/H.265), with each NAL unit
    /// depacketized and preceded by a four-byte start code. Unrecognized payloads are omitted. For
    /// [`Codec::Other`], returns the concatenated payloads.
    pub fn annex_b(&self, codec: Codec) -> Bytes {
        mtxfleet_codec::annex_b(codec, &self.packets)
    }

    /// Hashes the VCL NAL units independently of their packetization. If there are none, hashes all
    /// payload bytes.
    pub fn content_hash(&self, codec: Codec) -> u64 {
        crate::content_hash(codec, &self.packets)
    }
}

/// The number of sequence numbers that a node's relay skips if it lost video while changing to a
/// new ingestion node.
///
/// MediaMTX passes the skip on. Its size tells readers that the camera did not cause the gap, so a
/// recording may fill it. It is below the `MAX_DROPOUT` of RFC 3550 (appendix A.1), so that players
/// treat it as packet loss.
pub const OWNER_CHANGE_SKIP: u64 = 1_009;

/// A point in a track's output where frames are or may be missing. It is emitted just before the
/// unit with timestamp `before`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Discontinuity {
    pub track: TrackId,
    /// The extended RTP timestamp (`rtp_time`) of the last access unit before the discontinuity.
    pub after: Option<i64>,
    /// The extended RTP timestamp (`rtp_time`) of the first access unit after the discontinuity.
    pub before: i64,
    /// The number of missing packets, including the packets of incomplete units. `None` if the
    /// sequence numbers do not reveal it.
    pub lost_packets: Option<u64>,
    pub kind: DiscontinuityKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiscontinuityKind {
    /// Some packets arrived on none of the legs. The lost access units lie between the timestamps
    /// `after` and `before`.
    Lost,
    /// The track switched to a leg whose position in the stream is unknown. Units may be missing or
    /// repeated.
    UnprovenSwitch,
}

/// Totals since the stitch was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Access units emitted, over all tracks.
    pub frames: u64,
    /// The number of times that a new leg became ready to take over from the older ones
    /// ([`Output::Covered`]).
    pub handovers: u64,
    /// The number of handovers in which a track switched to a leg whose position in the stream was
    /// unknown, so frames may be missing or repeated.
    pub unproven_handovers: u64,
    /// Packets known to be lost on every leg.
    pub lost_packets: u64,
    /// The number of access units that were dropped because another leg had already delivered them.
    pub duplicates_dropped: u64,
    /// The number of access units that were dropped because a leg's buffer was full.
    pub overflow_dropped: u64,
}
