//! The frames, tracks and discontinuities that a stream delivers to the application.

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use bytes::{BufMut as _, Bytes, BytesMut};
use mtxfleet_codec::{NalKind, ParameterSetUpdate, RtpPacket, START_CODE, nal_units};
use mtxfleet_stitch::LegKey;

pub use mtxfleet_stitch::Codec;

use crate::capture_time::DeferredTime;
pub use crate::discontinuity::{Discontinuity, DiscontinuityKind};
use crate::ledger::LedgerEntry;

/// One track of the stream. Tracks are listed in SDP order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Track {
    /// The media type: `video`, `audio` or `application`.
    pub media: String,
    /// Encoding name in lower case, such as `h264` or `mpeg4-generic`.
    pub encoding: String,
    pub codec: Codec,
    /// Ticks of the RTP clock in a second.
    pub clock_rate: u32,
    /// For H.264 and H.265, the parameter sets from the initial SDP in Annex B format. Empty if the
    /// SDP had none.
    pub parameter_sets: Bytes,
    /// RTP payload type in the SDP.
    pub payload_type: u8,
    /// Value of the SDP's `rtpmap`, without the payload type: `H264/90000`. `None` for static types
    /// that have none.
    pub rtpmap: Option<String>,
    /// Value of the SDP's `fmtp`, without the payload type: `packetization-mode=1;...`.
    pub fmtp: Option<String>,
}

impl std::fmt::Display for Track {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} {} at {} Hz",
            self.media, self.encoding, self.clock_rate
        )
    }
}

/// An item returned by [`crate::Stream::next`].
#[derive(Debug, Clone)]
pub enum Item {
    Frame(Frame),
    /// Reports a gap, just before the frame that follows it. Every gap is reported.
    Discontinuity(Discontinuity),
}

/// One video or audio frame (an access unit). The frames of a track arrive in decode order.
#[derive(Debug, Clone)]
pub struct Frame {
    /// The index of this frame's track in [`crate::Stream::tracks`].
    pub track: usize,
    pub codec: Codec,
    /// The unwrapped RTP timestamp in ticks of the track's clock. It stays continuous when the
    /// stream moves to another node.
    ///
    /// It can decrease with B-frames, because frames arrive in decode order.
    pub rtp_time: i64,
    /// The capture time according to the camera, or to the server if it rewrites timestamps. `None`
    /// until an RTCP sender report has arrived.
    pub wall: Option<SystemTime>,
    /// True if a decoder can start at this frame. Always true for codecs other than H.264 and
    /// H.265.
    pub keyframe: bool,
    pub data: Data,
    /// For an H.264 or H.265 keyframe, the parameter sets needed to decode it. `None` if neither
    /// the stream nor the SDP had any.
    pub parameter_sets: Option<ParameterSets>,
    /// The arrival time of the frame's last packet.
    pub received: Instant,
    /// True if the frame comes from a recording. [`Frame::rtp_time`] may then be a few ticks off,
    /// and [`Frame::wall`] uses the recording node's clock. The slices are identical to the
    /// camera's, but parameter sets and delimiters may differ.
    pub recorded: bool,
    /// True if the frame was already delivered and is repeated only because later frames reference
    /// it. Decode it, but do not process it again.
    pub decode_only: bool,
    /// True if the frame was captured before this worker restarted, with half a second of tolerance
    /// for clock differences. The worker may already have processed it between its last checkpoint
    /// and the restart.
    pub replayed: bool,
    /// The number of frames on this track that [`crate::StreamConfig::latest`] skipped directly
    /// before this frame. Gaps among the skipped frames are not reported separately.
    pub skipped: u64,
    /// The handle through which the frame is marked as processed for checkpoints.
    pub(crate) entry: Option<LedgerEntry>,
    /// The frame's RTP packets. They are kept only if [`crate::StreamConfig::rtp_packets`] is set.
    pub(crate) packets: Option<Arc<Vec<RtpPacket>>>,
    /// The leg that delivered the frame, or `None` for a recorded frame.
    pub(crate) leg: Option<LegKey>,
    /// Provides the capture time if it becomes known after the frame was delivered.
    pub(crate) later: Option<Box<DeferredTime>>,
    /// The number of RTP sequence numbers that the camera skipped before this frame. See
    /// [`Frame::unreported_gap`].
    pub(crate) unreported_gap: u64,
}

/// One RTP packet of a frame, as the server sent it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packet<'a> {
    pub payload: &'a Bytes,
    /// The marker bit; its meaning is the codec's (RFC 3550, section 5.1).
    pub marker: bool,
}

impl Frame {
    /// Creates a frame that belongs to no stream, for example for tests. [`Frame::done`] has no
    /// effect on it.
    #[must_use]
    pub fn new(track: usize, codec: Codec, rtp_time: i64, keyframe: bool, data: Data) -> Self {
        Self {
            track,
            codec,
            rtp_time,
            wall: None,
            keyframe,
            data,
            parameter_sets: None,
            received: Instant::now(),
            recorded: false,
            decode_only: false,
            replayed: false,
            skipped: 0,
            entry: None,
            packets: None,
            leg: None,
            later: None,
            unreported_gap: 0,
        }
    }

    /// Returns the capture time. Unlike [`Frame::wall`], this also works if the time became known
    /// after the frame was delivered. That can happen because a server sends its first RTCP sender
    /// report only with the first keyframe.
    #[must_use]
    pub fn taken(&self) -> Option<SystemTime> {
        self.wall.or_else(|| self.later.as_ref()?.wall())
    }

    /// Marks this frame and all earlier frames on its track as processed, so that a restarted
    /// worker resumes after them. Never blocks.
    ///
    /// This requires [`crate::StreamConfig::checkpoints`]. It applies only to the first video
    /// track, or to the first track if there is no video. It has no effect on frames that have
    /// `decode_only` set.
    pub fn done(&self) {
        if let Some(entry) = &self.entry {
            entry.done();
        }
    }

    /// Returns the frame's RTP packets in order. Empty unless [`crate::StreamConfig::rtp_packets`]
    /// is set.
    ///
    /// Sequence numbers and timestamps are omitted because they differ between legs. Use
    /// [`Frame::rtp_time`] for all packets of the frame.
    pub fn packets(&self) -> impl Iterator<Item = Packet<'_>> {
        let packets = self
            .packets
            .as_deref()
            .map(Vec::as_slice)
            .unwrap_or_default();
        packets.iter().map(|packet| Packet {
            payload: &packet.payload,
            marker: packet.marker,
        })
    }

    /// The complete RTP packets, and the leg whose sequence numbers they carry.
    #[doc(hidden)]
    #[must_use]
    pub fn raw_packets(&self) -> (&[RtpPacket], Option<LegKey>) {
        (
            self.packets
                .as_deref()
                .map(Vec::as_slice)
                .unwrap_or_default(),
            self.leg,
        )
    }

    /// The number of RTP sequence numbers that the camera skipped before this frame.
    ///
    /// A stream that is forwarded to viewers (`transparent`) reports such gaps here instead of with
    /// a [`Discontinuity`].
    #[doc(hidden)]
    #[must_use]
    pub const fn unreported_gap(&self) -> u64 {
        self.unreported_gap
    }
}

/// The bytes of a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Data {
    /// H.264 or H.265 NAL units with start codes (ITU-T H.264, Annex B). If a keyframe has no
    /// parameter sets, the most recent ones from the stream or the SDP are inserted, so that a
    /// decoder can start at it.
    AnnexB(Bytes),
    /// The unmodified RTP payloads, one per packet. Used for other codecs, and for all codecs if
    /// [`crate::StreamConfig::rtp_packets`] is set.
    Payloads(Vec<Bytes>),
}

impl Data {
    /// Returns the total size in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            Self::AnnexB(bytes) => bytes.len(),
            Self::Payloads(payloads) => payloads.iter().map(Bytes::len).sum(),
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the Annex B bytes, or `None` for [`Data::Payloads`].
    #[must_use]
    pub const fn annex_b(&self) -> Option<&Bytes> {
        match self {
            Self::AnnexB(bytes) => Some(bytes),
            Self::Payloads(_) => None,
        }
    }
}

/// What a decoder needs before a keyframe of H.264 (SPS, PPS) or H.265 (VPS, SPS, PPS).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParameterSets {
    /// The NAL units, each preceded by a start code.
    pub annex_b: Bytes,
    /// True if the camera sent the parameter sets with this frame. Otherwise they are the most
    /// recent ones from the stream or the SDP.
    pub in_frame: bool,
}

impl ParameterSets {
    /// Iterates over the NAL units, without start codes.
    pub fn nal_units(&self) -> impl Iterator<Item = Bytes> {
        nal_units(&self.annex_b).map(|unit| self.annex_b.slice_ref(unit))
    }
}

/// Builds a frame's data and, for a keyframe, its parameter sets. `sets` holds the most recent
/// parameter sets. It is used if the keyframe has none, and updated if the keyframe has its own.
pub(crate) fn data(
    packets: &[RtpPacket],
    keyframe: bool,
    codec: Codec,
    sets: &mut Bytes,
    as_packets: bool,
) -> (Data, Option<ParameterSets>) {
    let payloads = || {
        Data::Payloads(
            packets
                .iter()
                .map(|packet| packet.payload.clone())
                .collect(),
        )
    };
    if codec == Codec::Other || as_packets && !keyframe {
        return (payloads(), None);
    }

    // If frames are delivered as RTP packets, only the parameter sets need to be extracted, and
    // they precede the first slice.
    let first_slice = packets
        .iter()
        .position(|packet| as_packets && codec.payload_has(&packet.payload, NalKind::is_slice));
    let bytes = mtxfleet_codec::annex_b(codec, first_slice.map_or(packets, |at| &packets[..=at]));
    if !keyframe {
        return (Data::AnnexB(bytes), None);
    }

    let in_frame = note_parameter_sets(codec, &bytes, sets);
    let of_frame = (!sets.is_empty()).then(|| ParameterSets {
        annex_b: sets.clone(),
        in_frame,
    });
    if as_packets {
        return (payloads(), of_frame);
    }
    if in_frame {
        return (Data::AnnexB(bytes), of_frame);
    }

    let mut whole = BytesMut::with_capacity(sets.len() + bytes.len());
    // An access unit delimiter, where there is one, has to stay first.
    let (delimiter, rest) = bytes.split_at(delimiter_len(codec, &bytes));
    whole.put_slice(delimiter);
    whole.put_slice(sets);
    whole.put_slice(rest);
    (Data::AnnexB(whole.freeze()), of_frame)
}

/// Copies the parameter sets that precede the first slice of `annex_b` into `sets`, if they include
/// both an SPS and a PPS. Returns whether the frame has an SPS.
fn note_parameter_sets(codec: Codec, annex_b: &[u8], sets: &mut Bytes) -> bool {
    match mtxfleet_codec::in_band_parameter_sets(codec, annex_b) {
        ParameterSetUpdate::None => return false,
        ParameterSetUpdate::Partial => {}
        ParameterSetUpdate::Complete(complete) => *sets = complete,
    }
    true
}

/// The length of the access unit delimiter at the start of `annex_b`, or 0 if there is none or
/// nothing follows it.
fn delimiter_len(codec: Codec, annex_b: &[u8]) -> usize {
    let delimiter = nal_units(annex_b)
        .next()
        .filter(|nal| codec.nal_kind(nal) == NalKind::Delimiter);
    delimiter
        .map(|nal| START_CODE.len() + nal.len())
        .filter(|length| *length < annex_b.len())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn annex_b(units: &[&[u8]]) -> Vec<u8> {
        units
            .iter()
            .flat_map(|unit| START_CODE.iter().chain(*unit))
            .copied()
            .collect()
    }

    #[test]
    fn parameter_sets_are_found_only_before_the_first_slice() {
        let has_sps = |codec, bytes: &[u8]| note_parameter_sets(codec, bytes, &mut Bytes::new());
        assert!(has_sps(
            Codec::H264,
            &annex_b(&[&[0x09, 0xf0], &[0x67, 1], &[0x68, 2], &[0x65, 3]])
        ));
        assert!(!has_sps(
            Codec::H264,
            &annex_b(&[&[0x65, 0x67], &[0x67, 1]])
        ));
        assert!(has_sps(
            Codec::H265,
            &annex_b(&[&[0x40, 1, 0], &[0x42, 1, 0], &[0x26, 1, 9]])
        ));
        assert!(!has_sps(Codec::H265, &annex_b(&[&[0x26, 1, 9]])));
    }

    #[test]
    fn parameter_sets_are_extracted_with_either_start_code_length() {
        let frame = annex_b(&[
            &[0x46, 1, 0x50],
            &[0x40, 1, 5, 0, 0, 1, 0x42, 1, 6],
            &[0x44, 1, 7],
            &[0x4e, 1, 8],
            &[0x26, 1],
        ]);
        let mut sets = ParameterSets {
            annex_b: Bytes::new(),
            in_frame: true,
        };
        assert!(note_parameter_sets(Codec::H265, &frame, &mut sets.annex_b));

        let units = [&[0x40, 1, 5][..], &[0x42, 1, 6], &[0x44, 1, 7]];
        assert_eq!(sets.annex_b, annex_b(&units));
        assert_eq!(sets.nal_units().collect::<Vec<_>>(), units);
    }

    #[test]
    fn leading_delimiter_is_measured() {
        assert_eq!(
            delimiter_len(Codec::H264, &annex_b(&[&[0x09, 0xf0], &[0x65, 3]])),
            6
        );
        assert_eq!(delimiter_len(Codec::H264, &annex_b(&[&[0x65, 3]])), 0);
        assert_eq!(
            delimiter_len(Codec::H265, &annex_b(&[&[0x46, 1, 0x50], &[0x26, 1]])),
            7
        );
        assert_eq!(
            delimiter_len(Codec::H265, &annex_b(&[&[0x46, 1, 0x50]])),
            0,
            "no NAL unit follows the delimiter"
        );
    }

    #[test]
    fn packet_mode_finds_parameter_sets_aggregated_with_a_slice() {
        let packet = |bytes| RtpPacket {
            sequence: 0,
            timestamp: 0,
            marker: true,
            payload: Bytes::from_static(bytes),
            extras: None,
        };
        let packets = [
            &[0x67, 1][..],
            &[24, 0, 2, 0x68, 2, 0, 2, 0x65, 0x88],
            &[0x65, 0x44],
        ]
        .map(packet);
        let (data, sets) = data(&packets, true, Codec::H264, &mut Bytes::new(), true);

        assert_eq!(
            data,
            Data::Payloads(packets.map(|packet| packet.payload).to_vec())
        );
        assert_eq!(
            sets,
            Some(ParameterSets {
                annex_b: annex_b(&[&[0x67, 1], &[0x68, 2]]).into(),
                in_frame: true
            })
        );
    }

    #[test]
    fn keyframe_without_parameter_sets_gets_the_newest() {
        let packet = |nal: &[u8]| RtpPacket {
            sequence: 0,
            timestamp: 0,
            marker: true,
            payload: Bytes::copy_from_slice(nal),
            extras: None,
        };
        let unit = |nals: &[&[u8]]| nals.iter().map(|nal| packet(nal)).collect::<Vec<_>>();
        for (codec, before, changed, slice) in [
            (
                Codec::H264,
                [&[0x67, 1][..], &[0x68, 1]],
                [&[0x67, 2][..], &[0x68, 2]],
                &[0x65, 0x88][..],
            ),
            (
                Codec::H265,
                [&[0x42, 1, 1], &[0x44, 1, 1]],
                [&[0x42, 1, 2], &[0x44, 1, 2]],
                &[0x26, 1, 0x88],
            ),
        ] {
            let mut sets = Bytes::from(annex_b(&before));
            let bytes =
                |sets: &mut Bytes, nals: &[&[u8]]| data(&unit(nals), true, codec, sets, false).0;
            let whole = |sets: [&[u8]; 2]| Data::AnnexB(annex_b(&[sets[0], sets[1], slice]).into());
            assert_eq!(bytes(&mut sets, &[slice]), whole(before));
            assert_eq!(
                bytes(&mut sets, &[changed[0], changed[1], slice]),
                whole(changed)
            );
            assert_eq!(bytes(&mut sets, &[slice]), whole(changed));

            // An SPS without a PPS does not replace the stored pair.
            assert_eq!(
                bytes(&mut sets, &[before[0], slice]),
                Data::AnnexB(annex_b(&[before[0], slice]).into())
            );
            assert_eq!(bytes(&mut sets, &[slice]), whole(changed));
        }
    }
}
