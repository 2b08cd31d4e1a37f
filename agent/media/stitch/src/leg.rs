//! The state of one track on one leg: the complete units that have not been emitted yet, and their alignment with the
//! output.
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
    /// True once the connection has closed. The leg is kept while it still has units that may be needed.
    pub(crate) closed: bool,
    pub(crate) assembler: Assembler,
    /// Complete units in decode order that, as far as alignment shows, have not been emitted yet.
    pub(crate) queue: VecDeque<Unit>,
    queue_cost: usize,
    /// The history index of the newest emitted unit that this leg has also delivered. The front of `queue` is the unit
    /// that follows it on this leg.
    pub(crate) met: Option<u64>,
    /// The newest history index at the time when this leg was aligned against units that were queued on other legs. It
    /// is set only if the sequence numbers of those legs could be compared with the output's.
    pub(crate) placed: Option<u64>,
    /// The arrival time of the first unit that is waiting for alignment.
    pub(crate) searching_since: Option<Duration>,
    /// The time of the last packet, or the time the leg was opened if no packet has arrived.
    pub(crate) last_active: Duration,
    /// The discontinuity, if any, that was emitted before this leg's first unit.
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
            met: None,
            placed: None,
            searching_since: None,
            last_active: now,
            entry: None,
        }
    }

    /// Adds a packet and returns the number of units that it completed.
    #[inline]
    pub(crate) fn push(
        &mut self,
        now: Duration,
        packet: RtpPacket,
        joining: JoinContext,
        hints: &mut PacketizationHints,
    ) -> usize {
        self.last_active = now;
        let (queue, cost, mut count) = (&mut self.queue, &mut self.queue_cost, 0);
        self.assembler.push(now, packet, joining, hints, |unit| {
            *cost += unit.cost();
            queue.push_back(unit);
            count += 1;
        });
        count
    }

    /// Queues the open unit if it is overdue, and returns the number of units queued.
    pub(crate) fn flush_overdue(&mut self, now: Duration, hints: &mut PacketizationHints) -> usize {
        let before = self.queue.len();
        self.assembler.flush_overdue(now, self.last_active, hints, |unit| {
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

    /// Returns the next queued unit and the leg's offsets, or `None` if the queue is empty or the leg is not aligned.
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

    /// Restarts the search for this leg's position in the output. Called when the output has switched to another leg
    /// without proof, so that the earlier output is no longer a valid reference.
    pub(crate) fn search_again(&mut self) {
        self.place = LegState::Searching;
        self.searching_since = None;
        self.met = None;
        self.placed = None;
    }

    pub(crate) fn clear(&mut self) {
        self.queue.clear();
        self.queue_cost = 0;
    }

    /// Drops the oldest units until the queue is within its limits, and returns how many were dropped.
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
        self.drop_emitted(history, self.queue.len(), counters);
    }

    /// Looks up the newest queued units in the history of emitted units. `newest` is the number of units to look up. If
    /// one of them was already emitted, this drops it and all units before it, and records the match.
    pub(crate) fn drop_emitted(&mut self, history: &History, newest: usize, counters: &mut Counters) {
        let oldest = self.queue.len().saturating_sub(newest);
        self.take_hashes(oldest);
        let found = |leg: &Self, unit: &Unit, after| {
            history.find(after, |index, emitted| leg.is_same(unit, index, emitted, history))
        };
        let Some((last, index)) =
            (oldest..self.queue.len()).rev().find_map(|at| Some((at, found(self, &self.queue[at], self.met)?)))
        else {
            return;
        };
        for _ in 0..last {
            counters.duplicates_dropped += u64::from(self.pop().is_some_and(|unit| found(self, &unit, None).is_some()));
        }
        self.meet(index, history, counters);
    }

    /// Drops this leg's copy of the unit that another leg just supplied, along with all units before it.
    pub(crate) fn drop_just_emitted(&mut self, history: &History, counters: &mut Counters) {
        let (Some(offsets), Some(emitted)) = (self.offsets(), history.last()) else { return };
        let Some(first) = self.queue.iter().position(|unit| unit.time + offsets.time == emitted.time) else { return };
        let index = history.next_index() - 1;
        self.take_hashes(first);
        let Some(at) = self.queue.iter().rposition(|unit| self.is_same(unit, index, emitted, history)) else { return };
        for _ in 0..at {
            self.pop();
        }
        self.meet(index, history, counters);
    }

    /// Returns whether `unit` is the emitted unit at `index`. Timestamps repeat when a clock goes back, so the content
    /// must also match. If the content is no longer known, the sequence numbers are compared instead.
    fn is_same(&self, unit: &Unit, index: u64, emitted: &UnitSummary, history: &History) -> bool {
        let Some(offsets) = self.offsets() else { return false };
        if unit.time + offsets.time != emitted.time {
            return false;
        }
        let is_comparable = self.seq_is_comparable(history) && history.renumbered().is_none_or(|last| last <= index);
        // Overlapping ranges are enough, because a relay may split packets.
        let numbers_fit = !is_comparable
            || unit.first_seq + offsets.seq <= emitted.last_seq && emitted.first_seq <= unit.last_seq + offsets.seq;
        match (unit.hash, emitted.hash) {
            // A metadata track can repeat both its timestamp and its content.
            (Some(ours), Some(theirs)) if self.assembler.codec() == Codec::Other && history.repeats_time(index) => {
                ours == theirs && numbers_fit
            }
            (Some(ours), Some(theirs)) => ours == theirs,
            _ => numbers_fit,
        }
    }

    /// Computes the content hashes of the queued units from position `from` onwards.
    fn take_hashes(&mut self, from: usize) {
        let codec = self.assembler.codec();
        for unit in self.queue.range_mut(from..) {
            unit.hash(codec);
        }
    }

    /// Drops the front of the queue, which matches the emitted unit at `index`, and updates the sequence offset from
    /// that match.
    fn meet(&mut self, index: u64, history: &History, counters: &mut Counters) {
        let Some(unit) = self.pop() else { return };
        counters.duplicates_dropped += 1;
        self.met = Some(index);
        if let (LegState::Aligned(offsets), Some(emitted)) = (&mut self.place, history.get(index)) {
            let seq = emitted.last_seq - unit.last_seq;
            offsets.seq_steady &= seq == offsets.seq;
            offsets.seq = seq;
        }
    }

    /// Returns whether this leg's sequence numbers, after applying the offset, are comparable with those at the end of
    /// the output.
    pub(crate) fn seq_is_comparable(&self, history: &History) -> bool {
        self.offsets().is_some_and(|offsets| offsets.seq_steady) && self.met.max(self.placed) >= history.renumbered()
    }

    /// Returns whether the front of the queue directly follows the last emitted unit.
    #[inline]
    pub(crate) fn continues_from(&self, history: &History) -> bool {
        // A damaged unit does not count as the direct successor. It waits like a unit that follows a gap, because
        // another leg may have a complete copy.
        let Some((front, offsets)) = self.front().filter(|(front, _)| !front.damaged) else { return false };
        if front.gap == Gap::None && self.met.is_some() && self.met == history.next_index().checked_sub(1) {
            return true;
        }
        // The leg has not matched the last emitted unit, but comparable sequence numbers are equally good evidence.
        front.gap != Gap::Restart
            && self.seq_is_comparable(history)
            && history.last().is_some_and(|last| last.last_seq + 1 == front.first_seq + offsets.seq)
    }

    /// Returns the number of packets between the last emitted unit and the front of the queue, if it can be determined.
    pub(crate) fn lost_before_front(&self, history: &History) -> Option<u64> {
        let (front, offsets) = self.front()?;
        match front.gap {
            Gap::Restart => None,
            Gap::Lost(packets) if self.met == history.next_index().checked_sub(1) => Some(packets),
            _ if self.seq_is_comparable(history) => {
                u64::try_from(front.first_seq + offsets.seq - history.last()?.last_seq - 1).ok()
            }
            _ => None,
        }
    }

    /// Returns whether the front of the queue is no newer than the last emitted unit. Both its sequence numbers and its
    /// timestamp must indicate that, because dropping a new unit by mistake would be an unreported loss.
    pub(crate) fn front_is_late(&self, history: &History) -> bool {
        let (Some((front, offsets)), Some(last)) = (self.front(), history.last()) else { return false };
        front.gap != Gap::Restart
            && self.seq_is_comparable(history)
            && front.last_seq + offsets.seq <= last.last_seq
            && front.time + offsets.time <= last.time
    }

    /// Returns whether this leg alone can deliver everything after the last emitted unit.
    pub(crate) fn covers(&self) -> bool {
        self.offsets().is_some() && self.met.is_some() && self.queue.is_empty() && self.assembler.is_whole()
    }

    /// Returns the queued units for [`alignment::search`](crate::alignment::search). If the leg is aligned, they use
    /// the output's numbering.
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
