//! Tests of aligning the access units of two legs.

use super::*;

/// Builds access units with the given content hashes, 3,600 RTP ticks and 40 ms apart. `first` is
/// the position of the first one in the stream.
fn marks(first: i64, contents: &[u64]) -> Vec<UnitSummary> {
    (first..)
        .zip(contents)
        .map(|(number, content)| UnitSummary {
            time: number * 3_600,
            first_seq: number * 10,
            last_seq: number * 10 + 9,
            len: 500,
            hash: Some(*content),
            contiguous: true,
            received: Duration::from_millis(40 * number.unsigned_abs()),
        })
        .collect()
}

/// Shifts the RTP sequence numbers and timestamps of access units without changing their arrival
/// times.
fn renumbered(mut marks: Vec<UnitSummary>) -> Vec<UnitSummary> {
    for mark in &mut marks {
        mark.time -= 1_000_000;
        mark.first_seq -= 777;
        mark.last_seq -= 777;
    }
    marks
}

const SHIFT: Offsets = Offsets {
    time: 1_000_000,
    seq: 777,
    seq_steady: true,
};

fn find(output: &[UnitSummary], leg: &[UnitSummary]) -> Search {
    search(output, leg, Duration::from_secs(10), 3)
}

#[test]
fn one_identical_unit_proves_alignment() {
    let output = marks(100, &[1, 2, 3, 4]);
    assert_eq!(find(&output, &output[3..]), Search::Proven(Offsets::SAME));
    let mut without_content = output.clone();
    without_content.iter_mut().for_each(|mark| mark.hash = None);
    assert_eq!(
        find(&without_content, &output[3..]),
        Search::Proven(Offsets::SAME)
    );

    let mut other = output[3..].to_vec();
    other[0].hash = Some(99);
    assert_eq!(find(&output, &other), Search::Nothing);
}

#[test]
fn long_content_run_proves_alignment_of_renumbered_leg() {
    let output = marks(100, &[1, 2, 3, 4, 5, 6]);
    assert_eq!(
        find(&output, &renumbered(marks(102, &[3, 4, 5]))),
        Search::Proven(SHIFT)
    );
    assert_eq!(
        find(&output, &renumbered(marks(104, &[5, 6, 7]))),
        Search::Likely(SHIFT)
    );
    assert_eq!(
        find(&output, &renumbered(marks(105, &[6, 7, 8]))),
        Search::Ambiguous
    );
    assert_eq!(
        find(&output, &renumbered(marks(106, &[7, 8, 9]))),
        Search::Nothing
    );
}

#[test]
fn any_mismatch_refutes_a_run() {
    let output = marks(100, &[1, 2, 3, 4, 5, 6]);
    assert_eq!(
        find(&output, &renumbered(marks(101, &[2, 3, 4, 9]))),
        Search::Nothing
    );
    assert_eq!(
        find(&output, &renumbered(marks(101, &[9, 3, 4, 5]))),
        Search::Nothing
    );

    let mut uneven = renumbered(marks(101, &[2, 3, 4]));
    uneven[2].time += 1;
    assert_eq!(find(&output, &uneven), Search::Nothing);
}

#[test]
fn still_scene_is_ambiguous_until_content_changes() {
    let output = marks(100, &[1, 7, 7, 7, 7, 7]);
    assert_eq!(
        find(&output, &renumbered(marks(103, &[7, 7, 7]))),
        Search::Ambiguous
    );

    let output = marks(100, &[1, 7, 7, 7, 7, 7, 2, 3, 4]);
    assert_eq!(
        find(&output, &renumbered(marks(103, &[7, 7, 7, 2, 3, 4]))),
        Search::Proven(SHIFT)
    );

    // Relays preserve timestamps, so offset 0 is accepted even for a still scene.
    let split = |mut marks: Vec<UnitSummary>| {
        marks
            .iter_mut()
            .for_each(|mark| mark.last_seq += mark.first_seq);
        marks
    };
    let output = marks(100, &[1, 7, 7, 7, 7, 7]);
    let Search::Proven(same) = find(&output, &split(marks(103, &[7, 7, 7]))) else {
        panic!("timestamps are equal")
    };
    assert_eq!((same.time, same.seq_steady), (0, false));
}

#[test]
fn repeats_before_a_gap_do_not_outweigh_unique_content() {
    let mut output = marks(100, &[1, 7, 7, 7, 7, 2, 3, 4]);
    let mut leg = renumbered(marks(102, &[7, 7, 7, 2, 3, 4]));
    // Put a gap before the frame with hash 2 in both lists. That frame then cannot rule out any of
    // the offsets at which the repeated frames (hash 7) match.
    output[5].contiguous = false;
    leg[3].contiguous = false;
    assert_eq!(find(&output, &leg), Search::Proven(SHIFT));
}

#[test]
fn cyclic_content_does_not_align_a_leg_that_is_ahead() {
    // The leg really starts at frame 8 of the stream. The content repeats every four frames, so the
    // leg also matches at frame 4.
    let output = marks(100, &[1, 2, 3, 4, 1, 2, 3, 4]);
    assert_eq!(
        find(&output, &renumbered(marks(108, &[1, 2, 3, 4]))),
        Search::Ambiguous
    );
}

#[test]
fn gap_on_either_side_does_not_refute_alignment() {
    let mut output = marks(100, &[1, 2, 3, 4, 5, 6]);
    let mut leg = renumbered(marks(100, &[1, 2, 3, 4, 5, 6]));
    output.remove(1);
    output[1].contiguous = false;
    leg.remove(3);
    leg[3].contiguous = false;
    assert_eq!(find(&output, &leg), Search::Proven(SHIFT));
}

#[test]
fn units_beyond_max_skew_never_match() {
    let output = marks(100, &[1, 2, 3, 4]);
    let mut leg = renumbered(output.clone());
    leg.iter_mut()
        .for_each(|mark| mark.received += Duration::from_secs(11));
    assert_eq!(find(&output, &leg), Search::Nothing);
}
