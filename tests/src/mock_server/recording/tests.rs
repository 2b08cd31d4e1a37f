//! Tests of the mock server's recorder.

use super::super::media;
use super::*;

const SDP: &[u8] =
    b"v=0\r\no=- 0 0 IN IP4 127.0.0.1\r\ns=x\r\nt=0 0\r\nm=video 0 RTP/AVP 96\r\na=rtpmap:96 H264/90000\r\n\
    a=fmtp:96 packetization-mode=1; sprop-parameter-sets=Z0IACg==,aM4=; profile-level-id=42000A\r\n";

fn recorder(directory: &std::path::Path, segment: Duration) -> Recorder {
    let settings = Settings {
        directory: format!("{}/%path", directory.display()),
        part: Duration::from_millis(200),
        segment,
        delete_after: Duration::from_secs(60),
    };
    Recorder::new(&settings, "cam1", &media::tracks(SDP).unwrap()).unwrap()
}

/// Records frames at 25 per second, with a keyframe at the start of each second.
fn record(recorder: &mut Recorder, frames: std::ops::Range<u32>) {
    for number in frames {
        let payload = if number % 25 == 0 {
            [0x65, number as u8]
        } else {
            [0x41, number as u8]
        };
        recorder.write(
            (u32::MAX - 4_000).wrapping_add(number * 3_600),
            true,
            &payload,
        );
    }
}

fn numbers(directory: &std::path::Path, segment: &Segment) -> Vec<u8> {
    let (_, samples) = file::read(&directory.join("cam1"), segment).unwrap();
    samples
        .iter()
        .map(|sample| *sample.data.last().unwrap())
        .collect()
}

#[test]
fn parts_are_written_when_complete_or_when_the_publisher_ends() {
    let directory = tempfile::tempdir().unwrap();
    let mut recorder = recorder(directory.path(), Duration::from_secs(60));
    record(&mut recorder, 20..42);
    let [segment] = file::segments(&directory.path().join("cam1"))[..] else {
        panic!("one segment")
    };

    assert_eq!(
        numbers(directory.path(), &segment),
        (25..40).collect::<Vec<_>>(),
        "only complete parts, starting at the keyframe"
    );

    drop(recorder);
    assert_eq!(
        numbers(directory.path(), &segment),
        (25..42).collect::<Vec<_>>()
    );

    let (header, samples) = file::read(&directory.path().join("cam1"), &segment).unwrap();
    assert_eq!(
        header.parameters,
        [vec![0x67, 0x42, 0, 10], vec![0x68, 0xce]]
    );
    assert_eq!(
        samples[0].data,
        b"\0\0\0\x04\x67\x42\0\x0a\0\0\0\x02\x68\xce\0\0\0\x02\x65\x19"
    );

    // Consecutive frames must be 3,600 ticks apart, although the 32-bit RTP timestamps wrapped
    // around.
    assert!(
        samples
            .windows(2)
            .all(|pair| pair[1].pts - pair[0].pts == 3_600)
    );
}

#[test]
fn segments_start_at_keyframes_and_are_contiguous() {
    let directory = tempfile::tempdir().unwrap();
    record(
        &mut recorder(directory.path(), Duration::from_millis(1_500)),
        0..125,
    );
    record(
        &mut recorder(directory.path(), Duration::from_secs(60)),
        0..2,
    );

    let segments = file::segments(&directory.path().join("cam1"));
    let lengths: Vec<usize> = segments
        .iter()
        .map(|segment| numbers(directory.path(), segment).len())
        .collect();
    assert_eq!(lengths.iter().sum::<usize>(), 127);
    assert!(lengths[..2] == [50, 50], "{lengths:?}");

    let follows: Vec<bool> = segments
        .windows(2)
        .map(|pair| pair[1].continues(&pair[0]))
        .collect();
    assert_eq!(follows, [true, true, false]);
}

#[test]
fn truncated_file_yields_its_complete_parts() {
    let directory = tempfile::tempdir().unwrap();
    record(
        &mut recorder(directory.path(), Duration::from_secs(60)),
        0..10,
    );

    let file = std::fs::read_dir(directory.path().join("cam1"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    let whole = std::fs::read(&file).unwrap();
    std::fs::write(&file, &whole[..whole.len() - 3]).unwrap();

    let segment = file::segments(&directory.path().join("cam1"))[0];
    assert_eq!(
        numbers(directory.path(), &segment),
        (0..5).collect::<Vec<_>>()
    );
}

#[test]
fn path_that_escapes_the_directory_is_not_recorded() {
    let settings = Settings {
        directory: "/r/%path".to_owned(),
        part: Duration::ZERO,
        segment: Duration::ZERO,
        delete_after: Duration::ZERO,
    };
    assert_eq!(
        settings.directory_of("site/cam1"),
        Some(PathBuf::from("/r/site/cam1"))
    );

    for name in ["..", "a/../../b", "a//b", ""] {
        assert_eq!(settings.directory_of(name), None, "{name}");
    }
}
