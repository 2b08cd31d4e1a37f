//! Tests of listing the segments in recording directories.

use std::fs::File;

use super::*;

/// More than a month of 30 s segments.
const FILES: u64 = 100_000;
const LENGTH: u64 = 30_000;

fn name(file: u64) -> OsString {
    format!("{:012}.mp4", file * LENGTH).into()
}

/// Returns a synthetic segment header for a file name. Each continuous recording has 1,000
/// segments, and one file in 100 is corrupt.
fn synthetic_head(name: &OsStr) -> Option<Head> {
    let start: u64 = name.to_str()?.strip_suffix(".mp4")?.parse().ok()?;
    let file = start / LENGTH;
    let run = format!("run {}", file / 1_000);
    let number = file % 1_000;
    (file % 100 != 50).then_some(Head {
        run,
        number,
        start: UnixMillis(start),
        length: 700,
    })
}

#[test]
fn only_files_near_the_time_are_opened_and_only_once() {
    let names: Vec<OsString> = (0..FILES).map(name).collect();
    let mut heads = HashMap::new();
    let mut ask = |asked| {
        let mut opened = 0;
        let mut read = |name: &OsStr| {
            opened += 1;
            synthetic_head(name)
        };
        let found = Files::new(names.clone(), &mut heads, &mut read).segments(asked);
        (
            found
                .into_iter()
                .map(|head| head.start.0 / LENGTH)
                .collect::<Vec<u64>>(),
            opened,
        )
    };

    for file in [0, 17, FILES / 2, FILES - 1] {
        let near = Selection::Near(UnixMillis(file * LENGTH + LENGTH / 2));
        // Corrupt files are not cached, so the second request opens them again.
        for max_opened in [2 * NEIGHBOR_SEGMENTS + 50, 50] {
            let (found, opened) = ask(near);
            assert!(
                found.contains(&file) && found.is_sorted() && found.len() <= 2 * NEIGHBOR_SEGMENTS,
                "{file}: {found:?}"
            );
            assert!(opened <= max_opened, "{file}: {opened} files were opened");
        }
    }

    let (all, opened) = ask(Selection::Between(UnixMillis(0), UnixMillis(u64::MAX)));
    assert_eq!(
        (all.len(), all.last()),
        (MAX_NEWEST_SEGMENTS, Some(&(FILES - 1))),
        "the newest segments should be returned"
    );
    assert!(
        opened <= MAX_NEWEST_SEGMENTS + 100,
        "{opened} files were opened"
    );

    let (some, _) = ask(Selection::Between(
        UnixMillis(5_000 * LENGTH + 1),
        UnixMillis(5_003 * LENGTH),
    ));
    assert_eq!(some, [5_000, 5_001, 5_002, 5_003]);
}

#[test]
fn new_segments_are_found_and_deleted_ones_forgotten() {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let path = directory.path();
    // Backdate the directory, so that the next change is certain to alter its modification time.
    let changed_long_ago = |days: u64| {
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(days * 86_400);
        File::open(path)
            .and_then(|directory| directory.set_modified(time))
            .expect("set the modification time");
    };
    let began = Instant::now();
    let mut known = Directory::default();

    // The closure returns the segment numbers from `number` onwards, and how many segments are
    // cached as being the last of their recording.
    let mut follow = |number: u64, after: u64| -> (Vec<u64>, usize) {
        let now = began + Duration::from_millis(after);
        let found = known.of_run(path, ("run 0", number), now, &mut synthetic_head);
        (
            found.into_iter().map(|(_, head)| head.number).collect(),
            known.last.len(),
        )
    };
    let make = |number: u64| drop(File::create(path.join(name(number))).expect("a file"));
    make(1);
    changed_long_ago(1);

    assert_eq!(
        follow(1, 0),
        (vec![1], 0),
        "a new file could still get the same modification time"
    );
    assert_eq!(follow(1, 200), (vec![1], 1));

    make(2);
    assert_eq!(follow(1, 210), (vec![1, 2], 0));
    changed_long_ago(2);
    assert_eq!(follow(1, 220), (vec![1, 2], 0));

    fs::remove_file(path.join(name(1))).expect("remove the file");
    assert_eq!(follow(1, 230), (vec![2], 0));
    changed_long_ago(3);
    assert_eq!(follow(2, 240), (vec![2], 0));
    assert_eq!(follow(2, 440), (vec![2], 1));

    // Simulate a file system that does not update directory modification times.
    make(3);
    changed_long_ago(3);
    assert_eq!(follow(2, 450), (vec![2], 1));
    assert_eq!(follow(2, 6_000), (vec![2, 3], 0));
}

#[test]
fn cache_is_bounded_and_keeps_the_latest_directory() {
    let directories = Directories::default();
    for path in ["a", "b"] {
        let files = 0..MAX_CACHED_HEADS as u64 * 2 / 3;
        let heads = files.filter_map(|file| Some((name(file), synthetic_head(&name(file))?)));
        directories.with_directory(Path::new(path), |directory| directory.heads.extend(heads));
    }
    let all = lock(&directories.0);
    assert_eq!(all.keys().collect::<Vec<_>>(), [Path::new("b")]);
}
