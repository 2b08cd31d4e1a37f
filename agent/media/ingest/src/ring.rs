//! A ring buffer with the last few seconds of a camera's stream, stored as whole interleaved packets (RFC 2326, section
//! 10.12). It lets a new node start at an earlier point in the stream. This module does no I/O.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::time::Duration;

use bytes::Bytes;
use mtxfleet_wire::Mono;

use crate::bridge::Bridge;

/// How long packets are kept.
pub const KEPT_FOR: Duration = Duration::from_secs(10);

/// The buffer size limit per camera, regardless of bit rate.
pub const MOST_BYTES: usize = 16 * 1024 * 1024;

/// The maximum number of chunks per vectored write.
const PIECES: usize = 64;

#[derive(Debug)]
struct Chunk {
    at: u64,
    came: Mono,
    bytes: Bytes,
}

impl Chunk {
    /// Returns the chunk's bytes from stream offset `offset` onwards.
    fn behind(&self, place: u64) -> &[u8] {
        &self.bytes[place.saturating_sub(self.at) as usize..]
    }
}

/// The start of a frame that is displayed after all earlier frames, which makes it a valid starting point for a node.
#[derive(Debug, Clone, Copy)]
struct Frame {
    at: u64,
    came: Mono,
    is_keyframe: bool,
}

/// The point in the stream at which a new node starts.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct StartPoint {
    pub at: u64,
    /// An injected keyframe to send first. Empty if the stream has a keyframe at `at`.
    pub first: Bytes,
}

/// The packet buffer. Positions are byte offsets from the camera's first packet.
#[derive(Debug, Default)]
pub struct Ring {
    chunks: VecDeque<Chunk>,
    frames: VecDeque<Frame>,
    pub bridge: Bridge,
    /// The offset of the keyframe that is still being received.
    keyframe_begun: Option<u64>,
    end: u64,
    most_bytes: usize,
}

impl Ring {
    pub fn new(most_bytes: usize) -> Self {
        Self { most_bytes, ..Self::default() }
    }

    /// Returns the offset just past the newest packet.
    pub const fn end(&self) -> u64 {
        self.end
    }

    /// Returns the offset of the oldest buffered packet.
    pub fn begin(&self) -> u64 {
        self.chunks.front().map_or(self.end, |chunk| chunk.at)
    }

    /// Appends one or more whole packets, and evicts old ones.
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

    /// Marks the next packet as the start of a frame. `is_late` means that the frame is displayed before one already
    /// received (a B-frame).
    pub fn begin_frame(&mut self, now: Mono, is_late: bool) {
        if let Some(keyframe) = self.keyframe_begun.take() {
            let chunks = self.chunks.range(self.around(keyframe)..);
            self.bridge.keyframe = chunks.map(|chunk| chunk.bytes.clone()).collect();
        }
        if !is_late {
            self.frames.push_back(Frame { at: self.end, came: now, is_keyframe: false });
        }
    }

    /// Marks the current frame as a keyframe.
    pub fn mark_keyframe(&mut self) {
        if let Some(last) = self.frames.back_mut() {
            (last.is_keyframe, self.keyframe_begun) = (true, Some(last.at));
        }
    }

    /// Returns a starting point that covers everything that arrived since `wanted`. This is the last keyframe before
    /// `wanted`, unless that keyframe arrived before `oldest`. In that case it is the last frame before `wanted`,
    /// preceded by a copy of the latest keyframe.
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

    /// Returns the arrival time of the packet at offset `at`.
    pub fn came(&self, at: u64) -> Option<Mono> {
        self.chunks.get(self.around(at)).map(|chunk| chunk.came)
    }

    /// Returns all buffered chunks with their arrival times.
    pub fn chunks(&self) -> impl Iterator<Item = (Mono, &[u8])> {
        self.chunks.iter().map(|chunk| (chunk.came, &chunk.bytes[..]))
    }

    /// Returns the data from offset `from` onwards, as slices for a vectored write.
    pub fn pieces(&self, from: u64) -> impl Iterator<Item = IoSlice<'_>> {
        self.chunks.range(self.around(from)..).take(PIECES).map(move |chunk| IoSlice::new(chunk.behind(from)))
    }

    /// Returns the unwritten remainder of a partially written chunk. The caller must finish writing it even if the ring
    /// evicts the chunk.
    pub fn rest(&self, from: u64) -> Bytes {
        let rest = |chunk: &Chunk| chunk.bytes.slice(from.saturating_sub(chunk.at) as usize..);
        self.chunks.get(self.around(from)).filter(|chunk| chunk.at < from).map(rest).unwrap_or_default()
    }

    /// Copies all data from offset `from` onwards.
    fn copy(&self, from: u64) -> Vec<u8> {
        self.chunks.range(self.around(from)..).map(|chunk| chunk.behind(from)).collect::<Vec<_>>().concat()
    }

    fn around(&self, place: u64) -> usize {
        match self.chunks.back() {
            // Fast path for a node that keeps up. It avoids touching older chunks, which are no longer in the CPU
            // cache.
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

    /// Builds a ring with one 100-byte frame every 100 ms. Every tenth frame is a keyframe, and the seventh frame after
    /// each keyframe is a B-frame.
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
        assert_eq!(ring(1, 10).begin(), 0, "the newest chunk is never evicted");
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
        assert_eq!(start(5_550, 5_100), (55, Some(90)), "the preceding keyframe is too old, so the latest is injected");
        assert_eq!(start(5_750, 5_100), (56, Some(90)), "a B-frame is never a start point");
        assert_eq!(start(5_550, 6_250), (63, Some(90)), "the requested time is too old");
        assert_eq!(start(20_000, 15_000), (100, None), "nothing arrived recently");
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
