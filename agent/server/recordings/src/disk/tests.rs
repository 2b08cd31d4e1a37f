//! Compares listings and clips with generated histories. Frame `n` is recorded at [`time`]`(n)`,
//! and every 25th is a keyframe.

use std::collections::BTreeSet;
use std::fs;

use futures::TryStreamExt as _;
use mtxfleet_mp4::fixtures::{as_segment, numbered_frames, numbers};
use mtxfleet_mp4::join::Joiner;
use mtxfleet_sys::agent_credentials::AgentCredentials;
use mtxfleet_wire::NodeId;
use proptest::prelude::*;

use super::*;
use crate::query::PlaybackRange;
use crate::{Error, Fleet, Playback, PlaybackSettings, Recordings};

pub(crate) struct Fixture {
    pub disk: Arc<Disk>,
    _root: tempfile::TempDir,
}

pub(crate) fn time(frame: u32) -> UnixMillis {
    UnixMillis(1_700_000_000_000 + u64::from(frame) * 40)
}

fn gate() -> StreamName {
    StreamName::new("site/gate").unwrap()
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        Self {
            disk: Arc::new(Disk::new(root.path().to_owned(), true)),
            _root: root,
        }
    }

    pub(crate) fn write(
        &self,
        stream: &StreamName,
        run: u8,
        number: u64,
        frames: Range<u32>,
    ) -> PathBuf {
        let start = time(frames.start);
        let nanos = start.0 as i64 * 1_000_000;
        self.write_bytes(
            stream,
            start,
            &as_segment(
                &numbered_frames(&Vec::from_iter(frames)),
                run,
                number,
                nanos,
                nanos,
            ),
        )
    }

    pub(crate) fn write_bytes(
        &self,
        stream: &StreamName,
        start: UnixMillis,
        bytes: &[u8],
    ) -> PathBuf {
        let name = start
            .to_rfc3339()
            .replace('T', "_")
            .replace([':', '.'], "-")
            .replace('Z', "000.mp4");
        let path = self.disk.root.join(stream.as_str()).join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, bytes).unwrap();
        path
    }

    /// Returns the listed frames and the number of damaged files.
    fn listed(&self) -> (Vec<Range<u32>>, usize) {
        let Listing { spans, damaged } = self
            .disk
            .list(&gate(), UnixMillis(0)..UnixMillis(u64::MAX))
            .unwrap();
        let frame = |at: UnixMillis| (at.since(time(0)).as_millis() / 40) as u32;
        (
            spans
                .iter()
                .map(|span| frame(span.start)..frame(span.end))
                .collect(),
            damaged.len(),
        )
    }

    /// Returns the video frames of a clip, after checking that video and audio have their recorded
    /// times.
    #[tokio::main(flavor = "current_thread")]
    async fn clip(&self, frames: Range<u32>) -> Vec<u32> {
        mtxfleet_sys::tls::install_crypto();
        let recordings = Arc::new(Recordings::new(PlaybackSettings {
            server: None,
            disk: Some(Arc::clone(&self.disk)),
            keeper: Default::default(),
            holders: Default::default(),
            archive: None,
            credentials: mtxfleet_mediamtx::Credentials {
                user: String::new(),
                password: String::new(),
            },
            agent_login: AgentCredentials {
                token: String::new(),
                legacy_token: Default::default(),
                certificates: Vec::new(),
            },
            fetched: Arc::default(),
        }));
        let fleet = Fleet::new(&NodeId::new("me").unwrap(), &[]);
        let chunks: Vec<_> = match recordings
            .clip(
                &fleet,
                &gate(),
                &PlaybackRange::between(time(frames.start)..time(frames.end)),
            )
            .await
        {
            Ok(Playback::Media(media, _)) => media.try_collect().await.unwrap(),
            Err(Error::NotFound(_)) => return Vec::new(),
            other => panic!("{:?}", other.err()),
        };

        let samples = Joiner::default().push(&chunks.concat()).unwrap();
        let offsets: BTreeSet<i64> = samples
            .iter()
            .map(|sample| {
                i64::from(u32::from_be_bytes(*sample.data.last_chunk().unwrap()))
                    - sample.dts / [3_600, 320][sample.track]
            })
            .collect();
        assert!(
            offsets.len() <= 1,
            "the tracks are out of sync: {offsets:?}"
        );
        numbers(&samples)
    }
}

/// What happens to a file of 50 frames, whose fragments have five frames each.
#[derive(Debug, Clone, Copy)]
enum Fate {
    Intact,
    Deleted,
    Emptied,
    CutInFragment(usize),
    ZeroedFromFragment(usize),
    FragmentZeroed(usize),
}

impl Fate {
    fn any() -> impl Strategy<Value = Self> {
        prop_oneof![
            5 => Just(Self::Intact),
            1 => Just(Self::Deleted),
            1 => Just(Self::Emptied),
            1 => (0..10_usize).prop_map(Self::CutInFragment),
            1 => (0..10_usize).prop_map(Self::ZeroedFromFragment),
            1 => (0..9_usize).prop_map(Self::FragmentZeroed),
        ]
    }

    /// Damages the file, and returns the fragments that it loses.
    fn apply(self, path: &Path) -> Range<usize> {
        let mut bytes = fs::read(path).unwrap();
        let starts: Vec<usize> = (0..bytes.len() - 8)
            .filter(|at| bytes[at + 4..].starts_with(b"moof"))
            .collect();
        let lost = match self {
            Self::Intact => 0..0,
            Self::Deleted => {
                fs::remove_file(path).unwrap();
                return 0..10;
            }
            Self::Emptied => {
                bytes.clear();
                0..10
            }
            Self::CutInFragment(at) => {
                bytes.truncate(starts[at] + 40);
                at..10
            }
            Self::ZeroedFromFragment(at) => {
                bytes[starts[at]..].fill(0);
                at..10
            }
            Self::FragmentZeroed(at) => {
                bytes[starts[at]..starts[at + 1]].fill(0);
                at..at + 1
            }
        };
        fs::write(path, bytes).unwrap();
        File::open(path)
            .unwrap()
            .set_modified(std::time::UNIX_EPOCH)
            .unwrap();
        lost
    }
}

proptest! {
    #[test]
    fn listings_and_clips_have_exactly_the_frames_that_survive(
        runs in prop::collection::vec((0..20_u32, prop::collection::vec(Fate::any(), 1..5)), 1..5),
        (start, length) in (0..900_u32, 1..900_u32),
    ) {
        check_history(&runs, start..start + length);
    }
}

#[test]
fn clip_of_any_length_excludes_the_frame_at_its_end() {
    check_history(&[(12, vec![Fate::Intact])], 77..341);

    for frames in 1..10_000 {
        let range = time(0)..time(frames);
        assert_eq!(PlaybackRange::between(range.clone()).times(), Some(range));
    }
}

/// Each run has the seconds without recording before it, and the fates of its files.
fn check_history(runs: &[(u32, Vec<Fate>)], wanted: Range<u32>) {
    let fixture = Fixture::new();
    let mut stored = BTreeSet::new();
    let mut damaged = 0;
    let mut next = 0;
    for (run, (pause, fates)) in (0..).zip(runs) {
        next += pause * 25;
        for (number, fate) in (0..).zip(fates) {
            let lost = fate.apply(&fixture.write(&gate(), run, number, next..next + 50));
            stored.extend(
                (0..50)
                    .filter(|frame| !lost.contains(&(*frame as usize / 5)))
                    .map(|frame| next + frame),
            );
            damaged += usize::from(!matches!(fate, Fate::Intact | Fate::Deleted));
            next += 50;
        }
        // Later files must be noticed although the directory is already known.
        fixture.listed();
    }
    let decodable: Vec<u32> = stored
        .iter()
        .copied()
        .filter(|frame| (frame / 25 * 25..*frame).all(|needed| stored.contains(&needed)))
        .collect();

    assert_eq!(fixture.clip(0..next), decodable);
    let (spans, reported) = fixture.listed();
    assert_eq!(spans.into_iter().flatten().collect::<Vec<u32>>(), decodable);
    assert_eq!(reported, damaged);
    assert_eq!(
        fixture.clip(0..next),
        decodable,
        "now that the damage is known"
    );

    let first = if decodable.contains(&wanted.start) {
        wanted.start / 25 * 25
    } else {
        wanted.start
    };
    let expected: Vec<u32> = decodable
        .into_iter()
        .filter(|frame| (first..wanted.end).contains(frame))
        .collect();
    assert_eq!(fixture.clip(wanted), expected);
}

#[test]
fn long_history_is_listed_and_played_from_few_files() {
    let fixture = Fixture::new();
    let second = numbered_frames(&Vec::from_iter(0..25));
    for file in (0..5_000).filter(|file| *file != 777) {
        let nanos = time(file * 25).0 as i64 * 1_000_000;
        let bytes = as_segment(
            &second,
            (file / 3_000) as u8,
            (file % 3_000).into(),
            nanos,
            nanos,
        );
        fixture.write_bytes(
            &gate(),
            time(file * 25),
            if file == 2_999 { &[] } else { &bytes },
        );
    }

    assert_eq!(
        fixture.listed(),
        (
            vec![0..777 * 25, 778 * 25..2_999 * 25, 3_000 * 25..5_000 * 25],
            1
        )
    );
    assert_eq!(fixture.clip(50_000..50_025).len(), 25);
    let opened = fixture
        .disk
        .with(&gate(), |directory| Ok(directory.heads.len()))
        .unwrap();
    assert!(opened < 200, "{opened} files were opened");
    assert_eq!(fixture.disk.stored().unwrap()[&gate()].oldest, time(0));
    assert_eq!(
        fixture
            .disk
            .segments(&gate(), Selection::Between(UnixMillis(0)..time(u32::MAX)))
            .unwrap()
            .len(),
        2_880
    );
}

#[test]
fn time_is_found_inside_a_long_file() {
    let fixture = Fixture::new();
    fixture.write(&gate(), 1, 0, 0..5_000);
    assert_eq!(fixture.clip(3_010..3_040), Vec::from_iter(3_000..3_040));
}

#[test]
fn files_of_an_old_mediamtx_are_placed_by_their_names() {
    let fixture = Fixture::new();
    for first in [0, 50, 500] {
        fixture.write_bytes(
            &gate(),
            time(first),
            &numbered_frames(&Vec::from_iter(first..first + 50)),
        );
    }
    assert_eq!(fixture.listed(), (vec![0..100, 500..550], 0));
    assert_eq!(
        fixture.clip(25..525),
        Vec::from_iter((25..100).chain(500..525))
    );
}

#[test]
fn clock_step_between_two_files_is_not_a_gap() {
    let fixture = Fixture::new();
    fixture.write(&gate(), 1, 0, 0..50);
    let nanos = |frame| time(frame).0 as i64 * 1_000_000;
    fixture.write_bytes(
        &gate(),
        time(125),
        &as_segment(
            &numbered_frames(&Vec::from_iter(50..100)),
            1,
            1,
            nanos(50),
            nanos(125),
        ),
    );
    assert_eq!(fixture.listed().0.len(), 1);
    assert_eq!(fixture.clip(0..175), Vec::from_iter(0..100));
}

/// A node that takes over a camera dates its first file from the arrival of the resent frames. The
/// next file has the true time, which is earlier.
#[test]
fn clock_that_steps_back_leaves_no_hole_in_a_clip() {
    let nanos = |frame| time(frame).0 as i64 * 1_000_000;
    for (step, last) in [(20, 105), (20, 150), (40, 105), (40, 200), (90, 300)] {
        let fixture = Fixture::new();
        fixture.write(&gate(), 1, 0, 0..100);
        let frames = numbered_frames(&Vec::from_iter(100..last));
        let second = as_segment(&frames, 1, 1, nanos(100), nanos(100 - step));
        fixture.write_bytes(&gate(), time(100 - step), &second);

        assert_eq!(fixture.listed().0.len(), 1, "{step}");
        assert_eq!(fixture.clip(0..300), Vec::from_iter(0..last), "{step}");
        assert_eq!(fixture.clip(0..90), Vec::from_iter(0..90), "{step}");
    }
}

#[test]
fn period_has_no_frames_if_all_of_its_files_have_only_audio() {
    let fixture = Fixture::new();
    fixture.write(&gate(), 1, 0, 0..100);
    for number in 1..4 {
        let start = time(number * 100);
        let nanos = start.0 as i64 * 1_000_000;
        let audio = mtxfleet_mp4::fixtures::only_audio(&numbered_frames(&Vec::from_iter(0..100)));
        let file = as_segment(&audio, 1, number.into(), nanos, nanos);
        fixture.write_bytes(&gate(), start, &file);
    }
    let has_frames = |from| {
        fixture
            .disk
            .has_frames(&gate(), &(time(from)..time(400)), || true)
    };
    assert!(has_frames(50).unwrap());
    assert!(!has_frames(150).unwrap());
}

#[test]
fn files_without_a_video_track_suffice_only_if_the_camera_sends_no_video() {
    let fixture = Fixture::new();
    let path = fixture.write(&gate(), 1, 0, 0..100);
    let mut file = fs::read(&path).unwrap();
    let handler = file.windows(4).position(|name| name == b"vide").unwrap();
    file[handler..][..4].copy_from_slice(b"soun");
    fs::write(&path, file).unwrap();

    for sends_video in [false, true] {
        let has_frames = fixture
            .disk
            .has_frames(&gate(), &(time(0)..time(100)), || sends_video);
        assert_eq!(has_frames.unwrap(), !sends_video);
    }
}

#[test]
fn directory_that_cannot_be_read_is_an_error() {
    let fixture = Fixture::new();
    fs::write(fixture.disk.root.join("site"), "").unwrap();
    assert!(fixture.disk.list(&gate(), time(0)..time(9)).is_err());
}

#[test]
fn overlapping_runs_on_a_shared_volume_play_every_frame_once() {
    let fixture = Fixture::new();
    for (run, number, frames) in [
        (1, 0, 0..100),
        (2, 0, 75..200),
        (1, 1, 100..150),
        (2, 1, 200..300),
    ] {
        fixture.write(&gate(), run, number, frames);
    }
    for start in [0, 75, 125] {
        assert_eq!(fixture.clip(start..300), Vec::from_iter(start..300));
    }
    assert_eq!(fixture.listed(), (vec![0..150, 75..300], 0));
}

#[test]
fn stream_on_another_file_system_is_not_on_the_main_disk() {
    let root = tempfile::tempdir().unwrap();
    std::fs::create_dir(root.path().join("gate")).unwrap();
    std::os::unix::fs::symlink("/proc", root.path().join("vault")).unwrap();
    let disk = Disk::new(root.path().to_owned(), true);
    let is_on_main = |name| disk.is_on_main_disk(&StreamName::new(name).unwrap());
    assert_eq!(["gate", "vault"].map(is_on_main), [true, false]);
}
