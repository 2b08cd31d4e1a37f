//! Tests that unmodified OpenCV, PyAV and GStreamer clients read from `mtxfleet relay` through a drain and a crash
//! without losing frames.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::python::Python;
use mtxfleet_tests::cluster::relay::{FfmpegReader, Relay};
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster, drain, programs};
use mtxfleet_tests::compare::{Arrival, compare, vcl_hashes_annex_b};
use mtxfleet_tests::notes;
use mtxfleet_tests::plain_reader::VideoCodec;
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_wire::{DrainOutcome, LegEnd};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Frames that each reader must write before and after the drain (more than two seconds).
const SETTLE_FRAMES: u64 = 60;

/// A client program and its output file.
struct Reader {
    process: Process,
    file: PathBuf,
    /// The approximate number of bytes per frame in [`Reader::file`].
    per_frame: u64,
}

impl Reader {
    fn start(spec: ProcessSpec, cluster: &TestCluster, file: PathBuf, per_frame: u64) -> Self {
        Self { process: spec.start(&cluster.logs()).expect("it runs"), file, per_frame }
    }

    fn written(&self) -> u64 {
        std::fs::metadata(&self.file).map_or(0, |file| file.len())
    }

    /// Waits until the program has written this many more frames.
    async fn wait_for_more(&mut self, frames: u64) {
        let wanted = self.written() + frames * self.per_frame;
        let (name, file, process) = (self.process.name().to_owned(), &self.file, &mut self.process);
        wait_for(&format!("{name} to write"), TIMEOUT, async || {
            process.check_alive()?;
            let written = std::fs::metadata(file).map_or(0, |file| file.len());
            anyhow::ensure!(written >= wanted, "{written} bytes of {wanted}");
            Ok(())
        })
        .await
        .expect("it reads");
    }

    /// Stops the program and returns its output.
    fn stop(mut self) -> (Vec<u8>, Instant) {
        let ended = Instant::now();
        self.process.check_alive().expect("it was never disconnected");
        self.process.stop();
        (std::fs::read(&self.file).expect("written"), ended)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opencv_pyav_and_gstreamer_lose_no_frames_on_mediamtx() {
    let found = tokio::task::spawn_blocking(server_binary::find_real).await.expect("it ends");
    match found.expect("MEDIAMTX_BIN works, when it is set") {
        Ok(server) => programs_miss_no_frame(server).await,
        Err(reasons) => notes::skipped("OpenCV, PyAV and GStreamer on MediaMTX itself", &reasons.join("; ")),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opencv_pyav_and_gstreamer_lose_no_frames_on_the_mock() {
    programs_miss_no_frame(server_binary::find_mock().expect("built")).await;
}

async fn programs_miss_no_frame(server: ServerBinary) {
    let _turn = cluster::turn().await;
    let kind = server.kind.to_string();
    let directory = tempfile::tempdir().expect("a temporary directory");
    let python = match Python::install(&["av", "numpy", "opencv-python-headless"], directory.path()).await {
        Ok(python) => python,
        Err(error) => return notes::skipped("OpenCV, PyAV and GStreamer at the relay", &format!("{error:#}")),
    };
    let mut cluster =
        TestCluster::builder().cameras([CameraKind::H264]).server(server).start().await.expect("the fleet starts");
    let reference = cluster.record_camera("cam1").await.expect("owned");
    let owner = cluster.url_at_owner("cam1").await.expect("owned");
    let mut kept =
        FfmpegReader::start("truth", &owner, VideoCodec::H264, cluster.directory(), &cluster.logs()).expect("it runs");
    wait_for("the recordings to begin", TIMEOUT, async || {
        anyhow::ensure!(reference.receives(), "not yet");
        kept.check_written()
    })
    .await
    .expect("recorded");

    let mut relay = Relay::start(&cluster, "relay-1").await.expect("it listens");
    let url = relay.url("cam1");
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/relay_clients");
    let file = |name: &str| directory.path().join(name);
    let reading = |name: &str, source: &str, out: &Path| {
        python.spec(name, &scripts.join(name).with_extension("py"), &[source, &out.display().to_string()])
    };
    let (pyav, opencv, gst) = (file("pyav.h264"), file("opencv.txt"), file("gstreamer.h264"));
    let mut readers = vec![
        Reader::start(reading("pyav", &url, &pyav), &cluster, pyav, 1_000),
        Reader::start(reading("opencv", &url, &opencv), &cluster, opencv, 17),
    ];
    match programs::find("gst-launch-1.0") {
        Ok(program) => {
            let pipeline = format!(
                "rtspsrc location={url} protocols=tcp ! rtph264depay ! video/x-h264,stream-format=byte-stream,alignment=au \
                 ! filesink sync=false location={}",
                gst.display()
            );
            let spec = ProcessSpec::new("gstreamer", program).args(pipeline.split_whitespace());
            readers.push(Reader::start(spec, &cluster, gst, 1_000));
        }
        Err(error) => notes::skipped("GStreamer at the relay", &format!("{error:#}")),
    }
    for reader in &mut readers {
        reader.wait_for_more(SETTLE_FRAMES).await;
    }

    let legs = cluster.legs_of("cam1").await.expect("the request succeeds");
    let node = legs[0].0.clone();
    let record = drain::run(&cluster.node(&node).expect("it exists").agent, "test", DRAIN_TIMEOUT, |_| {})
        .await
        .expect("it ends");
    assert_eq!(record.outcome, DrainOutcome::Completed);
    assert!(record.legs.iter().any(|leg| matches!(leg.how, LegEnd::Moved(_))), "{record:#?}");
    for reader in &mut readers {
        reader.wait_for_more(SETTLE_FRAMES).await;
    }

    let legs = cluster.legs_of("cam1").await.expect("the request succeeds");
    let node = cluster.node_mut(&legs[0].0).expect("it exists");
    node.server.process.kill();
    node.agent.process.kill();
    for reader in &mut readers {
        reader.wait_for_more(SETTLE_FRAMES).await;
    }

    relay.process.check_alive().expect("the relay runs");
    let names: Vec<String> = readers.iter().map(|reader| reader.process.name().to_owned()).collect();
    let read: Vec<(Vec<u8>, Instant)> = readers.into_iter().map(Reader::stop).collect();
    let recording = reference.stop().await;
    assert_eq!(recording.ends, Vec::<String>::new(), "the reference recording was disconnected");
    // Decode the reference recording with the same decoder, to get the expected hash of each frame.
    let sent = kept.stop_with_file().expect("it ran to the end");
    let frames_sent = file("sent.txt");
    let mut decoding =
        reading("opencv", &sent.display().to_string(), &frames_sent).start(&cluster.logs()).expect("it runs");
    wait_for("the recording to be decoded", TIMEOUT, async || {
        anyhow::ensure!(decoding.ended().is_some_and(|status| status.success()), "not yet");
        Ok(())
    })
    .await
    .expect("decoded");
    let frames_sent = std::fs::read_to_string(frames_sent).expect("written");
    for (name, (data, ended)) in names.iter().zip(read) {
        let frames = if name == "opencv" {
            assert_part_of(&frames_sent, std::str::from_utf8(&data).expect("hashes"))
        } else {
            let hashes = vcl_hashes_annex_b(VideoCodec::H264, &data);
            let frames: Vec<Arrival> = hashes.into_iter().map(|hash| Arrival { hash, at: ended }).collect();
            let found = compare(&recording.arrivals, &frames, ended).expect("the frames can be compared");
            assert!(found.is_perfect(), "{name}: {found:#?}");
            found.received as usize
        };
        notes::ran(&format!("{name} from the relay through a drain and a crash, on {kind}: {frames} frames, 0 lost"));
    }
}

/// Asserts that, from the first shared frame on, the reader has exactly the frames that were sent. A reader that joins
/// between keyframes may output other frames before that.
fn assert_part_of(sent: &str, read: &str) -> usize {
    let sent: Vec<&str> = sent.lines().collect();
    let mut read: Vec<&str> = read.lines().collect();
    // The last line may be incomplete, because the program was stopped while writing.
    read.pop_if(|last| last.len() < 16);
    let first = read.iter().position(|frame| sent.contains(frame)).expect("something in common");
    let read = &read[first..];
    let start = sent.iter().position(|frame| *frame == read[0]).expect("it is one of them");
    let differs = read.iter().zip(&sent[start..]).position(|(read, sent)| read != sent);
    assert_eq!(differs, None, "of {} frames, after skipping {first} at the start", read.len());
    assert!(read.len() as u64 > SETTLE_FRAMES, "only {} frames", read.len());
    read.len().min(sent.len() - start)
}
