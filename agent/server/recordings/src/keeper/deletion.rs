//! Finds the files that may be deleted, without opening more of them than necessary.
//! MediaMTX deletes them, because the agent has no permission to.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::path::PathBuf;

use mtxfleet_wire::{StreamName, UnixMillis};

use crate::disk::{Disk, Name};
use crate::retention::ledger::Entry;
use crate::retention::{Conditions, Decision, File, decide};

/// The number of a stream's oldest files that one pass considers. It exceeds a day of 30 s
/// segments.
const MAX_FILES: usize = 3_000;
/// A pass gives up on a stream after this many files could not be deleted.
const MAX_FAILURES: usize = 8;

pub(super) trait Server {
    fn delete(&self, stream: &StreamName, name: &Name) -> Result<(), String>;
    fn are_archived(&self, paths: Vec<PathBuf>) -> Vec<bool>;
    /// Whether deleting the stream's files frees space on the disk that the node watches.
    fn is_on_main_disk(&self, stream: &StreamName) -> bool;
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Deleted {
    pub files: usize,
    pub bytes: u64,
    /// The end of the newest deleted recording.
    pub until: UnixMillis,
}

/// One pass over the disk.
pub(super) struct Deletion<'a> {
    pub disk: &'a Disk,
    pub server: &'a dyn Server,
    /// Each stream with the start of its oldest recording.
    pub streams: &'a [(StreamName, UnixMillis, Entry)],
    pub conditions: Conditions,
    /// The last error.
    pub failure: Option<String>,
    /// What was deleted although it was waiting for its upload.
    pub lost: BTreeMap<&'a StreamName, Range<UnixMillis>>,
}

/// Files of one stream that differ only in their age, oldest first.
struct Queue<'a> {
    stream: &'a StreamName,
    entry: &'a Entry,
    names: VecDeque<Name>,
    /// The files that started by this time belong to another queue.
    after: Option<UnixMillis>,
    awaits_upload: bool,
    required: Decision,
    failures: usize,
}

struct Candidate {
    name: Name,
    recorded: Range<UnixMillis>,
    bytes: u64,
}

impl<'a> Deletion<'a> {
    /// Deletes the files whose retention has passed.
    pub(super) fn expire(&mut self) {
        for stream in self.streams {
            for mut queue in self.queues(stream, Decision::Expired, false) {
                while let Some(file) = self.next(&mut queue) {
                    self.delete(&mut queue, &file);
                }
            }
        }
    }

    /// Deletes the oldest expendable files of all streams until `needed` bytes are free, archived
    /// files first.
    pub(super) fn free_space(&mut self, needed: u64) -> Deleted {
        let mut deleted = Deleted::default();
        for awaits_upload in [false, true] {
            if deleted.bytes >= needed || (awaits_upload && !self.conditions.has_archive) {
                break;
            }
            let mut queues = Vec::new();
            let server = self.server;
            for stream in self
                .streams
                .iter()
                .filter(|it| server.is_on_main_disk(&it.0))
            {
                for mut queue in self.queues(stream, Decision::Expendable, awaits_upload) {
                    queues.extend(self.next(&mut queue).map(|file| (file, queue)));
                }
            }

            while deleted.bytes < needed
                && let Some(oldest) = (0..queues.len()).min_by_key(|at| queues[*at].0.recorded.end)
            {
                let (file, mut queue) = queues.swap_remove(oldest);
                if self.delete(&mut queue, &file) {
                    let path = self.disk.path(queue.stream, &file.name);
                    tracing::warn!(
                        ?path,
                        awaits_upload,
                        "deleted a recording to free disk space"
                    );
                    deleted.files += 1;
                    deleted.bytes += file.bytes;
                    deleted.until = deleted.until.max(file.recorded.end);
                    if awaits_upload {
                        let end = file.recorded.end;
                        self.lost.entry(queue.stream).or_insert(file.recorded).end = end;
                    }
                }
                queues.extend(self.next(&mut queue).map(|file| (file, queue)));
            }
        }
        deleted
    }

    /// A removed retention protects only older files, so the newer ones get a queue of their own.
    fn queues(
        &mut self,
        (stream, oldest, entry): &'a (StreamName, UnixMillis, Entry),
        required: Decision,
        awaits_upload: bool,
    ) -> Vec<Queue<'a>> {
        let removed = entry.holds.iter().filter(|hold| hold.deadline.is_none());
        let mut lists = Vec::new();
        let oldest = if entry.has_camera_times {
            // A camera's times do not show which file is the oldest.
            UnixMillis(0)
        } else {
            lists.push((None, self.disk.misdated(stream, MAX_FILES)));
            *oldest
        };
        for after in removed.map(|hold| Some(hold.ended)).chain([None]) {
            let start = after.map_or(oldest, |time| UnixMillis(time.0.saturating_add(1)));
            let first = File {
                recorded: Some(start..start),
                awaits_upload,
            };
            if decide(&first, entry, self.conditions) >= required {
                let names = if entry.has_camera_times {
                    self.disk.first_written(stream, after, MAX_FILES)
                } else {
                    self.disk.oldest(stream, after, MAX_FILES)
                };
                lists.push((after, names));
            }
        }

        let queue = |(after, list): (_, std::io::Result<Vec<Name>>)| {
            let mut names = list
                .map_err(|error| self.failure = Some(error.to_string()))
                .ok()?;
            if self.conditions.has_archive && !names.is_empty() {
                let paths = names
                    .iter()
                    .map(|name| self.disk.path(stream, name))
                    .collect();
                let mut are_archived = self.server.are_archived(paths).into_iter();
                names.retain(|_| are_archived.next() == Some(!awaits_upload));
            }
            Some(Queue {
                stream,
                entry,
                names: names.into(),
                after,
                awaits_upload,
                required,
                failures: 0,
            })
        };
        lists.into_iter().filter_map(queue).collect()
    }

    /// Returns the queue's oldest file that may be deleted.
    fn next(&self, queue: &mut Queue<'_>) -> Option<Candidate> {
        while queue.failures < MAX_FAILURES {
            let name = queue.names.pop_front()?;
            let mut dated = self.disk.date(queue.stream, &name, self.conditions.now);
            if queue.entry.has_camera_times {
                dated.correct_camera_time(self.conditions.now);
            }
            let start = dated.recorded.as_ref().map(|recorded| recorded.start);
            let file = File {
                recorded: dated.recorded,
                awaits_upload: queue.awaits_upload,
            };
            if decide(&file, queue.entry, self.conditions) >= queue.required {
                return Some(Candidate {
                    name,
                    recorded: file.recorded?,
                    bytes: dated.bytes,
                });
            }
            if dated.is_in_order && start > queue.after {
                break;
            }
        }
        None
    }

    fn delete(&mut self, queue: &mut Queue<'_>, file: &Candidate) -> bool {
        let Err(why) = self.server.delete(queue.stream, &file.name) else {
            return true;
        };
        // Another node on the same volume may have been faster.
        if self
            .disk
            .path(queue.stream, &file.name)
            .symlink_metadata()
            .is_ok()
        {
            queue.failures += 1;
            self.failure = Some(format!("{}/{}: {why}", queue.stream, file.name));
        }
        false
    }
}

#[cfg(test)]
mod tests;
