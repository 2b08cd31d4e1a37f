//! Decides, for one track, which leg supplies the next access unit.
//!
//! If a leg has queued the access unit that directly follows the last emitted one, the track emits
//! it. If no leg has it and one leg is already past the gap, the track waits for the other legs.
//! When the wait ends, the track reports a loss and emits the earliest queued access unit. Decode
//! order is arrival order within a leg, because timestamps are not monotonic.

use std::sync::Arc;
use std::time::Duration;

use crate::alignment::{self, Offsets, Search, UnitSummary};
use crate::assembler::{JoinContext, PacketizationHints, Unit};
use crate::backlog;
use crate::history::History;
use crate::jitter::arrival_jitter;
use crate::leg::{LegState, LegTrack};
use crate::stitch::Sink;
use crate::types::{
    AccessUnit, Codec, Discontinuity, DiscontinuityKind, LegKey, Output, RtpPacket, StitchConfig,
    TrackConfig, TrackId,
};

/// The maximum time that the packets of one access unit take to arrive.
const MAX_UNIT_ARRIVAL_TIME: Duration = Duration::from_secs(1);

/// Multiplies the idle time after which a leg that has received no packets may take over a track
/// that had some. It applies only in transparent mode.
///
/// The camera may only have paused, and a node that has just started to pull the stream sends
/// nothing until the next keyframe.
const COLD_LEG_FACTOR: u32 = 3;

#[derive(Debug)]
pub(crate) struct Track {
    id: TrackId,
    config: TrackConfig,
    limits: StitchConfig,
    pub(crate) legs: Vec<LegTrack>,
    pub(crate) history: History,
    hints: PacketizationHints,
}

impl Track {
    pub(crate) fn new(id: TrackId, config: TrackConfig, limits: StitchConfig) -> Self {
        Self {
            id,
            config,
            limits,
            legs: Vec::new(),
            history: History::new(&limits),
            hints: PacketizationHints::default(),
        }
    }

    pub(crate) fn open_leg(&mut self, now: Duration, key: LegKey) {
        self.legs
            .push(LegTrack::new(key, self.config.codec, &self.limits, now));
    }

    pub(crate) fn close_leg(&mut self, now: Duration, key: LegKey, sink: &mut Sink) {
        for leg in self.legs.iter_mut().filter(|leg| leg.key == key) {
            leg.closed = true;
        }
        self.advance(now, sink);
    }

    #[inline]
    pub(crate) fn push(&mut self, now: Duration, key: LegKey, packet: RtpPacket, sink: &mut Sink) {
        let Some(at) = self
            .legs
            .iter()
            .position(|leg| leg.key == key && !leg.closed)
        else {
            return;
        };

        let joining = if self.legs[at].assembler.last().is_none() {
            self.joining(at, now)
        } else {
            JoinContext::default()
        };
        let units = self.legs[at].push(now, packet, joining, &mut self.hints);
        if units > 0 {
            self.on_units(now, at, units, sink);
        }
    }

    /// Emits the access units that have waited too long for their last packet, and applies the
    /// track's other timeouts.
    pub(crate) fn tick(&mut self, now: Duration, sink: &mut Sink) {
        // `on_units` may remove closed legs, so the length is checked on each pass.
        let mut at = 0;
        while let Some(leg) = self.legs.get_mut(at) {
            let units = leg.flush_overdue(now, &mut self.hints);
            if units > 0 {
                self.on_units(now, at, units, sink);
            }
            at += 1;
        }
        self.advance(now, sink);
    }

    /// Returns what the assembler needs in order to unwrap the sequence number and timestamp of a
    /// leg's first packet.
    ///
    /// The reference is the end of the output. If nothing was emitted yet, it is another leg's last
    /// packet.
    fn joining(&self, at: usize, now: Duration) -> JoinContext {
        let near = match self.history.last() {
            Some(last) => Some((last.last_seq, last.time)),
            None => self.legs.iter().find_map(|leg| leg.assembler.last()),
        };
        JoinContext {
            near,
            waited: now.saturating_sub(self.legs[at].last_active) >= MAX_UNIT_ARRIVAL_TIME,
        }
    }

    fn on_units(&mut self, now: Duration, at: usize, units: usize, sink: &mut Sink) {
        let leg = &mut self.legs[at];
        match leg.place {
            LegState::Retired => leg.clear(),
            LegState::Searching => {
                leg.searching_since.get_or_insert(now);
                sink.counters.overflow_dropped +=
                    leg.bound(self.limits.max_buffered_bytes, self.limits.history);
                self.search(at, sink);
            }
            LegState::Aligned(_) => {
                if !leg.continues_from(&self.history) {
                    leg.drop_emitted(&self.history, units, &mut sink.counters);
                }
                sink.counters.overflow_dropped +=
                    leg.bound(self.limits.max_buffered_bytes, usize::MAX);
            }
        }

        self.advance(now, sink);
    }

    /// Returns whether the leg `key` alone can deliver everything after the last emitted access
    /// unit.
    pub(crate) fn covered_by(&self, key: LegKey, now: Duration) -> bool {
        let Some(leg) = self.legs.iter().find(|leg| leg.key == key) else {
            return false;
        };
        if leg.covers() {
            return true;
        }

        // If a track is idle, the leg counts as able to take it over. A track is idle if this leg
        // has nothing queued and no leg is receiving packets.
        let may_be_cold = self.limits.transparent
            && leg.assembler.last().is_none()
            && self.history.last().is_some();
        let limit = self.limits.silent_track * if may_be_cold { COLD_LEG_FACTOR } else { 1 };
        let silent = |leg: &LegTrack| now.saturating_sub(leg.last_active) >= limit;
        leg.queue.is_empty() && self.legs.iter().filter(|leg| !leg.closed).all(silent)
    }

    pub(crate) fn entry(&self, key: LegKey) -> Option<DiscontinuityKind> {
        self.legs
            .iter()
            .find(|leg| leg.key == key)
            .and_then(|leg| leg.entry)
    }

    /// Applies timeouts and emits every access unit that is ready.
    pub(crate) fn advance(&mut self, now: Duration, sink: &mut Sink) {
        while self.step(now, sink) {}
        if self.legs.iter().any(|leg| leg.closed) {
            self.legs
                .retain(|leg| !leg.closed || (leg.offsets().is_some() && !leg.queue.is_empty()));
        }
    }

    fn step(&mut self, now: Duration, sink: &mut Sink) -> bool {
        if self.history.next_index() == 0 {
            // The output takes its sequence numbers and timestamps from the first leg that delivers
            // an access unit.
            let Some(at) = self.legs.iter().position(|leg| !leg.queue.is_empty()) else {
                return false;
            };
            self.legs[at].align(Offsets::SAME, &self.history, &mut sink.counters);
            self.emit(at, None, sink);
            return true;
        }
        if let Some(at) = self
            .legs
            .iter()
            .position(|leg| leg.continues_from(&self.history))
        {
            self.emit(at, None, sink);
            return true;
        }

        for leg in &mut self.legs {
            if leg.front_is_late(&self.history) {
                leg.pop();
                return true;
            }
            if leg.drop_emitted_packets(&self.history) {
                return true;
            }
        }
        self.adopt(now, sink) || self.declare_loss(now, sink)
    }

    /// Emits the first queued access unit of the leg at index `at`. If `break_before` is set,
    /// reports that discontinuity first.
    fn emit(
        &mut self,
        at: usize,
        break_before: Option<(DiscontinuityKind, Option<u64>)>,
        sink: &mut Sink,
    ) {
        let Some(offsets) = self.legs[at].offsets() else {
            return;
        };
        let after = self.history.last().map(|last| last.time);
        let expected_seq = self.history.last().map(|last| last.last_seq + 1);
        let alone = self.legs.len() == 1;
        let leg = &mut self.legs[at];
        let Some(mut unit) = leg.pop() else { return };

        let time = unit.time + offsets.time;
        let index = self.history.next_index();
        if let Some((kind, lost_packets)) = break_before {
            if leg.last_matched.is_none() {
                leg.entry = Some(kind);
            }
            if kind == DiscontinuityKind::UnprovenSwitch {
                self.history.forget();
            }

            sink.counters.lost_packets += lost_packets.unwrap_or(0);
            let gap = Discontinuity {
                track: self.id,
                after,
                before: time,
                lost_packets,
                kind,
            };
            sink.outputs.push_back(Output::Discontinuity(gap));
        }

        // If no gap precedes this access unit, continue the output's sequence numbers and recompute
        // the leg's offset from them. If only one leg remains, the output adopts that leg's
        // numbering.
        let first_seq = match (break_before, expected_seq) {
            (None, Some(expected)) => expected,
            _ => unit.first_seq + offsets.seq,
        };
        leg.place = LegState::Aligned(Offsets {
            seq: first_seq - unit.first_seq,
            seq_steady: offsets.seq_steady || alone,
            ..offsets
        });

        let renumbers = !offsets.seq_steady;
        leg.last_matched = Some(index);
        let key = leg.key;
        let last_seq = first_seq + (unit.last_seq - unit.first_seq);
        let received = unit.received;

        // If other legs are active, they will deliver this access unit too, and need its hash to
        // recognize the duplicate.
        let is_compared = self
            .legs
            .iter()
            .enumerate()
            .any(|(other, leg)| other != at && leg.place != LegState::Retired);
        let hash = is_compared.then(|| unit.hash(self.config.codec));
        let joined = break_before.is_none();
        let packets = Arc::new(unit.packets);
        self.history.push(
            UnitSummary {
                time,
                first_seq,
                last_seq,
                len: unit.len,
                hash,
                contiguous: joined,
                received,
            },
            Arc::clone(&packets),
            first_seq - unit.first_seq,
        );

        if renumbers {
            self.history.mark_renumbered();
        }
        sink.counters.frames += 1;
        sink.counters.lost_packets += unit.missing;
        sink.outputs.push_back(Output::Unit(AccessUnit {
            track: self.id,
            rtp_time: time,
            keyframe: unit.keyframe,
            packets,
            leg: key,
            received,
        }));

        for other in (0..self.legs.len()).filter(|other| *other != at) {
            match self.legs[other].place {
                LegState::Aligned(_) => {
                    self.legs[other].drop_just_emitted(&self.history, &mut sink.counters)
                }
                LegState::Searching if !self.legs[other].queue.is_empty() => {
                    self.search(other, sink);
                }
                _ => {}
            }
        }
    }

    /// Searches for the position of the leg at index `at` in the stream, by comparing its frames
    /// with the output and with the queues of aligned legs.
    ///
    /// If the match is certain, this also sets the leg's offsets. The search result is returned in
    /// every case.
    fn search(&mut self, at: usize, sink: &mut Sink) -> Search {
        let Some(oldest) = self.legs[at].queue.front().map(|unit| unit.received) else {
            return Search::Nothing;
        };
        let codec = self.config.codec;
        let mut output = self
            .history
            .since(oldest.saturating_sub(self.limits.max_skew), codec);
        let emitted = output.len();
        for leg in self.legs.iter_mut().filter(|leg| leg.offsets().is_some()) {
            output.extend(leg.summaries(codec));
        }

        let waiting: Vec<UnitSummary> = self.legs[at].summaries(codec).collect();
        let as_another = self.numbered_as_another(at).into_iter().find(|offsets| {
            offsets.seq_steady
                && alignment::shares_numbers(&output, &waiting, *offsets, self.limits.max_skew)
        });
        let found = match as_another {
            Some(offsets) => Search::Proven(offsets),
            None => alignment::search(&output, &waiting, self.limits.max_skew, self.limits.min_run),
        };
        self.legs[at].has_common_unit |= found != Search::Nothing;
        if matches!(found, Search::Nothing | Search::Ambiguous)
            && let Some((theirs, ours)) = alignment::search_by_order(
                &output[..emitted],
                &waiting,
                self.limits.max_skew,
                self.limits.min_run,
            )
        {
            let offsets = Offsets {
                time: output[theirs].time - waiting[ours].time,
                seq: output[theirs].last_seq - waiting[ours].last_seq,
                seq_steady: false,
            };
            self.legs[at].align(offsets, &self.history, &mut sink.counters);
            return Search::Proven(offsets);
        }

        if let Search::Proven(offsets) = found {
            let waiting = |leg: &&LegTrack| leg.front().is_some();
            let numbers_hold = self
                .legs
                .iter()
                .filter(waiting)
                .all(|leg| leg.seq_is_comparable(&self.history));
            let leg = &mut self.legs[at];
            leg.align(offsets, &self.history, &mut sink.counters);
            if numbers_hold && leg.last_matched.is_none() {
                leg.placed = self.history.next_index().checked_sub(1);
            }
        }

        found
    }

    /// For each other aligned leg, returns the offsets that the leg at index `at` would have if
    /// both legs used the same numbering.
    ///
    /// These can differ from the other leg's own offsets by multiples of 2^16 (sequence numbers)
    /// and 2^32 (timestamps), because each leg unwraps its numbers separately.
    fn numbered_as_another(&self, at: usize) -> Vec<Offsets> {
        let Some((seq, time)) = self.legs[at].assembler.last() else {
            return Vec::new();
        };
        let whole_turns =
            |from: i64, to: i64, turn: i64| (to - from + turn / 2).div_euclid(turn) * turn;
        let others = self.legs.iter().filter(|leg| leg.key != self.legs[at].key);
        let same = others.filter_map(|leg| {
            let offsets = leg.offsets()?;
            let (their_seq, their_time) = leg.assembler.last()?;
            Some(Offsets {
                time: offsets.time + whole_turns(time, their_time, 1 << 32),
                seq: offsets.seq + whole_turns(seq, their_seq, 1 << 16),
                seq_steady: offsets.seq_steady,
            })
        });

        same.filter(|offsets| *offsets != Offsets::SAME).collect()
    }

    /// Starts using a leg that has queued frames although its position in the stream is not
    /// certain. This happens once the other legs have stopped or `alignment_wait` has expired.
    fn adopt(&mut self, now: Duration, sink: &mut Sink) -> bool {
        for at in 0..self.legs.len() {
            let leg = &self.legs[at];
            if leg.place != LegState::Searching || leg.queue.is_empty() || leg.closed {
                continue;
            }

            let others_ended = self.legs.iter().all(|other| {
                other.key == leg.key
                    || other.offsets().is_none()
                    || other.closed
                    || now.saturating_sub(other.last_active) >= self.limits.silent_track
            });
            let searched = now.saturating_sub(leg.searching_since.unwrap_or(now));

            // While an older leg still delivers, a longer search delays no frame.
            let may_lag = !others_ended
                && searched < self.limits.max_skew
                && leg
                    .unrelated_at
                    .is_some_and(|at| now.saturating_sub(at) < self.limits.alignment_wait);
            let over = searched >= self.limits.alignment_wait && !may_lag;
            if (others_ended || over) && self.adopt_leg(at, now, others_ended, over, sink) {
                return true;
            }
        }

        false
    }

    fn adopt_leg(
        &mut self,
        at: usize,
        now: Duration,
        others_ended: bool,
        over: bool,
        sink: &mut Sink,
    ) -> bool {
        if self.continues_numbers(at) {
            self.legs[at].align(Offsets::SAME, &self.history, &mut sink.counters);
            return true;
        }

        if others_ended
            && let Some(unit) = self.legs[at].queue.front()
            && let Some(offsets) = backlog::offsets(&self.history, unit, self.config.clock_rate)
        {
            self.legs[at].place = LegState::Aligned(offsets);
            self.legs[at].searching_since = None;
            self.emit(at, None, sink);
            return true;
        }

        match self.search(at, sink) {
            Search::Proven(_) => return true,
            Search::Likely(offsets) if others_ended => {
                self.legs[at].align(offsets, &self.history, &mut sink.counters);
                return true;
            }
            Search::Nothing => {}
            _ if !over => return false,
            _ => {}
        }
        self.switch_without_proof(at, now, others_ended, over, sink)
    }

    /// Returns whether the sequence number and timestamp of a leg's first access unit plausibly
    /// continue the output.
    ///
    /// The sequence number must be ahead by no more than the elapsed time allows, and the timestamp
    /// must agree with the elapsed time. An unrelated leg has random initial values (RFC 3550
    /// section 5.1), and passes both checks by chance only once in several million.
    fn continues_numbers(&self, at: usize) -> bool {
        let (Some(front), Some(last)) = (self.legs[at].queue.front(), self.history.last()) else {
            return false;
        };

        // The timestamp of a metadata track may never change, which leaves only the sequence
        // numbers to compare.
        if self.config.codec == Codec::Other
            && front.time == last.time
            && front.first_seq == last.last_seq + 1
        {
            return true;
        }

        let clock = f64::from(self.config.clock_rate.max(1));
        let by_time = (front.time - last.time) as f64 / clock;
        let by_clock = front.received.as_secs_f64() - last.received.as_secs_f64();
        let ahead = front.first_seq - last.last_seq;
        let pace = self.packets_per_second();
        let tolerance = self.tolerance();

        // Beyond half of the sequence number space, the order of two numbers is ambiguous.
        let max_ahead =
            (pace * (by_clock.max(0.0) + 2.0 * tolerance) + 64.0).min(f64::from(i16::MAX));

        // On a busy machine, a metadata document that is sent every few seconds can arrive seconds
        // late.
        let late = (by_clock / 2.0).clamp(0.0, MAX_LATENESS_S);
        (by_time - by_clock).abs() <= tolerance + late
            && (ahead > 1 || ahead == 1 && self.is_one_step(front.time - last.time))
            && ahead as f64 <= max_ahead
            && pace * by_clock < f64::from(i16::MAX)
            && self.history.renumbered().is_none()
            && self
                .history
                .find(None, |_, emitted| emitted.time == front.time)
                .is_none()
    }

    /// Returns whether `ticks` is a plausible interval between consecutive frames.
    ///
    /// This check is needed because consecutive sequence numbers do not prove that no frame is
    /// missing. A camera that publishes through the balancer has the same timestamps on every node,
    /// but its sequence numbers differ slightly if nodes split its packets.
    fn is_one_step(&self, ticks: i64) -> bool {
        let longest = self.history.steps().map(i64::abs).max();
        self.config.codec == Codec::Other || longest.is_none_or(|longest| 2 * ticks <= 3 * longest)
    }

    /// Returns the allowed difference, in seconds, between elapsed RTP time and elapsed clock time
    /// across a switch of legs.
    fn tolerance(&self) -> f64 {
        let frames = self
            .history
            .iter()
            .map(|emitted| (emitted.time, emitted.received));
        BASE_TOLERANCE_S + arrival_jitter(frames, self.config.clock_rate).as_secs_f64()
    }

    /// Returns twice the average packet rate of the history, to allow for bursts.
    fn packets_per_second(&self) -> f64 {
        let (Some(first), Some(last)) = (self.history.first(), self.history.last()) else {
            return 0.0;
        };
        let seconds = (last.received.saturating_sub(first.received))
            .as_secs_f64()
            .max(0.5);
        2.0 * (last.last_seq - first.first_seq + 1) as f64 / seconds
    }

    /// Switches, at a keyframe, to a leg whose frames could not be matched with the output, and
    /// reports a discontinuity.
    ///
    /// If another leg is still running, the keyframe must have just arrived, so that few frames are
    /// repeated or skipped.
    fn switch_without_proof(
        &mut self,
        at: usize,
        now: Duration,
        others_ended: bool,
        over: bool,
        sink: &mut Sink,
    ) -> bool {
        let (Some((end, end_time)), key) = (
            self.history.last().map(|last| (last.received, last.time)),
            self.legs[at].key,
        ) else {
            return false;
        };

        let since = if others_ended { end } else { now };
        // In transparent (forwarding) mode, switch without waiting for a keyframe once the other
        // legs have ended. The next keyframe may be far away or unrecognizable, and a viewer that
        // read directly from MediaMTX would not have to wait for it.
        let any_unit =
            self.limits.transparent && others_ended && (over || self.can_never_match(at));
        let fits = |unit: &Unit| (unit.keyframe || any_unit) && unit.received >= since;
        let Some(keyframe) = self.legs[at].queue.iter().position(fits) else {
            return false;
        };

        for _ in 0..keyframe {
            self.legs[at].pop();
        }
        let Some(front) = self.legs[at].queue.front() else {
            return false;
        };

        let clock = f64::from(self.config.clock_rate.max(1));
        let elapsed = front.received.saturating_sub(end).as_secs_f64();
        let newest = self
            .history
            .iter()
            .map(|emitted| emitted.time)
            .fold(end_time, i64::max);
        let time = if self.continues_timestamps(front) {
            0
        } else if let Some(step) = backlog::step_to(&self.history, front, self.config.clock_rate) {
            // Other tracks may continue without a gap, and this one must stay in time with them.
            (end_time + step).max(newest + 1) - front.time
        } else {
            newest + ((elapsed * clock) as i64).max(1) - front.time
        };

        for leg in self.legs.iter_mut().filter(|leg| leg.key != key) {
            // An older leg that is not aligned yet may carry the same stream as this leg, so it
            // keeps searching.
            if leg.key < key && leg.place != LegState::Searching {
                leg.retire()
            } else {
                leg.search_again()
            }
        }

        let leg = &mut self.legs[at];
        leg.place = LegState::Aligned(Offsets {
            time,
            seq: 0,
            seq_steady: true,
        });
        leg.searching_since = None;
        self.emit(at, Some((DiscontinuityKind::UnprovenSwitch, None)), sink);
        true
    }

    /// Returns whether the leg at index `at` can never share a frame with the output, so that
    /// searching is pointless.
    ///
    /// This requires that every aligned leg is closed, so that the output cannot grow, and that the
    /// leg's timestamps start after the end of the output.
    fn can_never_match(&self, at: usize) -> bool {
        let Some(front) = self.legs[at].queue.front() else {
            return false;
        };
        self.legs
            .iter()
            .all(|leg| leg.closed || leg.offsets().is_none())
            && self.history.iter().all(|emitted| emitted.time < front.time)
            && self.continues_timestamps(front)
    }

    /// Returns whether the RTP time between the end of the output and `unit` agrees with the time
    /// between their arrivals, which shows that both use the same timestamps.
    fn continues_timestamps(&self, unit: &Unit) -> bool {
        let Some(last) = self.history.last() else {
            return false;
        };
        let by_time = (unit.time - last.time) as f64 / f64::from(self.config.clock_rate.max(1));
        let by_clock = unit.received.saturating_sub(last.received).as_secs_f64();
        (by_time - by_clock).abs() <= self.tolerance()
    }

    /// Handles the case in which no leg has the next access unit. If one leg is past the gap and no
    /// other leg can still fill it, reports the loss and continues after the gap.
    fn declare_loss(&mut self, now: Duration, sink: &mut Sink) -> bool {
        let past = |leg: &LegTrack| leg.front().is_some();
        let Some(since) = self
            .legs
            .iter()
            .filter_map(|leg| Some(leg.front()?.0.received))
            .min()
        else {
            return false;
        };

        // A leg to a node that has only just started to pull the stream can send nothing until the
        // next keyframe. In transparent mode, do not wait for such a leg, because that would delay
        // viewers at every gap.
        let is_silent = |leg: &LegTrack| self.limits.transparent && leg.assembler.last().is_none();
        let may_fill =
            |leg: &LegTrack| !leg.closed && leg.front().is_none() && leg.place != LegState::Retired;
        let others = self.legs.iter().any(|leg| may_fill(leg) && !is_silent(leg));
        if others && now.saturating_sub(since) < self.limits.straggler_wait {
            return false;
        }

        // A lagging leg may deliver frames that were already reported as lost. Wait until it
        // reaches an emitted frame, at which point they are dropped.
        let is_catching_up = |leg: &LegTrack| {
            let is_recent =
                |unit: &Unit| now.saturating_sub(unit.received) < self.limits.straggler_wait;
            leg.queue.front().is_some_and(is_recent) && leg.front_may_be_skipped(&self.history)
        };
        if self.legs.iter().any(is_catching_up) {
            return false;
        }

        let earlier = |a: usize, b: usize| {
            if comes_before(&self.legs[b], &self.legs[a], &self.history) {
                b
            } else {
                a
            }
        };
        let Some(at) = (0..self.legs.len())
            .filter(|at| past(&self.legs[*at]))
            .reduce(earlier)
        else {
            return false;
        };

        let lost = self.legs[at].lost_before_front(&self.history);
        self.emit(at, Some((DiscontinuityKind::Lost, lost)), sink);
        true
    }
}

/// The fixed part of [`Track::tolerance`]: how many seconds RTP time may differ from clock time
/// across a switch of legs.
///
/// It covers skew, jitter and B-frame reordering with a wide margin.
const BASE_TOLERANCE_S: f64 = 2.0;

/// The maximum extra lateness, in seconds, that is allowed on sparse tracks such as metadata. Below
/// this limit, an access unit may be late by half the time since the previous one.
const MAX_LATENESS_S: f64 = 3.0;

/// Returns whether the first queued access unit of leg `a` comes earlier in the stream than that of
/// leg `b`.
fn comes_before(a: &LegTrack, b: &LegTrack, history: &History) -> bool {
    let (Some((ours, our)), Some((theirs, their))) = (a.front(), b.front()) else {
        return false;
    };
    let our_time = ours.time + our.time;
    let their_time = theirs.time + their.time;
    if a.seq_is_comparable(history) && b.seq_is_comparable(history) {
        let our_first = ours.first_seq + our.seq;
        let their_first = theirs.first_seq + their.seq;
        let apart =
            ours.last_seq + our.seq < their_first || theirs.last_seq + their.seq < our_first;
        if our_time != their_time || apart {
            return our_first < their_first;
        }
    }

    if our_time == their_time {
        return ours.start > theirs.start;
    }
    let holds = |leg: &LegTrack, offset: i64, time: i64| {
        leg.queue.iter().any(|unit| unit.time + offset == time)
    };
    if holds(a, our.time, their_time) {
        return true;
    }
    !holds(b, their.time, our_time) && our_time < their_time
}

#[cfg(test)]
mod tests;
