//! The last seconds of one camera, as the bytes that came: interleaved packets (RFC 2326, section 10.12), whole ones. No I/O.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::time::Duration;

use bytes::Bytes;
use mtxfleet_wire::Mono;

use crate::bridge::Bridge;

/// How long packets are kept.
pub const KEPT_FOR: Duration = Duration::from_secs(10);

/// Of one camera, whatever it sends.
pub const MOST_BYTES: usize = 16 * 1024 * 1024;

/// Pieces that are written with one call.
const PIECES: usize = 64;

#[derive(Debug)]
struct Chunk {
    at: u64,
    came: Mono,
    bytes: Bytes,
}

impl Chunk {
    /// Its bytes from this place on.
    fn behind(&self, place: u64) -> &[u8] {
        &self.bytes[place.saturating_sub(self.at) as usize..]
    }
}

/// A picture begins there, which is shown after all that came before it: so a node may begin with it.
#[derive(Debug, Clone, Copy)]
struct Frame {
    at: u64,
    came: Mono,
    is_keyframe: bool,
}

/// Where another node is to begin.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct StartPoint {
    pub at: u64,
    /// What it is given before: a keyframe, where there is none at that place.
    pub first: Bytes,
}

/// Places are bytes since the camera's first packet.
#[derive(Debug, Default)]
pub struct Ring {
    chunks: VecDeque<Chunk>,
    frames: VecDeque<Frame>,
    pub bridge: Bridge,
    /// Where the keyframe began that is not over yet.
    keyframe_begun: Option<u64>,
    end: u64,
    most_bytes: usize,
}

impl Ring {
    pub fn new(most_bytes: usize) -> Self {
        Self { most_bytes, ..Self::default() }
    }

    /// Behind the last packet.
    pub const fn end(&self) -> u64 {
        self.end
    }

    /// Of the oldest packet that is kept.
    pub fn begin(&self) -> u64 {
        self.chunks.front().map_or(self.end, |chunk| chunk.at)
    }

    /// Whole packets, one or more.
    pub fn push(&mut self, now: Mono, bytes: Bytes) {
        let at = self.end;
        self.end += bytes.len() as u64;
        self.chunks.push_back(Chunk { at, came: now, bytes });
        while let Some(oldest) = self.chunks.front()
            && oldest.at < at
            && (now.since(oldest.came) > KEPT_FOR || self.end - oldest.at > self.most_bytes as u64)
        {
            self.chunks.pop_front();
        }
        let begin = self.begin();
        while self.frames.front().is_some_and(|frame| frame.at < begin) {
            self.frames.pop_front();
        }
    }

    /// A picture begins with the next packet. `is_late`: it is shown before one that has come.
    pub fn begin_frame(&mut self, now: Mono, is_late: bool) {
        if let Some(keyframe) = self.keyframe_begun.take() {
            let chunks = self.chunks.range(self.around(keyframe)..);
            self.bridge.keyframe = chunks.map(|chunk| chunk.bytes.clone()).collect();
        }
        if !is_late {
            self.frames.push_back(Frame { at: self.end, came: now, is_keyframe: false });
        }
    }

    /// The last picture is found to be a keyframe.
    pub fn mark_keyframe(&mut self) {
        if let Some(last) = self.frames.back_mut() {
            (last.is_keyframe, self.keyframe_begun) = (true, Some(last.at));
        }
    }

    /// Where to begin so that all that came since `wanted` is there: with the last keyframe before it, unless that came before `oldest`;
    /// then with the picture that came last before it, and a copy of the last keyframe.
    pub fn start(&self, wanted: Mono, oldest: Mono) -> StartPoint {
        let before = |frame: &&Frame| frame.came <= wanted && frame.came >= oldest;
        if let Some(keyframe) = self.frames.iter().filter(before).rfind(|frame| frame.is_keyframe) {
            return StartPoint { at: keyframe.at, first: Bytes::new() };
        }
        let next = || self.frames.iter().find(|frame| frame.came >= wanted.max(oldest));
        if let Some(frame) = self.frames.iter().rfind(before).or_else(next) {
            let replaced = self.frames.iter().rfind(|other| other.at < frame.at).map(|other| self.copy(other.at));
            return StartPoint {
                at: frame.at,
                first: self.bridge.before(&replaced.unwrap_or_default(), &self.copy(frame.at)),
            };
        }
        let since = self.chunks.get(self.chunks.partition_point(|chunk| chunk.came < wanted.max(oldest)));
        StartPoint { at: since.map_or(self.end, |chunk| chunk.at), first: Bytes::new() }
    }

    /// When the packet behind this place came: what was read up to there is older.
    pub fn came(&self, at: u64) -> Option<Mono> {
        self.chunks.get(self.around(at)).map(|chunk| chunk.came)
    }

    /// All that is kept, as it came.
    pub fn chunks(&self) -> impl Iterator<Item = (Mono, &[u8])> {
        self.chunks.iter().map(|chunk| (chunk.came, &chunk.bytes[..]))
    }

    /// What lies behind this place, in pieces.
    pub fn pieces(&self, from: u64) -> impl Iterator<Item = IoSlice<'_>> {
        self.chunks.range(self.around(from)..).take(PIECES).map(move |chunk| IoSlice::new(chunk.behind(from)))
    }

    /// What is left of the piece around this place, if some of it was written: it has to be written to its end, kept or not.
    pub fn rest(&self, from: u64) -> Bytes {
        let rest = |chunk: &Chunk| chunk.bytes.slice(from.saturating_sub(chunk.at) as usize..);
        self.chunks.get(self.around(from)).filter(|chunk| chunk.at < from).map(rest).unwrap_or_default()
    }

    /// All from this place on.
    fn copy(&self, from: u64) -> Vec<u8> {
        self.chunks.range(self.around(from)..).map(|chunk| chunk.behind(from)).collect::<Vec<_>>().concat()
    }

    fn around(&self, place: u64) -> usize {
        match self.chunks.back() {
            // A node that keeps up is there, and older ones have long left the processor's cache.
            Some(last) if last.at <= place => self.chunks.len() - usize::from(place < self.end),
            _ => self.chunks.partition_point(|chunk| chunk.at + (chunk.bytes.len() as u64) <= place),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(ms: u64) -> Mono {
        Mono(Duration::from_millis(ms))
    }

    /// A picture of one packet of 100 bytes each 100 ms, every tenth a keyframe, and the seventh after it late.
    fn ring(pictures: u64, most_bytes: usize) -> Ring {
        let mut ring = Ring::new(most_bytes);
        for number in 0..pictures {
            ring.begin_frame(at(100 * number), number % 10 == 7);
            if number % 10 == 0 {
                ring.mark_keyframe();
            }
            ring.push(at(100 * number), [&[b'$', 0, 0, 96, 0x80][..], &[number as u8; 95]].concat().into());
        }
        ring
    }

    #[test]
    fn the_last_ten_seconds_are_kept_and_no_more_than_fits() {
        assert_eq!(ring(300, usize::MAX).begin(), 100 * (299 - 100));
        assert_eq!(ring(300, 1000).begin(), 100 * 290);
        assert_eq!(ring(1, 10).begin(), 0, "the last one is always there");
    }

    #[test]
    fn a_node_begins_at_the_keyframe_before_what_is_wanted_or_is_given_it_again() {
        let ring = ring(100, usize::MAX);
        let start = |wanted, oldest| {
            let StartPoint { at: place, first } = ring.start(at(wanted), at(oldest));
            (place / 100, first.get(20).copied())
        };
        assert_eq!(start(9_900, 0), (90, None));
        assert_eq!(start(8_950, 0), (80, None));
        assert_eq!(start(5_550, 5_100), (55, Some(90)), "the one before is too old: the last one stands for it");
        assert_eq!(start(5_750, 5_100), (56, Some(90)), "nothing begins with a late one");
        assert_eq!(start(5_550, 6_250), (63, Some(90)), "what is wanted is too old");
        assert_eq!(start(20_000, 15_000), (100, None), "nothing came lately");
    }

    #[test]
    fn pieces_begin_within_one_and_its_rest_is_there_once_some_is_written() {
        let ring = ring(3, usize::MAX);
        let pieces: Vec<usize> = ring.pieces(150).map(|piece| piece.len()).collect();
        assert_eq!(pieces, [50, 100]);
        assert_eq!((ring.rest(150).len(), ring.rest(200).len(), ring.rest(300).len()), (50, 0, 0));
        assert_eq!((ring.came(150), ring.came(300)), (Some(at(100)), None));
    }
}
