//! Decides which files to delete. MediaMTX deletes them, because the agent has no write permission.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;

use mediamtx_config::{ARCHIVE_BUFFER, DEFAULT_RETENTION, Retention};
use mtxfleet_mediamtx::recording_rules::Rule;
use mtxfleet_mediamtx::settings::recording::Storage;
use mtxfleet_wire::{StreamName, UnixMillis};

use crate::disk::{Disk, Name, modified, open};

/// The number of a stream's oldest files that one pass considers. It exceeds a day of 30 s
/// segments.
const MAX_FILES: usize = 3_000;
/// A pass gives up on a stream after this many files could not be deleted.
const MAX_FAILURES: usize = 8;
/// MediaMTX may still be writing to a file whose last frame is younger than this.
const MIN_AGE: Duration = Duration::from_secs(3);

pub(super) trait Server {
    fn delete(&self, stream: &StreamName, name: &Name) -> Result<(), String>;
    fn are_archived(&self, paths: Vec<PathBuf>) -> Vec<bool>;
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
    pub streams: Vec<(StreamName, UnixMillis, Rule)>,
    pub now: UnixMillis,
    /// The last error.
    pub failure: Option<String>,
}

/// The files of one stream that may be deleted once they are old enough, oldest first.
struct Queue {
    stream: StreamName,
    names: VecDeque<Name>,
    min_age: Duration,
    failures: usize,
}

struct Candidate {
    name: Name,
    end: UnixMillis,
    bytes: u64,
}

impl Deletion<'_> {
    /// Deletes the files whose retention has passed.
    pub(super) fn expire(&mut self) {
        for (stream, oldest, rule) in self.streams.clone() {
            let Retention::For(retention) = rule.retention else {
                continue;
            };
            // MediaMTX restarts its cleaner's timer at each configuration change, so it may never
            // run.
            let retention = if rule.agent_expires {
                retention
            } else {
                retention.max(DEFAULT_RETENTION) * 2
            };
            let removed_at = rule.former.map(|(_, removed_at)| removed_at);

            let mut limits = vec![(removed_at, retention, false)];
            if let Some((Retention::For(former), _)) = rule.former {
                limits.push((None, retention.max(former), false));
            }
            if is_upload_buffer(rule) {
                limits.push((removed_at, DEFAULT_RETENTION, true));
            }

            for (after, min_age, only_archived) in limits {
                if self.now.since(oldest) < min_age {
                    continue;
                }
                let mut queue = self.queue(&stream, after, min_age, only_archived);
                while let Some(file) = self.next(&mut queue) {
                    self.delete(&mut queue, &file);
                }
            }
        }
    }

    /// Deletes the oldest files of all streams until `needed` bytes are free, archived files first.
    pub(super) fn free_space(&mut self, needed: u64, storage: Storage) -> Deleted {
        let mut deleted = Deleted::default();
        for is_archived in [true, false] {
            if deleted.bytes >= needed {
                break;
            }
            let mut queues = Vec::new();
            for (stream, _, rule) in self.streams.clone() {
                let mut queue = if storage.deletes_oldest {
                    self.queue(&stream, None, storage.min_age, is_archived)
                } else if is_upload_buffer(rule) {
                    self.queue(
                        &stream,
                        rule.former.map(|(_, removed_at)| removed_at),
                        MIN_AGE,
                        is_archived,
                    )
                } else {
                    continue;
                };
                queues.extend(self.next(&mut queue).map(|file| (file, queue)));
            }

            while deleted.bytes < needed
                && let Some(oldest) = (0..queues.len()).min_by_key(|at| queues[*at].0.end)
            {
                let (file, mut queue) = queues.swap_remove(oldest);
                if self.delete(&mut queue, &file) {
                    let path = self.disk.path(&queue.stream, &file.name);
                    tracing::warn!(?path, is_archived, "deleted a recording to free disk space");
                    deleted.files += 1;
                    deleted.bytes += file.bytes;
                    deleted.until = deleted.until.max(file.end);
                }
                queues.extend(self.next(&mut queue).map(|file| (file, queue)));
            }
        }
        deleted
    }

    fn queue(
        &mut self,
        stream: &StreamName,
        after: Option<UnixMillis>,
        min_age: Duration,
        only_archived: bool,
    ) -> Queue {
        let mut names = self
            .disk
            .oldest(stream, after, MAX_FILES)
            .unwrap_or_else(|error| {
                self.failure = Some(error.to_string());
                Vec::new()
            });
        if only_archived {
            let paths = names
                .iter()
                .map(|name| self.disk.path(stream, name))
                .collect();
            let mut are_archived = self.server.are_archived(paths).into_iter();
            names.retain(|_| are_archived.next() == Some(true));
        }
        Queue {
            stream: stream.clone(),
            names: names.into(),
            min_age: min_age.max(MIN_AGE),
            failures: 0,
        }
    }

    /// Returns the queue's oldest file, if it is old enough.
    fn next(&self, queue: &mut Queue) -> Option<Candidate> {
        while queue.failures < MAX_FAILURES {
            let name = queue.names.pop_front()?;
            let path = self.disk.path(&queue.stream, &name);
            let Ok(metadata) = path.symlink_metadata() else {
                continue;
            };

            // Copying a file resets its modification time, so that counts only if the content has
            // no time.
            let file = open(&path, &name).ok().flatten();
            let recorded =
                file.and_then(|mut file| Some(file.tail().ok()?.end.unwrap_or(file.head.start)));
            let end = recorded.unwrap_or_else(|| modified(&metadata));
            if self.now.since(end) >= queue.min_age {
                return Some(Candidate {
                    name,
                    end,
                    bytes: metadata.len(),
                });
            }
            if recorded.is_some() {
                break;
            }
        }
        None
    }

    fn delete(&mut self, queue: &mut Queue, file: &Candidate) -> bool {
        let Err(why) = self.server.delete(&queue.stream, &file.name) else {
            return true;
        };
        // MediaMTX's own cleaner may have been faster.
        if self
            .disk
            .path(&queue.stream, &file.name)
            .symlink_metadata()
            .is_ok()
        {
            queue.failures += 1;
            self.failure = Some(format!("{}/{}: {why}", queue.stream, file.name));
        }
        false
    }
}

/// Whether the files are on the disk only to be uploaded, because the operator has set no
/// retention.
fn is_upload_buffer(rule: Rule) -> bool {
    rule.retention == Retention::For(ARCHIVE_BUFFER)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::tests::{Fixture, time};

    const HOUR: Duration = Duration::from_secs(3_600);
    const FRAMES_PER_HOUR: u32 = 90_000;

    /// Streams `a` and `b` have a file at each of the hours 0 to 5, and it is now hour 6. Only `b`
    /// is archived.
    fn remaining(rule: Rule, delete: impl FnOnce(&mut Deletion<'_>, u64)) -> [Vec<u64>; 2] {
        let fixture = Fixture::new();
        let streams = ["a", "b"].map(|name| StreamName::new(name).unwrap());
        let mut size = 0;
        for stream in &streams {
            for hour in 0..6 {
                let first = hour * FRAMES_PER_HOUR;
                size = fixture
                    .write(stream, hour as u8, 0, first..first + 25)
                    .metadata()
                    .unwrap()
                    .len();
            }
        }

        let mut deletion = Deletion {
            disk: &fixture.disk,
            server: &fixture,
            streams: streams
                .iter()
                .map(|stream| (stream.clone(), time(0), rule))
                .collect(),
            now: time(6 * FRAMES_PER_HOUR),
            failure: None,
        };
        delete(&mut deletion, size);
        assert_eq!(deletion.failure, None);
        streams.map(|stream| {
            fixture
                .disk
                .oldest(&stream, None, 9)
                .unwrap()
                .iter()
                .map(|name| name.as_utc().unwrap().since(time(0)).as_secs() / 3_600)
                .collect()
        })
    }

    impl Server for Fixture {
        fn delete(&self, stream: &StreamName, name: &Name) -> Result<(), String> {
            std::fs::remove_file(self.disk.path(stream, name)).map_err(|error| error.to_string())
        }
        fn are_archived(&self, paths: Vec<PathBuf>) -> Vec<bool> {
            paths
                .iter()
                .map(|path| path.parent().unwrap().ends_with("b"))
                .collect()
        }
    }

    fn rule(retention: Duration) -> Rule {
        Rule {
            records: true,
            retention: Retention::of_delete_after(retention),
            agent_expires: true,
            former: None,
        }
    }

    #[test]
    fn file_expires_when_its_last_frame_does() {
        let expired = |rule| remaining(rule, |deletion, _| deletion.expire());
        assert_eq!(expired(rule(2 * HOUR))[0], [4, 5]);
        assert_eq!(expired(rule(Duration::ZERO))[0].len(), 6);
        assert_eq!(
            expired(Rule {
                agent_expires: false,
                ..rule(2 * HOUR)
            })[0],
            [2, 3, 4, 5]
        );
        assert_eq!(
            expired(rule(ARCHIVE_BUFFER)).map(|files| files.len()),
            [6, 0]
        );
    }

    #[test]
    fn recordings_of_a_removed_camera_keep_their_retention() {
        let former = Some((Retention::For(5 * HOUR), time(2 * FRAMES_PER_HOUR + 9)));
        assert_eq!(
            remaining(
                Rule {
                    former,
                    ..rule(HOUR)
                },
                |deletion, _| deletion.expire()
            )[0],
            [1, 2, 5]
        );
    }

    #[test]
    fn space_is_freed_from_archived_files_first_and_only_if_allowed() {
        let freed = |retention, deletes_oldest, files: u64| {
            remaining(rule(retention), |deletion, size| {
                deletion.free_space(
                    files * size,
                    Storage {
                        deletes_oldest,
                        min_age: 2 * HOUR,
                    },
                );
            })
            .map(|files| files.len())
        };
        assert_eq!(freed(9 * HOUR, false, 99), [6, 6]);
        assert_eq!(freed(9 * HOUR, true, 3), [6, 3]);
        assert_eq!(freed(9 * HOUR, true, 5), [5, 2]);
        assert_eq!(freed(9 * HOUR, true, 99), [2, 2]);
        assert_eq!(freed(ARCHIVE_BUFFER, false, 8), [4, 0]);
    }
}
