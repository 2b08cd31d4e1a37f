//! Checks that every kind of track survives planned moves. Packets are compared by content with the
//! ingestion server's, on both MediaMTX and the mock server.

use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_ai_client::{Discontinuity, Item, State, Stream, StreamConfig};
use mtxfleet_tests::cluster::camera::{Camera, CameraKind};
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::plain_reader::{PacketReader, SeenPacket, VideoCodec, payload_hash};
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_tests::stamped::{Kind, RtpStart, StampedCamera};
use mtxfleet_wire::{EventKind, WorkerReport};

use crate::support::{Agent, Balancer, Fleet, TOKEN, back_in_service, notice};

/// The payload hashes that a worker received on each track, in order.
type Tracks = Vec<Vec<u64>>;

/// One stream and the worker that reads it.
struct Reading {
    stream: String,
    agent: Agent,
    status: tokio::sync::watch::Receiver<mtxfleet_ai_client::Status>,
    got: Arc<Mutex<(Tracks, Vec<Discontinuity>)>>,
    stop: tokio::sync::oneshot::Sender<()>,
    task: tokio::task::JoinHandle<Result<()>>,
    truth: PacketReader,
    _balancer: Balancer,
}

impl Reading {
    async fn start(fleet: &Fleet, stream: &str, balancer: Balancer, agent: Agent) -> Result<Self> {
        let url = format!("rtsp://{}/{stream}", fleet.ingestion.rtsp);
        let truth = wait_for("the camera", TIMEOUT, async || {
            let reader = PacketReader::start_packets(&url);
            let there = reader.wait_for(5, std::time::Duration::from_secs(5)).await;
            if there {
                Ok(reader)
            } else {
                Err(reader.ended().unwrap_or_default())
            }
        })
        .await?;
        let config = StreamConfig {
            agents: vec![agent.url.clone()],
            worker_token: Some(TOKEN.into()),
            rtp_packets: true,
            open_timeout: TIMEOUT,
            ..StreamConfig::new(
                stream,
                format!("w-{stream}"),
                format!("rtsp://{}", balancer.address),
                "lab",
            )
        };

        let mut frames = Stream::open(config).await?;
        let status = frames.watch();
        let got = Arc::new(Mutex::new((
            vec![Vec::new(); frames.tracks().len()],
            Vec::new(),
        )));
        let (stop, mut stopped) = tokio::sync::oneshot::channel();
        let sink = Arc::clone(&got);
        let task = tokio::spawn(async move {
            loop {
                let item = tokio::select! {
                    _ = &mut stopped => break,
                    item = frames.next() => item.context("the stream is over")??,
                };
                let mut sink = sink.lock().expect("unpoisoned");
                match item {
                    Item::Frame(frame) => {
                        sink.0[frame.track]
                            .extend(frame.packets().map(|packet| payload_hash(packet.payload)));
                    }
                    Item::Discontinuity(gap) => sink.1.push(gap),
                }
            }

            frames.close().await;
            Ok(())
        });

        agent.wait_for_listeners(1).await?;
        Ok(Self {
            stream: stream.to_owned(),
            agent,
            status,
            got,
            stop,
            task,
            truth,
            _balancer: balancer,
        })
    }

    /// Returns the number of packets received on the first track.
    fn packets(&self) -> usize {
        self.got.lock().expect("unpoisoned").0[0].len()
    }

    async fn move_to(&mut self, fleet: &Fleet, n: usize, to: &str) -> Result<()> {
        let from = if to == "a" { "b" } else { "a" };
        let enough = self.packets() + 40;
        wait_for(format!("packets of {}", self.stream), TIMEOUT, async || {
            let now = self.packets();
            if now >= enough {
                Ok(())
            } else {
                Err(format!("{now} of {enough}"))
            }
        })
        .await?;

        let leg = self.status.borrow().leg.clone().context("it reads")?;
        let name = format!("w-{}", self.stream);
        let order = fleet.order(
            &format!("{name}-{n}"),
            from,
            &[to],
            &self.stream,
            &name,
            &leg,
        );
        self.agent.send(from, notice(&order));
        self.agent.send(from, EventKind::DrainMove(order));

        let moved = |now: &mtxfleet_ai_client::Status| {
            now.state == State::Live && now.leg.as_ref().is_some_and(|now| *now != leg)
        };
        tokio::time::timeout(TIMEOUT, self.status.wait_for(moved))
            .await
            .context("no other leg")??;

        while !matches!(self.agent.report().await?, WorkerReport::Moved { .. }) {}
        self.agent.send(from, back_in_service());
        Ok(())
    }

    /// Checks the received packets against the camera's, and returns the packet count of each
    /// track.
    async fn verify(self) -> Result<Vec<usize>> {
        let _ = self.stop.send(());
        self.task.await??;
        // The reference reader may not have received the worker's last packets yet.
        self.truth
            .wait_for(self.truth.packets().len() + 50, TIMEOUT)
            .await;

        let sent: Vec<SeenPacket> = self.truth.packets();
        let (got, gaps) = std::mem::take(&mut *self.got.lock().expect("unpoisoned"));
        ensure!(
            gaps.is_empty(),
            "{}: gaps were reported: {gaps:?}",
            self.stream
        );

        for (track, got) in got.iter().enumerate() {
            let sent: Vec<u64> = sent
                .iter()
                .filter(|p| p.track == track)
                .map(|packet| packet.payload_hash)
                .collect();
            let begin = got
                .first()
                .and_then(|_| sent.windows(got.len()).position(|window| window == got));
            ensure!(
                got.is_empty() || begin.is_some(),
                "{}: the {} packets of track {track} are not those that the camera sent one \
                 after another",
                self.stream,
                got.len()
            );
        }

        Ok(got.iter().map(Vec::len).collect())
    }
}

async fn every_kind_of_track_moves_whole(binary: &ServerBinary) -> Result<()> {
    mtxfleet_tests::notes::ran(&format!(
        "worker library: every kind of track, on {}",
        binary.kind
    ));

    let mut fleet = Fleet::start(binary).await?;
    let kinds = [
        CameraKind::H264WithAudio,
        CameraKind::H264WithOpus,
        CameraKind::Mjpeg,
    ];
    let to = fleet.ingestion.rtsp;
    let cameras: Vec<Camera> = kinds
        .iter()
        .map(|kind| {
            Camera::start(
                &format!("{kind:?}").to_lowercase(),
                *kind,
                &to.to_string(),
                fleet.logs.path(),
            )
        })
        .collect::<Result<_>>()?;

    // This camera sends metadata every 3.2 s, so that track is idle during the moves.
    let begin = RtpStart {
        sequence: 65_500,
        timestamp: u32::MAX - 90_000,
    };
    let onvif = Kind {
        audio: true,
        metadata: true,
        ..Kind::nth(0)
    };
    let _stamped = StampedCamera::start(to, "onvif", onvif, begin).await?;

    // Use pre-encoded H.265, because live encoding can take minutes to start on a busy machine.
    let h265 = Kind {
        codec: VideoCodec::H265,
        audio: true,
        metadata: false,
        b_frames: false,
    };
    let _h265 = StampedCamera::start(to, "h265", h265, begin).await?;
    let mut around = Vec::new();
    for stream in cameras
        .iter()
        .map(|camera| camera.name.as_str())
        .chain(["onvif", "h265"])
    {
        let balancer = Balancer::start(&mut fleet.addresses, fleet.nodes["a"].rtsp).await?;
        around.push((stream, balancer, Agent::start(&mut fleet.addresses).await?));
    }

    let started = around
        .into_iter()
        .map(|(stream, balancer, agent)| Reading::start(&fleet, stream, balancer, agent));
    let mut readings = futures::future::try_join_all(started).await?;
    for (n, to) in ["b", "a"].into_iter().enumerate() {
        let moves = readings
            .iter_mut()
            .map(|reading| reading.move_to(&fleet, n, to));
        futures::future::try_join_all(moves).await?;
    }

    let checked = readings.into_iter().map(async |reading| -> Result<()> {
        let stream = reading.stream.clone();
        // Wait for the next metadata document. It arrives on the last leg, with that leg's sequence
        // numbers.
        let documents = || {
            reading
                .got
                .lock()
                .expect("unpoisoned")
                .0
                .get(2)
                .map_or(3, Vec::len)
        };

        let before = documents();
        wait_for("metadata after the moves", TIMEOUT, async || {
            if stream != "onvif" || documents() > before {
                Ok(())
            } else {
                Err(documents().to_string())
            }
        })
        .await?;

        let packets = reading.verify().await?;
        eprintln!("{stream}: packets of each track {packets:?}");
        let tracks = if stream == "onvif" { 3 } else { 2 };
        assert!(
            packets.len() == tracks && packets.iter().all(|count| *count > 0),
            "{stream}: {packets:?}"
        );
        Ok(())
    });

    futures::future::try_join_all(checked).await.map(drop)
}

#[tokio::test]
async fn every_kind_of_track_moves_whole_on_mediamtx() -> Result<()> {
    match server_binary::find_real()? {
        Ok(binary) => every_kind_of_track_moves_whole(&binary).await,
        Err(reasons) => {
            mtxfleet_tests::notes::skipped(
                "worker library: every kind of track on MediaMTX",
                &reasons.join("; "),
            );
            Ok(())
        }
    }
}

mod soak {
    use super::*;

    #[tokio::test]
    async fn every_kind_of_track_moves_whole_on_the_mock_server() -> Result<()> {
        match server_binary::find_mock() {
            Ok(binary) => every_kind_of_track_moves_whole(&binary).await,
            Err(error) => {
                mtxfleet_tests::notes::skipped(
                    "worker library: every kind of track",
                    &format!("{error:#}"),
                );
                Ok(())
            }
        }
    }
}
