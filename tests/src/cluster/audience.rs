//! Runs workers and plain RTSP readers against a test cluster, and compares the frames that each
//! received with what the cameras sent.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_wire::StitchCounters;
use serde::Serialize;

use super::TestCluster;
use super::reader::ReconnectingReader;
use super::wait::{TIMEOUT, wait_for};
use super::worker::Worker;
use crate::compare::{self, Arrival, Comparison};

/// The number of readers of each kind per camera.
#[derive(Debug, Clone, Copy)]
pub struct PerCamera {
    pub workers: usize,
    /// The number of control readers, which are plain RTSP readers that reconnect immediately.
    /// Their frames are checked in the same way as the workers' frames.
    pub controls: usize,
    /// Plain readers that only add load. Their frames are not checked.
    pub viewers: usize,
}

/// All running readers of a test cluster.
#[derive(Debug)]
pub struct Audience {
    /// For each stream name, the reader that records what the camera sent. The other readers are
    /// compared with this reference.
    reference: Vec<(String, ReconnectingReader)>,
    pub workers: Vec<Worker>,
    pub controls: Vec<(String, ReconnectingReader)>,
    /// Plain readers that connect through `mtxfleet balancer`.
    pub via_balancer: Vec<(String, ReconnectingReader)>,
    viewers: Vec<ReconnectingReader>,
}

/// The results of one reader, shown as one row in the demo's table.
#[derive(Debug, Clone, Serialize)]
pub struct ReaderResult {
    pub worker: String,
    pub stream: String,
    #[serde(flatten)]
    pub frames: Comparison,
    /// How often the reader's connection was lost. This is `None` for workers, and set only for
    /// ordinary RTSP readers.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "times_cut_off")]
    pub disconnects: Option<usize>,
    /// Frames that arrived between a reconnect and the next keyframe, which a decoder cannot use.
    /// They are not counted as lost. This is `None` for workers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undecodable: Option<u64>,
    /// The worker library's own counters. The comparison in `frames` does not use them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counters: Option<StitchCounters>,
    /// The gaps that the worker library reported.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub discontinuities: Vec<String>,
}

/// The results of all readers of an [`Audience`].
#[derive(Debug, Clone, Serialize)]
pub struct Results {
    pub workers: Vec<ReaderResult>,
    pub control: Vec<ReaderResult>,
    /// Plain readers that connected through `mtxfleet balancer`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "held")]
    pub via_balancer: Vec<ReaderResult>,
}

impl Audience {
    /// Starts the readers of every camera and waits until all of them receive frames.
    ///
    /// # Errors
    /// Fails if a reader receives nothing.
    pub async fn start(cluster: &TestCluster, each: PerCamera) -> Result<Self> {
        let published = cluster.cameras.iter().map(|camera| camera.name.clone());
        let streams: Vec<String> = published
            .chain(cluster.pulled.iter().map(|camera| camera.name.clone()))
            .collect();
        let mut reference = Vec::new();
        for stream in &streams {
            reference.push((stream.clone(), cluster.record_camera(stream).await?));
        }

        for (stream, reader) in &reference {
            wait_for_frames(&format!("the recording of {stream}"), reader).await?;
        }
        let mut opening = Vec::new();
        for stream in &streams {
            for n in 0..each.workers {
                let letter = char::from(b'a' + (n % 26) as u8);
                let id = format!("worker-{stream}-{letter}");
                opening.push(async move { cluster.worker(&id, stream).await });
            }
        }

        let workers = futures::future::try_join_all(opening).await?;
        let plain = |count: usize| -> Vec<(String, ReconnectingReader)> {
            let each_camera = streams
                .iter()
                .flat_map(|stream| std::iter::repeat_n(stream, count));
            each_camera
                .map(|stream| (stream.clone(), cluster.plain_reader(stream)))
                .collect()
        };
        let controls = plain(each.controls);
        let viewers = plain(each.viewers)
            .into_iter()
            .map(|(_, viewer)| viewer)
            .collect();
        let audience = Self {
            reference,
            workers,
            controls,
            via_balancer: Vec::new(),
            viewers,
        };

        for worker in &audience.workers {
            wait_for(format!("frames at {}", worker.id), TIMEOUT, async || {
                if worker.frames() > 0 {
                    Ok(())
                } else {
                    Err("none")
                }
            })
            .await?;
        }

        for (stream, reader) in &audience.controls {
            wait_for_frames(&format!("the plain reader of {stream}"), reader).await?;
        }
        for viewer in &audience.viewers {
            wait_for_frames("a viewer", viewer).await?;
        }
        Ok(audience)
    }

    /// Adds one plain reader per camera that connects through `mtxfleet balancer` at this address.
    ///
    /// # Errors
    /// Fails if a reader receives nothing.
    pub async fn watch_through(&mut self, balancer: SocketAddr) -> Result<()> {
        let watch = |(stream, _): &(String, _)| {
            (
                stream.clone(),
                ReconnectingReader::start(&format!("rtsp://{balancer}/{stream}")),
            )
        };
        self.via_balancer = self.reference.iter().map(watch).collect();

        for (stream, reader) in &self.via_balancer {
            wait_for_frames(&format!("the viewer of {stream}"), reader).await?;
        }
        Ok(())
    }

    /// Waits until every worker has received this many more frames, which shows that the fleet has
    /// settled.
    ///
    /// # Errors
    /// Fails if a worker does not receive them in time.
    pub async fn wait_for_more(&self, frames: usize, timeout: Duration) -> Result<()> {
        let wanted: Vec<usize> = self
            .workers
            .iter()
            .map(|worker| worker.frames() + frames)
            .collect();
        for (worker, wanted) in self.workers.iter().zip(wanted) {
            wait_for(
                format!("{frames} more frames at {}", worker.id),
                timeout,
                async || {
                    let have = worker.frames();
                    if have >= wanted {
                        Ok(())
                    } else {
                        Err(format!("{have} of {wanted}"))
                    }
                },
            )
            .await?;
        }

        Ok(())
    }

    /// Stops all readers and compares the frames that each received with what its camera sent.
    ///
    /// # Errors
    /// Fails if a comparison is impossible or the reference recording has a gap.
    pub async fn finish(self) -> Result<Results> {
        let stopped = futures::future::join_all(self.workers.into_iter().map(|worker| async {
            let name = (worker.id.clone(), worker.stream.clone());
            (name, worker.stop().await)
        }))
        .await;
        let plain = self.controls.len();
        let readers = self.controls.into_iter().chain(self.via_balancer);
        let controls =
            futures::future::join_all(readers.map(async |(s, reader)| (s, reader.stop().await)))
                .await;
        drop(self.viewers);

        let mut reference = Vec::new();
        for (stream, reader) in self.reference {
            let of_workers = stopped
                .iter()
                .filter(|((_, of), _)| *of == stream)
                .map(|(_, worker)| &worker.arrivals);
            let of_controls = controls
                .iter()
                .filter(|(of, _)| *of == stream)
                .map(|(_, control)| &control.arrivals);
            let recording = reader
                .stop_when_caught_up(of_workers.chain(of_controls))
                .await;
            ensure!(
                recording.ends.is_empty(),
                "cannot compare frames: the reference recording of {stream} at the ingestion \
                 node was disconnected ({:?})",
                recording.ends
            );

            reference.push((stream, recording.arrivals));
        }

        let of = |stream: &str| -> Result<&[Arrival]> {
            let found = reference.iter().find(|(name, _)| name == stream);
            Ok(&found
                .with_context(|| format!("{stream} was not recorded"))?
                .1)
        };

        let mut results = Results {
            workers: Vec::new(),
            control: Vec::new(),
            via_balancer: Vec::new(),
        };
        for ((id, stream), recording) in stopped {
            let frames = compare::compare(of(&stream)?, &recording.arrivals, recording.ended)
                .with_context(|| {
                    format!(
                        "{id} on {stream}; the worker library reported: {:?}",
                        recording.failed
                    )
                })?;
            results.workers.push(ReaderResult {
                worker: id,
                stream,
                frames,
                disconnects: None,
                undecodable: None,
                counters: Some(recording.counters),
                discontinuities: recording.discontinuities,
            });
        }

        for (index, (stream, recording)) in controls.into_iter().enumerate() {
            let (worker, rows) = match index.checked_sub(plain) {
                None => (format!("plain-{}", index + 1), &mut results.control),
                Some(index) => (format!("viewer-{}", index + 1), &mut results.via_balancer),
            };
            let frames = compare::compare(of(&stream)?, &recording.arrivals, recording.ended)
                .with_context(|| format!("{worker} on {stream}"))?;
            let disconnects = Some(recording.ends.len());
            rows.push(ReaderResult {
                worker,
                stream,
                frames,
                disconnects,
                undecodable: Some(recording.undecodable),
                counters: None,
                discontinuities: Vec::new(),
            });
        }

        Ok(results)
    }
}

impl Results {
    /// Returns the workers and balancer viewers that were disconnected or did not receive every
    /// frame once and in order.
    pub fn imperfect(&self) -> impl Iterator<Item = &ReaderResult> {
        self.workers
            .iter()
            .chain(&self.via_balancer)
            .filter(|row| !row.frames.is_perfect() || row.disconnects > Some(0))
    }

    /// Returns the number of frames that the control readers lost or could not decode.
    ///
    /// Control readers are plain RTSP readers that reconnect immediately. One that reconnects
    /// quickly may lose no frames, but must still wait for a keyframe. A result of zero means that
    /// the drain affected no reader, so the test proves nothing.
    #[must_use]
    pub fn missed_by_control(&self) -> u64 {
        self.lost_by_control()
            + self
                .control
                .iter()
                .filter_map(|row| row.undecodable)
                .sum::<u64>()
    }

    /// Returns the number of frames that the control readers lost.
    #[must_use]
    pub fn lost_by_control(&self) -> u64 {
        self.control.iter().map(|reader| reader.frames.lost).sum()
    }
}

async fn wait_for_frames(name: &str, reader: &ReconnectingReader) -> Result<()> {
    wait_for(format!("frames at {name}"), TIMEOUT, async || {
        if reader.receives() {
            Ok(())
        } else {
            Err(format!("none; disconnected {} times", reader.disconnects()))
        }
    })
    .await
}
