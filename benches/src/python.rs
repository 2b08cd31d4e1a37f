//! Measures the per-frame overhead of the Python module compared with Rust. Both read the same
//! stream in alternating runs.
//!
//! A minimal camera in this process serves H.264 with a keyframe every 50 frames, and frames of 9
//! packets (10 kB). Each reader is a separate process that runs the worker library on two threads
//! and reads each frame's data and timestamp.
//!
//! The paced test sends 1,000 frames per second and measures CPU time, because Python's overhead is
//! in waking up and reacquiring the GIL. The unpaced test sends as fast as possible and measures
//! elapsed time. `python/cameras.py`, which can also run alone, compares many cameras in one
//! program with PyAV and OpenCV.
//!
//! `$MTXFLEET_WHEEL` must name an optimized wheel (`make wheel`).

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use crate::measurement::Measurement;
use anyhow::{Context as _, Result, ensure};
use mtxfleet_ai_client::{Item, Stream, StreamConfig};
use mtxfleet_tests::cluster::python::{Python, WHEEL};
use serde::Deserialize;

const PAYLOAD: usize = 1_200;
const PACKETS: usize = 9;
const GOP: usize = 50;
/// The number of rounds. Each reader runs once per round.
const ROUNDS: usize = 3;
/// The maximum allowed cost of reading a frame in Python, as a multiple of the cost in Rust.
const MAX_RATIO: f64 = 2.4;
/// The same limit for a paced `async for`, which also wakes the event loop for every frame. Its
/// ratio is between 1.9 and 2.7, depending on the machine.
const MAX_EVENT_LOOP_RATIO: f64 = 3.2;
/// The CPU limit for a single camera, as a multiple of OpenCV's usage. The two are about equal
/// there. With more cameras, the module must be cheaper.
const MAX_SINGLE_CAMERA_RATIO: f64 = 1.4;

/// The number of warm-up frames, the number of measured frames, and the frame rate (`None` is
/// unlimited).
const PACED: (usize, usize, Option<f64>) = (500, 6_000, Some(1_000.0));
const UNPACED: (usize, usize, Option<f64>) = (2_000, 40_000, None);

/// The results of one run of `python/cameras.py`.
#[derive(Debug, Deserialize)]
struct Watched {
    way: String,
    cameras: u32,
    /// The seconds until all cameras had delivered a frame.
    opened_s: f64,
    /// The CPU use per camera, in percent of a core.
    cpu_percent: f64,
    /// The median age of a frame when it reaches the Python program's inference code. `oldest_ms`
    /// is the 99th percentile.
    age_ms: f64,
    oldest_ms: f64,
}

/// The goal for the 99th percentile of the frame age, in milliseconds.
const MAX_AGE_MS: f64 = 100.0;

/// The time per frame that a reader measured, in microseconds.
#[derive(Debug, Deserialize)]
struct Spent {
    cpu_us: f64,
    wall_us: f64,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run(arguments: &[String]) -> Result<()> {
    if let [url, first, count] = arguments {
        return read(url, first.parse()?, count.parse()?).await;
    }
    let Some(wheel) = std::env::var(WHEEL).ok() else {
        mtxfleet_tests::notes::skipped(
            "Python compared with Rust",
            &format!("run `make wheel` and set {WHEEL}"),
        );
        return Ok(());
    };

    let folder = tempfile::tempdir()?;
    let python = Python::install(
        &[&format!("{wheel}[av]"), "opencv-python-headless"],
        folder.path(),
    )
    .await?;
    let mut missed = many_cameras(&python, folder.path()).await?;
    for (kind, frames) in [
        ("1,000 frames a second", PACED),
        ("as fast as it reads", UNPACED),
    ] {
        let mut spent = [Vec::new(), Vec::new(), Vec::new()];
        for _ in 0..ROUNDS {
            for (spent, reader) in spent.iter_mut().zip(["Rust", "Python", "asyncio"]) {
                let (first, count, rate) = frames;
                let url = format!("rtsp://{}", camera(rate)?);
                let first = first.to_string();
                let count = count.to_string();
                let stdout = if reader == "Rust" {
                    let own = std::env::current_exe()?;
                    let output = tokio::process::Command::new(own)
                        .args(["python", &url, &first, &count])
                        .output()
                        .await?;
                    ensure!(
                        output.status.success(),
                        "{}",
                        String::from_utf8_lossy(&output.stderr)
                    );
                    String::from_utf8(output.stdout)?
                } else {
                    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/python/reader.py");
                    python
                        .run(
                            "python",
                            &[&script.display().to_string(), reader, &url, &first, &count],
                            folder.path(),
                        )
                        .await?
                };

                let measured: Spent = serde_json::from_str(&stdout)?;
                eprintln!("{kind}: {reader} {measured:.2?} a frame");
                spent.push(if rate.is_some() {
                    measured.cpu_us
                } else {
                    measured.wall_us
                });
            }
        }

        let (what, async_limit) = if frames.2.is_some() {
            ("CPU time", MAX_EVENT_LOOP_RATIO)
        } else {
            ("time", MAX_RATIO)
        };
        let [rust, sync, asyncio] = spent.map(|mut spent| {
            spent.sort_by(f64::total_cmp);
            spent[spent.len() / 2]
        });
        for (way, here, limit) in [
            ("for", sync, MAX_RATIO),
            ("async for", asyncio, async_limit),
        ] {
            let of = format!("{what} of an encoded frame in Python's `{way}`, {kind}");
            Measurement::new(of, here, "us", format!("at most {limit} times the peer's"))
                .with_baseline("Rust, same run", rust)
                .print();
            if here > limit * rust {
                missed.push(format!(
                    "`{way}`, {kind}: {here:.0} us, and {rust:.0} us in Rust"
                ));
            }
        }
    }

    // Fail only at the end, so that all results are printed.
    ensure!(missed.is_empty(), "{}", missed.join("\n"));
    Ok(())
}

/// Runs `python/cameras.py`, prints the results, and returns the missed goals.
async fn many_cameras(python: &Python, folder: &Path) -> Result<Vec<String>> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/python/cameras.py");
    let stdout = python
        .run("python", &[&script.display().to_string()], folder)
        .await?;
    let measured: Vec<Watched> = stdout
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<_, _>>()?;
    let mut missed = Vec::new();
    for ours in measured.iter().filter(|one| one.way == "mtxfleet") {
        eprintln!("{ours:?}");
        let cameras = ours.cameras;
        let cpu_limit = if cameras == 1 {
            MAX_SINGLE_CAMERA_RATIO
        } else {
            1.0
        };
        let opened = format!("{cameras} cameras opened by a Python program");
        let spent = format!("CPU for each of {cameras} cameras in a Python program");
        let age =
            format!("oldest of 100 pictures of {cameras} cameras when a Python program gets them");
        for other in measured
            .iter()
            .filter(|one| one.way != "mtxfleet" && one.cameras == cameras)
        {
            eprintln!("{other:?}");
            Measurement::new(&opened, ours.opened_s, "s", "as for one")
                .with_baseline(&other.way, other.opened_s)
                .print();

            let goal = format!("less than {cpu_limit} times OpenCV's");
            Measurement::new(&spent, ours.cpu_percent, "% of a core", goal)
                .with_baseline(&other.way, other.cpu_percent)
                .print();
            Measurement::new(format!("{age}, median"), ours.age_ms, "ms", "newer")
                .with_baseline(&other.way, other.age_ms)
                .print();
            Measurement::new(&age, ours.oldest_ms, "ms", format!("at most {MAX_AGE_MS}"))
                .with_baseline(&other.way, other.oldest_ms)
                .print();
            if other.way == "OpenCV" && ours.cpu_percent >= cpu_limit * other.cpu_percent
                || ours.oldest_ms > MAX_AGE_MS
            {
                missed.push(format!("{ours:?} compared with {other:?}"));
            }
        }
    }

    Ok(missed)
}

/// Reads frames with the Rust worker library, as the baseline for the Python module. It skips
/// `first` warm-up frames and measures the next `count`.
async fn read(url: &str, first: usize, count: usize) -> Result<()> {
    let mut frames = Stream::open(StreamConfig::new("cam1", "rust", url, "bench")).await?;
    let mut seen = 0;
    let mut bytes = 0;
    let mut times = 0;
    let mut begun = None;
    while let Some(item) = frames.next().await {
        let Item::Frame(frame) = item? else { continue };
        bytes += frame.data.len();
        times ^= frame.rtp_time;
        seen += 1;
        if seen == first {
            begun = Some((Instant::now(), cpu()?));
        }
        if seen == first + count {
            break;
        }
    }

    let (at, before) = begun.context("the stream ended")?;
    let cpu = cpu()? - before;
    let wall = at.elapsed();
    eprintln!("{bytes} bytes, {times}");

    let each = |time: Duration| time.as_secs_f64() * 1e6 / count as f64;
    println!("{{\"cpu_us\": {}, \"wall_us\": {}}}", each(cpu), each(wall));
    Ok(())
}

/// Returns the CPU time of all threads in this process, from Linux's schedstat.
fn cpu() -> Result<Duration> {
    let mut nanos = 0;
    for thread in std::fs::read_dir("/proc/self/task")? {
        let schedstat = std::fs::read_to_string(thread?.path().join("schedstat"))?;
        nanos += schedstat
            .split_whitespace()
            .next()
            .context("schedstat is empty")?
            .parse::<u64>()?;
    }
    Ok(Duration::from_nanos(nanos))
}

/// Starts an RTSP server that serves the same H.264 stream at every path until the process exits.
fn camera(rate: Option<f64>) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            // The thread ends when the reader disconnects.
            std::thread::spawn(move || serve(client, rate));
        }
    });
    Ok(address)
}

fn serve(mut client: TcpStream, rate: Option<f64>) -> Result<()> {
    client.set_nodelay(true)?;
    let mut lines = BufReader::new(client.try_clone()?).lines();
    loop {
        let request: Vec<String> = lines
            .by_ref()
            .map_while(|line| line.ok().filter(|line| !line.is_empty()))
            .collect();
        let (method, rest) = request
            .first()
            .and_then(|line| line.split_once(' '))
            .context("the reader left")?;
        let url = rest.split_once(' ').map_or(rest, |(url, _)| url);
        let cseq = request
            .iter()
            .find(|line| line.to_lowercase().starts_with("cseq:"))
            .context("no CSeq")?;
        let base = format!("RTSP/1.0 200 OK\r\n{cseq}\r\nSession: 1\r\n");

        match method {
            "DESCRIBE" => write!(
                client,
                "{base}Content-Base: {url}/\r\nContent-Type: application/sdp\r\n\
                 Content-Length: {}\r\n\r\n{SDP}",
                SDP.len()
            )?,
            "SETUP" => write!(
                client,
                "{base}Transport: RTP/AVP/TCP;unicast;interleaved=0-1\r\n\r\n"
            )?,
            "PLAY" => {
                write!(client, "{base}\r\n")?;
                return send(&mut client, rate);
            }
            _ => write!(
                client,
                "{base}Public: DESCRIBE, SETUP, PLAY, TEARDOWN\r\n\r\n"
            )?,
        }
    }
}

const SDP: &str = "v=0\r\no=- 0 0 IN IP4 127.0.0.1\r\ns=-\r\nc=IN IP4 127.0.0.1\r\nt=0 0\r\nm=video 0 RTP/AVP 96\r\n\
                   a=rtpmap:96 H264/90000\r\na=fmtp:96 packetization-mode=1; profile-level-id=42c01e; \
                   sprop-parameter-sets=Z0LAHtkDxWhAAAADAEAAAAwDxYuS,aMuMsg==\r\na=control:trackID=0\r\n";

fn send(client: &mut TcpStream, rate: Option<f64>) -> Result<()> {
    let began = Instant::now();
    let mut sequence = 0_u16;
    for number in 0_usize.. {
        let nal_type = if number.is_multiple_of(GOP) { 5 } else { 1 };
        let mut frame = Vec::with_capacity(PACKETS * (PAYLOAD + 16));
        for packet in 0..PACKETS {
            let last = packet + 1 == PACKETS;
            frame.extend([b'$', 0]);
            frame.extend(((12 + PAYLOAD) as u16).to_be_bytes());
            frame.extend([0x80, 96 | if last { 0x80 } else { 0 }]);
            frame.extend(sequence.to_be_bytes());
            frame.extend((number as u32).wrapping_mul(3_600).to_be_bytes());
            frame.extend(0x1234_5678_u32.to_be_bytes());

            // Write the FU-A indicator and header (RFC 6184), then a first slice byte that encodes
            // `first_mb_in_slice` = 0.
            let flags = if packet == 0 { 0x80 } else { 0 } | if last { 0x40 } else { 0 };
            frame.extend([0x7c, flags | nal_type, 0x88]);
            frame.extend((number as u32).to_be_bytes());
            frame.resize(frame.len() + PAYLOAD - 7, packet as u8 + 1);
            sequence = sequence.wrapping_add(1);
        }

        if let Some(rate) = rate {
            let due = began + Duration::from_secs_f64(number as f64 / rate);
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
        }
        client.write_all(&frame)?;
    }

    Ok(())
}
