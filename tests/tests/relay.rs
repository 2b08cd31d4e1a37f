//! Tests that ordinary RTSP clients reading from `mtxfleet relay` lose no frames in a drain or a
//! crash.

use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::camera::{Camera, CameraKind};
use mtxfleet_tests::cluster::process::ProcessSpec;
use mtxfleet_tests::cluster::relay::{FfmpegReader, Relay};
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster, drain, programs};
use mtxfleet_tests::compare::{Arrival, compare};
use mtxfleet_tests::notes;
use mtxfleet_tests::plain_reader::{PacketReader, PlainReader, SeenPacket, VideoCodec};
use mtxfleet_tests::server_binary;
use mtxfleet_wire::{DrainOutcome, LegEnd, NodeId};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Frames that each reader must receive before, between and after the drains.
const SETTLE_FRAMES: usize = 50;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ffmpeg_and_plain_readers_of_the_relay_lose_no_frame_in_drains_and_a_crash() {
    let _turn = cluster::turn().await;
    let cameras = [CameraKind::H264WithBFrames, CameraKind::H265];
    let mut cluster = TestCluster::builder()
        .cameras(cameras)
        .start()
        .await
        .expect("the fleet starts");
    notes::ran(&format!(
        "a relay through drains and a crash, on {}",
        cluster.server.kind
    ));

    let references = [
        cluster.record_camera("cam1").await.expect("owned"),
        cluster.record_camera("cam2").await.expect("owned"),
    ];
    wait_for("the recordings to begin", TIMEOUT, async || {
        anyhow::ensure!(
            references.iter().all(|reference| reference.receives()),
            "not yet"
        );
        Ok(())
    })
    .await
    .expect("recorded");

    let mut relay = Relay::start(&cluster, "relay-1").await.expect("it listens");
    let plain = ["cam1", "cam2"].map(|stream| PlainReader::start(&relay.url(stream)));
    let packets = PacketReader::start_packets(&relay.url("cam1"));
    let mut ffmpegs =
        [("cam1", VideoCodec::H264), ("cam2", VideoCodec::H265)].map(|(stream, codec)| {
            let name = format!("ffmpeg-{stream}");
            FfmpegReader::start(
                &name,
                &relay.url(stream),
                codec,
                cluster.directory(),
                &cluster.logs(),
            )
            .expect("it runs")
        });

    for reader in &plain {
        assert!(
            reader.wait_for(SETTLE_FRAMES, TIMEOUT).await,
            "{:?}\n{}",
            reader.ended(),
            relay.process.log_tail()
        );
    }

    // ffmpeg probes a stream before it writes, so wait until its file grows.
    wait_for("ffmpeg to write", TIMEOUT, async || {
        ffmpegs
            .iter_mut()
            .try_for_each(|ffmpeg| ffmpeg.check_written())
    })
    .await
    .expect("written");

    let mut drained = Vec::<NodeId>::new();
    for stream in ["cam1", "cam2"] {
        let legs = cluster.legs_of(stream).await.expect("the request succeeds");
        assert_eq!(
            legs.iter().map(|(_, legs)| legs).sum::<usize>(),
            1,
            "one upstream for all readers: {legs:?}"
        );

        let node = legs[0].0.clone();
        let agent = &cluster.node(&node).expect("it exists").agent;
        let record = drain::run(agent, "test", DRAIN_TIMEOUT, |_| {})
            .await
            .expect("it ends");
        assert_eq!(record.outcome, DrainOutcome::Completed);
        assert!(
            record
                .legs
                .iter()
                .any(|leg| matches!(leg.how, LegEnd::Moved(_))),
            "{record:#?}"
        );

        for reader in &plain {
            let more = reader.frames().len() + SETTLE_FRAMES;
            assert!(reader.wait_for(more, TIMEOUT).await, "{:?}", reader.ended());
        }

        agent
            .undrain()
            .await
            .expect("the request succeeds")
            .expect("the node returns to service");
        cluster
            .wait_in_service(&node, TIMEOUT)
            .await
            .expect("in service");
        drained.push(node);
    }

    let legs = cluster.legs_of("cam1").await.expect("the request succeeds");
    let crashed = cluster.node_mut(&legs[0].0).expect("it exists");
    crashed.server.process.kill();
    crashed.agent.process.kill();

    for reader in &plain {
        let more = reader.frames().len() + SETTLE_FRAMES;
        assert!(reader.wait_for(more, TIMEOUT).await, "{:?}", reader.ended());
    }

    assert!(
        packets.wait_for_sender_report(TIMEOUT).await,
        "no sender report arrived"
    );

    relay.process.check_alive().expect("the relay runs");
    for (metric, expected) in [
        ("mtxfleet_relay_streams", 2.0),
        ("mtxfleet_relay_readers{stream=\"cam1\"}", 3.0),
        ("mtxfleet_relay_discarded_packets_total", 0.0),
        ("mtxfleet_relay_lost_packets_total", 0.0),
        (
            "mtxfleet_worker_up{worker=\"relay-1.cam1\",stream=\"cam1\"}",
            1.0,
        ),
    ] {
        assert_eq!(
            relay.metric(metric).await.expect("a page"),
            expected,
            "{metric}"
        );
    }

    let handovers = relay
        .metric("mtxfleet_worker_handovers_total{worker=\"relay-1.cam1\",stream=\"cam1\"}")
        .await;
    assert!(handovers.expect("a page") >= 1.0, "it was moved by a drain");

    let log = std::fs::read_to_string(relay.process.log_path()).expect("a log");
    let packets = packets.stop().await;
    let mut read: Vec<(String, usize, Vec<Arrival>, Instant)> = Vec::new();
    for (camera, reader) in plain.into_iter().enumerate() {
        let ended = Instant::now();
        assert_eq!(reader.ended(), None, "the reader was disconnected");
        let frames = reader.stop().await.into_iter().map(Arrival::from).collect();
        read.push((
            format!("plain reader of cam{}", camera + 1),
            camera,
            frames,
            ended,
        ));
    }

    for (camera, ffmpeg) in ffmpegs.into_iter().enumerate() {
        let (frames, ended) = ffmpeg.stop().expect("it ran to the end");
        read.push((
            format!("ffmpeg of cam{}", camera + 1),
            camera,
            frames,
            ended,
        ));
    }

    let mut recordings = Vec::new();
    for reference in references {
        let recording = reference.stop().await;
        assert_eq!(
            recording.ends,
            Vec::<String>::new(),
            "the reference recording was disconnected"
        );
        recordings.push(recording.arrivals);
    }

    for (name, camera, frames, ended) in read {
        let found =
            compare(&recordings[camera], &frames, ended).expect("the frames can be compared");
        assert!(found.is_perfect(), "{name}: {found:#?}\n{log}");
        let sent = found.sent;
        let received = found.received;
        notes::ran(&format!(
            "{name}, through drains of {drained:?} and a crash: {sent} sent, {received} \
             received, 0 lost"
        ));
    }
    assert_continuous(&packets);
    assert!(!log.contains("frames are missing here"), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opus_and_g711_pass_through_from_a_server_that_asks_for_a_password() {
    let _turn = cluster::turn().await;
    let server = tokio::task::spawn_blocking(server_binary::find)
        .await
        .expect("it ends")
        .expect("one is there");
    let mut addresses = Loopback::next();
    let directory = tempfile::tempdir().expect("a temporary directory");
    let [at, relay_at] = [(); 2].map(|()| addresses.port().expect("free"));
    let closed = format!(
        "rtspTransports: [tcp]\nrtspAddress: {at}\nrtmp: no\nhls: no\nwebrtc: no\nsrt: no\nmoq: no\n\
         authInternalUsers:\n- user: any\n  permissions:\n  - action: publish\n\
         - user: ann\n  pass: secret\n  permissions:\n  - action: read\npaths:\n  all_others:\n"
    );
    let file = directory.path().join("server.yml");

    std::fs::write(&file, closed).expect("written");
    let start = |name: &str, program: &Path, args: &[&str]| {
        ProcessSpec::new(name, program)
            .args(args.iter().copied())
            .start(directory.path())
            .expect("it runs")
    };
    let listens = async |at: SocketAddr| {
        wait_for(&format!("{at}"), TIMEOUT, async || {
            tokio::net::TcpStream::connect(at).await
        })
        .await
        .expect("listens");
    };

    let _server = start("server", &server.path, &[&file.display().to_string()]);
    listens(at).await;
    let kinds = [
        ("opus", CameraKind::H264WithOpus),
        ("g711", CameraKind::H265WithG711),
    ];
    let _cameras = kinds.map(|(name, kind)| {
        Camera::start(name, kind, &at.to_string(), directory.path()).expect("it runs")
    });
    let upstream = format!("rtsp://ann:secret@{at}");
    let listen = relay_at.to_string();
    let args = [
        "relay",
        "--cluster",
        "lab",
        "--upstream",
        &upstream,
        "--listen",
        &listen,
    ];

    let _relay = start(
        "relay",
        &programs::of_workspace("mtxfleet").expect("built"),
        &args,
    );
    listens(relay_at).await;

    for (name, _) in kinds {
        let mut readers = Vec::new();
        for url in [
            format!("{upstream}/{name}"),
            format!("rtsp://{relay_at}/{name}"),
        ] {
            // The camera may not be publishing yet.
            let reader = wait_for("a stream", TIMEOUT, async || {
                let reader = PacketReader::start_packets(&url);
                if reader.wait_for(1, TIMEOUT).await {
                    Ok(reader)
                } else {
                    Err(reader.ended().unwrap_or_default())
                }
            });
            readers.push(reader.await.expect("it plays"));
        }

        let [sent, passed] = <[_; 2]>::try_from(readers).expect("two");
        let payloads = |packets: Vec<SeenPacket>, track| -> Vec<u64> {
            packets
                .into_iter()
                .filter(|packet| packet.track == track)
                .map(|packet| packet.payload_hash)
                .collect()
        };
        wait_for(
            "two seconds of audio at both readers",
            TIMEOUT,
            async || {
                let sent = payloads(sent.packets(), 1);
                let passed = payloads(passed.packets(), 1);
                let both = passed
                    .iter()
                    .filter(|payload| sent.contains(payload))
                    .count();
                if both >= 100 {
                    Ok(())
                } else {
                    Err(format!("{both} of {} and {}", sent.len(), passed.len()))
                }
            },
        )
        .await
        .expect("it passes through");

        let passed = passed.stop().await;
        let sent = sent.stop().await;
        for track in [0, 1] {
            let sent = payloads(sent.clone(), track);
            let passed = payloads(passed.clone(), track);
            // The two readers start and stop at different times, so align them on a payload that is
            // unique in both. Parameter sets repeat and cannot be used for that.
            let once =
                |all: &[u64], payload| all.iter().filter(|other| **other == payload).count() == 1;
            let is_unique = |payload: &u64| once(&passed, *payload) && once(&sent, *payload);
            let first = passed
                .iter()
                .position(is_unique)
                .expect("something in common");
            let begin = sent
                .iter()
                .position(|payload| *payload == passed[first])
                .expect("it is one of them");
            let differs = passed[first..]
                .iter()
                .zip(&sent[begin..])
                .position(|(passed, sent)| passed != sent);

            assert_eq!(differs, None, "{name}, track {track}");
        }
    }
}

/// Asserts that the packets have one SSRC, consecutive sequence numbers and no timestamp jumps.
fn assert_continuous(packets: &[SeenPacket]) {
    assert!(packets.len() > SETTLE_FRAMES);
    for pair in packets.windows(2) {
        assert_eq!(pair[1].ssrc, pair[0].ssrc);
        assert_eq!(pair[1].sequence, pair[0].sequence.wrapping_add(1));
        let step = pair[1]
            .rtp_timestamp
            .wrapping_sub(pair[0].rtp_timestamp)
            .cast_signed();
        // B-frames step back by up to three frames of 3600 ticks, and the next frame steps forward
        // by a similar amount.
        assert!(step.abs() <= 5 * 3_600, "{pair:?}");
    }
}
