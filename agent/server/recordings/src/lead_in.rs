//! Finds where a clip must begin if it starts shortly after its camera has moved.
//!
//! After a move, a recording may start with an old keyframe that a balancer has repeated. The frames
//! up to the next keyframe can then be decoded only after those of the previous node.

use std::ops::Range;
use std::time::Duration;

use mtxfleet_mp4::join::{Joiner, OVERLAP};
use mtxfleet_wire::{RecordedSpan, UnixMillis};

use crate::timeline::{Piece, Timeline};

/// The longest keyframe interval for which a clip looks for its keyframe in the previous recording.
const MAX_KEYFRAME_INTERVAL: Duration = Duration::from_secs(120);
/// The previous node may have dated a real keyframe this many milliseconds later than the next one.
const DATING_TOLERANCE: u64 = 500;

/// The pieces that a clip needs if no keyframe has arrived since the move.
#[derive(Debug)]
pub struct LeadIn {
    /// The new recording, from its start to the start of the clip.
    pub probe: Piece,
    /// The clip's pieces, beginning in the previous recording.
    pub pieces: Vec<Piece>,
    probed: Joiner,
}

impl LeadIn {
    /// Returns the period to list for [`LeadIn::find`].
    pub fn period(clip: &Range<UnixMillis>) -> Range<UnixMillis> {
        let before = (MAX_KEYFRAME_INTERVAL + OVERLAP).as_millis() as u64;
        UnixMillis(clip.start.0.saturating_sub(before))..clip.end
    }

    /// Returns `None` unless the clip's first recording has recently taken over from another one.
    pub fn find(spans: &[RecordedSpan], clip: &Range<UnixMillis>) -> Option<Self> {
        let first = Timeline::covering(spans, clip.clone()).pieces;
        let first = first.first()?;
        if first.time.start.since(first.available_from) > MAX_KEYFRAME_INTERVAL {
            return None;
        }

        // This is just beyond the tolerance of `covering`.
        let before_move = UnixMillis(first.available_from.0.saturating_sub(2));
        let mut pieces = Timeline::covering(spans, before_move..clip.end).pieces;
        let previous = pieces
            .first_mut()
            .filter(|previous| previous.time.start == before_move)?;
        let after_move = UnixMillis(first.available_from.0 + DATING_TOLERANCE);
        let after_move = after_move.min(first.time.start);
        if after_move < previous.time.end {
            previous.time.start = after_move;
        }

        let mut probe = first.clone();
        probe.time = first.available_from..UnixMillis(first.time.start.0 + 1);
        Some(Self {
            probe,
            pieces,
            probed: Joiner::default(),
        })
    }

    /// Reads the next chunk of the probe's media, and returns whether the lead-in is still needed.
    /// It is not once a second keyframe has arrived.
    pub fn is_needed_after(&mut self, chunk: &[u8]) -> bool {
        self.probed.push(chunk).is_ok() && self.probed.keyframes() <= 1
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::NodeId;

    use super::*;

    /// Returns the sources and starts of a clip from 200 s to 300 s.
    fn pieces(listed: [(&str, u64, u64); 2]) -> Option<Vec<String>> {
        let spans = listed.map(|(node, start, end)| RecordedSpan {
            node: NodeId::new(node).expect("valid"),
            start: UnixMillis(start * 1_000),
            seconds: (end - start) as f64,
        });
        let found = LeadIn::find(&spans, &(UnixMillis(200_000)..UnixMillis(300_000)))?;
        let text = |piece: &Piece| format!("{} {}", piece.source, piece.time.start.0);
        Some(found.pieces.iter().map(text).collect())
    }

    #[test]
    fn clip_begins_in_the_previous_recording_only_shortly_after_a_move() {
        let moved = pieces([("a", 0, 193), ("b", 190, 300)]).expect("a move");
        assert_eq!(moved, ["a 190500", "b 193000"]);
        let shared_volume = pieces([("b", 0, 193), ("b", 190, 300)]).expect("a move");
        assert_eq!(shared_volume, ["b 190500", "b 193000"]);

        assert_eq!(pieces([("a", 0, 185), ("b", 190, 300)]), None, "a gap");
        assert_eq!(pieces([("a", 0, 73), ("b", 70, 300)]), None, "long ago");
    }
}
