//! Tests cameras with unusual behaviour through distribution node crashes and worker restarts. It
//! measures recorded frames that were lost, duplicate frames, and the time from the first recorded
//! frame until the stream is live again.
//!
//! All cameras run concurrently with one worker each. The baseline is a plain reader that
//! reconnects immediately. Meanwhile, daylight saving time changes every minute, in one run for
//! Berlin and a parallel run for New York.
//!
//! `MTXFLEET_BENCH_ODD_CRASHES` sets the number of crashes and of restarts per time zone (default
//! 50). Requires the real MediaMTX for recording.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use mtxfleet_tests::cluster::camera::{Camera, CameraKind};
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::worker::Worker;
use mtxfleet_tests::cluster::worker_process::WorkerProcess;
use mtxfleet_tests::cluster::{TestCluster, media_server};
use mtxfleet_tests::compare::Arrival;
use mtxfleet_tests::quirky_camera::{Quirk, QuirkyCamera, encoded, numbered, recorded};
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_tests::zone;
use mtxfleet_wire::{NodeId, Role};

use crate::crashes::{bring_back, kill};
use crate::measurement::{Measurement, number};

const CRASHES: usize = 50;
const WITHIN: Duration = Duration::from_secs(90);

const QUIRKS: [(&str, Quirk); 7] = [
    ("a clock 16 % slow", Quirk::Clock(3_024)),
    ("a clock 25 % fast", Quirk::Clock(4_500)),
    ("bursts of 5 s", Quirk::Bursts(Duration::from_secs(5))),
    ("every 50th timestamp 3 h off", Quirk::TimestampJumps),
    ("a still scene", Quirk::StillScene),
    ("packets of 4 kB", Quirk::LongPackets),
    (DAMAGED, Quirk::None),
];
const DAMAGED: &str = "an empty and a cut-off recording before each crash";
const B_FRAMES: &str = "B-frames";

/// The number of frames that every worker receives between two crashes. It exceeds the number of
/// frames that any test camera sends in one burst.
const AT_REST: usize = 130;

/// A frame that arrives this much later than usual does not count as live. Once [`AT_REST`]
/// consecutive frames have arrived on time, further delays are attributed to load on the test
/// machine.
const LATE: Duration = Duration::from_millis(500);
const LIVE_WITHIN: Duration = Duration::from_secs(5);

/// How long MediaMTX's recorder pauses after a bad timestamp. A worker learns that those frames
/// were not recorded only when the next recording starts.
const RECORDER_PAUSES: Duration = Duration::from_secs(2);

/// Frames sent within this time before reading ends may still be in flight.
const IN_FLIGHT: Duration = Duration::from_secs(3);

/// The difference between the RTP timestamps of two consecutive frames, for a camera whose clock is
/// correct.
const STEP: i64 = 3_600;

/// Runs each time zone in its own process, because the zone applies to a process and all its
/// children.
pub fn run(arguments: &[String]) -> Result<()> {
    if let [zone] = arguments {
        return in_zone(zone);
    }
    let folder = tempfile::tempdir()?;
    let mut zones = Vec::new();
    let mut failed = Vec::new();
    for (city, offset) in [("Berlin", 1), ("New York", -5)] {
        let file = folder.path().join(city);
        zone::write(&file, offset, &zone::often(Duration::from_secs(60)))?;
        let mut again = std::process::Command::new(std::env::current_exe()?);
        again
            .args(["odd_cameras", city])
            .env("TZ", &file)
            .env(media_server::ZONE, &file);
        zones.push((city, again.spawn()?));
    }

    for (city, mut process) in zones {
        if !process.wait()?.success() {
            failed.push(city);
        }
    }

    ensure!(
        failed.is_empty(),
        "goals were missed in {}",
        failed.join(" and in ")
    );
    Ok(())
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn in_zone(zone: &str) -> Result<()> {
    let count = number("MTXFLEET_BENCH_ODD_CRASHES", CRASHES)?;
    let server = match tokio::task::spawn_blocking(server_binary::find_real).await?? {
        Ok(server) => server,
        Err(reasons) => {
            eprintln!("NOT MEASURED without MediaMTX: {}", reasons.join("; "));
            return Ok(());
        }
    };
    let (lab, cameras) = Cameras::start(server.clone()).await?;
    let mut missed = crashes(lab, &cameras, count, zone).await?;
    let (lab, cameras) = Cameras::start(server).await?;
    missed.extend(restarts(lab, &cameras, count, zone).await?);

    // Fail only at the end, so that all results are printed.
    ensure!(missed.is_empty(), "{}", missed.join("\n"));
    Ok(())
}

/// One camera under test.
struct Subject {
    what: &'static str,
    stream: String,
    /// The ingestion node that the camera publishes to. `recordings` is its recording directory
    /// there.
    node: NodeId,
    recordings: PathBuf,
    truth: Truth,
}

enum Truth {
    Odd(QuirkyCamera),
    /// An ordinary RTSP reader at the ingestion node, whose frames stand for what the camera sent.
    Read(ReconnectingReader),
}

/// The hashes of the recorded frames of each stream.
type Recorded = HashMap<String, HashSet<u64>>;

struct Cameras(Vec<Subject>);

impl Cameras {
    async fn start(server: ServerBinary) -> Result<(TestCluster, Self)> {
        let mut lab = TestCluster::builder()
            .ingestion(2)
            .distribution(2)
            .server(server)
            .start()
            .await?;
        let nodes: Vec<_> = lab
            .of_role(Role::Ingestion)
            .map(|node| (node.id.clone(), node.server.at.rtsp))
            .collect();
        let [(first, at), (of_damaged, at_damaged)] = &nodes[..] else {
            bail!("there are {} nodes", nodes.len())
        };

        lab.cameras.push(Camera::start(
            "cam1",
            CameraKind::H264WithBFrames,
            &at.to_string(),
            &lab.logs(),
        )?);
        lab.wait_cameras_flow().await?;

        let truth = Truth::Read(lab.record_camera("cam1").await?);
        let mut cameras = vec![(B_FRAMES, "cam1".to_owned(), first, truth)];
        for (number, (what, quirk)) in QUIRKS.into_iter().enumerate() {
            // The camera whose recordings get damaged has its own ingestion node, because that
            // node's MediaMTX is killed repeatedly.
            let (node, at) = if what == DAMAGED {
                (of_damaged, at_damaged)
            } else {
                (first, at)
            };
            let stream = format!("odd{number}");
            let camera = QuirkyCamera::start(*at, &stream, quirk)
                .await
                .context(what)?;
            lab.wait_owned(&stream, node, TIMEOUT).await.context(what)?;
            cameras.push((what, stream, node, Truth::Odd(camera)));
        }

        let subject = |(what, stream, node, truth): (_, String, &NodeId, _)| {
            let recordings = lab
                .directory()
                .join(node.as_str())
                .join("recordings")
                .join(&stream);
            Subject {
                what,
                stream,
                node: node.clone(),
                recordings,
                truth,
            }
        };

        let subjects = cameras.into_iter().map(subject).collect();
        Ok((lab, Self(subjects)))
    }

    /// Simulates a power cut and a full disk by truncating one recording inside a fragment and
    /// creating an empty one.
    async fn damage(&self, lab: &mut TestCluster) -> Result<()> {
        let subject = self
            .0
            .iter()
            .find(|subject| subject.what == DAMAGED)
            .context("it is there")?;
        let server = &mut lab.node_mut(&subject.node)?.server;
        server.process.kill();

        let files = std::fs::read_dir(&subject.recordings)?.collect::<Result<Vec<_>, _>>()?;
        let changed = |file: &std::fs::DirEntry| {
            file.metadata()
                .and_then(|metadata| metadata.modified())
                .ok()
        };
        let newest = files
            .iter()
            .max_by_key(|file| changed(file))
            .context("no recording")?
            .path();
        let fragment = std::fs::read(&newest)?
            .windows(4)
            .rposition(|kind| kind == b"moof");

        if let Some(fragment) = fragment {
            File::options()
                .write(true)
                .open(&newest)?
                .set_len(fragment as u64 + 8)?;
        }

        // Reuse the newest file's timestamp for the name, because MediaMTX deletes files that look
        // old when it starts.
        let (second, _) = newest
            .to_str()
            .and_then(|name| name.rsplit_once('-'))
            .context("not a MediaMTX recording name")?;
        File::create(format!("{second}-999999.mp4"))?;
        server.process.restart()?;
        server.wait_ready().await
    }

    /// Adds the frames from recording files that have changed after `since`.
    fn scan_recordings(&self, found: &mut Recorded, since: SystemTime) -> Result<()> {
        for subject in &self.0 {
            let read = if let Truth::Odd(_) = subject.truth {
                numbered
            } else {
                encoded
            };
            let found = found.entry(subject.stream.clone()).or_default();
            recorded(&subject.recordings, since, read, found).context(subject.what)?;
        }
        Ok(())
    }

    /// Waits until `is_there` holds for every worker. A worker that times out is marked as failed
    /// and skipped from then on.
    async fn wait(&self, what: &str, failed: &mut [bool], mut is_there: impl FnMut(usize) -> bool) {
        let mut late = Vec::new();
        let waited = wait_for(what, WITHIN, async || {
            late = (0..self.0.len())
                .filter(|place| !failed[*place] && !is_there(*place))
                .collect();
            if late.is_empty() {
                Ok(())
            } else {
                Err(format!("{} wait", late.len()))
            }
        });
        if waited.await.is_err() {
            for place in late {
                eprintln!(
                    "timed out after {WITHIN:?} waiting for {what}: {}",
                    self.0[place].what
                );
                failed[place] = true;
            }
        }
    }
}

/// The differences between what a reader received and what was sent.
#[derive(Debug, Default, Clone, Copy)]
struct Found {
    lost: usize,
    /// The lost frames that a recording contains.
    lost_though_recorded: usize,
    twice: usize,
    out_of_order: usize,
    foreign: usize,
}

impl Found {
    /// Compares sent and received frames by their content, which must be unique. `marked` says for
    /// each received frame whether the worker library flagged it as a possible duplicate.
    fn by_content(
        sent: &[Arrival],
        recorded: &HashSet<u64>,
        got: &[Arrival],
        marked: impl IntoIterator<Item = bool>,
        ended: Instant,
    ) -> Self {
        let places: HashMap<u64, usize> = sent
            .iter()
            .enumerate()
            .map(|(place, frame)| (frame.hash, place))
            .collect();
        let mut found = Self::default();
        let mut came = HashSet::new();
        let mut furthest = None;
        for (frame, marked) in got.iter().zip(marked) {
            let Some(place) = places.get(&frame.hash).copied() else {
                found.foreign += 1;
                continue;
            };
            if !came.insert(place) {
                found.twice += usize::from(!marked);
            } else if furthest.is_some_and(|furthest| place < furthest) {
                found.out_of_order += 1;
            }
            furthest = furthest.max(Some(place));
        }

        let owed = sent
            .iter()
            .take_while(|frame| frame.at + IN_FLIGHT <= ended)
            .count();
        let first = came.iter().min().copied().unwrap_or_default();
        let end = owed.max(furthest.map_or(0, |last| last + 1));
        for place in (first..end).filter(|place| !came.contains(place)) {
            found.lost += 1;
            found.lost_though_recorded += usize::from(recorded.contains(&sent[place].hash));
        }
        found
    }

    /// Finds lost and duplicate frames by timestamp, for cameras that send identical frames. All
    /// frames are assumed to be recorded.
    ///
    /// Each item is a frame's timestamp and whether the worker library flagged it as a possible
    /// duplicate.
    fn by_time(frames: impl IntoIterator<Item = (i64, bool)>) -> Self {
        let mut found = Self::default();
        let mut last = None::<i64>;
        for (time, may_be_again) in frames {
            let steps = last.map_or(1, |last| {
                ((time - last) as f64 / STEP as f64).round() as i64
            });
            if steps > 0 {
                found.lost += steps as usize - 1;
                last = Some(time);
            } else if !may_be_again {
                found.twice += 1;
            }
        }

        found.lost_though_recorded = found.lost;
        found
    }

    const fn wrong(self) -> usize {
        self.twice + self.out_of_order + self.foreign
    }
}

/// Parses a worker's log line `F HASH KIND TIME`. Returns the frame's timestamp and whether the
/// frame was flagged as a possible duplicate.
fn timed(line: &str) -> Option<(i64, bool)> {
    let mut words = line.strip_prefix("F ")?.split(' ').skip(1);
    let kind = words.next()?;
    Some((
        words.next()?.parse().ok()?,
        ["early", "replayed"].contains(&kind),
    ))
}

/// Returns how long frames kept arriving late after `when`, before their delay returned to normal.
fn late_for(sent: &[Arrival], got: &[Arrival], when: Instant, until: Instant) -> Duration {
    let places: HashMap<u64, Instant> = sent.iter().map(|frame| (frame.hash, frame.at)).collect();
    let delay = |frame: &Arrival| {
        Some(
            frame
                .at
                .saturating_duration_since(*places.get(&frame.hash)?),
        )
    };
    let mut delays: Vec<Duration> = got.iter().filter_map(delay).collect();
    delays.sort_unstable();

    let usual = delays.get(delays.len() / 2).copied().unwrap_or_default();
    let mut began = None;
    let mut late = Duration::ZERO;
    let mut in_time = 0;
    for frame in got
        .iter()
        .filter(|frame| frame.at >= when && frame.at < until)
    {
        if delay(frame).is_some_and(|delay| delay > usual + LATE) {
            late = frame.at - *began.get_or_insert(frame.at);
            in_time = 0;
        } else if in_time == AT_REST {
            break;
        } else {
            in_time += 1;
        }
    }

    late
}

async fn crashes(
    mut lab: TestCluster,
    cameras: &Cameras,
    count: usize,
    zone: &str,
) -> Result<Vec<String>> {
    let mut workers: Vec<Worker> = Vec::new();
    let mut controls = Vec::new();
    for subject in &cameras.0 {
        let config =
            lab.default_timeout_worker_config(&format!("w-{}", subject.stream), &subject.stream);
        workers.push(Worker::open(config).await.context(subject.what)?);
        controls.push(lab.plain_reader(&subject.stream));
    }

    let mut failed = vec![false; workers.len()];
    let mut at_rest = async || {
        let wanted: Vec<usize> = workers
            .iter()
            .map(|worker| worker.frames() + AT_REST)
            .collect();
        let is_live = |place: usize| {
            workers[place].frames() >= wanted[place] && workers[place].status().replay.is_none()
        };
        cameras
            .wait(
                "all workers to be live, and to have frames",
                &mut failed,
                is_live,
            )
            .await;
    };

    at_rest().await;
    let mut recorded = Recorded::new();
    let mut last_scan = UNIX_EPOCH;
    let mut crash_times = Vec::new();

    // The loop runs one more crash than `count`. That first crash moves all workers to one node.
    for number in 0..=count {
        let (busiest, legs): (NodeId, usize) = lab.legs().await?.swap_remove(0);
        eprintln!("{zone}: crash {number} of {count}, {busiest}: {legs} legs");
        let killed = Instant::now();
        kill(&mut lab, &busiest)?;
        at_rest().await;
        crash_times.push((killed, Instant::now()));

        // Damage the recording while the distribution node is down. If that node were up, the
        // balancer could send the affected worker there alone, and the next crash would miss that
        // worker.
        cameras.damage(&mut lab).await?;
        at_rest().await;
        bring_back(&mut lab, &busiest).await?;

        let now = SystemTime::now();
        cameras.scan_recordings(&mut recorded, last_scan)?;
        last_scan = now - Duration::from_secs(5);
    }

    let ended = Instant::now();
    let mut got = Vec::new();
    for worker in workers {
        got.push(worker.stop().await);
    }

    let mut plain = Vec::new();
    for control in controls {
        plain.push(control.stop().await);
    }

    tokio::time::sleep(IN_FLIGHT).await;
    cameras.scan_recordings(&mut recorded, last_scan)?;

    let mut missed = Vec::new();
    for (((subject, got), plain), failed) in cameras.0.iter().zip(got).zip(plain).zip(failed) {
        let sent = subject.sent();
        let recorded = &recorded[&subject.stream];
        let is_still = subject.is_still();
        let found = if is_still {
            Found::by_time(got.times.into_iter().zip(got.marked))
        } else {
            Found::by_content(&sent, recorded, &got.arrivals, got.marked, ended)
        };
        let what = format!(
            "{}, {count} crashes of a distribution node, clock changes of {zone}",
            subject.what
        );
        let mut lost = found.lost_measurement(&what);

        if !is_still {
            let peer = Found::by_content(
                &sent,
                recorded,
                &plain.arrivals,
                std::iter::repeat(false),
                ended,
            );
            lost = lost.with_baseline(
                "plain reader that reconnects at once, same crashes",
                peer.lost as f64,
            );
        }

        lost.print();
        Measurement::new(
            format!("frames twice without a mark, out of order or damaged: {what}"),
            found.wrong() as f64,
            "frames",
            "0",
        )
        .print();

        let late = crash_times
            .iter()
            .map(|(killed, over)| late_for(&sent, &got.arrivals, *killed, *over))
            .max();

        // Delays are measured by matching frames by content, which is impossible for a camera that
        // sends identical frames.
        let late = late.filter(|_| !is_still).unwrap_or_default();
        let is_late = if is_still {
            failed
        } else {
            subject.is_late(late, failed, &what)
        };
        if found.lost_though_recorded + found.wrong() > 0 || is_late {
            missed.push(format!(
                "{what}: {found:?}, live after {late:?}; reported: {:?}",
                got.discontinuities
            ));
        }
    }

    Ok(missed)
}

async fn restarts(
    mut lab: TestCluster,
    cameras: &Cameras,
    count: usize,
    zone: &str,
) -> Result<Vec<String>> {
    let start = |subject: &Subject| {
        WorkerProcess::start_with_default_timeout(
            &lab,
            &format!("p-{}", subject.stream),
            &subject.stream,
        )
    };
    let mut workers = cameras.0.iter().map(start).collect::<Result<Vec<_>>>()?;
    let mut failed = vec![false; workers.len()];
    let at_rest = async |workers: &[WorkerProcess], failed: &mut [bool]| {
        let frames = |place: usize| workers[place].frames().unwrap_or_default();
        let wanted: Vec<usize> = (0..workers.len())
            .map(|place| frames(place) + AT_REST)
            .collect();
        cameras
            .wait("frames at all workers", failed, |place| {
                frames(place) >= wanted[place]
            })
            .await;
    };

    at_rest(&workers, &mut failed).await;
    let mut recorded = Recorded::new();
    let mut last_scan = UNIX_EPOCH;
    let mut longest = vec![Duration::ZERO; workers.len()];
    for number in 1..=count {
        workers.iter_mut().for_each(|worker| worker.process.kill());
        cameras.damage(&mut lab).await?;
        // A hash is random enough here and makes runs repeatable.
        let away = Duration::from_millis(mtxfleet_wire::fnv1a(&number.to_le_bytes()) % 3_000);
        eprintln!("{zone}: restart {number} of {count}, after {away:?}");
        tokio::time::sleep(away).await;
        workers
            .iter_mut()
            .try_for_each(|worker| worker.process.restart())?;

        let mut began = vec![None::<Instant>; workers.len()];
        let mut live = vec![None; workers.len()];
        let is_live = |place: usize| {
            let life = workers[place].run(number + 1).unwrap_or_default();
            if began[place].is_none() && life.frames > 0 {
                began[place] = Some(Instant::now());
            }
            if live[place].is_none() && life.is_live {
                live[place] = began[place].map(|began| began.elapsed());
            }
            live[place].is_some()
        };

        cameras
            .wait("all workers to be live", &mut failed, is_live)
            .await;
        for (longest, live) in longest.iter_mut().zip(live) {
            *longest = live.unwrap_or(WITHIN).max(*longest);
        }

        at_rest(&workers, &mut failed).await;
        let now = SystemTime::now();
        cameras.scan_recordings(&mut recorded, last_scan)?;
        last_scan = now - Duration::from_secs(5);
    }

    workers.iter_mut().for_each(|worker| worker.process.kill());
    let ended = Instant::now();
    tokio::time::sleep(IN_FLIGHT).await;
    cameras.scan_recordings(&mut recorded, last_scan)?;

    let mut missed = Vec::new();
    for (((subject, worker), longest), failed) in
        cameras.0.iter().zip(&workers).zip(longest).zip(failed)
    {
        let lives = worker.runs()?;
        let found = if subject.is_still() {
            Found::by_time(worker.log()?.lines().filter_map(timed))
        } else {
            // Frames flagged as repeats have already been filtered out.
            let unmarked = std::iter::repeat(false);
            Found::by_content(
                &subject.sent(),
                &recorded[&subject.stream],
                &lives.frames,
                unmarked,
                ended,
            )
        };

        let what = format!(
            "{}, {count} restarts of its worker, clock changes of {zone}",
            subject.what
        );
        found.lost_measurement(&what).print();

        let name = format!("frames twice without a mark, out of order or damaged: {what}");
        Measurement::new(name, found.wrong() as f64, "frames", "0").print();
        let is_late = subject.is_late(longest, failed, &what);
        if found.lost_though_recorded + found.wrong() > 0 || is_late || !lives.errors.is_empty() {
            missed.push(format!(
                "{what}: {found:?}, live after {longest:?}; reported: {:?} {:?}",
                lives.gaps, lives.errors
            ));
        }
    }

    Ok(missed)
}

impl Found {
    fn lost_measurement(&self, what: &str) -> Measurement {
        let name = format!(
            "frames lost that a recording has ({} that none has): {what}",
            self.lost - self.lost_though_recorded
        );
        Measurement::new(name, self.lost_though_recorded as f64, "frames", "0")
    }
}

impl Subject {
    fn sent(&self) -> Vec<Arrival> {
        match &self.truth {
            Truth::Odd(camera) => camera.sent.frames(),
            Truth::Read(reader) => reader.so_far(),
        }
    }

    /// Prints how long a worker took from its first frame out of a recording until it received live
    /// frames, and returns whether that missed the goal.
    ///
    /// `failed` means that the worker never caught up with the live stream.
    fn is_late(&self, took: Duration, failed: bool, what: &str) -> bool {
        let took = if failed { WITHIN } else { took };
        let most = match self.quirk() {
            Some(Quirk::Bursts(pause)) => LIVE_WITHIN + pause,
            Some(Quirk::TimestampJumps) => LIVE_WITHIN + RECORDER_PAUSES,
            _ => LIVE_WITHIN,
        };
        let goal = format!("at most {}", most.as_secs());
        Measurement::new(
            format!("longest from the first recorded frame until live: {what}"),
            took.as_secs_f64(),
            "s",
            goal,
        )
        .print();

        took > most
    }

    fn is_still(&self) -> bool {
        self.quirk() == Some(Quirk::StillScene)
    }

    fn quirk(&self) -> Option<Quirk> {
        QUIRKS
            .iter()
            .find(|(what, _)| *what == self.what)
            .map(|(_, quirk)| *quirk)
    }
}
