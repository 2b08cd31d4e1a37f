//! Combines the recorded time spans of all nodes and the archive into one timeline. Playback uses
//! it to choose a source for each part of a clip, and `mtxfleet recordings` prints it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use mtxfleet_archive::Archive;
use mtxfleet_wire::{NodeId, RecordedSpan, UnixMillis};

/// The response header that lists the gaps in a clip, as comma-separated intervals of the form
/// `START/END`.
pub const GAPS_HEADER: &str = "mtxfleet-gaps";

/// The response header that lists the nodes whose recordings could not be considered for a clip.
pub const UNANSWERED_HEADER: &str = "mtxfleet-unanswered";

/// The response header that gives the wall-clock time of timestamp 0 in a clip. A start time inside
/// the MP4 takes precedence.
pub const START_HEADER: &str = "mtxfleet-start";

/// Two spans count as continuous if the gap between them is shorter than this. Small gaps arise
/// because span times are rounded, and because audio and video end at different times.
const GAP_TOLERANCE: Duration = Duration::from_millis(100);
/// MediaMTX writes frames to disk with a short delay. Missing video that is more recent than this
/// is therefore not reported as a gap.
const WRITE_DELAY: Duration = Duration::from_secs(1);

/// A part of the timeline that one source provides.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Piece {
    /// The node that has the recording, or [`Archive::NAME`].
    pub source: NodeId,
    pub time: Range<UnixMillis>,
    /// The time from which the source has this recording. It is earlier than the start of `time` if
    /// the recording overlaps the previous part of the timeline.
    pub available_from: UnixMillis,
}

impl Piece {
    /// Returns the range to request from this piece's source for a clip that ends at `end`. It
    /// extends by up to `overlap` before the piece, and after the clip. Only the longest clips get
    /// less, because a request is limited to an hour.
    pub fn request(&self, end: UnixMillis, overlap: Duration) -> Range<UnixMillis> {
        let longest = crate::query::MAX_DURATION_SECONDS as u64 * 1_000;
        let before = overlap.as_millis() as u64;
        let after = if self.time.end < end {
            GAP_TOLERANCE
        } else {
            overlap
        }
        .as_millis() as u64;
        let start = match self.source.as_str() {
            // The archive chooses the recording by the start, and adds the overlap itself.
            Archive::NAME => self.time.start.0,
            _ => self
                .time
                .start
                .0
                .saturating_sub(before)
                .max(self.available_from.0)
                .max(self.time.end.0.saturating_sub(longest)),
        };
        UnixMillis(start)..UnixMillis((self.time.end.0 + after).min(start + longest))
    }

    /// Whether the piece is so short that it may contain no frame.
    pub fn may_be_empty(&self) -> bool {
        self.time.end.since(self.time.start) < WRITE_DELAY
    }

    /// Whether the same node recorded `earlier`, and then nothing for a while. The two then share
    /// no frame.
    pub fn follows_a_gap_after(&self, earlier: &Self) -> bool {
        self.source == earlier.source
            && self.source.as_str() != Archive::NAME
            && self.time.start.since(earlier.time.end) > GAP_TOLERANCE
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Timeline {
    /// The recorded parts of the time range, each with its source. They are in order and do not
    /// overlap.
    pub pieces: Vec<Piece>,
    /// The parts of the range that no source has.
    pub gaps: Vec<Range<UnixMillis>>,
}

impl Timeline {
    /// Builds a timeline that covers `range` with as few of the recorded `spans` as possible.
    pub fn covering(spans: &[RecordedSpan], range: Range<UnixMillis>) -> Self {
        let mut spans: Vec<&RecordedSpan> =
            spans.iter().filter(|span| span.start < range.end).collect();
        spans.sort_by_key(|span| span.start);
        let mut timeline = Self::default();
        let mut position = range.start;
        let mut rest = &spans[..];
        while let Some(next) = rest.first().filter(|_| position < range.end) {
            let from = position.max(next.start);
            // Allow 1 ms of tolerance, because nodes round their start times up and the archive
            // rounds them down.
            let (started, later) =
                rest.split_at(rest.partition_point(|span| span.start.0 <= from.0 + 1));
            rest = later;

            // A node is preferred to the archive, which is slower and may charge for downloads.
            let rank = |span: &&&RecordedSpan| {
                (
                    span.end().min(range.end),
                    span.node.as_str() != Archive::NAME,
                )
            };
            let Some(span) = started
                .iter()
                .max_by_key(rank)
                .filter(|span| span.end() > from)
            else {
                continue;
            };

            timeline.note_gap(position..from);
            position = span.end().min(range.end);
            let time = from.max(span.start)..position;
            timeline.pieces.push(Piece {
                source: span.node.clone(),
                time,
                available_from: span.start,
            });
        }

        timeline.note_gap(position..range.end);
        timeline
    }

    /// Drops a last gap that only means that the newest frames were not on disk at the time of the
    /// listing.
    pub fn ignore_unwritten(&mut self, listed_at: UnixMillis) {
        let recorded_until = self.pieces.last().map(|piece| piece.time.end);
        self.gaps.pop_if(|gap| {
            Some(gap.start) == recorded_until && listed_at.since(gap.start) <= WRITE_DELAY
        });
    }

    fn note_gap(&mut self, gap: Range<UnixMillis>) {
        if gap.end.since(gap.start) > GAP_TOLERANCE {
            self.gaps.push(gap);
        }
    }
}

/// Returns the times at which a node's recording restarted before its previous end. That happens if
/// the timestamps ran ahead of the clock, and it hides the frames that the restart lost.
pub fn hidden_restarts(spans: &[RecordedSpan]) -> Vec<UnixMillis> {
    let mut spans: Vec<&RecordedSpan> = spans.iter().collect();
    spans.sort_by_key(|span| span.start);

    let mut ends: BTreeMap<&NodeId, UnixMillis> = BTreeMap::new();
    let mut restarts = Vec::new();
    for same_start in spans.chunk_by(|a, b| a.start == b.start) {
        for span in same_start {
            let end = ends.entry(&span.node).or_default();
            // Nodes that share a volume all list its files, which overlap after every move.
            if same_start.len() == 1 && end.since(span.start) > GAP_TOLERANCE {
                restarts.push(span.start);
            }
            *end = span.end().max(*end);
        }
    }
    restarts
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Spans are given as source, start and end in seconds.
    fn recorded(spans: &[(&str, u64, u64)]) -> Vec<RecordedSpan> {
        let span = |&(node, start, end): &(&str, u64, u64)| RecordedSpan {
            node: NodeId::new(node).expect("valid"),
            start: UnixMillis(start * 1_000),
            seconds: (end - start) as f64,
        };
        spans.iter().map(span).collect()
    }

    #[test]
    fn only_an_overlap_on_one_disk_hides_a_restart() {
        let fast = recorded(&[("a", 0, 33), ("a", 30, 63), ("a", 70, 80)]);
        assert_eq!(hidden_restarts(&fast), [UnixMillis(30_000)]);

        let moved = [("a", 0, 40), ("b", 30, 60)];
        let shared = [("a", 0, 40), ("b", 0, 40), ("a", 30, 60), ("b", 30, 60)];
        for spans in [&moved[..], &shared] {
            assert_eq!(hidden_restarts(&recorded(spans)), [], "{spans:?}");
        }
    }

    /// Describes the timeline from 100 s to 200 s.
    fn timeline(spans: &[(&str, u64, u64)]) -> String {
        let spans = recorded(spans);
        let Timeline { pieces, gaps } =
            Timeline::covering(&spans, UnixMillis(100_000)..UnixMillis(200_000));
        let parts = pieces
            .iter()
            .map(|piece| (piece.source.as_str(), &piece.time));
        let parts = parts.chain(gaps.iter().map(|gap| ("gap", gap)));
        let text = |(name, time): (&str, &Range<UnixMillis>)| {
            format!("{name} {}-{}", time.start.0 / 1_000, time.end.0 / 1_000)
        };

        parts.map(text).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn overlapping_spans_become_consecutive_pieces() {
        assert_eq!(
            timeline(&[("b", 140, 300), ("c", 120, 130), ("a", 0, 150)]),
            "a 100-150, b 150-200"
        );
    }

    #[test]
    fn gaps_are_found_at_the_start_in_the_middle_and_at_the_end() {
        let expected = "a 110-120, a 130-190, gap 100-110, gap 120-130, gap 190-200";
        assert_eq!(
            timeline(&[
                ("a", 0, 50),
                ("a", 110, 120),
                ("a", 130, 190),
                ("b", 250, 260)
            ]),
            expected
        );
        assert_eq!(timeline(&[]), "gap 100-200");
    }

    #[test]
    fn archive_provides_only_what_no_node_has() {
        assert_eq!(
            timeline(&[("a", 90, 210), ("archive", 0, 300)]),
            "a 100-200"
        );
        assert_eq!(
            timeline(&[("a", 150, 210), ("archive", 0, 170)]),
            "archive 100-170, a 170-200"
        );
    }

    #[test]
    fn piece_is_requested_with_overlap_at_both_ends_but_never_for_more_than_an_hour() {
        let at = |seconds: u64| UnixMillis(seconds * 1_000);
        let requested = |start: u64, end: u64| {
            let piece = Piece {
                source: NodeId::new("i2").expect("valid"),
                time: at(start)..at(end),
                available_from: at(50),
            };
            piece.request(at(end), mtxfleet_mp4::join::OVERLAP)
        };
        assert_eq!(requested(105, 124), at(95)..at(134));
        assert_eq!(requested(52, 124), at(50)..at(134));
        assert_eq!(requested(105, 3_700), at(100)..at(3_700));
    }
}
