//! An in-process AI worker that uses the real client library and records a hash of every frame.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Context as _, Result};
use mtxfleet_ai_client::{Codec, DiscontinuityKind, Item, Status, Stream, StreamConfig};
use mtxfleet_wire::StitchCounters;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::compare::{Arrival, vcl_hash_annex_b};
use crate::plain_reader::VideoCodec;

/// A worker that reads one stream. Dropping it closes its RTSP connections.
#[derive(Debug)]
pub struct Worker {
    pub id: String,
    pub stream: String,
    status: watch::Receiver<Status>,
    received: Arc<Mutex<Received>>,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
}

#[derive(Debug, Default)]
struct Received {
    arrivals: Vec<Arrival>,
    times: Vec<i64>,
    marked: Vec<bool>,
    audio_frames: u64,
    discontinuities: Vec<String>,
    counters: StitchCounters,
    failed: Option<String>,
}

/// Everything that a [`Worker`] received.
#[derive(Debug)]
pub struct WorkerRecording {
    /// The video frames, with the time at which the library delivered each.
    pub arrivals: Vec<Arrival>,
    /// The RTP time of each frame, in ticks of the camera's clock.
    pub times: Vec<i64>,
    /// For each frame, whether the library flagged it as a possible duplicate.
    pub marked: Vec<bool>,
    pub audio_frames: u64,
    /// The gaps that the library reported.
    pub discontinuities: Vec<String>,
    /// The library's own counters.
    pub counters: StitchCounters,
    /// The error that ended the stream early, if any.
    pub failed: Option<String>,
    /// When reading was stopped.
    pub ended: Instant,
}

impl Worker {
    /// Opens a stream with the worker library and starts recording the frames that it delivers.
    ///
    /// # Errors
    ///
    /// Fails if the stream cannot be opened.
    pub async fn open(config: StreamConfig) -> Result<Self> {
        let id = config.worker.clone();
        let name = config.stream.clone();
        let stream = Stream::open(config)
            .await
            .with_context(|| format!("{id} cannot open {name}"))?;
        let received = Arc::<Mutex<Received>>::default();
        let (stop, stopped) = watch::channel(false);
        let status = stream.watch();
        let task = tokio::spawn(consume(stream, received.clone(), stopped));
        Ok(Self {
            id,
            stream: name,
            status,
            received,
            stop,
            task,
        })
    }

    /// Returns the number of video frames received so far.
    #[must_use]
    pub fn frames(&self) -> usize {
        self.received().arrivals.len()
    }

    /// Returns the video frames received so far, with their delivery times.
    #[must_use]
    pub fn so_far(&self) -> Vec<Arrival> {
        self.received().arrivals.clone()
    }

    #[must_use]
    pub fn status(&self) -> Status {
        self.status.borrow().clone()
    }

    /// Returns the library's current counters.
    #[must_use]
    pub fn counters(&self) -> StitchCounters {
        self.received().counters
    }

    /// Closes the stream and returns everything received.
    pub async fn stop(self) -> WorkerRecording {
        let ended = Instant::now();
        self.stop.send_replace(true);
        // The task exits on the stop signal and returns nothing.
        let _ = self.task.await;
        let received =
            std::mem::take(&mut *self.received.lock().unwrap_or_else(PoisonError::into_inner));
        WorkerRecording {
            arrivals: received.arrivals,
            times: received.times,
            marked: received.marked,
            audio_frames: received.audio_frames,
            discontinuities: received.discontinuities,
            counters: received.counters,
            failed: received.failed,
            ended,
        }
    }

    fn received(&self) -> std::sync::MutexGuard<'_, Received> {
        self.received.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn consume(
    mut stream: Stream,
    received: Arc<Mutex<Received>>,
    mut stopped: watch::Receiver<bool>,
) {
    // If the worker library switched connections without verifying where the new one continues the
    // old one, it may deliver duplicates until the first new frame arrives.
    let mut known = HashSet::new();
    let mut may_be_known = false;
    loop {
        let next = tokio::select! {
            next = stream.next() => next,
            // An error means that the handle was dropped.
            _ = stopped.wait_for(|stop| *stop) => break,
        };
        let at = Instant::now();
        let mut received = received.lock().unwrap_or_else(PoisonError::into_inner);
        match next {
            Some(Ok(Item::Frame(frame))) => {
                let codec = match frame.codec {
                    Codec::H264 => VideoCodec::H264,
                    Codec::H265 => VideoCodec::H265,
                    Codec::Other => {
                        received.audio_frames += 1;
                        continue;
                    }
                };
                let hash = frame
                    .data
                    .annex_b()
                    .and_then(|bytes| vcl_hash_annex_b(codec, bytes));

                // An access unit with only parameter sets is not a frame. The plain reader skips
                // those too.
                if let Some(hash) = hash {
                    may_be_known &= !known.insert(hash);
                    received.marked.push(frame.replayed || may_be_known);
                    received.arrivals.push(Arrival { hash, at });
                    received.times.push(frame.rtp_time);
                }
                received.counters = stream.counters();
            }
            Some(Ok(Item::Discontinuity(gap))) => {
                may_be_known |= gap.kind == DiscontinuityKind::UnprovenSwitch;
                received.discontinuities.push(format!("{gap:?}"));
            }
            Some(Err(error)) => received.failed = Some(error.to_string()),
            None => return,
        }
    }

    let counters = stream.close().await;
    received
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .counters = counters;
}
