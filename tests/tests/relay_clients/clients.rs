//! Runs unmodified client programs against one URL, and compares the H.264 video that they receive
//! with its source.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::programs;
use mtxfleet_tests::cluster::python::Python;
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::relay::FfmpegReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::compare::{Arrival, compare, vcl_hashes_annex_b};
use mtxfleet_tests::notes;
use mtxfleet_tests::plain_reader::VideoCodec;
use tempfile::TempDir;

/// Frames that each client must write between two events (more than two seconds).
const SETTLE_FRAMES: u64 = 60;

/// The approximate size of one frame in a client's output: H.264 data, or a line with a hash.
const VIDEO_BYTES: u64 = 1_000;
const HASH_BYTES: u64 = 17;

/// A client program and its output file.
struct Client {
    process: Process,
    file: PathBuf,
    bytes_per_frame: u64,
}

impl Client {
    fn written(&self) -> u64 {
        std::fs::metadata(&self.file).map_or(0, |file| file.len())
    }
}

/// The installed programs. Installing them can take minutes, so do it before the fleet starts.
pub struct Programs {
    directory: TempDir,
    /// `None` if OpenCV and PyAV could not be installed.
    python: Option<Python>,
}

impl Programs {
    pub async fn install() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        // Make the directory accessible to other users, because VLC runs as a different user and
        // writes its output below it.
        std::fs::set_permissions(directory.path(), Permissions::from_mode(0o711))?;
        let python =
            Python::install(&["av", "numpy", "opencv-python-headless"], directory.path()).await;
        let python = python
            .inspect_err(|error| notes::skipped("OpenCV and PyAV", &format!("{error:#}")))
            .ok();
        Ok(Self { directory, python })
    }

    /// Starts to record `source`, and then starts every available program on `url`.
    pub async fn start(self, source: &str, url: &str, logs: &Path) -> Result<Clients> {
        let reference = ReconnectingReader::start(source);
        let mut sent = FfmpegReader::start(
            "source",
            source,
            VideoCodec::H264,
            self.directory.path(),
            logs,
        )?;
        wait_for("the recordings to begin", TIMEOUT, async || {
            ensure!(reference.receives(), "not yet");
            sent.check_written()
        })
        .await?;

        let mut specs = Vec::new();
        specs.extend(
            self.script("pyav", url, "pyav")
                .map(|spec| (spec, VIDEO_BYTES)),
        );
        specs.extend(
            self.script("opencv", url, "opencv")
                .map(|spec| (spec, HASH_BYTES)),
        );

        for (name, spec) in [("GStreamer", self.gstreamer(url)), ("VLC", self.vlc(url))] {
            match spec {
                Ok(spec) => specs.push((spec, VIDEO_BYTES)),
                Err(error) => notes::skipped(name, &format!("{error:#}")),
            }
        }

        let mut clients = Clients {
            running: Vec::new(),
            reference,
            sent,
            logs: logs.to_owned(),
            programs: self,
        };
        for (spec, bytes_per_frame) in specs {
            clients.add(spec, bytes_per_frame)?;
        }
        clients.add_ffmpeg("ffmpeg", url)?;
        Ok(clients)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(format!("{name}.out"))
    }

    fn script(&self, name: &str, source: &str, output: &str) -> Option<ProcessSpec> {
        let script =
            Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/relay_clients/{name}.py"));
        Some(self.python.as_ref()?.spec(
            name,
            &script,
            &[source, &self.file(output).display().to_string()],
        ))
    }

    fn gstreamer(&self, url: &str) -> Result<ProcessSpec> {
        let pipeline = format!(
            "rtspsrc location={url} protocols=tcp ! rtph264depay ! \
             video/x-h264,stream-format=byte-stream,alignment=au ! filesink sync=false \
             location={}",
            self.file("gstreamer").display()
        );
        Ok(
            ProcessSpec::new("gstreamer", programs::find("gst-launch-1.0")?)
                .args(pipeline.split_whitespace()),
        )
    }

    fn vlc(&self, url: &str) -> Result<ProcessSpec> {
        let (vlc, file) = (programs::find("vlc")?, self.file("vlc"));
        std::fs::write(&file, "")?;
        std::fs::set_permissions(&file, Permissions::from_mode(0o666))?;
        let spec = if std::fs::metadata(&file)?.uid() == 0 {
            // VLC refuses to run as root.
            let options = [
                "--reuid=65534",
                "--regid=65534",
                "--clear-groups",
                "--pdeathsig=keep",
            ];
            ProcessSpec::new("vlc", programs::find("setpriv")?)
                .args(options)
                .args([vlc.display().to_string()])
        } else {
            ProcessSpec::new("vlc", vlc)
        };

        let modules = Command::new(&spec.program)
            .args(&spec.args)
            .arg("--list")
            .output()?
            .stdout;
        ensure!(
            String::from_utf8_lossy(&modules).contains("live555"),
            "this build has no live555 module, which VLC needs for RTSP; Debian's package omits it"
        );

        let output = format!("--sout=#std{{access=file,mux=raw,dst={}}}", file.display());
        Ok(spec.args([
            "--intf=dummy",
            "--play-and-exit",
            "--rtsp-tcp",
            &output,
            url,
        ]))
    }
}

/// The running programs, and two recordings of their source.
pub struct Clients {
    running: Vec<Client>,
    reference: ReconnectingReader,
    /// The source as a file, which OpenCV decodes to get the expected hash of each frame.
    sent: FfmpegReader,
    logs: PathBuf,
    programs: Programs,
}

impl Clients {
    pub fn add_ffmpeg(&mut self, name: &str, url: &str) -> Result<()> {
        let file = self.programs.file(name).display().to_string();
        let input = [
            "-hide_banner",
            "-nostdin",
            "-rtsp_transport",
            "tcp",
            "-i",
            url,
        ];
        let output = ["-c", "copy", "-flush_packets", "1", "-f", "h264", &file];
        self.add(
            ProcessSpec::new(name, programs::find("ffmpeg")?)
                .args(input)
                .args(output),
            VIDEO_BYTES,
        )
    }

    fn add(&mut self, spec: ProcessSpec, bytes_per_frame: u64) -> Result<()> {
        let file = self.programs.file(&spec.name);
        self.running.push(Client {
            process: spec.start(&self.logs)?,
            file,
            bytes_per_frame,
        });
        Ok(())
    }

    /// Waits until every program has written a few more seconds of video.
    pub async fn wait_for_more(&mut self) -> Result<()> {
        let wanted = |client: &Client| client.written() + SETTLE_FRAMES * client.bytes_per_frame;
        let wanted: Vec<u64> = self.running.iter().map(wanted).collect();
        for (client, wanted) in self.running.iter_mut().zip(wanted) {
            wait_for(
                format!("{} to write", client.process.name()),
                TIMEOUT,
                async || {
                    client.process.check_alive()?;
                    ensure!(
                        client.written() >= wanted,
                        "{} bytes of {wanted}",
                        client.written()
                    );
                    Ok(())
                },
            )
            .await?;
        }

        Ok(())
    }

    /// Stops the programs, and checks that none was disconnected or lost a frame. `scenario`
    /// describes the test.
    pub async fn finish(self, scenario: &str) -> Result<()> {
        let mut outputs = Vec::new();
        for Client {
            mut process, file, ..
        } in self.running
        {
            let ended = Instant::now();
            process.check_alive()?;
            process.stop();
            outputs.push((process.name().to_owned(), std::fs::read(file)?, ended));
        }

        let recording = self.reference.stop().await;
        ensure!(
            recording.ends.is_empty(),
            "the reference recording was disconnected: {:?}",
            recording.ends
        );

        let sent = self.sent.stop_with_file()?.display().to_string();
        if let Some(spec) = self.programs.script("opencv", &sent, "expected") {
            let mut decoding = spec.start(&self.logs)?;
            let is_done = async || {
                decoding
                    .ended()
                    .filter(|status| status.success())
                    .ok_or("not yet")
            };
            wait_for("the recording to be decoded", TIMEOUT, is_done).await?;
        }

        for (name, data, ended) in outputs {
            let frames = if name == "opencv" {
                assert_part_of(
                    &std::fs::read_to_string(self.programs.file("expected"))?,
                    std::str::from_utf8(&data)?,
                )
            } else {
                let hashes = vcl_hashes_annex_b(VideoCodec::H264, &data);
                let frames: Vec<Arrival> = hashes
                    .into_iter()
                    .map(|hash| Arrival { hash, at: ended })
                    .collect();
                let found = compare(&recording.arrivals, &frames, ended)?;
                ensure!(found.is_perfect(), "{name}: {found:#?}");
                found.received as usize
            };

            notes::ran(&format!("{name} {scenario}: {frames} frames, 0 lost"));
        }

        Ok(())
    }
}

/// Asserts that, from the first shared frame on, the reader has exactly the frames that were sent.
/// A reader that joins between keyframes may output other frames before that.
fn assert_part_of(sent: &str, read: &str) -> usize {
    let sent: Vec<&str> = sent.lines().collect();
    let mut read: Vec<&str> = read.lines().collect();
    // The last line may be incomplete, because the program was stopped while writing.
    read.pop_if(|last| last.len() < 16);

    let first = read
        .iter()
        .position(|frame| sent.contains(frame))
        .expect("something in common");
    let read = &read[first..];
    let start = sent
        .iter()
        .position(|frame| *frame == read[0])
        .expect("it is one of them");
    let differs = read
        .iter()
        .zip(&sent[start..])
        .position(|(read, sent)| read != sent);

    assert_eq!(
        differs,
        None,
        "of {} frames, after skipping {first} at the start",
        read.len()
    );
    assert!(
        read.len() as u64 > SETTLE_FRAMES,
        "only {} frames",
        read.len()
    );
    read.len().min(sent.len() - start)
}
