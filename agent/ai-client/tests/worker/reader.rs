//! A test worker that consumes its stream and compares the frames, by content, with what the camera
//! sent.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_ai_client::{Codec, Discontinuity, Item, LegId, Status, Stream, StreamConfig};
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::compare::{Arrival, Comparison, compare, vcl_hash_annex_b};
use mtxfleet_tests::plain_reader::{PacketReader, PlainReader, SeenPacket, VideoCodec};
use mtxfleet_wire::StitchCounters;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

/// How long to wait for the reference readers to receive the worker's last frame.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Everything that the worker received.
#[derive(Default)]
pub struct Got {
    pub video: Vec<Arrival>,
    /// RTP times of the second track.
    pub audio: Vec<i64>,
    pub gaps: Vec<Discontinuity>,
    pub with_wall_time: usize,
    /// True if any keyframe included a sequence parameter set.
    pub keyframe_with_parameters: bool,
    pub error: Option<String>,
}

/// A test worker that reads one camera. Reference readers at the ingestion node record what the
/// camera really sent.
pub struct Worker {
    pub status: watch::Receiver<Status>,
    pub got: Arc<Mutex<Got>>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<StitchCounters>,
    truth: PlainReader,
    truth_packets: PacketReader,
}

/// The result of comparing a worker with the reference readers.
pub struct Outcome {
    pub comparison: Comparison,
    pub counters: StitchCounters,
    /// The number of audio frames that differ from the reference between the worker's first and
    /// last frame.
    pub audio_differences: usize,
    pub got: Got,
}

impl Worker {
    /// Opens the stream once the camera is seen at the ingestion node.
    pub async fn start(config: StreamConfig, truth_url: &str) -> Result<Self> {
        let truth = wait_for("the camera", TIMEOUT, async || {
            // A plain reader does not retry, so create a new one for each attempt.
            let reader = PlainReader::start(truth_url);
            let there = reader.wait_for(5, Duration::from_secs(5)).await;
            if there {
                Ok(reader)
            } else {
                Err(reader.ended().unwrap_or_default())
            }
        })
        .await?;
        let truth_packets = PacketReader::start_packets(truth_url);

        ensure!(
            truth_packets.wait_for(1, TIMEOUT).await,
            "no packets: {:?}",
            truth_packets.ended()
        );

        let mut stream = Stream::open(config).await?;
        let status = stream.watch();
        let got = Arc::new(Mutex::new(Got::default()));
        let (stop, mut stopped) = oneshot::channel();
        let sink = got.clone();
        let task = tokio::spawn(async move {
            loop {
                tokio::select! {
                    _ = &mut stopped => break,
                    item = stream.next() => match item {
                        Some(item) => sink.lock().expect("unpoisoned").take(item),
                        None => break,
                    }
                }
            }
            stream.close().await
        });

        Ok(Self {
            status,
            got,
            stop,
            task,
            truth,
            truth_packets,
        })
    }

    pub async fn wait_for_frames(&self, count: usize) -> Result<()> {
        wait_for("frames", TIMEOUT, async || {
            let got = self.got.lock().expect("unpoisoned");
            match (got.video.len(), &got.error) {
                (_, Some(error)) => Err(error.clone()),
                (now, None) if now >= count => Ok(()),
                (now, None) => Err(format!("{now} of {count}")),
            }
        })
        .await
    }

    pub fn frames(&self) -> usize {
        self.got.lock().expect("unpoisoned").video.len()
    }

    pub fn leg(&self) -> Option<LegId> {
        self.status.borrow().leg.clone()
    }

    /// Waits for a leg other than `old` and returns it.
    ///
    /// # Errors
    /// Fails if the old leg is still delivering after [`TIMEOUT`].
    pub async fn leg_after(&mut self, old: &LegId) -> Result<LegId> {
        let other = |status: &Status| status.leg.as_ref().is_some_and(|leg| leg != old);
        let waited = tokio::time::timeout(TIMEOUT, self.status.wait_for(other)).await;
        waited
            .context("no other leg")??
            .leg
            .clone()
            .context("a leg")
    }

    pub async fn finish(self) -> Result<Outcome> {
        let ended = Instant::now();
        let _ = self.stop.send(());
        let counters = self.task.await?;
        let last = {
            let got = self.got.lock().expect("unpoisoned");
            (
                got.video.last().map(|arrival| arrival.hash),
                got.audio.last().map(|time| *time as u32),
            )
        };
        let level = wait_for("the camera's own readers", CATCH_UP_TIMEOUT, async || {
            let video = last.0.is_none_or(|hash| {
                self.truth
                    .frames()
                    .iter()
                    .rev()
                    .any(|frame| frame.hash == hash)
            });
            let is_last =
                |packet: &SeenPacket| packet.track == 1 && Some(packet.rtp_timestamp) == last.1;
            let audio = last.1.is_none() || self.truth_packets.packets().iter().rev().any(is_last);
            if video && audio {
                Ok(())
            } else {
                Err("the reference readers have not caught up")
            }
        });

        // Ignore a timeout here. The comparison below detects frames that the camera never sent.
        drop(level.await);
        let truth: Vec<Arrival> = self
            .truth
            .stop()
            .await
            .into_iter()
            .map(Arrival::from)
            .collect();
        let packets = self.truth_packets.stop().await;
        let got = std::mem::take(&mut *self.got.lock().expect("unpoisoned"));
        let sent: Vec<u32> = packets
            .iter()
            .filter(|p| p.track == 1)
            .map(|p| p.rtp_timestamp)
            .collect();
        let audio_differences = differences(&sent, &got.audio);

        Ok(Outcome {
            comparison: compare(&truth, &got.video, ended)?,
            counters,
            audio_differences,
            got,
        })
    }
}

impl Got {
    fn take(&mut self, item: Result<Item, mtxfleet_ai_client::Error>) {
        let frame = match item {
            Ok(Item::Frame(frame)) => frame,
            Ok(Item::Discontinuity(gap)) => return self.gaps.push(gap),
            Err(error) => return self.error = Some(error.to_string()),
        };
        self.with_wall_time += usize::from(frame.wall.is_some());

        let codec = match frame.codec {
            Codec::H264 => VideoCodec::H264,
            Codec::H265 => VideoCodec::H265,
            Codec::Other => return self.audio.push(frame.rtp_time),
        };
        let bytes = frame.data.annex_b().expect("video is Annex B");
        if let Some(hash) = vcl_hash_annex_b(codec, bytes) {
            self.video.push(Arrival {
                hash,
                at: frame.received,
            });
        }

        let sps = match codec {
            VideoCodec::H264 => [0, 0, 1, 0x67],
            VideoCodec::H265 => [0, 0, 1, 0x42],
        };
        self.keyframe_with_parameters |=
            frame.keyframe && bytes.windows(4).any(|window| window == sps);
    }
}

/// Counts the differences between sent and received audio timestamps, from the first received frame
/// to the last.
fn differences(sent: &[u32], got: &[i64]) -> usize {
    let got: Vec<u32> = got.iter().map(|time| *time as u32).collect();
    let (Some(first), Some(last)) = (got.first(), got.last()) else {
        return 0;
    };

    let from = sent.iter().position(|time| time == first);
    let to = sent.iter().rposition(|time| time == last);
    let (Some(from), Some(to)) = (from, to) else {
        return usize::MAX;
    };

    // A frame of several packets repeats its timestamp.
    let mut expected = sent[from..=to].to_vec();
    expected.dedup();
    expected.iter().zip(&got).filter(|(a, b)| a != b).count() + expected.len().abs_diff(got.len())
}
