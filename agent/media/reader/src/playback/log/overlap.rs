//! Finds the last frame of a recording that has already been delivered.

use std::collections::HashSet;

use crate::playback::piece::PieceFrame;
use crate::resume::DeliveredFrame;

/// The last frame that both a recording and the delivered frames contain.
pub(super) struct Overlap {
    /// The frame's index among the recorded frames.
    pub recorded: usize,
    /// The frame's index among the delivered frames.
    pub delivered: usize,
    /// The offset from the recording's timestamps to the delivered ones, at this frame.
    pub offset: i64,
}

impl Overlap {
    /// Starts at the last frame that matches at `offset`, give or take `rounding`.
    ///
    /// Later frames may match only by content. The camera may stamp frames for each connection
    /// separately, or they may have come from another node after a gap.
    pub fn find(
        recorded: &[PieceFrame],
        delivered: &[DeliveredFrame],
        repeating: &HashSet<u64>,
        offset: i64,
        rounding: i64,
    ) -> Option<Self> {
        let is_equal =
            |&(ours, theirs): &(usize, usize)| recorded[ours].mark.hash == delivered[theirs].hash;
        let offset_of =
            |(ours, theirs): (usize, usize)| delivered[theirs].time - recorded[ours].mark.time;
        let newest_first = |(ours, theirs): (usize, usize)| {
            (ours..recorded.len())
                .rev()
                .flat_map(move |ours| {
                    (theirs..delivered.len())
                        .rev()
                        .map(move |theirs| (ours, theirs))
                })
                .filter(is_equal)
        };

        let by_time =
            newest_first((0, 0)).find(|pair| (offset_of(*pair) - offset).abs() <= rounding)?;
        let by_content = newest_first(by_time)
            .find(|(_, theirs)| !repeating.contains(&delivered[*theirs].hash))
            .unwrap_or(by_time);
        let last = (by_content.0..recorded.len())
            .zip(by_content.1..delivered.len())
            .take_while(is_equal)
            .last()?;

        Some(Self {
            recorded: last.0,
            delivered: last.1,
            offset: if last == by_time {
                offset
            } else {
                offset_of(last)
            },
        })
    }

    /// Returns whether the recording continues with a frame that is newer than all delivered ones.
    pub fn continues(&self, recorded: &[PieceFrame], delivered: &[DeliveredFrame]) -> bool {
        recorded.get(self.recorded + 1).is_some_and(|next| {
            delivered[self.delivered + 1..]
                .last()
                .is_none_or(|last| next.mark.time + self.offset > last.time)
        })
    }
}
