//! Works out which periods the files of a stream contain.
//!
//! MediaMTX numbers the files of a run. If the numbers of two files differ by as much as their
//! positions, everything between them was recorded. A long period is therefore bisected, and only
//! the files where a run ends are examined. That is also where a crash or a full disk leaves
//! damage.

use std::io;
use std::ops::Range;
use std::time::Duration;

use mtxfleet_mp4::segment::Head;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{StreamName, UnixMillis};

use super::directory::Directory;
use super::{Disk, Name, concerns_one_file, if_exists, modified, open};

/// In a period with up to this many files, each one is examined.
const MAX_EXAMINED_FILES: usize = 256;
/// A longer pause between two consecutive files means that the first one has lost its end. Shorter
/// ones arise because tracks end at different times.
const MAX_PAUSE_MILLIS: i128 = 1_000;
/// A stream's newest file is still being written if it has changed within this time.
const OPEN_FILE_AGE: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub spans: Vec<Range<UnixMillis>>,
    pub damaged: Vec<(Name, Damage)>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Damage {
    #[error("it is empty")]
    Empty,
    #[error("it has no valid fMP4 header for the time in its name")]
    NoHeader,
    #[error("it has no readable frame")]
    NoFrames,
    #[error("its end is missing")]
    Truncated,
    #[error("a part in the middle is unreadable")]
    Hole,
    #[error("{0}")]
    Unreadable(io::Error),
}

enum Step {
    /// Everything from the start of one file to the start of a later one was recorded.
    Continuous(Head, Head),
    Examine {
        name: Name,
        holes: Vec<Range<UnixMillis>>,
        is_newest: bool,
    },
}

/// A period that one run covers.
struct Stretch {
    run: String,
    time: Range<UnixMillis>,
    /// The number of the file at whose start the stretch begins.
    first: Option<u64>,
    /// The number of the file that continues the stretch.
    next: Option<u64>,
    /// The clock offset of the last file, if that file was examined.
    clock_offset: Option<i128>,
}

impl Disk {
    pub(crate) fn list(
        &self,
        stream: &StreamName,
        period: Range<UnixMillis>,
    ) -> io::Result<Listing> {
        let steps = self.with(stream, |directory| {
            let positions = directory.around(&period)?;
            let mut steps = Vec::new();
            if positions.len() <= MAX_EXAMINED_FILES {
                steps.extend(positions.map(|at| examine(directory, at)));
            } else {
                bisect(directory, positions, &mut steps)?;
            }
            Ok(steps)
        })?;

        let mut stretches = Vec::new();
        let mut damaged = Vec::new();
        for step in steps {
            match step {
                Step::Continuous(first, last) => stretches.push(Stretch {
                    run: first.run,
                    time: first.start..last.start,
                    first: Some(first.number),
                    next: Some(last.number),
                    clock_offset: None,
                }),
                Step::Examine {
                    name,
                    holes,
                    is_newest,
                } => {
                    let before = stretches.len();
                    let damage =
                        match self.examine_file(stream, &name, holes, is_newest, &mut stretches) {
                            Err(error) if concerns_one_file(&error) => {
                                Some(Damage::Unreadable(error))
                            }
                            damage => damage?,
                        };
                    damaged.extend(damage.map(|damage| (name, damage, before..stretches.len())));
                }
            }
        }

        // A damaged file matters if the period overlaps the time between its neighbours.
        damaged.retain(|(_, _, own)| {
            let earlier = stretches[..own.start].last();
            earlier.is_none_or(|earlier| earlier.time.end < period.end)
                && stretches
                    .get(own.end)
                    .is_none_or(|later| period.start < later.time.start)
        });
        let clamp =
            |time: Range<UnixMillis>| time.start.max(period.start)..time.end.min(period.end);
        Ok(Listing {
            spans: merge(stretches)
                .map(clamp)
                .filter(|time| !time.is_empty())
                .collect(),
            damaged: damaged
                .into_iter()
                .map(|(name, damage, _)| (name, damage))
                .collect(),
        })
    }

    fn examine_file(
        &self,
        stream: &StreamName,
        name: &Name,
        holes: Vec<Range<UnixMillis>>,
        is_newest: bool,
        stretches: &mut Vec<Stretch>,
    ) -> io::Result<Option<Damage>> {
        let path = self.path(stream, name);
        let Some(metadata) = if_exists(path.metadata())? else {
            return Ok(None);
        };
        let is_open = is_newest && Clock::wall().since(modified(&metadata)) < OPEN_FILE_AGE;
        let unless_open = |damage| Ok((!is_open).then_some(damage));

        let Some(mut file) = open(&path, name)? else {
            return unless_open(if metadata.len() == 0 {
                Damage::Empty
            } else {
                Damage::NoHeader
            });
        };
        let tail = file.tail()?;
        let Some(end) = tail.end else {
            return unless_open(Damage::NoFrames);
        };

        let clock_offset = Some(file.clock_offset());
        let head = file.head;
        let mut start = head.start;
        let mut first = Some(head.number);
        for hole in &holes {
            stretches.push(Stretch {
                run: head.run.clone(),
                time: start..hole.start,
                first: first.take(),
                next: None,
                clock_offset,
            });
            start = hole.end;
        }
        let next = head
            .number
            .checked_add(head.is_numbered().into())
            .filter(|_| tail.is_whole);
        stretches.push(Stretch {
            run: head.run,
            time: start..end,
            first,
            next,
            clock_offset,
        });

        match (holes.is_empty(), tail.is_whole) {
            (true, true) => Ok(None),
            (true, false) => unless_open(Damage::Truncated),
            (false, _) => Ok(Some(Damage::Hole)),
        }
    }
}

fn examine(directory: &Directory, at: usize) -> Step {
    let name = directory.names.get(at);
    Step::Examine {
        holes: directory.damaged.get(&name).cloned().unwrap_or_default(),
        name,
        is_newest: at + 1 == directory.names.len(),
    }
}

fn bisect(
    directory: &mut Directory,
    positions: Range<usize>,
    steps: &mut Vec<Step>,
) -> io::Result<()> {
    let Range { start, end } = positions;
    if positions.len() <= 2 {
        steps.extend(positions.map(|at| examine(directory, at)));
        return Ok(());
    }

    // The two files after these must continue the run too, so that its last two are examined.
    let probe = end + 1;
    if probe < directory.names.len()
        && directory
            .damaged
            .range(directory.names.get(start)..directory.names.get(end))
            .next()
            .is_none()
        && let (Some(first), Some(next), Some(later)) = (
            directory.head(start)?,
            directory.head(end)?,
            directory.head(probe)?,
        )
        && [(&next, end), (&later, probe)].iter().all(|(head, at)| {
            head.run == first.run
                && head.number.checked_sub(first.number) == Some((at - start) as u64)
        })
    {
        steps.push(Step::Continuous(first, next));
        return Ok(());
    }

    let middle = start.midpoint(end);
    bisect(directory, start..middle, steps)?;
    bisect(directory, middle..end, steps)
}

fn merge(mut stretches: Vec<Stretch>) -> impl Iterator<Item = Range<UnixMillis>> {
    // On a volume that nodes share, the files of two runs can alternate.
    stretches.sort_by(|a, b| (&a.run, a.time.start).cmp(&(&b.run, b.time.start)));
    stretches.dedup_by(|later, earlier| {
        let pause =
            later
                .clock_offset
                .zip(earlier.clock_offset)
                .map(|(later_offset, earlier_offset)| {
                    // The difference is negative if the clock has stepped back.
                    let by_clock = i128::from(later.time.start.0) - i128::from(earlier.time.end.0);
                    by_clock - (later_offset - earlier_offset)
                });
        let continues = later.run == earlier.run
            && later.first.is_some()
            && later.first == earlier.next
            && pause.is_none_or(|pause| pause <= MAX_PAUSE_MILLIS);
        if continues {
            // If the clock has stepped back, a short file can end before the previous one.
            earlier.time.end = earlier.time.end.max(later.time.end);
            earlier.next = later.next;
            earlier.clock_offset = later.clock_offset;
        }
        continues
    });
    stretches.sort_by_key(|stretch| stretch.time.start);
    stretches.into_iter().map(|stretch| stretch.time)
}
