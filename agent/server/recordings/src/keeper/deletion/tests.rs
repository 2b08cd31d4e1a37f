//! Deletes real files. Streams `a` and `b` have one at each of the hours 0 to 5, and it is now hour
//! 6. If there is an archive, it has only `b`.

use std::fs;
use std::time::{Duration, UNIX_EPOCH};

use mediamtx_config::{ARCHIVE_BUFFER, Retention};
use mtxfleet_mediamtx::settings::recording::Storage;
use mtxfleet_mp4::fixtures::{as_segment, numbered_frames};

use super::*;
use crate::disk::tests::{Fixture, time};
use crate::keeper::expiry::{correct_camera_times, pending};
use crate::retention::ledger::{Hold, Ledger, Origin, Setting};

const HOUR: Duration = Duration::from_secs(3_600);
const FRAMES_PER_HOUR: u32 = 90_000;
/// A stream whose directory has this file is on another disk.
const OWN_DISK: &str = "own-disk";

impl Server for Fixture {
    fn delete(&self, stream: &StreamName, name: &Name) -> Result<(), String> {
        fs::remove_file(self.disk.path(stream, name)).map_err(|error| error.to_string())
    }

    fn are_archived(&self, paths: Vec<PathBuf>) -> Vec<bool> {
        paths
            .iter()
            .map(|path| path.parent().unwrap().ends_with("b"))
            .collect()
    }

    fn is_on_main_disk(&self, stream: &StreamName) -> bool {
        !self
            .disk
            .root()
            .join(stream.as_str())
            .join(OWN_DISK)
            .exists()
    }
}

fn deletion<'a>(
    fixture: &'a Fixture,
    streams: &'a [(StreamName, UnixMillis, Entry)],
) -> Deletion<'a> {
    Deletion {
        disk: &fixture.disk,
        server: fixture,
        streams,
        conditions: Conditions {
            now: time(6 * FRAMES_PER_HOUR),
            is_confirmed: true,
            has_archive: false,
            storage: Storage {
                deletes_oldest: false,
                min_age: 2 * HOUR,
            },
        },
        failure: None,
        lost: BTreeMap::new(),
    }
}

/// Returns the hours whose files remain. `delete` also gets the size of a file.
fn remaining(entry: &Entry, delete: impl FnOnce(&mut Deletion<'_>, u64)) -> [Vec<usize>; 2] {
    let fixture = Fixture::new();
    let streams = ["a", "b"].map(|name| (StreamName::new(name).unwrap(), time(0), entry.clone()));
    let files = streams.each_ref().map(|(stream, ..)| {
        [0, 1, 2, 3, 4, 5].map(|hour| {
            let first = u32::from(hour) * FRAMES_PER_HOUR;
            fixture.write(stream, hour, 0, first..first + 25)
        })
    });

    let mut deletion = deletion(&fixture, &streams);
    delete(&mut deletion, files[0][0].metadata().unwrap().len());
    assert_eq!(deletion.failure, None);
    files.map(|files| (0..6).filter(|hour| files[*hour].exists()).collect())
}

fn entry(retention: Duration) -> Entry {
    let retention = Retention::of_delete_after(retention);
    let origin = if retention.is_long_term() {
        Origin::Fleet
    } else {
        Origin::Unset
    };
    Entry::new(Setting { retention, origin })
}

#[test]
fn file_expires_when_its_last_frame_does_and_it_is_archived() {
    let expired = |retention, has_archive| {
        remaining(&entry(retention), |deletion, _| {
            deletion.conditions.has_archive = has_archive;
            deletion.expire();
        })
    };
    assert_eq!(expired(2 * HOUR, false)[0], [4, 5]);
    assert_eq!(expired(Duration::ZERO, false)[0].len(), 6);
    assert_eq!(expired(2 * HOUR, true).map(|files| files.len()), [6, 2]);
    assert_eq!(
        expired(ARCHIVE_BUFFER, true).map(|files| files.len()),
        [6, 0]
    );
}

#[test]
fn recordings_of_a_removed_camera_keep_their_retention() {
    let hold = Hold {
        setting: entry(5 * HOUR).current,
        ended: time(2 * FRAMES_PER_HOUR + 9),
        deadline: None,
    };
    let entry = Entry {
        holds: vec![hold],
        ..entry(HOUR)
    };
    assert_eq!(
        remaining(&entry, |deletion, _| deletion.expire())[0],
        [1, 2, 5]
    );
}

#[test]
fn space_is_freed_from_archived_files_first_and_only_if_allowed() {
    let freed = |retention, deletes_oldest, files: u64| {
        let mut lost = 0;
        let left = remaining(&entry(retention), |deletion, size| {
            deletion.conditions.has_archive = true;
            deletion.conditions.storage.deletes_oldest = deletes_oldest;
            deletion.free_space(files * size);
            lost = deletion.lost.len();
        });
        assert_eq!(lost, usize::from(left[0].len() < 6));
        left.map(|files| files.len())
    };
    assert_eq!(freed(9 * HOUR, false, 99), [6, 6]);
    assert_eq!(freed(3 * HOUR, false, 99), [3, 3]);
    assert_eq!(freed(9 * HOUR, true, 3), [6, 3]);
    assert_eq!(freed(9 * HOUR, true, 5), [5, 2]);
    assert_eq!(freed(9 * HOUR, true, 99), [2, 2]);
    assert_eq!(freed(ARCHIVE_BUFFER, false, 8), [4, 0]);
}

#[test]
fn stream_on_another_disk_loses_nothing() {
    let left = remaining(&entry(9 * HOUR), |deletion, size| {
        fs::write(deletion.disk.root().join("a").join(OWN_DISK), "").unwrap();
        deletion.conditions.storage.deletes_oldest = true;
        deletion.free_space(99 * size);
    });
    assert_eq!(left.map(|files| files.len()), [6, 2]);
}

#[test]
fn foreign_and_misdated_files_disturb_nothing() {
    let recent = time(5 * FRAMES_PER_HOUR);
    let year_2100 = UnixMillis(4_102_444_800_000);
    // Each file has a name, the time in its header, its modification time, and whether it stays.
    let files = [
        ("burglary.mp4", recent, time(0), true),
        (
            "2023-11-14_22-13-20-000000 (copy).mp4",
            time(0),
            time(0),
            true,
        ),
        ("2023-11-14_22-13-20-000000.ts", time(0), time(0), true),
        ("2023-00-99_00-00-00-000000.mp4", time(0), time(0), true),
        ("2023-11-01_00-00-00-000000.mp4", recent, time(0), true),
        ("2023-11-15_00-00-00-000000.mp4", year_2100, time(0), true),
        ("2100-01-01_00-00-00-000000.mp4", year_2100, year_2100, true),
        ("2100-01-01_00-00-00-000001.mp4", year_2100, time(0), false),
        (
            "1970-01-01_00-00-01-000000.mp4",
            UnixMillis(1_000),
            time(0),
            false,
        ),
        (
            "1970-01-01_00-00-02-000000.mp4",
            UnixMillis(2_000),
            recent,
            true,
        ),
    ];

    let left = remaining(&entry(2 * HOUR), |deletion, _| {
        let disk = deletion.disk;
        let stream = &deletion.streams[0].0;
        let look = || {
            (
                disk.list(stream, UnixMillis(0)..UnixMillis(u64::MAX))
                    .unwrap()
                    .spans,
                disk.stored().unwrap()[stream].oldest,
                disk.newest(stream).unwrap(),
            )
        };
        let before = look();

        let directory = disk.root().join("a");
        for (name, start, modified, _) in files {
            let nanos = start.0 as i64 * 1_000_000;
            fs::write(
                directory.join(name),
                as_segment(&numbered_frames(&[0, 1]), 9, 0, nanos, nanos),
            )
            .unwrap();
            let file = fs::File::open(directory.join(name)).unwrap();
            file.set_modified(UNIX_EPOCH + Duration::from_millis(modified.0))
                .unwrap();
        }
        assert_eq!(look(), before);

        deletion.expire();
        for (name, .., stays) in files {
            assert_eq!(directory.join(name).exists(), stays, "{name}");
        }
    });
    assert_eq!(left[0], [4, 5]);
}

/// Both streams have the camera's time. `a` also has files from a clock that was reset to 2020.
#[test]
fn files_with_a_reset_camera_clock_expire_by_their_last_write() {
    let entry = Entry {
        has_camera_times: true,
        ..entry(2 * HOUR)
    };
    let left = remaining(&entry, |deletion, _| {
        let (disk, stream) = (deletion.disk, &deletion.streams[0].0);
        let set_modified = |path: &PathBuf, written: UnixMillis| {
            let file = fs::File::open(path).unwrap();
            file.set_modified(UNIX_EPOCH + Duration::from_millis(written.0))
                .unwrap();
        };
        for name in disk.oldest(stream, None, 6).unwrap() {
            let end = UnixMillis(name.as_utc().unwrap().0 + 1_000);
            set_modified(&disk.path(stream, &name), end);
        }

        // The second reset gave the newer file the earlier name.
        let reset = [(0, 5), (1, 1)].map(|(second, hour)| {
            let name = format!("a/2020-01-01_00-00-0{second}-000000.mp4");
            let nanos = (1_577_836_800 + second) * 1_000_000_000;
            let path = disk.root().join(name);
            let bytes = as_segment(&numbered_frames(&[0, 1]), 9, 0, nanos, nanos);
            fs::write(&path, bytes).unwrap();
            set_modified(&path, time(hour * FRAMES_PER_HOUR));
            path
        });
        let first = disk.first_written(stream, None, 1).unwrap();
        assert_eq!(first[0].as_utc(), Some(time(0)));

        deletion.expire();
        assert_eq!(reset.map(|path| path.exists()), [true, false]);
    });
    // The modification times of `b` are years after hour 6, so they do not count.
    assert_eq!(left, [[4, 5], [4, 5]]);
}

/// Writes a file at each of the hours 0 to 5 for a camera whose clock is wrong by `offset` seconds.
fn with_camera_clock(offset: i64) -> (Fixture, StreamName, [PathBuf; 6]) {
    let (fixture, stream) = (Fixture::new(), StreamName::new("a").unwrap());
    let files = [0, 1, 2, 3, 4, 5].map(|hour| {
        let start = time(hour * FRAMES_PER_HOUR).0;
        let shown = UnixMillis(start.saturating_add_signed(offset * 1_000));
        let nanos = shown.0 as i64 * 1_000_000;
        let frames = numbered_frames(&Vec::from_iter(0..25));
        let bytes = as_segment(&frames, 0, hour.into(), nanos, nanos);
        let path = fixture.write_bytes(&stream, shown, &bytes);
        let written = UNIX_EPOCH + Duration::from_millis(start + 1_000);
        fs::File::open(&path)
            .unwrap()
            .set_modified(written)
            .unwrap();
        path
    });
    (fixture, stream, files)
}

/// In seconds. The first and the last give names with an absurd date.
const CLOCK_OFFSETS: [i64; 6] = [
    -8_000 * 86_400,
    -700 * 86_400,
    0,
    40,
    200 * 86_400,
    30_000 * 86_400,
];

#[test]
fn wrong_camera_clock_does_not_change_what_is_deleted() {
    let after_a_removal = Entry {
        // The file of hour 1 was being written at the removal.
        holds: vec![Hold {
            setting: entry(720 * HOUR).current,
            ended: time(FRAMES_PER_HOUR + 10),
            deadline: None,
        }],
        ..entry(2 * HOUR)
    };

    for (entry, expected) in [
        (entry(2 * HOUR), &[4, 5][..]),
        (after_a_removal, &[0, 1, 4, 5]),
    ] {
        for offset in CLOCK_OFFSETS {
            let (fixture, stream, files) = with_camera_clock(offset);
            let oldest = fixture.disk.stored().unwrap()[&stream].oldest;
            let entry = Entry {
                has_camera_times: true,
                ..entry.clone()
            };
            deletion(&fixture, &[(stream, oldest, entry)]).expire();
            let left = Vec::from_iter((0..6).filter(|hour| files[*hour].exists()));
            assert_eq!(left, expected, "{offset} s");
        }
    }
}

#[test]
fn wrong_camera_clock_does_not_change_what_is_announced() {
    let now = time(6 * FRAMES_PER_HOUR);
    let shortened = Entry {
        holds: vec![Hold {
            setting: entry(720 * HOUR).current,
            ended: now,
            deadline: Some(now),
        }],
        has_camera_times: true,
        ..entry(2 * HOUR)
    };
    let mut ledger = Ledger::default();
    ledger.streams.insert("a".to_owned(), shortened);

    for offset in CLOCK_OFFSETS {
        let (fixture, stream, _) = with_camera_clock(offset);
        let mut streams = fixture.disk.stored().unwrap();
        correct_camera_times(&fixture.disk, &ledger, &mut streams);
        assert_eq!(streams[&stream].oldest, time(25), "{offset} s");
        let announced = pending(&fixture.disk, &ledger, &streams, None);
        assert_eq!(announced.map(|it| it.files), Some(4), "{offset} s");
    }
}
