//! A worker that runs as a separate process, so that tests can kill and restart it. It prints one
//! line for each frame and then marks the frame as done.
//!
//! ```text
//! start resumed 25                          how the worker started
//! F HASH new|early|replayed|recorded TIME   a frame: the hash of its slices and its RTP time in ticks
//! G AFTER|- BEFORE                          a gap
//! R BACKLOG                                 how far the worker is behind, in seconds
//! C RATE                                    caught up, at RATE seconds of recording per second
//! ```
//!
//! Decode-only frames are omitted. An `early` frame arrived live, but so soon after the start that
//! the previous run may already have processed it.

use std::io::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use mtxfleet_ai_client::{Checkpoints, Codec, Item, Start, Stream, StreamConfig};
use mtxfleet_tests::compare::vcl_hash_annex_b;
use mtxfleet_tests::plain_reader::VideoCodec;

/// How long live frames wait for a recording that delivers nothing, before the worker reports a
/// gap. It is longer than a node needs to recover from a crash.
///
/// If `MTXFLEET_LAB_IMPATIENT` is set, the worker library's default applies instead.
const RECORDING_TIMEOUT: Duration = Duration::from_secs(16);

/// Runs the worker. Its arguments are the RTSP URL, cluster name, stream, worker ID, token,
/// checkpoint directory, Redis URL or `-`, and the agents' URLs.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [
        url,
        cluster,
        stream,
        worker,
        token,
        journal,
        redis,
        agents @ ..,
    ] = &args[..]
    else {
        anyhow::bail!(
            "usage: mtxfleet-lab-worker URL CLUSTER STREAM WORKER TOKEN JOURNAL REDIS|- AGENT..."
        );
    };

    let checkpoints = Checkpoints {
        every_frames: 5,
        every: Duration::from_millis(500),
        journal: (journal != "-").then(|| PathBuf::from(journal)),
        ..Checkpoints::explicit()
    };
    let defaults = StreamConfig::new(stream, worker, url, cluster);
    let use_default_timeout = std::env::var_os("MTXFLEET_LAB_IMPATIENT").is_some();
    let config = StreamConfig {
        redis: (redis != "-").then(|| redis.clone()),
        agents: agents.to_vec(),
        worker_token: Some(token.clone()),
        checkpoints: Some(checkpoints),
        recording_timeout: if use_default_timeout {
            defaults.recording_timeout
        } else {
            RECORDING_TIMEOUT
        },
        ..defaults
    };

    let mut frames = Stream::open(config).await?;
    let mut out = std::io::stdout().lock();
    let start = match frames.start() {
        Start::Live => "live".to_owned(),
        Start::Resumed { done, .. } => format!("resumed {done}"),
        Start::Unknown { why } => format!("unknown {why}"),
    };
    writeln!(out, "start {start}")?;

    let status = frames.watch();
    let mut reported = None;
    let mut catching_up = None;
    while let Some(item) = frames.next().await {
        let replay = status.borrow().replay;
        if let Some(replay) = replay.filter(|replay| reported != Some(*replay)) {
            writeln!(out, "R {}", replay.backlog.as_secs_f64())?;
            reported = Some(replay);
        }

        match item {
            Ok(Item::Frame(frame)) if !frame.decode_only => {
                let codec = match frame.codec {
                    Codec::H264 => VideoCodec::H264,
                    Codec::H265 => VideoCodec::H265,
                    Codec::Other => continue,
                };
                if frame.recorded {
                    catching_up.get_or_insert((frame.rtp_time, Instant::now()));
                } else if let Some((from, began)) = catching_up.take() {
                    let seconds = (frame.rtp_time - from) as f64
                        / f64::from(frames.tracks()[frame.track].clock_rate);
                    writeln!(out, "C {}", seconds / began.elapsed().as_secs_f64())?;
                }

                let bytes = frame
                    .data
                    .annex_b()
                    .context("video is not in Annex B format")?;
                if let Some(hash) = vcl_hash_annex_b(codec, bytes) {
                    let kind = match (frame.replayed, frame.recorded) {
                        (true, true) => "replayed",
                        (true, false) => "early",
                        (false, true) => "recorded",
                        (false, false) => "new",
                    };
                    writeln!(out, "F {hash:016x} {kind} {}", frame.rtp_time)?;
                }

                out.flush()?;
                frame.done();
            }
            Ok(Item::Frame(_)) => {}
            Ok(Item::Discontinuity(gap)) => {
                let after = gap
                    .after
                    .map_or_else(|| "-".to_owned(), |after| after.to_string());
                writeln!(out, "G {after} {}", gap.before)?;
            }
            Err(error) => {
                writeln!(out, "E {error}")?;
                out.flush()?;
            }
        }
    }

    Ok(())
}
