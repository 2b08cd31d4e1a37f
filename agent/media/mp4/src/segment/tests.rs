//! Tests of reading recording segments.

use std::io::Cursor;

use super::*;
use crate::fixtures::{TWO_SECONDS as FILE, as_segment, cut, numbered_frames, only_audio, run};

fn segment(number: u64, dts: i64, ntp: i64) -> Vec<u8> {
    as_segment(FILE, 0xab, number, dts, ntp)
}

#[test]
fn header_identifies_the_segment() {
    let file = segment(7, 90_000_000_000, 1_795_447_353_817_000_000);
    let head = Head::parse(&file).expect("a valid header");
    assert_eq!((head.run, head.number), ("ab".repeat(16), 7));
    assert_eq!(head.start, UnixMillis(1_795_447_353_817));
    assert_eq!(
        head.length,
        end_of(&file, b"moov").expect("it has a moov") as u64
    );

    let end = head.length as usize;
    for broken in [
        &[][..],
        &file[..end - 1],
        &FILE[..end.min(FILE.len())],
        &[0; 500],
        b"<html>no such thing</html>",
    ] {
        assert_eq!(Head::parse(broken), None);
    }
}

#[test]
fn index_uses_the_run_timeline_and_stops_at_truncation() {
    let file = segment(0, 3_600_000_000_000, 1_000_000_000_000);
    let index = Index::read(&file[..]).expect("a segment");
    assert_eq!(index.frames.len(), 50);

    let ticks: Vec<i64> = index
        .frames
        .iter()
        .map(|frame| frame.ticks - 3600 * 90_000)
        .collect();
    assert!(
        ticks.iter().all(|ticks| (0..200_000).contains(ticks)),
        "{ticks:?}"
    );
    assert!(
        index
            .frames
            .iter()
            .all(|frame| (1_000_000..1_002_500).contains(&frame.wall.0))
    );

    let parts: std::collections::BTreeSet<u64> =
        index.frames.iter().map(|frame| frame.at).collect();
    assert_eq!(
        (parts.len(), index.frames[0].at),
        (2, end_of(&file, b"moov").expect("it has a moov") as u64)
    );

    let cut = Index::read(&file[..file.len() - 1000]).expect("a segment");
    assert_eq!(cut.frames, index.frames[..25]);
    assert!(Index::read(&[][..]).is_err() && Index::read(&[0; 999][..]).is_err());
}

/// Counts the bytes that are read.
struct Disk<'a>(Cursor<&'a [u8]>, usize);

impl Read for Disk<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.0.read(buffer)?;
        self.1 += read;
        Ok(read)
    }
}

impl Seek for Disk<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.0.seek(to)
    }
}

/// Builds a 400 s segment file that starts at Unix time 1,000 s, by repeating the two fragments of
/// the test recording.
fn long_segment() -> Vec<u8> {
    let mut file = segment(0, 0, 1_000_000_000_000);
    let begin = end_of(&file, b"moov").expect("it has a moov");
    let end =
        whole(&mut Cursor::new(&file), begin as u64).expect("in-memory reads succeed") as usize;
    let two_seconds = file[begin..end].to_vec();
    file.truncate(begin);

    for round in 0..200 {
        let mut parts = two_seconds.clone();
        let times = two_seconds
            .windows(4)
            .enumerate()
            .filter(|(_, kind)| kind == b"tfdt");

        // Each fragment has a video track and an audio track.
        for ((at, _), ticks) in times.zip([90_000, 8_000].into_iter().cycle()) {
            let time = &mut parts[at + 8..at + 16];
            let moved =
                u64::from_be_bytes(*time.first_chunk().expect("8 bytes")) + round * 2 * ticks;
            time.copy_from_slice(&moved.to_be_bytes());
        }
        file.extend(parts);
    }

    file
}

#[test]
fn only_part_of_a_long_file_is_indexed() {
    let file = long_segment();
    let head = &file[..end_of(&file, b"moov").expect("it has a moov")];
    let all = Index::read(&file[..]).expect("a segment").frames;
    assert_eq!(all.len(), 400 * 25);

    for (time, from, to) in [
        (1_200_000, 1_140_000, 1_260_000),
        (0, 1_000_000, 1_060_000),
        (u64::from(u32::MAX), 1_340_000, 1_399_000),
    ] {
        let mut disk = Disk(Cursor::new(&file[..]), 0);
        // The camera's clock is a day behind.
        let [time_here, written] = [time, 1_399_000].map(|time| UnixMillis(time + 86_400_000));
        let index = Index::near(&mut disk, head, time_here, written).expect("a segment");
        let near = index.frames;
        let [listed, newest] = [&near, &all].map(|frames| frames[frames.len() - 1].wall.0);
        let unlisted = written.0 - index.written.expect("a time").0;
        assert!(unlisted.abs_diff(newest - listed) < 100, "around {time}");

        let first = all
            .iter()
            .position(|frame| *frame == near[0])
            .expect("one of them");
        assert!(
            near[0].keyframe && near == all[first..first + near.len()],
            "around {time}"
        );
        assert!(
            near[0].wall.0 <= from && near[near.len() - 1].wall.0 >= to,
            "around {time}"
        );
        assert!(
            disk.1 < file.len() * 2 / 5,
            "{} of {} bytes",
            disk.1,
            file.len()
        );
    }
}

#[test]
fn partial_data_after_the_last_fragment_is_excluded() {
    let file = segment(0, 0, 0);
    let head = end_of(&file, b"moov").expect("it has a moov") as u64;
    let second = Index::read(&file[..]).expect("a segment").frames[49].at;
    let whole_of =
        |file: &[u8], from| whole(&mut Cursor::new(file), from).expect("in-memory reads succeed");

    // Unlike MediaMTX, ffmpeg writes an index after the fragments.
    let end = whole_of(&file, head);
    assert!(end > second && end <= file.len() as u64);
    assert_eq!(whole_of(&file[..second as usize + 100], head), second);
    assert_eq!(
        whole_of(&[&file[..second as usize], &[0; 4096]].concat(), head),
        second,
        "zeros"
    );
    assert_eq!(whole_of(&file[..head as usize], head), head);
    assert_eq!(whole_of(&file, second), end);

    // A reader can resume at a fragment boundary.
    let mut parser = Parser::resuming(0, second);
    parser.push(&file[..head as usize]).expect("a description");
    parser
        .push(&file[second as usize..end as usize])
        .expect("a fragment");
    assert_eq!(
        (std::iter::from_fn(|| parser.next()).count(), parser.whole()),
        (25, end)
    );
}

#[test]
fn cut_spans_segments_and_starts_at_a_keyframe() {
    let segments = run();
    let whole: Vec<u64> = segments
        .iter()
        .flat_map(|file| Index::read(&file[..]).expect("it is one").frames)
        .map(|it| it.hash)
        .collect();
    for piece in [7, 1000, 100_000] {
        // Fragments are of one second, and each begins with a keyframe.
        let file = cut(&segments, 1_001_400, 1_002_500, piece);
        let frames = Index::read(&file[..]).expect("a file").frames;
        assert_eq!(
            frames.iter().map(|frame| frame.hash).collect::<Vec<_>>(),
            whole[25..75],
            "in pieces of {piece}"
        );
        assert!(
            frames[0].keyframe && (1_001_000..1_001_200).contains(&frames[0].wall.0),
            "{:?}",
            frames[0]
        );
        assert!(
            (0..10_000).contains(&frames[0].ticks),
            "timestamps start at 0: {:?}",
            frames[0]
        );

        let before = frames[24];
        let after = frames[25];
        assert!(
            (0..15_000).contains(&(after.ticks - before.ticks)),
            "timestamps continue across segments: {before:?} {after:?}"
        );
    }

    assert_eq!(
        Index::read(&cut(&segments, 0, 9_999_999, 1000)[..])
            .expect("a file")
            .frames
            .len(),
        100
    );
    assert!(
        cut(&segments, 1_010_000, 1_011_000, 1000).is_empty(),
        "the range lies after the recording"
    );
    assert!(
        Cut::new(UnixMillis(0), UnixMillis(1))
            .push(b"<html>no such thing</html>")
            .is_err()
    );
}

fn unbroken_end(file: &[u8]) -> Option<UnixMillis> {
    let mut file = SegmentFile::open(Cursor::new(file), None).unwrap().unwrap();
    file.unbroken_end().unwrap()
}

#[test]
fn end_time_is_found_even_in_a_truncated_file() {
    let [file, _] = run();
    let head = &file[..end_of(&file, b"moov").expect("it has a moov")];
    let end_of = |file: &[u8]| unbroken_end(file).map(|end| end.0);
    assert!(
        (1_001_990..=1_002_200).contains(&end_of(&file).expect("it has frames")),
        "{:?}",
        end_of(&file)
    );
    assert!(
        (1_000_990..=1_001_200)
            .contains(&end_of(&file[..file.len() - 1000]).expect("it has frames"))
    );
    assert_eq!(end_of(head), None);
}

#[test]
fn jump_of_the_timestamps_does_not_extend_the_file() {
    let mut demuxer = crate::demux::Demuxer::default();
    let mut samples = demuxer.push(&numbered_frames(&[0, 1, 2])).unwrap();
    let last = samples.iter_mut().rfind(|it| it.track == 0).unwrap();
    last.duration = 3_600 * 90_000;
    let mut writer = crate::fragmented::FragmentWriter::default();
    let file = writer.write(demuxer.init().unwrap(), &samples).unwrap();

    let file = as_segment(&file, 1, 0, 0, 1_000_000_000_000);
    assert_eq!(unbroken_end(&file), Some(UnixMillis(1_001_080)));
}

#[test]
fn long_frame_is_shortened_only_at_the_end_of_its_track() {
    let mut demuxer = crate::demux::Demuxer::default();
    let samples = demuxer.push(&numbered_frames(&[0, 1])).unwrap();
    let of_track = |track| Vec::from_iter(samples.iter().filter(|it| it.track == track).cloned());
    let (mut video, audio) = (of_track(0), of_track(1));
    video[0].duration = 3_600 * 90_000;
    video[1].dts = video[0].end();

    for (later, seconds) in [(&audio[1], 1), (&video[1], 3_600)] {
        let mut writer = crate::fragmented::FragmentWriter::default();
        let fragments = [&video[0], &audio[0], later].map(|sample| {
            let samples = std::slice::from_ref(sample);
            writer.write(demuxer.init().unwrap(), samples).unwrap()
        });
        let file = as_segment(&fragments.concat(), 1, 0, 0, 1_000_000_000_000);
        let mut local = SegmentFile::open(Cursor::new(&file), None)
            .unwrap()
            .unwrap();
        let first = local.next_fragment().unwrap().unwrap();
        assert_eq!(first[0].duration, seconds * 90_000);

        let archived = cut(&[file], 1_000_000, 1_020_000, 100);
        let first = crate::demux::Demuxer::default().push(&archived).unwrap();
        assert_eq!(first[0].duration, seconds * 90_000, "from the archive");
    }
}

/// Renames the `nth` box of type `old` to `new`.
fn renamed(mut file: Vec<u8>, old: &[u8; 4], nth: usize, new: &[u8; 4]) -> Vec<u8> {
    let at = file
        .windows(4)
        .enumerate()
        .filter(|(_, name)| name == old)
        .nth(nth)
        .expect("it is there")
        .0;
    file[at..at + 4].copy_from_slice(new);
    file
}

#[test]
fn file_with_only_audio_is_recognized_and_played() {
    let open = |file: &[u8]| {
        let segment = Cursor::new(as_segment(file, 1, 0, 0, 1_000_000_000_000));
        SegmentFile::open(segment, None).unwrap().unwrap()
    };
    let both = numbered_frames(&Vec::from_iter(0..100));
    let mut audio = open(&only_audio(&both));
    let second = UnixMillis(1_001_000);
    assert!(open(&both).has_frame_since(second).unwrap());
    assert!(!audio.has_frame_since(second).unwrap());

    let mut excerpt = Excerpt::new(second..UnixMillis(1_003_000));
    assert_eq!(excerpt.read(&mut audio).unwrap(), None);
    let played = excerpt.finish().unwrap().expect("audio");
    let samples = crate::demux::Demuxer::default().push(&played).unwrap();
    assert_eq!(samples.len(), 50);
}

#[test]
fn other_codecs_and_audio_only_fragments_are_handled() {
    let [file, _] = run();
    let played = |file: &[u8]| cut(&[file.to_vec()], 1_000_500, 1_009_000, 1000);

    // The cases are an unsupported video codec, and a last fragment with only audio.
    for (old, nth, new) in [(b"avc1", 0, b"mp4v"), (b"traf", 2, b"free")] {
        let other = renamed(file.clone(), old, nth, new);
        let ended = unbroken_end(&other).expect("it has an end");
        assert_eq!(ended, UnixMillis(1_002_128), "the audio track ends last");
        assert!(
            played(&other) == renamed(played(&file), old, nth, new),
            "{new:?}"
        );
    }
}
