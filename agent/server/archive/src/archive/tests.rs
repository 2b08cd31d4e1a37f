//! Tests the archive against an in-memory storage that returns short listing pages.

use axum::body::Bytes;
use futures::TryStreamExt as _;
use mtxfleet_drain::Archived;
use mtxfleet_mp4::fixtures::{TWO_SECONDS, as_segment};
use mtxfleet_mp4::segment::Index;
use mtxfleet_node::event::Event;
use mtxfleet_test_support::storage::Store;
use tokio::sync::mpsc;

use super::on_disk::Disk;
use super::*;

const SOON: Duration = Duration::from_millis(200);

/// Returns an archive whose storage listens on `address`.
pub(super) fn archive_at(address: std::net::SocketAddr) -> Archive {
    mtxfleet_sys::tls::install_crypto();
    let url = format!("http://{address}/recordings/berlin")
        .parse()
        .expect("a URL");
    let keys = Keys::Fixed {
        id: "AKIDEXAMPLE".to_owned(),
        secret: "secret".to_owned(),
    };
    let storage = Storage::new(&url, "eu-central-1".to_owned(), keys, Clock::wall);
    Archive {
        disk: Default::default(),
        storage: storage.expect("on this machine"),
        max_segments: MAX_SEGMENTS,
    }
}

/// Returns a two-second segment of a recording that began 1,000 s after the Unix epoch.
fn segment(number: u64) -> Vec<u8> {
    let since = number as i64 * 2_000_000_000;
    as_segment(TWO_SECONDS, 7, number, since, since + 1_000_000_000_000)
}

async fn until(events: &mut mpsc::Receiver<Event>, condition: impl Fn(&Archived) -> bool) {
    let wait = async {
        loop {
            match events.recv().await.expect("the uploader is running") {
                Event::Archived(archived) if condition(&archived) => return,
                _ => {}
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait)
        .await
        .expect("in time");
}

#[tokio::test]
async fn recordings_are_uploaded_once_and_play_after_local_deletion() {
    let store = Store::default();
    let dir = tempfile::tempdir().expect("a directory");
    let archive = archive_at(store.start().await);
    let stream_dir = dir.path().join("site/cam1");
    std::fs::create_dir_all(&stream_dir).expect("a directory");

    for number in 0..5 {
        std::fs::write(stream_dir.join(format!("{number}.mp4")), segment(number)).expect("a file");
    }
    std::fs::write(stream_dir.join("empty.mp4"), []).expect("a file");
    let hour = Duration::from_secs(3_600);
    std::fs::File::open(stream_dir.join("0.mp4"))
        .and_then(|file| file.set_modified(file.metadata()?.modified()? - hour))
        .expect("a file");
    store.bucket().refuses = true;

    let mut events = archive.upload_by(dir.path().to_owned(), SOON);
    let denied = "s3:ListBucket: the object store returned 403 Forbidden AccessDenied";
    until(&mut events, |archived| {
        archived.left == 5
            && archived.why.as_deref() == Some(denied)
            && archived.longest_wait >= hour
    })
    .await;
    store.bucket().refuses = false;
    until(&mut events, |archived| {
        archived.left == 0 && archived.why.is_none() && archived.longest_wait.is_zero()
    })
    .await;
    assert_eq!(store.bucket().puts, 5);

    drop(events);
    // Simulate a restart of the agent.
    let mut events = archive.upload_by(dir.path().to_owned(), SOON);
    until(&mut events, |archived| archived.left == 0).await;
    assert_eq!(store.bucket().puts, 5, "all of them are there");

    std::fs::remove_dir_all(&stream_dir).expect("gone");

    let stream = StreamName::new("site/cam1").expect("valid");
    let from = Some(UnixMillis(0));
    let to = UnixMillis(u64::MAX);
    let (spans, continues_at) = archive.spans(&stream, from, to).await.expect("listed");
    assert_eq!(continues_at, None);
    assert_eq!(
        (spans.len(), spans[0].start, spans[0].node.as_str()),
        (1, UnixMillis(1_000_000), "archive"),
        "{spans:?}"
    );
    assert!((9.9..10.2).contains(&spans[0].seconds), "{spans:?}");

    let play = async |start: u64, seconds: u64, overlap: u64| {
        let playing = archive
            .play(
                &stream,
                UnixMillis(start),
                Duration::from_secs(seconds),
                Duration::from_secs(overlap),
            )
            .await;
        let pieces: Vec<Bytes> = playing
            .expect("listed")?
            .try_collect()
            .await
            .expect("whole");

        Some(Index::read(&pieces.concat()[..]).expect("a file").frames)
    };

    let frames = play(1_003_500, 3, 0).await.expect("it is there");
    assert!(
        (1_003_000..1_003_200).contains(&frames[0].wall.0) && frames[0].keyframe,
        "{:?}",
        frames[0]
    );
    assert_eq!(frames.len(), 100, "of the fragments from 1,003 to 1,007 s");
    assert_eq!(
        play(1_009_500, 5, 0).await.map(|frames| frames.len()),
        Some(25)
    );
    assert_eq!(play(1_020_000, 5, 0).await, None);
    assert_eq!(
        play(1_009_500, 5, 2).await.map(|frames| frames.len()),
        Some(75),
        "with two seconds of overlap"
    );
    assert_eq!(
        play(990_000, 60, 0).await.map(|frames| frames.len()),
        Some(250)
    );

    let other = StreamName::new("site").expect("valid");
    assert_eq!(
        archive.spans(&other, from, to).await,
        Ok((Vec::new(), None)),
        "a parent directory is not a stream"
    );
}

#[tokio::test]
async fn files_of_an_older_mediamtx_are_uploaded_and_play() {
    let store = Store::default();
    let dir = tempfile::tempdir().unwrap();
    let archive = archive_at(store.start().await);
    std::fs::create_dir(dir.path().join("cam1")).unwrap();
    let write = |second: u64| {
        let name = format!("cam1/1970-01-01_00-16-{second}-000000.mp4");
        std::fs::write(dir.path().join(name), TWO_SECONDS).unwrap();
    };

    // The second pass is a restarted agent. Its new file has the same size as the uploaded ones.
    for (seconds, puts) in [(&[40, 42][..], 2), (&[50], 3)] {
        seconds.iter().copied().for_each(write);
        let mut events = archive.upload_by(dir.path().to_owned(), SOON);
        until(&mut events, |archived| archived.left == 0).await;
        assert_eq!(store.bucket().puts, puts);
    }

    let stream = StreamName::new("cam1").unwrap();
    let listed = archive.spans(&stream, Some(UnixMillis(0)), UnixMillis(u64::MAX));
    let (spans, _) = listed.await.unwrap();
    let spans: Vec<_> = spans
        .iter()
        .map(|it| (it.start.0, it.seconds as u64))
        .collect();
    assert_eq!(spans, [(1_000_000, 4), (1_010_000, 2)]);

    let length = Duration::from_secs(5);
    let playing = archive.play(&stream, UnixMillis(1_001_500), length, Duration::ZERO);
    let pieces: Vec<Bytes> = playing.await.unwrap().unwrap().try_collect().await.unwrap();
    let frames = Index::read(&pieces.concat()[..]).unwrap().frames;
    assert_eq!(frames.len(), 75);
    assert!((1_001_000..1_001_200).contains(&frames[0].wall.0));
    assert!((1_003_800..1_004_200).contains(&frames[74].wall.0));
}

#[tokio::test]
async fn file_with_a_damaged_first_fragment_is_kept_but_not_listed() {
    let store = Store::default();
    let dir = tempfile::tempdir().unwrap();
    let archive = archive_at(store.start().await);
    let mut file = segment(0);
    let at = file.windows(4).position(|kind| kind == b"moof").unwrap();
    file[at - 4..at + 100].fill(0);
    std::fs::create_dir(dir.path().join("cam1")).unwrap();
    std::fs::write(dir.path().join("cam1/0.mp4"), file).unwrap();

    let mut events = archive.upload_by(dir.path().to_owned(), SOON);
    until(&mut events, |archived| archived.left == 0).await;
    assert_eq!(store.bucket().puts, 1);

    let stream = StreamName::new("cam1").unwrap();
    let listed = archive.spans(&stream, Some(UnixMillis(0)), UnixMillis(u64::MAX));
    assert_eq!(listed.await, Ok((Vec::new(), None)));
}

#[tokio::test]
async fn restarted_agent_does_not_read_uploaded_files() {
    let store = Store::default();
    let folder = tempfile::tempdir().expect("a directory");
    let archive = archive_at(store.start().await);
    let stream_dir = folder.path().join("cam1");
    std::fs::create_dir(&stream_dir).expect("a directory");

    // Give the files old, consecutive modification times.
    let write = |number: u64, bytes: Vec<u8>| {
        let path = stream_dir.join(format!("{number}.mp4"));
        let time = MONTH + Duration::from_secs(number);
        std::fs::write(&path, bytes).expect("a file");
        let dated = std::fs::File::open(path)
            .and_then(|file| file.set_modified(std::time::UNIX_EPOCH + time));
        dated.expect("its time is set");
    };
    (0..5).for_each(|number| write(number, segment(number)));

    for _ in 0..2 {
        let mut events = archive.upload_by(folder.path().to_owned(), Duration::from_secs(5));
        until(&mut events, |archived| archived.left == 0).await;
        assert_eq!(store.bucket().puts, 5);
        // Replace the files with different segments of the same size. If the uploader read these
        // files, it would upload them and the count of `puts` would rise.
        (1..5).for_each(|number| write(number, segment(number + 10)));
    }
}

#[tokio::test]
async fn camera_move_splits_spans_and_each_plays_its_own_run() {
    let store = Store::default();
    let archive = archive_at(store.start().await);
    let stream = StreamName::new("cam1").expect("valid");

    // The two recordings overlap for a second, and the second one has a keyframe where the first
    // ends.
    for (number, begin, end) in [(0, 1_000_000, 1_003_200), (1, 1_002_000, 1_004_100)] {
        let begin = UnixMillis(begin);
        let end = UnixMillis(end);
        let of_run = Segment {
            begin,
            end,
            run: format!("run{number}"),
            number,
            size: 0,
        };
        store.insert(&of_run.key(&stream), segment(number));
    }

    let (spans, _) = archive
        .spans(&stream, Some(UnixMillis(0)), UnixMillis(u64::MAX))
        .await
        .expect("listed");
    let times: Vec<_> = spans
        .iter()
        .map(|span| (span.start.0, (span.seconds * 1e3).round() as u64))
        .collect();
    assert_eq!(times, [(1_000_000, 3_200), (1_003_200, 900)]);

    let playing = archive
        .play(
            &stream,
            spans[1].start,
            Duration::from_secs(5),
            Duration::ZERO,
        )
        .await;
    let playing = playing.expect("listed").expect("it is there");
    let pieces: Vec<Bytes> = playing.try_collect().await.expect("whole");
    let frames = Index::read(&pieces.concat()[..]).expect("a file").frames;
    assert_eq!(
        (frames.len(), frames[0].wall),
        (50, UnixMillis(1_002_000)),
        "the overlapping frames are included"
    );
}

#[tokio::test]
async fn long_listing_returns_the_newest_or_a_continuation_time() {
    let store = Store::default();
    let mut archive = archive_at(store.start().await);
    let stream = StreamName::new("cam1").expect("valid");
    let minute = 60_000;
    let now = Clock::wall().0;
    for number in 0..12 {
        let begin = now - (12 - number) * minute;
        let (begin, end) = (UnixMillis(begin), UnixMillis(begin + minute));
        let segment = Segment {
            begin,
            end,
            run: "r".to_owned(),
            number,
            size: 0,
        };
        store
            .bucket()
            .objects
            .insert(format!("berlin/{}", segment.key(&stream)), Bytes::new());
    }

    // Returns the start, end and continuation time in minutes before now.
    let listed = async |archive: &Archive, from| {
        let (spans, continues_at) = archive
            .spans(&stream, from, UnixMillis(u64::MAX))
            .await
            .expect("listed");
        let [span] = &spans[..] else {
            panic!("without a hole: {spans:?}")
        };

        let ago = |time: u64| (now - time) / minute;
        let end = span.start.0 + (span.seconds * 1e3).round() as u64;
        (
            ago(span.start.0),
            ago(end),
            continues_at.map(|next| ago(next.0)),
        )
    };

    assert_eq!(listed(&archive, None).await, (12, 0, None));
    archive.max_segments = 5;
    assert_eq!(listed(&archive, None).await, (6, 0, None), "the newest");
    assert_eq!(
        listed(&archive, Some(UnixMillis(0))).await,
        (12, 6, Some(6))
    );
}

#[tokio::test]
async fn unreadable_file_blocks_nothing_and_streams_upload_concurrently() {
    let store = Store::default();
    let folder = tempfile::tempdir().expect("a directory");
    let archive = archive_at(store.start().await);
    for stream in ["cam1", "cam2", "cam3"] {
        let stream_dir = folder.path().join(stream);
        std::fs::create_dir_all(&stream_dir).expect("a directory");
        // A symlink to a directory looks like a recording but cannot be read.
        std::os::unix::fs::symlink(folder.path(), stream_dir.join("0.mp4")).expect("a link");
        std::fs::write(stream_dir.join("1.mp4"), segment(1)).expect("a file");
    }

    store.bucket().waits_for = 3;
    // Wait until all files count as finished before the first scan. The mock storage responds only
    // once three uploads are in progress, so it would otherwise wait forever.
    tokio::time::sleep(SOON * 2).await;

    let mut events = archive.upload_by(folder.path().to_owned(), SOON);
    let is_reported = |archived: &Archived| {
        archived
            .why
            .as_ref()
            .is_some_and(|why| why.contains("/0.mp4: "))
    };
    until(&mut events, |archived| {
        archived.left == 3 && is_reported(archived)
    })
    .await;
    let bucket = store.bucket();

    assert_eq!((bucket.puts, bucket.objects.len()), (3, 3));
}

#[tokio::test]
async fn failing_segments_do_not_block_others() {
    let store = Store::default();
    let folder = tempfile::tempdir().expect("a directory");
    let archive = archive_at(store.start().await);
    for stream in 0..12 {
        let stream_dir = folder.path().join(format!("cam{stream:02}"));
        std::fs::create_dir_all(&stream_dir).expect("a directory");
        for number in 0..3 {
            std::fs::write(stream_dir.join(format!("{number}.mp4")), segment(number))
                .expect("a file");
        }
    }

    let first_of = |stream: usize| format!("cam{stream:02}/{:013}-", 1_000_000);
    store.bucket().refused = (0..10).map(first_of).collect();
    store.bucket().endless = vec![first_of(10)];
    let mut events = archive.upload_by(folder.path().to_owned(), SOON);
    until(&mut events, |archived| archived.left == 11).await;
}

#[tokio::test]
async fn slow_upload_across_rounds_is_not_repeated() {
    let store = Store::default();
    let folder = tempfile::tempdir().expect("a directory");
    let archive = archive_at(store.start().await);
    for stream in 0..10 {
        let stream_dir = folder.path().join(format!("cam{stream}"));
        std::fs::create_dir(&stream_dir).expect("a directory");
        std::fs::write(stream_dir.join("0.mp4"), segment(0)).expect("a file");
    }

    store.bucket().waits_for = u32::MAX;
    let mut events = archive.upload_by(folder.path().to_owned(), SOON / 4);
    for _ in 0..6 {
        until(&mut events, |archived| archived.left == 10).await;
    }

    store.bucket().waits_for = 0;
    for _ in 0..6 {
        until(&mut events, |archived| archived.left == 0).await;
    }
    assert_eq!(store.bucket().puts, 10);
}

#[tokio::test]
async fn unreadable_directory_is_not_treated_as_empty() {
    let store = Store::default();
    let parent = tempfile::tempdir().expect("a directory");
    let archive = archive_at(store.start().await);
    let folder = parent.path().join("recordings");
    let aside = parent.path().join("aside");
    let mut events = archive.upload_by(folder.clone(), SOON);
    until(&mut events, |archived| {
        archived.left == 0 && archived.why.is_none()
    })
    .await;
    std::fs::create_dir_all(folder.join("cam1")).expect("a directory");
    std::fs::write(folder.join("cam1/0.mp4"), segment(0)).expect("a file");
    until(&mut events, |_| store.bucket().puts == 1).await;

    // Use a symlink loop, because permissions would not stop root.
    std::fs::rename(&folder, &aside).expect("moved");
    std::os::unix::fs::symlink(&folder, &folder).expect("a link");
    std::fs::write(aside.join("cam1/1.mp4"), segment(1)).expect("a file");

    // Skip two events that may predate the change.
    for _ in 0..2 {
        until(&mut events, |_| true).await;
    }

    let Some(Event::Archived(Archived { left, why, .. })) = events.recv().await else {
        panic!("the uploader is running")
    };
    assert!(
        left > 0 && why.as_ref().is_some_and(|why| why.contains("/recordings")),
        "{left} left: {why:?}"
    );

    std::fs::remove_file(&folder).expect("removed");
    std::fs::rename(&aside, &folder).expect("moved");
    until(&mut events, |archived| {
        archived.left == 0 && archived.why.is_none()
    })
    .await;
    assert_eq!(store.bucket().puts, 2);
}

#[tokio::test]
async fn day_long_segment_is_found_by_a_time_inside_it() {
    let store = Store::default();
    let archive = archive_at(store.start().await);
    let stream = StreamName::new("cam1").expect("valid");
    let day = 86_400_000;
    for number in 0..2 {
        let begin = UnixMillis((10 + number) * day);
        let end = UnixMillis((11 + number) * day);
        store.insert(
            &Segment {
                begin,
                end,
                run: "r".to_owned(),
                number,
                size: 0,
            }
            .key(&stream),
            Vec::new(),
        );
    }

    let noon = UnixMillis(10 * day + day / 2);
    let found = archive
        .segments(&stream, noon, UnixMillis(noon.0 + 1_000))
        .await
        .expect("listed")
        .found;
    assert_eq!(
        found
            .iter()
            .map(|segment| segment.number)
            .collect::<Vec<_>>(),
        [0]
    );
}

#[tokio::test]
async fn directory_is_relisted_on_change_on_expiry_and_during_a_drain() {
    let folder = tempfile::tempdir().expect("a directory");
    let stream_dir = folder.path().join("cam1");
    std::fs::create_dir(&stream_dir).expect("a directory");
    let write = |name: &str, size: usize| {
        std::fs::write(stream_dir.join(name), vec![0; size]).expect("a file")
    };

    // Simulate a file system that does not update directory times.
    let date = || {
        let time = std::time::UNIX_EPOCH + MONTH;
        std::fs::File::open(&stream_dir)
            .and_then(|folder| folder.set_modified(time))
            .expect("its time is set");
    };
    let disk = Disk::new(folder.path().to_owned(), |_| true);
    let began = Clock::wall();
    let sizes = async |after: u64, is_draining: bool| {
        let known = disk.scan(UnixMillis(began.0 + after), is_draining).await;
        known
            .files(|_| true)
            .iter()
            .map(|file| file.size)
            .collect::<Vec<_>>()
    };

    write("1.mp4", 1);
    date();
    assert_eq!(sizes(0, false).await, [1]);

    write("1.mp4", 2);
    write("2.mp4", 5);
    date();
    assert_eq!(
        sizes(1_000, false).await,
        [2],
        "only the growth of the open file is seen"
    );
    assert_eq!(sizes(2_000, true).await, [2, 5]);

    write("3.mp4", 7);
    date();
    assert_eq!(sizes(3_000, false).await, [2, 5]);
    assert_eq!(sizes(62_000, false).await, [2, 5, 7]);
    std::fs::remove_file(stream_dir.join("1.mp4")).expect("it was there");
    assert_eq!(sizes(62_100, false).await, [5, 7]);
}
