//! What a track has emitted lately, so that it is known again when another leg brings it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::alignment::Mark;
use crate::payload;
use crate::types::{Codec, RtpPacket, StitchConfig};

#[derive(Debug)]
pub(crate) struct History {
    /// Time and numbers are in output space.
    entries: VecDeque<Mark>,
    /// Index of `entries[0]`, counting all units ever emitted on the track.
    first_index: u64,
    /// Those of the last entries. They go once they are too old or too much is kept; then only the hash is left, if anybody
    /// asked for it before.
    packets: VecDeque<Arc<Vec<RtpPacket>>>,
    retained_bytes: usize,
    /// Index of the last unit that came from a leg with a numbering of its own. A leg that has not met that unit or a
    /// later one cannot compare its numbers with the output's.
    renumbered: Option<u64>,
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
            capacity: config.history.max(1),
            retained: config.retained,
            max_retained_bytes: config.max_retained_bytes,
        }
    }

    /// Index that the next emitted unit will get; 0 means nothing was ever emitted.
    pub(crate) fn next_index(&self) -> u64 {
        self.first_index + self.entries.len() as u64
    }

    pub(crate) fn last(&self) -> Option<&Mark> {
        self.entries.back()
    }

    pub(crate) fn get(&self, index: u64) -> Option<&Mark> {
        self.entries.get(usize::try_from(index.checked_sub(self.first_index)?).ok()?)
    }

    pub(crate) fn push(&mut self, emitted: Mark, packets: Arc<Vec<RtpPacket>>) {
        self.entries.push_back(emitted);
        self.packets.push_back(packets);
        self.retained_bytes += emitted.len;
        while let Some(oldest) = self.entries.get(self.entries.len() - self.packets.len()) {
            // The last one stays: a leg that is opened next may begin with it, and it must be known again.
            let old = emitted.received.saturating_sub(oldest.received) > self.retained;
            if !old && self.retained_bytes <= self.max_retained_bytes && self.packets.len() <= self.capacity {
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

    /// The unit emitted last came from a leg that makes other packets than the legs before it.
    pub(crate) fn mark_renumbered(&mut self) {
        self.renumbered = self.next_index().checked_sub(1);
    }

    pub(crate) fn renumbered(&self) -> Option<u64> {
        self.renumbered
    }

    pub(crate) fn first(&self) -> Option<&Mark> {
        self.entries.front()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Mark> {
        self.entries.iter()
    }

    /// Forgets the units, not their count: what follows has no known relation to them.
    pub(crate) fn forget(&mut self) {
        self.first_index = self.next_index();
        self.packets.clear();
        self.retained_bytes = 0;
        self.renumbered = None;
        self.entries.clear();
    }

    /// The newest unit that is looked for among those emitted after index `after` (all, with `None`). Looks first where a
    /// leg that goes on without loss will be.
    pub(crate) fn find(&self, after: Option<u64>, is: impl Fn(u64, &Mark) -> bool) -> Option<u64> {
        let start = after.map_or(0, |index| index + 1);
        let is = |index: u64| self.get(index).is_some_and(|entry| is(index, entry));
        if is(start) && !is(start + 1) {
            return Some(start);
        }
        (start.max(self.first_index)..self.next_index()).rev().find(|index| is(*index))
    }

    /// Oldest first, from the first unit received at `since` or later; with their hashes, as far as these can still be taken.
    pub(crate) fn since(&mut self, since: Duration, codec: Codec) -> Vec<Mark> {
        let skipped = self.entries.partition_point(|entry| entry.received < since);
        for (entry, packets) in self.entries.range_mut(skipped..).rev().zip(self.packets.iter().rev()) {
            entry.hash.get_or_insert_with(|| payload::content_hash(codec, packets));
        }
        self.entries.range(skipped..).copied().collect()
    }
}
