//! Tests misbehaving cameras and servers. Frames must arrive complete and in order, and every gap
//! must be reported.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use mtxfleet_ai_client::{Error, Item, LegId, Stream, StreamConfig};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::plain_reader::VideoCodec;
use mtxfleet_tests::publisher::{Media, Packetiser};
use mtxfleet_tests::scripted_server::{Script, ScriptedServer};
use mtxfleet_tests::stamped::{frame, frame_counter, frame_packets};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use crate::faults::{BOUND, CAMERA, WORKER};

/// The frame interval. It is shorter than a real camera's, to save time.
const INTERVAL: Duration = Duration::from_millis(15);

fn video() -> Media {
    let fmtp =
        Some("packetization-mode=1; sprop-parameter-sets=Z0LAHtkDxWhAAAADAEAAAAwDxYuS,aMuMsg==");
    Media {
        media: "video",
        payload_type: 96,
        rtpmap: Some("H264/90000"),
        fmtp,
    }
}

/// A scripted live camera. The `sends` callback returns each frame's timestamp and may alter the
/// packetizer.
pub struct ScriptedCamera {
    server: Arc<ScriptedServer>,
    task: JoinHandle<()>,
}

impl ScriptedCamera {
    pub async fn start(
        sends: impl FnMut(u64, &mut Packetiser) -> u32 + Send + 'static,
        copies: usize,
    ) -> Result<Self> {
        Self::with_interval(INTERVAL, sends, copies).await
    }

    async fn with_interval(
        interval: Duration,
        mut sends: impl FnMut(u64, &mut Packetiser) -> u32 + Send + 'static,
        copies: usize,
    ) -> Result<Self> {
        let address = Loopback::next().port()?;
        let server = Arc::new(ScriptedServer::start(address, Script::Plays(vec![video()])).await?);
        let sending = Arc::clone(&server);
        let task = tokio::spawn(async move {
            let mut packets = Packetiser {
                payload_type: 96,
                sequence: 65_000,
                ssrc: 1,
            };
            let mut due = tokio::time::interval(interval);

            // Do not catch up on missed ticks, because a burst could overflow the server's queue.
            due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            for number in 0.. {
                due.tick().await;
                let timestamp = sends(number, &mut packets);
                let nal = frame(VideoCodec::H264, number);
                for packet in frame_packets(VideoCodec::H264, &nal, timestamp, &mut packets) {
                    (0..copies).for_each(|_| sending.send(0, &packet));
                }
            }
        });

        Ok(Self { server, task })
    }

    pub fn config(&self) -> StreamConfig {
        let url = format!("rtsp://{}", self.server.address);
        StreamConfig {
            open_timeout: BOUND,
            ..StreamConfig::new(CAMERA, WORKER, url, "lab")
        }
    }

    async fn open(&self) -> Result<Stream> {
        Ok(Stream::open(self.config()).await?)
    }
}

impl Drop for ScriptedCamera {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub fn steady(number: u64) -> u32 {
    (number as u32).wrapping_mul(1_350)
}

/// Reads up to frame `end` and returns the number of missing frames.
async fn read_until(stream: &mut Stream, end: u64) -> Result<u64> {
    read_while(stream, |number| number < end).await
}

/// Reads while the callback returns true, and returns the number of missing frames. Checks that
/// frames are intact, unique and in order, and that gaps are reported.
async fn read_while(stream: &mut Stream, mut keep_reading: impl FnMut(u64) -> bool) -> Result<u64> {
    let mut before: Option<u64> = None;
    let mut reported: bool = false;
    let mut missing: u64 = 0;
    loop {
        match tokio::time::timeout(BOUND, stream.next())
            .await
            .context("no frame")?
            .context("the stream is over")??
        {
            Item::Discontinuity(_) => reported = true,
            Item::Frame(frame) => {
                let bytes = frame.data.annex_b().context("H.264")?;
                let number = frame_counter(bytes).context("a damaged frame")?;
                let expected = before.map_or(number, |before| before + 1);
                anyhow::ensure!(number >= expected, "{number} after {before:?}");
                anyhow::ensure!(
                    number == expected || reported,
                    "frames {expected} to {number} are missing without a discontinuity"
                );
                missing += number - expected;
                before = Some(number);
                reported = false;

                if !keep_reading(number) {
                    return Ok(missing);
                }
            }
        }
    }
}

#[tokio::test]
async fn duplicate_packets_do_not_cause_a_reconnect() -> Result<()> {
    let camera = ScriptedCamera::start(|number, _| steady(number), 2).await?;
    let mut stream = camera.open().await?;
    let leg: Option<LegId> = stream.leg();
    assert_eq!(read_until(&mut stream, 120).await?, 0);
    assert_eq!(stream.leg(), leg, "the leg did not change");
    assert_eq!(stream.close().await.lost_packets, 0);
    Ok(())
}

/// Proxies a connection to a scripted server and inserts a Latin-1 character into the SDP's session
/// name.
async fn carry(client: TcpStream, server: SocketAddr) -> Result<()> {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = TcpStream::connect(server).await?.into_split();
    let asking =
        tokio::spawn(async move { tokio::io::copy(&mut from_client, &mut to_server).await });
    let mut data = vec![0; 64 << 10];
    loop {
        let data = match from_server.read(&mut data).await? {
            0 => break,
            length => &mut data[..length],
        };
        if let Some(title) = data.windows(8).position(|part| part == b"s=a test") {
            data[title + 5] = 0xfc;
        }
        to_client.write_all(data).await?;
    }

    asking.abort();
    Ok(())
}

#[tokio::test]
async fn latin_1_sdp_is_accepted() -> Result<()> {
    let camera = ScriptedCamera::start(|number, _| steady(number), 1).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let server = camera.server.address;
    let url = format!("rtsp://{}", listener.local_addr()?);
    let carrying = tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(carry(client, server));
        }
    });
    let mut stream = Stream::open(StreamConfig {
        url,
        ..camera.config()
    })
    .await?;

    assert_eq!(read_until(&mut stream, 40).await?, 0);
    carrying.abort();
    Ok(())
}

/// A time-lapse camera that sends three frames per minute exceeds the default `silence_timeout` of
/// 6 s. This test scales both times down.
#[tokio::test]
async fn slow_camera_is_not_considered_dead() -> Result<()> {
    let interval = Duration::from_millis(300);
    let camera =
        ScriptedCamera::with_interval(interval, |number, _| 27_000 * number as u32, 1).await?;
    let mut stream = Stream::open(StreamConfig {
        silence_timeout: interval / 2,
        ..camera.config()
    })
    .await?;

    // Read until the library has learned the frame interval.
    read_until(&mut stream, 6).await?;
    // On a starved machine, a late frame can legitimately end the leg, so allow several attempts.
    for end in [20, 34, 48, 62, 76] {
        let leg = stream.leg();
        if read_until(&mut stream, end).await? == 0 && stream.leg() == leg {
            return Ok(());
        }
    }
    panic!("the stream reconnected in every attempt")
}

/// A time-lapse camera can take longer to send its first frame than the default `open_timeout` of
/// 15 s. This test scales both times down.
#[tokio::test]
async fn open_waits_longer_for_a_slow_camera() -> Result<()> {
    let interval = Duration::from_secs(2);
    let camera =
        ScriptedCamera::with_interval(interval, |number, _| 180_000 * number as u32, 1).await?;

    // The first frame is sent before the stream connects, so the stream must wait for the second.
    let mut stream = Stream::open(StreamConfig {
        open_timeout: interval / 2,
        ..camera.config()
    })
    .await?;
    assert_eq!(read_until(&mut stream, 2).await?, 0);
    Ok(())
}

#[tokio::test]
async fn clock_jumps_lose_no_frames() -> Result<()> {
    let jumps = |number: u64, _: &mut Packetiser| match number {
        0..40 => steady(number),
        40..80 => steady(number).wrapping_sub(900_000),
        80..110 => steady(number).wrapping_add(1 << 31),
        // The clock almost stops and then runs at a different rate.
        _ => 7 + number as u32,
    };
    let camera = ScriptedCamera::start(jumps, 1).await?;
    let mut stream = camera.open().await?;
    assert_eq!(read_until(&mut stream, 150).await?, 0);
    Ok(())
}

#[tokio::test]
async fn ssrc_and_sequence_changes_are_followed() -> Result<()> {
    const CHANGES: [fn(&mut Packetiser); 4] = [
        |packets| packets.ssrc = 2,
        |packets| packets.sequence = packets.sequence.wrapping_sub(20_000),
        |packets| packets.sequence = packets.sequence.wrapping_add(20_000),
        |packets| {
            *packets = Packetiser {
                payload_type: 96,
                sequence: 9,
                ssrc: 77,
            }
        },
    ];

    // Apply each change only after the worker has read past the previous one, however slow the
    // machine is.
    let read = Arc::new(AtomicU64::new(0));
    let changed = Arc::new(AtomicU64::new(0));
    let seen = Arc::clone(&read);
    let at = Arc::clone(&changed);
    let mut left = CHANGES.into_iter();
    let changes = move |number: u64, packets: &mut Packetiser| {
        if seen.load(Relaxed) >= at.load(Relaxed) + 30 {
            at.store(number, Relaxed);
            match left.next() {
                Some(change) => change(packets),
                None => at.store(u64::MAX / 2, Relaxed),
            }
        }
        steady(number)
    };

    let camera = ScriptedCamera::start(changes, 1).await?;
    let mut stream = camera.open().await?;
    let all = read_while(&mut stream, |number| {
        read.store(number, Relaxed);
        changed.load(Relaxed) < u64::MAX / 2
    });
    let missing = all.await?;
    eprintln!("{missing} frames are missing, and all gaps were reported");
    Ok(())
}

#[tokio::test]
async fn unresponsive_server_times_out_with_a_clear_error() -> Result<()> {
    let mut addresses = Loopback::next();
    for (script, expected) in [
        (Script::Mute, "no answer"),
        (Script::Plays(vec![video()]), "no packet"),
    ] {
        let server = ScriptedServer::start(addresses.port()?, script).await?;
        let config = StreamConfig {
            open_timeout: Duration::from_secs(2),
            leg_timeout: Duration::from_secs(1),
            ..StreamConfig::new(CAMERA, WORKER, format!("rtsp://{}", server.address), "lab")
        };
        let begun = Instant::now();
        let error = Stream::open(config).await.err().context("it opened")?;
        assert!(
            begun.elapsed() < Duration::from_secs(20),
            "{:?}",
            begun.elapsed()
        );
        assert!(matches!(error, Error::NotOpened { .. }), "{error:?}");
        assert!(error.to_string().contains(expected), "{error}");
    }

    Ok(())
}
