//! How far a recording is read, and whether it has more.

use std::time::Duration;

use super::ReadFailure;
use crate::playback::piece::Cursor;
use crate::resume::Entry;
use crate::resume::alignment::Mark;

/// Of pictures. An answer with less is one that was asked for while they were written.
const SHORT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Reading {
    pub cursor: Cursor,
    pub entry: Entry,
    pub told: bool,
    /// The last frame that was read: its ticks on the recording's line, and when it was taken, by the node's clock.
    pub last: Option<(i64, Duration)>,
    /// It has no more, or nobody gives it any more.
    pub has_ended: bool,
    /// It was asked for last, and no answer came.
    pub hangs: bool,
    /// A frame came since it was last asked for more.
    has_frames: bool,
    /// By the node's clock, how far it had got then; and answers in a row that had little more.
    got_to: Duration,
    short: u32,
    /// In a row that agents could not give it; those that say it is gone count twice.
    broken: usize,
}

impl Reading {
    pub fn new(cursor: Cursor, entry: Entry, last: Option<(i64, Duration)>) -> Self {
        let (told, has_ended, hangs, has_frames, got_to, short, broken) = Default::default();
        Self { cursor, entry, told, last, has_ended, hangs, has_frames, got_to, short, broken }
    }

    pub fn passed(&mut self, mark: Mark, wall: Duration) {
        (self.has_frames, self.last) = (true, Some((mark.time, wall)));
    }

    /// An answer has come, as a whole or in part. Whether it had frames.
    pub fn answered(&mut self, cursor: Cursor, is_whole: bool) -> bool {
        let is_same = self.cursor.piece.segment == cursor.piece.segment;
        (self.cursor, self.hangs) = (cursor, false);
        let has_frames = std::mem::take(&mut self.has_frames);
        let got_to = self.last.map_or(Duration::ZERO, |(_, wall)| wall);
        let is_short = got_to.saturating_sub(std::mem::replace(&mut self.got_to, got_to)) < SHORT;
        self.short = if is_short && is_same && is_whole { self.short + 1 } else { 0 };
        if is_whole || has_frames {
            (self.has_ended, self.broken) = (!has_frames, 0);
        }
        has_frames
    }

    /// It is read as it is written, and each answer finds a little more.
    pub const fn is_level(&self) -> bool {
        self.short >= 2
    }

    /// One of so many agents has not given it.
    pub fn failed(&mut self, failure: ReadFailure, agents: usize) {
        self.cursor.agent = (self.cursor.agent + 1) % agents;
        self.hangs = failure == ReadFailure::Slow;
        self.broken += match failure {
            ReadFailure::Busy | ReadFailure::Way | ReadFailure::Slow => 0,
            ReadFailure::Recording => 1,
            ReadFailure::Gone => 2,
        };
        self.has_ended |= self.broken > agents;
    }
}
