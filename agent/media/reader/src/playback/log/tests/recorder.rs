//! A model of MediaMTX's recorder (`internal/recorder`, version 1.20.1).
//!
//! Frames are written in batches (parts), and each frame only after the next has arrived. If the
//! camera's time drifts by 5 s, recording stops, and it restarts at a keyframe 2 s later.

use std::time::Duration;

use crate::resume::camera::{Quirks, RATE, Shot};

const PART: Duration = Duration::from_millis(200);
const DRIFT: f64 = 5.0;
const PAUSE: Duration = Duration::from_secs(2);

/// A frame in a recording file.
#[derive(Debug, Clone, Copy)]
pub(super) struct Written {
    pub shot: Shot,
    pub ticks: i64,
    pub decoded: i64,
    pub part: u64,
    /// The capture time according to the file: the segment's start plus the camera time elapsed
    /// since.
    pub wall: Duration,
    /// The time at which the frame becomes readable.
    pub at: Duration,
}

#[derive(Debug, Clone)]
pub(super) struct File {
    pub run: String,
    pub number: u64,
    pub start: Duration,
    pub frames: Vec<Written>,
}

/// Returns the files that a node records while it receives `frames`.
pub(super) fn record(
    node: &str,
    quirks: &Quirks,
    frames: std::ops::Range<usize>,
    segment: Duration,
) -> Vec<File> {
    let mut files: Vec<File> = Vec::new();
    // Timestamps count from the node's first frame.
    let begin = quirks.shot(frames.start);
    let step = RATE as f64 / quirks.stamped;
    let decoded = |shot: &Shot| {
        ((shot.number - begin.number) as f64 * step) as i64 + odd(shot, &begin, quirks)
    };
    let mut may_begin: Duration = Duration::ZERO;
    let mut run: Option<Shot> = None;
    for shot in quirks.shots(frames.start..frames.end.saturating_sub(1)) {
        let arrives = quirks.shot(shot.number + 1).sent;
        if run.is_none() && shot.keyframe && shot.sent >= may_begin {
            run = Some(shot);
        }

        let Some(first) = run else { continue };
        let by_camera = (decoded(&shot) - decoded(&first)) as f64 / RATE as f64;
        if ((shot.sent - first.sent).as_secs_f64() - by_camera).abs() > DRIFT {
            run = None;
            may_begin = arrives + PAUSE;
            continue;
        }

        let is_new = files
            .last()
            .is_none_or(|file| !file.run.ends_with(&format!("/{}", first.number)));
        let is_over = files.last().is_some_and(|file| {
            shot.keyframe
                && decoded(&shot) - file.frames[0].decoded
                    >= (segment.as_secs_f64() * RATE as f64) as i64
        });
        if is_new || is_over {
            let number = if is_new {
                0
            } else {
                files.last().map_or(0, |file| file.number + 1)
            };
            let run = format!("{node}/{}", first.number);
            files.push(File {
                run,
                number,
                start: shot.sent,
                frames: Vec::new(),
            });
        }

        let Some(file) = files.last_mut() else {
            continue;
        };
        let part = match file
            .frames
            .iter()
            .rev()
            .take_while(|w| Some(w.part) == file.frames.last().map(|l| l.part))
            .last()
        {
            Some(first)
                if decoded(&shot) - first.decoded < (PART.as_secs_f64() * RATE as f64) as i64 =>
            {
                first.part
            }
            Some(first) => first.part + 1,
            None => 1,
        };

        // Converting to nanoseconds and back can be one tick off.
        let ticks = shot.time - begin.time + (shot.number % 3) as i64 - 1;
        let since = decoded(&shot)
            - file
                .frames
                .first()
                .map_or(decoded(&shot), |first| first.decoded);
        let wall = file.start + Duration::from_secs_f64(since.max(0) as f64 / RATE as f64);
        file.frames.push(Written {
            shot,
            ticks,
            decoded: decoded(&shot),
            part,
            wall,
            at: Duration::ZERO,
        });
    }

    for file in &mut files {
        for part in file
            .frames
            .chunk_by_mut(|before, after| before.part == after.part)
        {
            // A part of the file becomes readable when the first frame after that part is written.
            // The recorder writes that frame only when one more frame has arrived.
            let last = part
                .iter()
                .map(|written| written.shot.number)
                .max()
                .unwrap_or_default();
            part.iter_mut()
                .for_each(|written| written.at = quirks.shot(last + 2).sent);
        }
    }

    files
}

fn odd(shot: &Shot, begin: &Shot, quirks: &Quirks) -> i64 {
    let plain = Quirks {
        odd_every: None,
        ..*quirks
    };
    shot.time - plain.shot(shot.number).time - (begin.time - plain.shot(begin.number).time)
}
