//! Describes the pieces that a recording consists of. A piece is a segment file if the agent can
//! read the files, and otherwise a time span. This module does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_wire::{NodeId, RecordingsView, UnixMillis};

use crate::resume::alignment::FrameSignature;
use crate::resume::shifted;

/// A file that started this long ago is assumed to be complete. By default, MediaMTX segments last
/// one hour at most.
const MAX_SEGMENT_DURATION: Duration = Duration::from_secs(2 * 3_600);

/// The longest time that is assumed to pass between a frame's arrival and its write. The frame
/// intervals only suggest that time, and some cameras vary theirs by seconds.
const MAX_WRITE_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Piece {
    pub node: NodeId,
    /// The start time, by the node's clock.
    pub start: Duration,
    /// The latest possible end time, or `None` if the piece may still be growing.
    pub end: Option<Duration>,
    /// For a segment file, the ID of its run (uninterrupted recording) and its number in that run.
    /// `None` if the piece is a time span.
    pub segment: Option<(String, u64)>,
    /// How many milliseconds the node's clock is ahead of this machine's, if known.
    pub ahead: Option<i64>,
}

/// One entry in the frame index of a piece of a recording (a segment file or a time span).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PieceFrame {
    pub mark: FrameSignature,
    pub keyframe: bool,
    /// The capture time, by the node's clock.
    pub wall: Duration,
    /// The offset of the frame's fragment in the segment file.
    pub at: u64,
}

/// The position from which a piece of a recording (a segment file or a time span) is read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub agent: usize,
    pub piece: Piece,
    /// For a segment file, `from` is the file offset to start at. `lead` is the number of frames
    /// after that offset that were already delivered.
    pub from: u64,
    pub lead: usize,
    /// For a time span from MediaMTX's playback server, the capture time up to which frames were
    /// already delivered, by the node's clock.
    pub after: Duration,
}

impl Piece {
    /// Returns the segment files and time spans that `view` lists. `asked` and `came` are the local
    /// times of the request and the response.
    pub(crate) fn all(view: &RecordingsView, asked: Duration, came: Duration) -> Vec<Self> {
        let time = |time: UnixMillis| Duration::from_millis(time.0);
        let clocks: BTreeMap<&NodeId, Duration> = view
            .clocks
            .iter()
            .map(|clock| (&clock.node, time(clock.now)))
            .collect();
        let ahead = |node: &NodeId| clocks.get(node).map(|now| surely_ahead(*now, asked, came));
        let mut starts: BTreeMap<&NodeId, Vec<UnixMillis>> = BTreeMap::new();
        for segment in &view.segments {
            starts.entry(&segment.node).or_default().push(segment.start);
        }

        starts
            .values_mut()
            .for_each(|of_node| of_node.sort_unstable());
        let segments = view.segments.iter().map(|segment| {
            let start = time(segment.start);
            let of_node = &starts[&segment.node];
            let next = of_node
                .get(of_node.partition_point(|other| *other <= segment.start))
                .copied()
                .map(time);
            let is_over = clocks
                .get(&segment.node)
                .is_some_and(|now| start + MAX_SEGMENT_DURATION < *now);
            Self {
                node: segment.node.clone(),
                start,
                end: next.or(is_over.then_some(start + MAX_SEGMENT_DURATION)),
                segment: Some((segment.run.clone(), segment.number)),
                ahead: ahead(&segment.node),
            }
        });

        let mut newest: BTreeMap<&NodeId, UnixMillis> = BTreeMap::new();
        for span in &view.spans {
            newest
                .entry(&span.node)
                .and_modify(|start| *start = span.start.max(*start))
                .or_insert(span.start);
        }

        let spans = view
            .spans
            .iter()
            .filter(|span| !starts.contains_key(&span.node))
            .map(|span| Self {
                node: span.node.clone(),
                start: time(span.start),
                end: (newest.get(&span.node) > Some(&span.start)).then(|| time(span.end())),
                segment: None,
                ahead: ahead(&span.node),
            });
        segments.chain(spans).collect()
    }

    /// Converts a time from the node's clock to this machine's clock.
    pub(crate) fn to_local_time(&self, time: Duration) -> Duration {
        shifted(time, -self.ahead.unwrap_or(0))
    }

    /// Converts a time from this machine's clock to the node's clock.
    pub(crate) fn to_node_time(&self, time: Duration) -> Duration {
        shifted(time, self.ahead.unwrap_or(0))
    }

    /// Returns a key that identifies this piece of a recording. The key does not change as the
    /// piece grows.
    pub(crate) fn id(&self) -> (&NodeId, Option<&(String, u64)>, Option<Duration>) {
        (
            &self.node,
            self.segment.as_ref(),
            self.segment.is_none().then_some(self.start),
        )
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.id() == other.id()
    }

    /// Returns whether both pieces belong to the same run, which is an uninterrupted recording on
    /// one node.
    pub(crate) fn is_same_run(&self, other: &Self) -> bool {
        self.node == other.node
            && match (&self.segment, &other.segment) {
                (Some((run, _)), Some((other, _))) => run == other,
                (None, None) => self.start == other.start,
                _ => false,
            }
    }

    /// Returns how far `time` (by this machine's clock) lies outside this piece of a recording, or
    /// zero if the piece contains that time.
    pub(crate) fn distance(&self, time: Duration) -> Duration {
        let time = self.to_node_time(time);
        match self.end {
            _ if time < self.start => self.start - time,
            Some(end) => time.saturating_sub(end),
            None => Duration::ZERO,
        }
    }
}

/// Returns how many milliseconds a node's clock is certainly ahead of this machine's. The node
/// reported its time as `now` at some point between the local times `asked` and `came`. The result
/// is the smallest offset that is consistent with that.
fn surely_ahead(now: Duration, asked: Duration, came: Duration) -> i64 {
    let since = |time: Duration| now.as_millis() as i64 - time.as_millis() as i64;
    since(came).max(0) + since(asked).min(0)
}

/// Returns how far the capture times in an index are ahead of the times at which the frames
/// arrived. The last frame had been written at `written`, by the node's clock.
///
/// After a failure, the next node receives the buffered frames in one burst. Its recording gives
/// the oldest of them the time of that burst, and counts on from there.
pub(crate) fn lead(frames: &[PieceFrame], written: Duration) -> Duration {
    let Some(newest) = frames.last() else {
        return Duration::ZERO;
    };
    // MediaMTX writes a frame when two more have arrived.
    let earlier = frames.iter().nth_back(2).unwrap_or(newest);
    let delay = newest.wall.saturating_sub(earlier.wall);
    (newest.wall + delay.min(MAX_WRITE_DELAY)).saturating_sub(written)
}

impl Cursor {
    /// Creates a cursor at the fragment that contains frame `begin`. Frame `next` is the first
    /// frame that has not been delivered yet.
    pub(crate) fn new(
        agent: usize,
        piece: &Piece,
        seen: &[PieceFrame],
        begin: usize,
        next: usize,
    ) -> Self {
        let from = seen.get(begin).map_or(0, |seen| seen.at);
        let first = seen.iter().position(|seen| seen.at == from).unwrap_or(0);
        let before = next.checked_sub(1).and_then(|before| seen.get(before));
        let after = before.map_or(Duration::ZERO, |before| before.wall);
        Self {
            agent,
            piece: piece.clone(),
            from,
            lead: next.saturating_sub(first),
            after,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use mtxfleet_wire::{NodeClock, RecordedSegment, RecordedSpan, StreamName};

    use super::*;

    #[test]
    fn clock_offset_is_the_smallest_consistent_value() {
        let ms = Duration::from_millis;
        for (now, asked, came, expected) in [
            (1_000, 990, 1_010, 0),
            (9_000, 990, 1_010, 7_990),
            (100, 990, 1_010, -890),
            (990, 990, 990, 0),
        ] {
            assert_eq!(
                surely_ahead(ms(now), ms(asked), ms(came)),
                expected,
                "{now}"
            );
        }
    }

    #[test]
    fn only_the_newest_span_may_grow() {
        let span = |start| RecordedSpan {
            node: NodeId::new("archive").expect("valid"),
            start: UnixMillis(start),
            seconds: 9.0,
        };
        let stream = StreamName::new("cam1").expect("valid");
        let spans = [20_000, 40_000, 0].map(span).to_vec();
        let view = RecordingsView {
            stream,
            spans,
            segments: Vec::new(),
            clocks: Vec::new(),
            unanswered: Vec::new(),
            damaged: Vec::new(),
        };

        let pieces = Piece::all(&view, Duration::ZERO, Duration::ZERO);
        let ends: Vec<_> = pieces
            .iter()
            .map(|piece| piece.end.map(|end| end.as_secs()))
            .collect();
        assert_eq!(ends, [Some(29), None, Some(9)]);
        assert_eq!(Cursor::new(0, &pieces[0], &[], 0, 0).after, Duration::ZERO);
    }

    /// The test guards against a quadratic algorithm, which would take minutes for this many
    /// segments.
    #[test]
    fn listing_100_000_segments_is_fast() {
        let node = |number: u64| NodeId::new(format!("i{number}")).expect("valid");
        let now = 50_000 * 30_000;
        let segment = |number: u64| RecordedSegment {
            node: node(number % 2),
            run: "run".to_owned(),
            number: number / 2,
            start: UnixMillis(number / 2 * 30_000),
        };
        let view = RecordingsView {
            stream: StreamName::new("cam1").expect("valid"),
            spans: vec![RecordedSpan {
                node: node(1),
                start: UnixMillis(0),
                seconds: 9.0,
            }],
            segments: (0..100_000).rev().map(segment).collect(),
            clocks: vec![NodeClock {
                node: node(0),
                now: UnixMillis(now),
            }],
            unanswered: Vec::new(),
            damaged: Vec::new(),
        };

        let began = Instant::now();
        let pieces = Piece::all(&view, Duration::ZERO, Duration::from_millis(now));
        assert!(
            began.elapsed() < Duration::from_secs(20),
            "it took {:?}",
            began.elapsed()
        );
        assert_eq!(pieces.len(), 100_000, "the span's node has segments");

        let lasts = |piece: &Piece| piece.end.map(|end| (end - piece.start).as_secs());
        assert_eq!(
            pieces[..2].iter().map(lasts).collect::<Vec<_>>(),
            [None, None],
            "the newest segments may still grow"
        );
        assert!(pieces[2..].iter().all(|piece| lasts(piece) == Some(30)));
    }
}
