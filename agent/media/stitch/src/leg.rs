//! The state of one track on one leg: the complete units that have not been emitted yet, and their
//! alignment with the output.
//!
//! ```text
//!              proof, or same numbers         its unit emitted, or met in the history
//!  Searching --------------------------> Aligned ----------------------------------> met
//!         \----- switch without proof -------^   |
//!                                                v
//!                                             Retired    a younger leg was switched to without proof
//! ```

use std::collections::VecDeque;
use std::time::Duration;

use crate::alignment::{Offsets, UnitSummary};
use crate::assembler::{Assembler, Gap, JoinContext, PacketizationHints, Unit};
use crate::history::History;
use crate::types::{Codec, Counters, DiscontinuityKind, LegKey, RtpPacket, StitchConfig};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LegState {
    Searching,
    Aligned(Offsets),
    Retired,
}

#[derive(Debug)]
pub(crate) struct LegTrack {
    pub(crate) key: LegKey,
    pub(crate) place: LegState,
    /// True once the leg's connection has closed. The leg is kept while its queue has access units
    /// that the output may need.
    pub(crate) closed: bool,
    pub(crate) assembler: Assembler,
    /// The leg's complete access units in decode order, except those that are known to have been
    /// emitted already.
    pub(crate) queue: VecDeque<Unit>,
    queue_cost: usize,
    /// The history index of the newest emitted access unit that this leg has also delivered. On
    /// this leg, the front of `queue` comes right after that access unit.
    pub(crate) last_matched: Option<u64>,
    /// The index of the last emitted access unit at the time when this leg was aligned by matching
    /// other legs' queues instead of the output.
    ///
    /// It is set only if those legs had sequence numbers that were comparable with the output's.
    /// This leg's numbers may then be comparable too; see [`Self::seq_is_comparable`].
    pub(crate) placed: Option<u64>,
    /// When the search for this leg's position in the output began, which is the arrival time of
    /// the first access unit that had to wait for it.
    pub(crate) searching_since: Option<Duration>,
    /// True once the search has found an access unit that the output may also have.
    pub(crate) has_common_unit: bool,
    /// The last time at which no track of this leg had anything in common with the output.
    pub(crate) unrelated_at: Option<Duration>,
    /// The time of the last packet, or the time the leg was opened if no packet has arrived.
    pub(crate) last_active: Duration,
    /// The kind of discontinuity that was reported when the output first switched to this leg, or
    /// `None` if there was none.
    pub(crate) entry: Option<DiscontinuityKind>,
}

impl LegTrack {
    pub(crate) fn new(key: LegKey, codec: Codec, config: &StitchConfig, now: Duration) -> Self {
        Self {
            key,
            place: LegState::Searching,
            closed: false,
            assembler: Assembler::new(codec, config),
            queue: VecDeque::new(),
            queue_cost: 0,
            last_matched: None,
            placed: None,
            searching_since: None,
            has_common_unit: false,
            unrelated_at: None,
            last_active: now,
            entry: None,
        }
    }

    /// Adds a packet to the leg and returns the number of access units that it completed.
    #[inline]
    pub(crate) fn push(
        &mut self,
        now: Duration,
        packet: RtpPacket,
        joining: JoinContext,
        hints: &mut PacketizationHints,
    ) -> usize {
        self.last_active = now;
        let queue = &mut self.queue;
        let cost = &mut self.queue_cost;
        let mut count = 0;
        self.assembler.push(now, packet, joining, hints, |unit| {
            *cost += unit.cost();
            queue.push_back(unit);
            count += 1;
        });
        count
    }

    /// Queues the unfinished access unit if it has waited too long for its last packet. Returns the
    /// number of access units that were queued.
    pub(crate) fn flush_overdue(&mut self, now: Duration, hints: &mut PacketizationHints) -> usize {
        let before = self.queue.len();
        self.assembler
            .flush_overdue(now, self.last_active, hints, |unit| {
                self.queue_cost += unit.cost();
                self.queue.push_back(unit);
            });
        self.queue.len() - before
    }

    pub(crate) fn offsets(&self) -> Option<Offsets> {
        match self.place {
            LegState::Aligned(offsets) => Some(offsets),
            _ => None,
        }
    }

    /// Returns the next queued access unit and the offsets that convert it to the output's
    /// numbering. Returns `None` if the queue is empty or the offsets are unknown.
    pub(crate) fn front(&self) -> Option<(&Unit, Offsets)> {
        Some((self.queue.front()?, self.offsets()?))
    }

    pub(crate) fn pop(&mut self) -> Option<Unit> {
        let unit = self.queue.pop_front()?;
        self.queue_cost -= unit.cost();
        Some(unit)
    }

    pub(crate) fn retire(&mut self) {
        self.place = LegState::Retired;
        self.clear();
    }

    /// Restarts the search for this leg's position in the output.
    ///
    /// Call this after the output has switched to another leg without finding matching frames. The
    /// earlier output is then no longer a valid reference.
    pub(crate) fn search_again(&mut self) {
        self.place = LegState::Searching;
        self.searching_since = None;
        self.last_matched = None;
        self.placed = None;
    }

    pub(crate) fn clear(&mut self) {
        self.queue.clear();
        self.queue_cost = 0;
    }

    /// Drops the oldest access units until the leg's queue is within its size and count limits.
    /// Returns how many were dropped.
    pub(crate) fn bound(&mut self, max_cost: usize, max_units: usize) -> u64 {
        let mut dropped = 0;
        while (self.queue_cost > max_cost || self.queue.len() > max_units) && self.pop().is_some() {
            dropped += 1;
        }
        if let (true, Some(front)) = (dropped > 0, self.queue.front_mut()) {
            front.gap = Gap::Dropped;
        }
        dropped
    }

    pub(crate) fn align(&mut self, offsets: Offsets, history: &History, counters: &mut Counters) {
        self.place = LegState::Aligned(offsets);
        self.searching_since = None;
        self.has_common_unit = true;
        self.drop_emitted(history, self.queue.len(), counters);
    }

    /// Removes queued access units that were already emitted from another leg.
    ///
    /// Only the last `newest` entries of the queue are looked up in `history`. If one is found, it
    /// is dropped with everything before it, and the match is recorded.
    pub(crate) fn drop_emitted(
        &mut self,
        history: &History,
        newest: usize,
        counters: &mut Counters,
    ) {
        self.drop_by_time(history, newest, counters);
        self.drop_by_order(history, counters);
    }

    fn drop_by_time(&mut self, history: &History, newest: usize, counters: &mut Counters) {
        let oldest = self.queue.len().saturating_sub(newest);
        self.take_hashes(oldest);
        let found = |leg: &Self, unit: &Unit, after| {
            history.find(after, |index, emitted| {
                leg.is_same(unit, index, emitted, history)
            })
        };
        let Some((last, index)) = (oldest..self.queue.len())
            .rev()
            .find_map(|at| Some((at, found(self, &self.queue[at], self.last_matched)?)))
        else {
            return;
        };

        for _ in 0..last {
            counters.duplicates_dropped += u64::from(
                self.pop()
                    .is_some_and(|unit| found(self, &unit, None).is_some()),
            );
        }
        self.meet(index, history, counters);
    }

    /// Drops this leg's copy of the access unit that was just emitted from another leg, and
    /// everything queued before it.
    pub(crate) fn drop_just_emitted(&mut self, history: &History, counters: &mut Counters) {
        self.drop_by_order(history, counters);
        if self.last_matched == history.next_index().checked_sub(1) {
            return;
        }

        let (Some(offsets), Some(emitted)) = (self.offsets(), history.last()) else {
            return;
        };
        let Some(first) = self
            .queue
            .iter()
            .position(|unit| unit.time + offsets.time == emitted.time)
        else {
            return;
        };

        let index = history.next_index() - 1;
        self.take_hashes(first);
        let Some(at) = self
            .queue
            .iter()
            .rposition(|unit| self.is_same(unit, index, emitted, history))
        else {
            return;
        };

        for _ in 0..at {
            self.pop();
        }
        self.meet(index, history, counters);
    }

    /// Drops the access units that follow the last match on this leg and in the output alike,
    /// whatever their timestamps. Some cameras stamp the frames for each connection separately.
    fn drop_by_order(&mut self, history: &History, counters: &mut Counters) {
        let codec = self.assembler.codec();
        while let Some(index) = self.last_matched.map(|matched| matched + 1)
            && let Some(emitted) = history.get(index).filter(|emitted| emitted.contiguous)
            && let Some(unit) = self.queue.front_mut().filter(|unit| unit.gap == Gap::None)
            && emitted.hash == Some(unit.hash(codec))
            && let LegState::Aligned(offsets) = &mut self.place
        {
            offsets.time = emitted.time - unit.time;
            self.meet(index, history, counters);
        }
    }

    /// Returns whether `unit` is a copy of the emitted access unit at `index`.
    ///
    /// Timestamps repeat when a clock goes back, so the content must also match. If the content is
    /// no longer known, the sequence numbers are compared instead.
    fn is_same(&self, unit: &Unit, index: u64, emitted: &UnitSummary, history: &History) -> bool {
        let Some(offsets) = self.offsets() else {
            return false;
        };
        if unit.time + offsets.time != emitted.time {
            return false;
        }

        let is_comparable = self.seq_is_comparable(history)
            && history.renumbered().is_none_or(|last| last <= index);
        // The two sequence number ranges only need to overlap, because a relay may split packets
        // and so change the range.
        let numbers_fit = !is_comparable
            || unit.first_seq + offsets.seq <= emitted.last_seq
                && emitted.first_seq <= unit.last_seq + offsets.seq;
        match (unit.hash, emitted.hash) {
            // A metadata track can send different access units with the same timestamp and content,
            // so the sequence numbers must also match.
            (Some(ours), Some(theirs))
                if self.assembler.codec() == Codec::Other && history.repeats_time(index) =>
            {
                ours == theirs && numbers_fit
            }
            (Some(ours), Some(theirs)) => ours == theirs,
            _ => numbers_fit,
        }
    }

    /// Computes the content hashes of the queued access units from position `from` onwards.
    fn take_hashes(&mut self, from: usize) {
        let codec = self.assembler.codec();
        for unit in self.queue.range_mut(from..) {
            unit.hash(codec);
        }
    }

    /// Drops the first queued access unit, which is a copy of the emitted one at `index`. Uses the
    /// pair to update the leg's sequence number offset.
    fn meet(&mut self, index: u64, history: &History, counters: &mut Counters) {
        let Some(unit) = self.pop() else { return };
        counters.duplicates_dropped += 1;
        self.last_matched = Some(index);
        if let (LegState::Aligned(offsets), Some(emitted)) = (&mut self.place, history.get(index)) {
            let seq = emitted.last_seq - unit.last_seq;
            offsets.seq_steady &= seq == offsets.seq;
            offsets.seq = seq;
        }
    }

    /// Returns whether this leg's sequence numbers, after applying the offset, are comparable with
    /// those at the end of the output.
    pub(crate) fn seq_is_comparable(&self, history: &History) -> bool {
        let Some(offsets) = self.offsets() else {
            return false;
        };
        let compared_up_to = self.last_matched.max(self.placed);

        // Two legs with different numbering may split any video frame differently, even if they
        // have not done so yet. Their offset is therefore known only at a frame that both have.
        // A match in another leg's queue is not enough, because it lies beyond the gap.
        let may_have_drifted = self.assembler.codec() != Codec::Other
            && offsets.seq != history.last_seq_offset()
            && self.last_matched != history.next_index().checked_sub(1);
        offsets.seq_steady && !may_have_drifted && compared_up_to >= history.renumbered()
    }

    /// Returns whether the first access unit in this leg's queue directly follows the last one that
    /// was emitted.
    #[inline]
    pub(crate) fn continues_from(&self, history: &History) -> bool {
        // Do not accept an access unit with missing packets as the next one. It must wait as if it
        // followed a gap, because another leg may have a complete copy.
        let Some((front, offsets)) = self.front().filter(|(front, _)| !front.damaged) else {
            return false;
        };
        if front.gap == Gap::None
            && self.last_matched.is_some()
            && self.last_matched == history.next_index().checked_sub(1)
        {
            return true;
        }

        // This leg did not deliver the last emitted access unit itself. Consecutive sequence
        // numbers also show that nothing is missing, if the leg's numbers are comparable with the
        // output's.
        front.gap != Gap::Restart
            && self.seq_is_comparable(history)
            && history
                .last()
                .is_some_and(|last| last.last_seq + 1 == front.first_seq + offsets.seq)
    }

    /// Returns the number of packets missing between the last emitted access unit and the first one
    /// in this leg's queue, if it can be determined.
    pub(crate) fn lost_before_front(&self, history: &History) -> Option<u64> {
        let (front, offsets) = self.front()?;
        match front.gap {
            Gap::Restart => None,
            Gap::Lost(packets) if self.last_matched == history.next_index().checked_sub(1) => {
                Some(packets)
            }
            _ if self.seq_is_comparable(history) => {
                u64::try_from(front.first_seq + offsets.seq - history.last()?.last_seq - 1).ok()
            }
            _ => None,
        }
    }

    /// Returns whether the first access unit in this leg's queue is no newer than the last one that
    /// was emitted.
    ///
    /// Both its sequence numbers and its timestamp must indicate that, because dropping a new
    /// access unit by mistake would be an unreported loss.
    pub(crate) fn front_is_late(&self, history: &History) -> bool {
        let (Some((front, offsets)), Some(last)) = (self.front(), history.last()) else {
            return false;
        };
        front.gap != Gap::Restart
            && self.seq_is_comparable(history)
            && front.last_seq + offsets.seq <= last.last_seq
            && front.time + offsets.time <= last.time
    }

    /// Drops the packets at the start of the first queued access unit that were already emitted.
    /// Returns whether there were any.
    ///
    /// A timeout can end an access unit, so two legs can group the same packets differently.
    pub(crate) fn drop_emitted_packets(&mut self, history: &History) -> bool {
        let (Some((front, offsets)), Some(last), Some(emitted)) =
            (self.front(), history.last(), history.last_packet())
        else {
            return false;
        };
        let end = last.last_seq - offsets.seq;
        if front.gap == Gap::Restart
            || front.time + offsets.time != last.time
            || !(front.first_seq..front.last_seq).contains(&end)
        {
            return false;
        }
        let Some(at) = front
            .packets
            .windows(2)
            .position(|pair| pair[0].sequence == end as u16 && pair[0].payload == emitted.payload)
        else {
            return false;
        };

        let front = &mut self.queue[0];
        self.queue_cost -= front.cost();
        front.keep_after(at);
        self.queue_cost += front.cost();
        self.last_matched = history.next_index().checked_sub(1);
        true
    }

    /// Returns whether the first access unit in this leg's queue may be one that the output has
    /// skipped and reported as lost.
    pub(crate) fn front_may_be_skipped(&self, history: &History) -> bool {
        let has_gap_ahead = self.last_matched.is_some_and(|matched| {
            history
                .find(Some(matched), |_, emitted| !emitted.contiguous)
                .is_some()
        });
        has_gap_ahead && self.lost_before_front(history).is_none()
    }

    /// Returns whether this leg alone can deliver everything after the last emitted access unit.
    pub(crate) fn covers(&self) -> bool {
        self.offsets().is_some()
            && self.last_matched.is_some()
            && self.queue.is_empty()
            && self.assembler.is_whole()
    }

    /// Returns summaries of the queued access units for
    /// [`alignment::search`](crate::alignment::search).
    ///
    /// If the leg's offsets are known, the timestamps and sequence numbers are converted to the
    /// output's numbering.
    pub(crate) fn summaries(&mut self, codec: Codec) -> impl Iterator<Item = UnitSummary> {
        let offsets = self.offsets().unwrap_or(Offsets::SAME);
        self.queue.iter_mut().map(move |unit| UnitSummary {
            time: unit.time + offsets.time,
            first_seq: unit.first_seq + offsets.seq,
            last_seq: unit.last_seq + offsets.seq,
            len: unit.len,
            hash: Some(unit.hash(codec)),
            contiguous: unit.gap == Gap::None,
            received: unit.received,
        })
    }
}
