//! Checks the frame counters that a worker received for loss, duplication and reordering, and
//! measures pauses. This module does no I/O.

use std::collections::{BTreeMap, HashSet};
use std::ops::AddAssign as _;
use std::time::{Duration, Instant};

use crate::compare::Arrival;

/// The frames that the worker library delivered to the application.
#[derive(Debug, Default)]
pub struct Received {
    /// For each video frame, the frame number that the camera embedded in it, and its arrival time.
    /// The number is `None` if the frame was corrupted.
    pub video_frames: Vec<(Option<u64>, Instant)>,
    /// The frame numbers that the camera embedded in the other tracks, such as audio, as received.
    /// The key is the track index.
    pub others: BTreeMap<usize, Vec<Option<u64>>>,
    /// The number of discontinuities that the library reported.
    pub gaps: u64,
}

/// The counts of received and faulty frames and of handovers, summed over all workers and tracks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    pub frames: u64,
    pub lost: u64,
    pub duplicated: u64,
    pub out_of_order: u64,
    pub damaged: u64,
    /// The number of discontinuities that the library reported.
    pub gaps: u64,
    pub handovers: u64,
    pub unproven: u64,
}

impl Tally {
    pub fn add(&mut self, other: Self) {
        let Self {
            frames,
            lost,
            duplicated,
            out_of_order,
            damaged,
            gaps,
            handovers,
            unproven,
        } = other;
        self.frames.add_assign(frames);
        self.lost.add_assign(lost);
        self.duplicated.add_assign(duplicated);
        self.out_of_order.add_assign(out_of_order);
        self.damaged.add_assign(damaged);
        self.gaps.add_assign(gaps);
        self.handovers.add_assign(handovers);
        self.unproven.add_assign(unproven);
    }

    /// Whether every frame arrived once, in order and intact.
    ///
    /// The worker library must also have reported no gaps, and in every handover it must have
    /// verified where the new connection continues the old one.
    #[must_use]
    pub const fn is_perfect(&self) -> bool {
        self.lost == 0
            && self.duplicated == 0
            && self.out_of_order == 0
            && self.damaged == 0
            && self.gaps == 0
            && self.unproven == 0
            && self.frames > 0
    }
}

/// One move of a worker from one node to another.
#[derive(Debug, Clone, Copy)]
pub struct Move {
    pub ordered: Instant,
    /// When the worker's report of the move arrived.
    pub ended: Instant,
    /// How far the stream on the new connection lags behind the old connection, or zero if it is
    /// ahead.
    pub skew: Duration,
    /// The longest gap between two frames at the worker, minus the gap between the same frames at
    /// the camera.
    pub pause: Duration,
    /// The pause that the worker library reported.
    pub reported: Duration,
}

impl Received {
    #[must_use]
    pub fn tally(&self) -> Tally {
        let video_frames: Vec<Option<u64>> = self
            .video_frames
            .iter()
            .map(|(counter, _)| *counter)
            .collect();
        let mut tally = Tally {
            gaps: self.gaps,
            ..Tally::default()
        };
        tally.add(check_counters(&video_frames));
        self.others
            .values()
            .for_each(|counters| tally.add(check_counters(counters)));
        tally
    }

    /// Returns the extra pause that a move caused. `sent` holds the time at which the camera sent
    /// each frame.
    #[must_use]
    pub fn pause(&self, moved: &Move, sent: &[Arrival]) -> Duration {
        let sent_at = |counter: Option<u64>| {
            sent.get(usize::try_from(counter?).ok()?)
                .map(|picture| picture.at)
        };
        let within = |at: Instant| at >= moved.ordered && at <= moved.ended;
        let extra = self
            .video_frames
            .windows(2)
            .filter(|pair| within(pair[1].1))
            .filter_map(|pair| {
                let here = pair[1].1.saturating_duration_since(pair[0].1);
                let there = sent_at(pair[1].0)?.saturating_duration_since(sent_at(pair[0].0)?);
                Some(here.saturating_sub(there))
            });

        extra.max().unwrap_or_default()
    }
}

/// Checks a sequence of counters that should increase by one each time, from any starting value.
fn check_counters(counters: &[Option<u64>]) -> Tally {
    let mut tally = Tally {
        frames: counters.len() as u64,
        ..Tally::default()
    };
    let mut came = HashSet::new();
    let mut furthest = None;
    for counter in counters {
        let Some(counter) = *counter else {
            tally.damaged += 1;
            continue;
        };
        if !came.insert(counter) {
            tally.duplicated += 1;
        } else if furthest.is_some_and(|furthest| counter < furthest) {
            tally.out_of_order += 1;
        }
        furthest = furthest.max(Some(counter));
    }

    if let (Some(first), Some(last)) = (came.iter().min(), furthest) {
        tally.lost = last - first + 1 - came.len() as u64;
    }
    tally
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_lost_duplicated_reordered_and_corrupted_frames() {
        let tally = check_counters(&[Some(4), Some(5), Some(8), Some(7), Some(7), None, Some(9)]);
        let expected = Tally {
            frames: 7,
            lost: 1,
            duplicated: 1,
            out_of_order: 1,
            damaged: 1,
            ..Tally::default()
        };
        assert_eq!(tally, expected);
        assert!(!tally.is_perfect());
        assert_eq!(check_counters(&[]), Tally::default());
    }

    #[test]
    fn pause_excludes_gaps_at_the_camera() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let sent: Vec<Arrival> = [0, 40, 140, 180]
            .map(|ms| Arrival {
                hash: 0,
                at: at(ms),
            })
            .to_vec();
        let received = Received {
            video_frames: [(0, 5), (1, 45), (2, 145), (3, 400)]
                .map(|(n, ms)| (Some(n), at(ms)))
                .to_vec(),
            ..Received::default()
        };
        let none = Duration::ZERO;
        let mut moved = Move {
            ordered: at(20),
            ended: at(300),
            skew: none,
            pause: none,
            reported: none,
        };

        assert_eq!(received.pause(&moved, &sent), Duration::ZERO);
        moved.ended = at(500);
        assert_eq!(received.pause(&moved, &sent), Duration::from_millis(215));
    }
}
