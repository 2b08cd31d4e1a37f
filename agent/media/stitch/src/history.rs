//! Records the access units that a track emitted recently, so that the track recognizes them as
//! duplicates when another leg delivers them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::alignment::UnitSummary;
use crate::types::{Codec, RtpPacket, StitchConfig};

#[derive(Debug)]
pub(crate) struct History {
    /// The recently emitted access units, with the timestamps and sequence numbers that they had in
    /// the output.
    entries: VecDeque<UnitSummary>,
    /// The position of `entries[0]` among all access units that the track has ever emitted.
    first_index: u64,
    /// The RTP packets of the most recently emitted access units, kept so that their content can be
    /// hashed on demand.
    ///
    /// They are discarded when they exceed the age or size limit. After that, an entry has a hash
    /// only if it was already computed.
    packets: VecDeque<Arc<Vec<RtpPacket>>>,
    retained_bytes: usize,
    /// The index of the last emitted access unit that came from a leg with its own sequence
    /// numbering.
    ///
    /// Another leg's sequence numbers are comparable with the output's only once that leg has
    /// matched this access unit or a later one.
    renumbered: Option<u64>,
    /// The sequence number offset of the leg that supplied the last access unit.
    last_seq_offset: i64,
    capacity: usize,
    retained: Duration,
    max_retained_bytes: usize,
}

impl History {
    pub(crate) fn new(config: &StitchConfig) -> Self {
        Self {
            entries: VecDeque::with_capacity(config.history.min(4096) + 1),
            first_index: 0,
            packets: VecDeque::new(),
            retained_bytes: 0,
            renumbered: None,
            last_seq_offset: 0,
            capacity: config.history.max(1),
            retained: config.retained,
            max_retained_bytes: config.max_retained_bytes,
        }
    }

    /// Returns the index that the next emitted access unit will get, which is 0 if nothing has been
    /// emitted yet.
    pub(crate) fn next_index(&self) -> u64 {
        self.first_index + self.entries.len() as u64
    }

    pub(crate) fn last(&self) -> Option<&UnitSummary> {
        self.entries.back()
    }

    pub(crate) fn last_packet(&self) -> Option<&RtpPacket> {
        self.packets.back()?.last()
    }

    pub(crate) fn get(&self, index: u64) -> Option<&UnitSummary> {
        self.entries
            .get(usize::try_from(index.checked_sub(self.first_index)?).ok()?)
    }

    /// Returns whether the emitted access unit at `index` has the same timestamp as the one before
    /// it.
    pub(crate) fn repeats_time(&self, index: u64) -> bool {
        let previous = index.checked_sub(1).and_then(|index| self.get(index));
        previous
            .zip(self.get(index))
            .is_some_and(|(previous, unit)| previous.time == unit.time)
    }

    pub(crate) fn push(
        &mut self,
        emitted: UnitSummary,
        packets: Arc<Vec<RtpPacket>>,
        seq_offset: i64,
    ) {
        self.last_seq_offset = seq_offset;
        self.entries.push_back(emitted);
        self.packets.push_back(packets);
        self.retained_bytes += emitted.len;
        while let Some(oldest) = self.entries.get(self.entries.len() - self.packets.len()) {
            // Measure age relative to the access unit that was just emitted, so that the newest one
            // never expires. A leg that opens later may start with that access unit.
            let old = emitted.received.saturating_sub(oldest.received) > self.retained;
            if !old
                && self.retained_bytes <= self.max_retained_bytes
                && self.packets.len() <= self.capacity
            {
                break;
            }
            self.retained_bytes -= oldest.len;
            self.packets.pop_front();
        }

        if self.entries.len() > self.capacity {
            self.entries.pop_front();
            self.first_index += 1;
        }
    }

    /// Records that the last emitted access unit came from a leg that splits frames into packets
    /// differently from earlier legs.
    pub(crate) fn mark_renumbered(&mut self) {
        self.renumbered = self.next_index().checked_sub(1);
    }

    pub(crate) fn renumbered(&self) -> Option<u64> {
        self.renumbered
    }

    pub(crate) fn last_seq_offset(&self) -> i64 {
        self.last_seq_offset
    }

    pub(crate) fn first(&self) -> Option<&UnitSummary> {
        self.entries.front()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &UnitSummary> {
        self.entries.iter()
    }

    /// Returns the timestamp differences between access units that have no gap between them.
    pub(crate) fn steps(&self) -> impl Iterator<Item = i64> {
        self.iter()
            .zip(self.iter().skip(1))
            .filter(|(_, next)| next.contiguous)
            .map(|(unit, next)| next.time - unit.time)
    }

    /// Clears the history without resetting its index counter. Call this when the next access units
    /// have no known position relative to the earlier ones.
    pub(crate) fn forget(&mut self) {
        self.first_index = self.next_index();
        self.packets.clear();
        self.retained_bytes = 0;
        self.renumbered = None;
        self.entries.clear();
    }

    /// Returns the index of the newest emitted access unit that satisfies the predicate `is`. If
    /// `after` is given, only later indexes are searched.
    ///
    /// The position directly after `after` is checked first, because a leg without loss matches
    /// there.
    pub(crate) fn find(
        &self,
        after: Option<u64>,
        is: impl Fn(u64, &UnitSummary) -> bool,
    ) -> Option<u64> {
        let start = after.map_or(0, |index| index + 1);
        let is = |index: u64| self.get(index).is_some_and(|entry| is(index, entry));
        if is(start) && !is(start + 1) {
            return Some(start);
        }
        (start.max(self.first_index)..self.next_index())
            .rev()
            .find(|index| is(*index))
    }

    /// Returns the emitted access units that were received at or after `since`, oldest first.
    /// Computes the content hashes of those whose packets are still stored.
    pub(crate) fn since(&mut self, since: Duration, codec: Codec) -> Vec<UnitSummary> {
        let skipped = self.entries.partition_point(|entry| entry.received < since);
        for (entry, packets) in self
            .entries
            .range_mut(skipped..)
            .rev()
            .zip(self.packets.iter().rev())
        {
            entry
                .hash
                .get_or_insert_with(|| crate::content_hash(codec, packets));
        }
        self.entries.range(skipped..).copied().collect()
    }
}
