//! Tests of the fragmented MP4 parser.

use mp4_atom::{Encode as _, Tfhd, Trun, TrunSamples};
use proptest::prelude::*;

use super::*;
use crate::fixtures::TWO_SECONDS as FILE;

/// Parses `file` in chunks of `piece` bytes. Returns the samples and the final result.
fn parsed(file: &[u8], piece: usize) -> (Vec<Sample>, Result<(), Fmp4Error>) {
    let mut parser = Parser::default();
    let mut samples = Vec::new();
    for piece in file.chunks(piece.max(1)) {
        let pushed = parser.push(piece);
        samples.extend(&mut parser);
        if pushed.is_err() {
            return (samples, pushed);
        }
    }
    (samples, Ok(()))
}

#[test]
fn all_samples_are_read_for_any_chunk_size() {
    let (whole, end) = parsed(FILE, FILE.len());
    end.expect("a good file");
    assert_eq!(whole.len(), 50);
    assert!(
        whole
            .iter()
            .enumerate()
            .all(|(at, sample)| sample.keyframe == (at % 25 == 0))
    );

    let steps: Vec<i64> = whole
        .windows(2)
        .map(|pair| pair[1].dts - pair[0].dts)
        .collect();

    // ffmpeg extends the last frame of a fragment by the B-frame delay.
    assert!(
        steps.iter().filter(|step| **step == 3600).count() >= 48
            && steps.iter().all(|step| *step > 0),
        "{steps:?}"
    );
    assert!(
        whole.windows(2).any(|pair| pair[1].pts < pair[0].pts),
        "there are B-frames"
    );
    assert!(whole.iter().all(|sample| !sample.nals.is_empty()));

    for piece in [1, 7, 100, 1000] {
        assert_eq!(parsed(FILE, piece).0, whole, "in pieces of {piece}");
    }
}

#[test]
fn truncated_file_yields_complete_fragments() {
    let whole = parsed(FILE, FILE.len()).0;
    for end in (0..FILE.len()).step_by(97) {
        let (samples, ended) = parsed(&FILE[..end], 512);
        ended.expect("truncation is not an error");
        assert_eq!(samples, whole[..samples.len()]);
    }
    assert_eq!(parsed(&FILE[..FILE.len() * 3 / 4], 512).0.len(), 25);
}

#[test]
fn invalid_box_sizes_are_rejected() {
    let huge = [&[0x7f, 0xff, 0xff, 0xff][..], b"moov", &[0; 64]].concat();
    assert!(matches!(parsed(&huge, 64).1, Err(Fmp4Error::TooLarge(_))));
    let endless = [&[0, 0, 0, 0][..], b"mdat", &[0; 64]].concat();
    assert!(parsed(&endless, 64).1.is_err());
    assert!(
        parsed(b"<html><body>no such thing</body></html>", 64)
            .1
            .is_err()
    );

    let data_first = [&[0, 0, 0, 12][..], b"mdat", &[0; 4]].concat();
    assert!(matches!(
        parsed(&data_first, 64).1,
        Err(Fmp4Error::NoTracks)
    ));
}

#[test]
fn sample_count_is_limited_by_fragment_size() {
    let mut parser = Parser::default();
    parser.push(FILE).expect("a good file");
    let tfhd = Tfhd {
        track_id: parser.video().expect("the file has a video track").id,
        ..Tfhd::default()
    };
    let run = Trun {
        data_offset: None,
        samples: TrunSamples::Inherited {
            count: 1_000,
            first_flags: None,
        },
    };

    let traf = vec![Traf {
        tfhd,
        trun: vec![run],
        ..Traf::default()
    }];
    let mut fragment = Vec::new();
    Moof {
        traf,
        ..Moof::default()
    }
    .encode(&mut fragment)
    .expect("encoded");
    fragment.extend(*b"\0\0\0\x08mdat");

    assert!(matches!(parser.push(&fragment), Err(Fmp4Error::Outside)));
}

proptest! {
    #[test]
    fn corrupt_input_yields_bounded_output(
        at in 0..FILE.len(), with in prop::collection::vec(any::<u8>(), 1..8)
    ) {
        let mut file = FILE.to_vec();
        for (offset, byte) in with.into_iter().enumerate() {
            if let Some(place) = file.get_mut(at + offset) {
                *place = byte;
            }
        }
        let (samples, _) = parsed(&file, 4096);
        let bytes: usize = samples.iter().flat_map(|sample| &sample.nals).map(Bytes::len).sum();
        prop_assert!(samples.len() <= FILE.len() && bytes <= FILE.len() * 4);
    }
}
