//! Groups the packets of one track on one leg into access units.
//!
//! RTSP runs over TCP here, so packets arrive in order, and a jump in the sequence numbers means
//! that this leg will never deliver the packets in between. A unit is complete if its start and its
//! end were seen and no packet is missing. An incomplete unit is dropped, and the next unit records
//! the gap. In transparent mode it is kept and marked as damaged.

use std::time::Duration;

use mtxfleet_codec::{Codec, Keyframe, NalKind, RtpPacket, UnitStart};

use crate::types::StitchConfig;

/// The bytes that a buffered packet counts against the memory limit, in addition to its payload.
/// This covers the `RtpPacket` and the allocation behind `Bytes`.
const PACKET_OVERHEAD: usize = 96;

/// A packet whose sequence number is less than this far behind the previous one is treated as a
/// duplicate, and not as a restart of the numbering. TCP does not reorder packets, but a server may
/// resend them.
const STALE_WINDOW: i16 = 64;

/// After this many consecutive one-packet frames without a marker bit (as in G.711 and Opus), each
/// packet of a [`Codec::Other`] track counts as a complete access unit.
///
/// A packet can then be emitted without waiting for the next timestamp.
const SINGLE_PACKET_THRESHOLD: u32 = 4;

/// An access unit whose last packet cannot be recognized is emitted once no packet has arrived for
/// this long.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);

/// An access unit whose last packet cannot be recognized is emitted this long after its first
/// packet, even if packets keep arriving.
const MAX_UNIT_AGE: Duration = Duration::from_secs(2);

/// After this many sequence number gaps on one leg, the stitch assumes that the camera causes them.
///
/// Every other leg would then have the same gaps, so they no longer prevent this leg from taking
/// over.
const HABITUAL_GAPS: u32 = 4;

/// What the legs of a track have learned about how the sender packetizes access units.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PacketizationHints {
    pub(crate) end: UnitEnd,
    /// Bit sets of the NAL unit types with which complete access units have started: index 0 for
    /// non-keyframes, index 1 for keyframes.
    ///
    /// After a gap, an access unit that starts with any other type has lost its first packets.
    starts: [u64; 2],
    /// A fallback for `starts` while that is empty: the NAL unit types with which a leg's first
    /// access unit started.
    ///
    /// They are less reliable, because that access unit may have lost its first packets.
    first_starts: [u64; 2],
    /// True if a [`Codec::Other`] track has had access units of several packets (MJPEG, metadata).
    /// Such payloads do not show which packet is the first.
    multi_packet: bool,
    /// The sender has set the marker bit at least once.
    has_markers: bool,
}

impl Default for PacketizationHints {
    fn default() -> Self {
        Self {
            end: UnitEnd::Marker,
            starts: [0; 2],
            first_starts: [0; 2],
            multi_packet: false,
            has_markers: false,
        }
    }
}

/// How the assembler detects the end of an access unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnitEnd {
    /// The RTP marker bit ends an access unit. If the sender omits the bit, a change of timestamp
    /// ends it.
    Marker,
    /// Only a change of timestamp ends an access unit, because the sender has set the marker bit in
    /// the middle of earlier ones.
    NextTimestamp,
    /// Every packet is a complete access unit.
    EachPacket,
}

/// Context for interpreting the first packet of a leg.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct JoinContext {
    /// A reference sequence number and timestamp, both extended to 64 bits. The values in the leg's
    /// first packet are unwrapped to lie as close to them as possible.
    pub(crate) near: Option<(i64, i64)>,
    /// True if the leg waited longer for its first packet than a whole access unit takes to arrive.
    /// That packet must then be the start of an access unit.
    pub(crate) waited: bool,
}

impl JoinContext {
    /// Returns whether a leg's first packet, which has this sequence number and timestamp, is known
    /// to start an access unit.
    fn begins(&self, seq: i64, time: i64) -> bool {
        self.waited
            || self
                .near
                .is_some_and(|(last, last_time)| seq == last + 1 && time != last_time)
    }
}

/// A complete access unit from one leg. Sequence numbers and the timestamp are extended and use the
/// leg's own numbering.
#[derive(Clone, Debug)]
pub(crate) struct Unit {
    pub(crate) time: i64,
    pub(crate) first_seq: i64,
    pub(crate) last_seq: i64,
    pub(crate) packets: Vec<RtpPacket>,
    /// The total payload size in bytes.
    pub(crate) len: usize,
    pub(crate) keyframe: bool,
    pub(crate) start: UnitStart,
    /// True if packets of this access unit may be missing. Such access units are kept only in
    /// transparent mode, which forwards every packet.
    pub(crate) damaged: bool,
    /// The number of RTP sequence numbers that are missing between the first and last packets of
    /// this access unit.
    pub(crate) missing: u64,
    pub(crate) gap: Gap,
    pub(crate) received: Duration,
    /// The content hash, computed on first use.
    pub(crate) hash: Option<u64>,
}

impl Unit {
    pub(crate) fn cost(&self) -> usize {
        self.len + self.packets.len() * PACKET_OVERHEAD
    }

    /// Keeps only the packets after the one at position `at`, which must not be the last.
    pub(crate) fn keep_after(&mut self, at: usize) {
        let end = extend_seq(self.first_seq, self.packets[at].sequence);
        self.packets.drain(..=at);
        self.first_seq = extend_seq(end, self.packets[0].sequence);
        self.gap = match u64::try_from(self.first_seq - end - 1) {
            Ok(0) => Gap::None,
            Ok(lost) => Gap::Lost(lost),
            Err(_) => Gap::Restart,
        };
        let numbers = u64::try_from(self.last_seq - self.first_seq + 1).unwrap_or(0);
        self.missing = numbers.saturating_sub(self.packets.len() as u64);
        self.len = self.packets.iter().map(|packet| packet.payload.len()).sum();
        self.hash = None;
    }

    pub(crate) fn hash(&mut self, codec: Codec) -> u64 {
        *self
            .hash
            .get_or_insert_with(|| crate::content_hash(codec, &self.packets))
    }
}

/// Describes what is missing between an access unit and the previous complete one on the same leg.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gap {
    /// The access unit is the first on its leg, so what came before it is unknown.
    First,
    /// The access unit directly follows the previous one, with nothing missing.
    None,
    /// This many packets since the previous complete access unit were lost or belonged to
    /// incomplete access units.
    Lost(u64),
    /// Earlier access units were dropped because the leg's buffer was full. The RTP sequence
    /// numbers did not restart.
    Dropped,
    /// The sequence numbers restarted.
    Restart,
}

#[derive(Debug)]
pub(crate) struct Assembler {
    codec: Codec,
    max_unit_bytes: usize,
    transparent: bool,
    /// The extended sequence number and timestamp of the last packet.
    last: Option<(i64, i64)>,
    /// The access unit whose packets are being collected. Until it is complete, its `received`
    /// field holds the arrival time of its first packet.
    open: Option<Unit>,
    /// True while the assembler is discarding the packets of an access unit that cannot be
    /// completed.
    skipping: bool,
    /// The sequence number of the final packet of the last complete access unit. It is `None`
    /// before the first one, and after a sequence jump of unknown size.
    whole_until: Option<i64>,
    began: bool,
    /// True if the last complete access unit ended with a packet of video slice data.
    ended_in_slice: bool,
    typical_packets: usize,
    lone_packets: u32,
    /// True if the leg opened while the current access unit was being sent, so it may have missed
    /// the first packets.
    may_lack_start: bool,
    gaps: u32,
}

impl Assembler {
    pub(crate) fn new(codec: Codec, config: &StitchConfig) -> Self {
        Self {
            codec,
            max_unit_bytes: config.max_buffered_bytes,
            transparent: config.transparent,
            last: None,
            open: None,
            skipping: false,
            whole_until: None,
            began: false,
            ended_in_slice: false,
            typical_packets: 4,
            lone_packets: 0,
            may_lack_start: false,
            gaps: 0,
        }
    }

    pub(crate) fn codec(&self) -> Codec {
        self.codec
    }

    /// The last packet's extended sequence number and timestamp.
    pub(crate) fn last(&self) -> Option<(i64, i64)> {
        self.last
    }

    /// Returns whether no packets are missing between the last complete access unit and the most
    /// recent packet.
    pub(crate) fn is_whole(&self) -> bool {
        match (&self.open, self.whole_until, self.last) {
            _ if self.gaps >= HABITUAL_GAPS => true,
            (Some(open), Some(until), _) => open.first_seq == until + 1,
            (None, Some(until), Some((last, _))) => last == until,
            _ => false,
        }
    }

    /// Adds the leg's next packet, ignoring duplicates. `joining` is used only for the first packet
    /// of the leg.
    ///
    /// Calls `whole` for each completed access unit. One packet can complete two: its timestamp
    /// ends the previous access unit, and its marker bit ends its own.
    #[inline]
    pub(crate) fn push(
        &mut self,
        now: Duration,
        packet: RtpPacket,
        joining: JoinContext,
        hints: &mut PacketizationHints,
        mut whole: impl FnMut(Unit),
    ) {
        hints.has_markers |= packet.marker;
        let Some((last_seq, last_time)) = self.last else {
            let (seq, time) = match joining.near {
                Some((seq, time)) => (
                    extend_seq(seq, packet.sequence),
                    extend_time(time, packet.timestamp),
                ),
                None => (i64::from(packet.sequence), i64::from(packet.timestamp)),
            };
            self.last = Some((seq, time));

            let start = match self.codec {
                Codec::Other if joining.begins(seq, time) => UnitStart::Sure,
                _ => self.codec.unit_start(&packet.payload),
            };

            // With an unknown codec, the payload does not show whether the leg's first access unit
            // is complete. It probably is, so accept it unless another leg could supply it.
            self.may_lack_start = self.codec != Codec::Other || joining.near.is_some();
            self.begin(now, seq, time, packet, start);
            return self.end_with_packet(now, hints, &mut whole);
        };

        let step = packet.sequence.wrapping_sub(last_seq as u16) as i16;
        let is_duplicate = step <= 0 && step > -STALE_WINDOW;
        if is_duplicate && !self.transparent {
            return;
        }

        let seq = last_seq + i64::from(step);
        let time = extend_time(last_time, packet.timestamp);
        self.last = Some((seq, time));
        if step != 1 && self.transparent {
            self.gaps = self.gaps.saturating_add(1);
            if let Some(open) = &mut self.open {
                open.damaged = true;
            }
        }

        let follows = step == 1;
        match &mut self.open {
            Some(open) if open.time == time && (follows || self.transparent) => {
                open.len += packet.payload.len();
                open.missing += u64::try_from(i64::from(step) - 1).unwrap_or(0);
                open.packets.push(packet);
                if open.cost() > self.max_unit_bytes {
                    self.open = None;
                    self.skipping = !self.transparent;
                }
            }
            Some(_) if follows => {
                self.finish(now, last_seq, hints, &mut whole);
                self.begin(now, seq, time, packet, UnitStart::Sure);
            }
            None if follows && time == last_time && self.skipping => {}
            None if follows => {
                if time == last_time && self.was_marked_early(&packet) {
                    hints.end = UnitEnd::NextTimestamp;
                }
                self.begin(now, seq, time, packet, UnitStart::Sure);
            }
            _ => {
                if self.transparent {
                    self.finish(now, last_seq, hints, &mut whole);
                }
                if step <= 0 {
                    self.whole_until = None;
                }

                // If the packet has the same timestamp as the one before the gap, it is the tail of
                // a unit whose middle is missing.
                let start = if time == last_time {
                    UnitStart::No
                } else {
                    self.codec.unit_start(&packet.payload)
                };
                self.begin(now, seq, time, packet, start);
            }
        }

        self.end_with_packet(now, hints, &mut whole);
    }

    /// Returns whether the sender set the marker bit too early, so that `packet` continues the
    /// access unit that just ended. Both have the same timestamp.
    ///
    /// A packet that starts a picture begins a new access unit instead. That happens when the
    /// sender's clock stands still or steps back. For codecs other than H.264 and H.265, the marker
    /// is always trusted, because metadata tracks often have a constant timestamp.
    fn was_marked_early(&self, packet: &RtpPacket) -> bool {
        let starts_picture =
            self.ended_in_slice && self.codec.unit_start(&packet.payload) != UnitStart::No;
        self.codec != Codec::Other && !starts_picture
    }

    /// Emits the unfinished access unit if it has waited too long and no marker bit is expected to
    /// end it.
    ///
    /// `last_packet` is the time at which the leg received its most recent packet.
    pub(crate) fn flush_overdue(
        &mut self,
        now: Duration,
        last_packet: Duration,
        hints: &mut PacketizationHints,
        mut whole: impl FnMut(Unit),
    ) {
        let (Some(open), Some((last_seq, _))) = (&self.open, self.last) else {
            return;
        };
        let is_overdue = now.saturating_sub(last_packet) >= IDLE_TIMEOUT
            || now.saturating_sub(open.received) >= MAX_UNIT_AGE;
        let expects_marker = hints.has_markers && hints.end == UnitEnd::Marker;
        let may_flush = match self.codec {
            Codec::Other => self.transparent || !expects_marker,
            // Avoid emitting an incomplete video frame where possible, because a recording may
            // supply the complete frame.
            Codec::H264 | Codec::H265 => self.transparent && !expects_marker,
        };

        if is_overdue && may_flush {
            if self.codec == Codec::Other && !hints.has_markers {
                hints.end = UnitEnd::EachPacket;
            }
            self.finish(now, last_seq, hints, &mut whole);
        }
    }

    fn begin(&mut self, now: Duration, seq: i64, time: i64, packet: RtpPacket, start: UnitStart) {
        self.skipping = start == UnitStart::No && !self.transparent;
        if self.skipping {
            self.open = None;
            return;
        }

        let mut packets = Vec::with_capacity(self.typical_packets);
        let len = packet.payload.len();
        packets.push(packet);
        self.open = Some(Unit {
            time,
            first_seq: seq,
            last_seq: seq,
            packets,
            len,
            keyframe: false,
            start,
            damaged: false,
            missing: 0,
            gap: Gap::None,
            received: now,
            hash: None,
        });
    }

    #[inline]
    fn end_with_packet(
        &mut self,
        now: Duration,
        hints: &mut PacketizationHints,
        whole: &mut impl FnMut(Unit),
    ) {
        let Some(packet) = self.open.as_ref().and_then(|open| open.packets.last()) else {
            return;
        };
        let ended = match hints.end {
            UnitEnd::Marker => packet.marker,
            UnitEnd::NextTimestamp => false,
            UnitEnd::EachPacket => true,
        };
        if let (true, Some((seq, _))) = (ended, self.last) {
            self.finish(now, seq, hints, whole);
        }
    }

    fn finish(
        &mut self,
        now: Duration,
        last_seq: i64,
        hints: &mut PacketizationHints,
        whole: &mut impl FnMut(Unit),
    ) {
        let Some(open) = self.open.take() else { return };
        self.observe_end(&open, hints);
        let keyframe = mtxfleet_codec::keyframe(self.codec, &open.packets);
        let has_start = open.start != UnitStart::No
            && self.starts_whole(&open, keyframe == Some(Keyframe::Idr), hints);
        let may_lack_start = std::mem::take(&mut self.may_lack_start);
        if !has_start && (!self.transparent || may_lack_start) {
            return;
        }

        let gap = match self.whole_until {
            Some(until) if until + 1 == open.first_seq => Gap::None,
            Some(until) => Gap::Lost((open.first_seq - until - 1).unsigned_abs()),
            None if self.began => Gap::Restart,
            None => Gap::First,
        };
        self.began = true;
        self.ended_in_slice = open
            .packets
            .last()
            .is_some_and(|packet| self.codec.payload_has(&packet.payload, NalKind::is_slice));
        self.whole_until = Some(last_seq);
        self.typical_packets = open.packets.len().clamp(1, 64);

        let keyframe =
            keyframe.is_some() && (self.codec == Codec::Other || open.start != UnitStart::No);
        whole(Unit {
            last_seq,
            keyframe,
            damaged: open.damaged || !has_start,
            gap,
            received: now,
            ..open
        });
    }

    /// Returns whether the first packet of the access unit `open` was received, judging by how the
    /// sender started earlier ones. Also updates `hints`.
    fn starts_whole(&self, open: &Unit, is_idr: bool, hints: &mut PacketizationHints) -> bool {
        if self.codec == Codec::Other {
            hints.multi_packet |= open.packets.len() > 1;
            return open.start == UnitStart::Sure
                || !hints.multi_packet
                || hints.end == UnitEnd::EachPacket;
        }

        let nal_type = self.codec.first_nal_type(&open.packets[0].payload);
        let class = usize::from(is_idr);
        let bit = 1 << nal_type;
        if open.start == UnitStart::Sure {
            hints.starts[class] |= bit;
            return true;
        }
        if hints.starts[class] != 0 {
            return hints.starts[class] & bit != 0;
        }
        if !self.began {
            hints.first_starts[class] |= bit;
            return true;
        }

        !is_idr || hints.first_starts[class] & bit != 0 || self.codec.leads_keyframe(nal_type)
    }

    /// Detects [`Codec::Other`] tracks in which each packet is a whole access unit without a marker
    /// bit, and records that in `hints`.
    fn observe_end(&mut self, open: &Unit, hints: &mut PacketizationHints) {
        if self.codec != Codec::Other || hints.end != UnitEnd::Marker {
            return;
        }
        let lone = open.packets.len() == 1 && !open.packets[0].marker;
        self.lone_packets = if lone { self.lone_packets + 1 } else { 0 };
        if self.lone_packets >= SINGLE_PACKET_THRESHOLD {
            hints.end = UnitEnd::EachPacket;
        }
    }
}

/// The value nearest to `near` whose low 16 bits are `seq`.
pub(crate) fn extend_seq(near: i64, seq: u16) -> i64 {
    near + i64::from(seq.wrapping_sub(near as u16) as i16)
}

/// The value nearest to `near` whose low 32 bits are `time`.
pub(crate) fn extend_time(near: i64, time: u32) -> i64 {
    near + i64::from(time.wrapping_sub(near as u32) as i32)
}
