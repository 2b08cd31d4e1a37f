//! Pieces of recordings: segments, where agents read the files, and spans, where they know no more than times. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_wire::{NodeId, RecordingsView, UnixMillis};

use crate::resume::alignment::Mark;
use crate::resume::shifted;

/// A file that began so long ago is written no more: MediaMTX's longest by default last an hour.
const LONGEST: Duration = Duration::from_secs(2 * 3_600);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Piece {
    pub node: NodeId,
    /// When it began, by the node's clock.
    pub start: Duration,
    /// By when it is over; `None` for one that may be written yet.
    pub end: Option<Duration>,
    /// Run and number of a segment; `None` for a span.
    pub segment: Option<(String, u64)>,
    /// By how many milliseconds the node's clock is ahead of this machine's, where an agent says it.
    pub ahead: Option<i64>,
}

/// A frame of a piece, as looking into it shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PieceFrame {
    pub mark: Mark,
    pub keyframe: bool,
    /// By the node's clock.
    pub wall: Duration,
    /// Where its part begins in the segment's file.
    pub at: u64,
}

/// From where on a piece is read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub agent: usize,
    pub piece: Piece,
    /// Of a segment: from this byte of its file on, and so many frames from there lie before the place.
    pub from: u64,
    pub lead: usize,
    /// Of a span: what was taken up to then, by the node's clock, lies before the place.
    pub after: Duration,
}

impl Piece {
    /// What a view lists, which was asked for and came at these times of this machine.
    pub(crate) fn all(view: &RecordingsView, asked: Duration, came: Duration) -> Vec<Self> {
        let time = |time: UnixMillis| Duration::from_millis(time.0);
        let clocks: BTreeMap<&NodeId, Duration> =
            view.clocks.iter().map(|clock| (&clock.node, time(clock.now))).collect();
        let ahead = |node: &NodeId| clocks.get(node).map(|now| surely_ahead(*now, asked, came));
        let mut starts: BTreeMap<&NodeId, Vec<UnixMillis>> = BTreeMap::new();
        for segment in &view.segments {
            starts.entry(&segment.node).or_default().push(segment.start);
        }
        starts.values_mut().for_each(|of_node| of_node.sort_unstable());
        let segments = view.segments.iter().map(|segment| {
            let (start, of_node) = (time(segment.start), &starts[&segment.node]);
            let next = of_node.get(of_node.partition_point(|other| *other <= segment.start)).copied().map(time);
            let is_over = clocks.get(&segment.node).is_some_and(|now| start + LONGEST < *now);
            Self {
                node: segment.node.clone(),
                start,
                end: next.or(is_over.then_some(start + LONGEST)),
                segment: Some((segment.run.clone(), segment.number)),
                ahead: ahead(&segment.node),
            }
        });
        let mut newest: BTreeMap<&NodeId, UnixMillis> = BTreeMap::new();
        for span in &view.spans {
            newest.entry(&span.node).and_modify(|start| *start = span.start.max(*start)).or_insert(span.start);
        }
        let spans = view.spans.iter().filter(|span| !starts.contains_key(&span.node)).map(|span| Self {
            node: span.node.clone(),
            start: time(span.start),
            end: (newest.get(&span.node) > Some(&span.start)).then(|| time(span.end())),
            segment: None,
            ahead: ahead(&span.node),
        });
        segments.chain(spans).collect()
    }

    /// A time of the node's clock, by this machine's.
    pub(crate) fn here(&self, time: Duration) -> Duration {
        shifted(time, -self.ahead.unwrap_or(0))
    }

    /// And the other way round.
    pub(crate) fn there(&self, time: Duration) -> Duration {
        shifted(time, self.ahead.unwrap_or(0))
    }

    /// What tells it from others, however far it has got.
    pub(crate) fn id(&self) -> (&NodeId, Option<&(String, u64)>, Option<Duration>) {
        (&self.node, self.segment.as_ref(), self.segment.is_none().then_some(self.start))
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.id() == other.id()
    }

    /// Nothing is missing between the two.
    pub(crate) fn is_same_run(&self, other: &Self) -> bool {
        self.node == other.node
            && match (&self.segment, &other.segment) {
                (Some((run, _)), Some((other, _))) => run == other,
                (None, None) => self.start == other.start,
                _ => false,
            }
    }

    /// How far it is from a time of this machine, by the clocks.
    pub(crate) fn distance(&self, time: Duration) -> Duration {
        let time = self.there(time);
        match self.end {
            _ if time < self.start => self.start - time,
            Some(end) => time.saturating_sub(end),
            None => Duration::ZERO,
        }
    }
}

/// By as little as the time that the answer took leaves open.
fn surely_ahead(now: Duration, asked: Duration, came: Duration) -> i64 {
    let since = |time: Duration| now.as_millis() as i64 - time.as_millis() as i64;
    since(came).max(0) + since(asked).min(0)
}

impl Cursor {
    /// What comes from the part of frame `begin` on, of which frame `next` is the first behind the place.
    pub(crate) fn new(agent: usize, piece: &Piece, seen: &[PieceFrame], begin: usize, next: usize) -> Self {
        let from = seen.get(begin).map_or(0, |seen| seen.at);
        let first = seen.iter().position(|seen| seen.at == from).unwrap_or(0);
        let before = next.checked_sub(1).and_then(|before| seen.get(before));
        let after = before.map_or(Duration::ZERO, |before| before.wall);
        Self { agent, piece: piece.clone(), from, lead: next.saturating_sub(first), after }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use mtxfleet_wire::{NodeClock, RecordedSegment, RecordedSpan, StreamName};

    use super::*;

    #[test]
    fn a_clock_is_as_far_ahead_as_is_certain() {
        let ms = Duration::from_millis;
        for (now, asked, came, expected) in
            [(1_000, 990, 1_010, 0), (9_000, 990, 1_010, 7_990), (100, 990, 1_010, -890), (990, 990, 990, 0)]
        {
            assert_eq!(surely_ahead(ms(now), ms(asked), ms(came)), expected, "{now}");
        }
    }

    #[test]
    fn of_an_archives_spans_only_the_newest_may_grow_and_none_lacks_its_first_frame() {
        let span = |start| RecordedSpan {
            node: NodeId::new("archive").expect("valid"),
            start: UnixMillis(start),
            seconds: 9.0,
        };
        let (stream, spans) = (StreamName::new("cam1").expect("valid"), [20_000, 40_000, 0].map(span).to_vec());
        let view = RecordingsView { stream, spans, segments: Vec::new(), clocks: Vec::new(), unanswered: Vec::new() };
        let pieces = Piece::all(&view, Duration::ZERO, Duration::ZERO);
        let ends: Vec<_> = pieces.iter().map(|piece| piece.end.map(|end| end.as_secs())).collect();
        assert_eq!(ends, [Some(29), None, Some(9)]);
        assert_eq!(Cursor::new(0, &pieces[0], &[], 0, 0).after, Duration::ZERO);
    }

    /// Compared with each other one by one they would take minutes.
    #[test]
    fn a_hundred_thousand_segments_are_listed_in_a_moment() {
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
            spans: vec![RecordedSpan { node: node(1), start: UnixMillis(0), seconds: 9.0 }],
            segments: (0..100_000).rev().map(segment).collect(),
            clocks: vec![NodeClock { node: node(0), now: UnixMillis(now) }],
            unanswered: Vec::new(),
        };
        let began = Instant::now();
        let pieces = Piece::all(&view, Duration::ZERO, Duration::from_millis(now));
        assert!(began.elapsed() < Duration::from_secs(20), "it took {:?}", began.elapsed());
        assert_eq!(pieces.len(), 100_000, "the span's node has segments");
        let lasts = |piece: &Piece| piece.end.map(|end| (end - piece.start).as_secs());
        assert_eq!(pieces[..2].iter().map(lasts).collect::<Vec<_>>(), [None, None], "they may be written yet");
        assert!(pieces[2..].iter().all(|piece| lasts(piece) == Some(30)));
    }
}
