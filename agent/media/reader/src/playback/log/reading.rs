//! Tracks how far a recording has been read and whether it has more data.

use std::time::Duration;

use super::ReadFailure;
use crate::playback::piece::Cursor;
use crate::resume::Entry;
use crate::resume::alignment::FrameSignature;

/// If a response contains less video than this, the reader has probably caught up with the recorder
/// and is reading frames as they are written.
const SHORT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Reading {
    pub cursor: Cursor,
    pub entry: Entry,
    pub entry_reported: bool,
    /// The last frame read: its timestamp on the recording's timeline, and its capture time by the
    /// node's clock.
    pub last: Option<(i64, Duration)>,
    /// True if the recording has no more data or no agent can serve it.
    pub has_ended: bool,
    /// True if the last request timed out.
    pub hangs: bool,
    /// True if a frame has arrived since the last request started.
    has_frames: bool,
    /// `got_to` is the capture time of the last frame in the previous response. `short` counts
    /// consecutive responses that added less than `SHORT` of video.
    got_to: Duration,
    short: u32,
    /// The number of consecutive failures to serve the recording. A response that the recording no
    /// longer exists counts twice.
    broken: usize,
}

impl Reading {
    pub fn new(cursor: Cursor, entry: Entry, last: Option<(i64, Duration)>) -> Self {
        let (entry_reported, has_ended, hangs, has_frames, got_to, short, broken) =
            Default::default();
        Self {
            cursor,
            entry,
            entry_reported,
            last,
            has_ended,
            hangs,
            has_frames,
            got_to,
            short,
            broken,
        }
    }

    pub fn passed(&mut self, mark: FrameSignature, wall: Duration) {
        self.has_frames = true;
        self.last = Some((mark.time, wall));
    }

    /// Records a complete or partial response, and returns whether it contained frames.
    pub fn answered(&mut self, cursor: Cursor, is_whole: bool) -> bool {
        let is_same = self.cursor.piece.segment == cursor.piece.segment;
        self.cursor = cursor;
        self.hangs = false;
        let has_frames = std::mem::take(&mut self.has_frames);
        let got_to = self.last.map_or(Duration::ZERO, |(_, wall)| wall);
        let is_short = got_to.saturating_sub(std::mem::replace(&mut self.got_to, got_to)) < SHORT;
        self.short = if is_short && is_same && is_whole {
            self.short + 1
        } else {
            0
        };
        if is_whole || has_frames {
            self.has_ended = !has_frames;
            self.broken = 0;
        }

        has_frames
    }

    /// Returns whether reading has caught up with the writer.
    pub const fn is_caught_up(&self) -> bool {
        self.short >= 2
    }

    /// Records a failure and switches to the next agent. `agents` is the number of agents.
    pub fn failed(&mut self, failure: ReadFailure, agents: usize) {
        self.cursor.agent = (self.cursor.agent + 1) % agents;
        self.hangs = failure == ReadFailure::Slow;
        self.broken += match failure {
            ReadFailure::Busy | ReadFailure::Transport | ReadFailure::Slow => 0,
            ReadFailure::Recording => 1,
            ReadFailure::Gone => 2,
        };
        self.has_ended |= self.broken > agents;
    }
}
