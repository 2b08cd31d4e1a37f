//! Tests misbehaving cameras and servers. Frames must arrive complete and in order, and every gap must be reported.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use mtxfleet_ai_client::{Error, Item, LegId, Stream, StreamConfig};
use mtxfleet_tests::lab::address::Loopback;
use mtxfleet_tests::plain_reader::VideoCodec;
use mtxfleet_tests::publisher::{Media, Packetiser};
use mtxfleet_tests::scripted_server::{Script, ScriptedServer};
use mtxfleet_tests::stamped::{counter_of_picture, picture, picture_packets};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use crate::faults::{BOUND, CAMERA, WORKER};

/// The frame interval. It is shorter than a real camera's, to save time.
const INTERVAL: Duration = Duration::from_millis(15);

fn video() -> Media {
    let fmtp = Some("packetization-mode=1; sprop-parameter-sets=Z0LAHtkDxWhAAAADAEAAAAwDxYuS,aMuMsg==");
    Media { media: "video", payload_type: 96, rtpmap: Some("H264/90000"), fmtp }
}

/// A scripted live camera. The `sends` callback returns each frame's timestamp and may alter the packetizer.
pub struct Odd {
    server: Arc<ScriptedServer>,
    task: JoinHandle<()>,
}

impl Odd {
    pub async fn start(sends: impl FnMut(u64, &mut Packetiser) -> u32 + Send + 'static, copies: usize) -> Result<Self> {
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
            let mut packets = Packetiser { payload_type: 96, sequence: 65_000, ssrc: 1 };
            let mut due = tokio::time::interval(interval);
            // Do not catch up on missed ticks, because a burst could overflow the server's queue.
            due.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            for number in 0.. {
                due.tick().await;
                let timestamp = sends(number, &mut packets);
                let nal = picture(VideoCodec::H264, number);
                for packet in picture_packets(VideoCodec::H264, &nal, timestamp, &mut packets) {
                    (0..copies).for_each(|_| sending.send(0, &packet));
                }
            }
        });
        Ok(Self { server, task })
    }

    pub fn config(&self) -> StreamConfig {
        let url = format!("rtsp://{}", self.server.address);
        StreamConfig { open_timeout: BOUND, ..StreamConfig::new(CAMERA, WORKER, url, "lab") }
    }

    async fn open(&self) -> Result<Stream> {
        Ok(Stream::open(self.config()).await?)
    }
}

impl Drop for Odd {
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

/// Reads while the callback returns true, and returns the number of missing frames. Checks that frames are intact,
/// unique and in order, and that gaps are reported.
async fn read_while(stream: &mut Stream, mut goes_on: impl FnMut(u64) -> bool) -> Result<u64> {
    let (mut before, mut told, mut missing): (Option<u64>, bool, u64) = (None, false, 0);
    loop {
        match tokio::time::timeout(BOUND, stream.next()).await.context("no frame")?.context("the stream is over")?? {
            Item::Discontinuity(_) => told = true,
            Item::Frame(frame) => {
                let bytes = frame.data.annex_b().context("H.264")?;
                let number = counter_of_picture(bytes).context("a damaged frame")?;
                let expected = before.map_or(number, |before| before + 1);
                anyhow::ensure!(number >= expected, "{number} after {before:?}");
                anyhow::ensure!(number == expected || told, "frames {expected} to {number} are missing without a discontinuity");
                missing += number - expected;
                (before, told) = (Some(number), false);
                if !goes_on(number) {
                    return Ok(missing);
                }
            }
        }
    }
}

#[tokio::test]
async fn a_camera_that_sends_every_packet_twice_is_read_on_one_connection() -> Result<()> {
    let camera = Odd::start(|number, _| steady(number), 2).await?;
    let mut stream = camera.open().await?;
    let leg: Option<LegId> = stream.leg();
    assert_eq!(read_until(&mut stream, 120).await?, 0);
    assert_eq!(stream.leg(), leg, "the leg did not change");
    assert_eq!(stream.close().await.lost_packets, 0);
    Ok(())
}

/// Proxies a connection to a scripted server and inserts a Latin-1 character into the SDP's session name.
async fn carry(client: TcpStream, server: SocketAddr) -> Result<()> {
    let (mut asks, mut hears) = client.into_split();
    let (mut says, mut asked) = TcpStream::connect(server).await?.into_split();
    let asking = tokio::spawn(async move { tokio::io::copy(&mut asks, &mut asked).await });
    let mut said = vec![0; 64 << 10];
    loop {
        let said = match says.read(&mut said).await? {
            0 => break,
            length => &mut said[..length],
        };
        if let Some(title) = said.windows(8).position(|part| part == b"s=a test") {
            said[title + 5] = 0xfc;
        }
        hears.write_all(said).await?;
    }
    asking.abort();
    Ok(())
}

#[tokio::test]
async fn a_camera_that_names_itself_in_latin_1_is_read() -> Result<()> {
    let camera = Odd::start(|number, _| steady(number), 1).await?;
    let (listener, server) = (TcpListener::bind("127.0.0.1:0").await?, camera.server.address);
    let url = format!("rtsp://{}", listener.local_addr()?);
    let carrying = tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(carry(client, server));
        }
    });
    let mut stream = Stream::open(StreamConfig { url, ..camera.config() }).await?;
    assert_eq!(read_until(&mut stream, 40).await?, 0);
    carrying.abort();
    Ok(())
}

/// A scaled-down version of a time-lapse camera that sends three frames per minute, against the default
/// `silence_timeout` of 6 s.
#[tokio::test]
async fn a_camera_with_long_pauses_between_its_pictures_is_not_taken_for_dead() -> Result<()> {
    let interval = Duration::from_millis(300);
    let camera = Odd::with_interval(interval, |number, _| 27_000 * number as u32, 1).await?;
    let mut stream = Stream::open(StreamConfig { silence_timeout: interval / 2, ..camera.config() }).await?;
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

/// A scaled-down version of a time-lapse camera, against the default `open_timeout` of 15 s.
#[tokio::test]
async fn a_stream_whose_next_picture_comes_late_is_opened_all_the_same() -> Result<()> {
    let interval = Duration::from_secs(2);
    let camera = Odd::with_interval(interval, |number, _| 180_000 * number as u32, 1).await?;
    // The first frame is sent before the stream connects, so the stream must wait for the second.
    let mut stream = Stream::open(StreamConfig { open_timeout: interval / 2, ..camera.config() }).await?;
    assert_eq!(read_until(&mut stream, 2).await?, 0);
    Ok(())
}

#[tokio::test]
async fn a_clock_that_jumps_back_or_ahead_costs_no_frame() -> Result<()> {
    let jumps = |number: u64, _: &mut Packetiser| match number {
        0..40 => steady(number),
        40..80 => steady(number).wrapping_sub(900_000),
        80..110 => steady(number).wrapping_add(1 << 31),
        // The clock almost stops and then runs at a different rate.
        _ => 7 + number as u32,
    };
    let camera = Odd::start(jumps, 1).await?;
    let mut stream = camera.open().await?;
    assert_eq!(read_until(&mut stream, 150).await?, 0);
    Ok(())
}

#[tokio::test]
async fn a_camera_that_changes_its_ssrc_or_counts_anew_is_followed_and_what_is_missed_is_told() -> Result<()> {
    const CHANGES: [fn(&mut Packetiser); 4] = [
        |packets| packets.ssrc = 2,
        |packets| packets.sequence = packets.sequence.wrapping_sub(20_000),
        |packets| packets.sequence = packets.sequence.wrapping_add(20_000),
        |packets| *packets = Packetiser { payload_type: 96, sequence: 9, ssrc: 77 },
    ];
    // Apply each change only after the worker has read past the previous one, however slow the machine is.
    let (read, changed) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let (seen, at, mut left) = (Arc::clone(&read), Arc::clone(&changed), CHANGES.into_iter());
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
    let camera = Odd::start(changes, 1).await?;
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
async fn a_server_that_never_answers_or_never_plays_is_a_clear_error_in_time() -> Result<()> {
    let mut addresses = Loopback::next();
    for (script, expected) in [(Script::Mute, "no answer"), (Script::Plays(vec![video()]), "no packet")] {
        let server = ScriptedServer::start(addresses.port()?, script).await?;
        let config = StreamConfig {
            open_timeout: Duration::from_secs(2),
            leg_timeout: Duration::from_secs(1),
            ..StreamConfig::new(CAMERA, WORKER, format!("rtsp://{}", server.address), "lab")
        };
        let begun = Instant::now();
        let error = Stream::open(config).await.err().context("it opened")?;
        assert!(begun.elapsed() < Duration::from_secs(20), "{:?}", begun.elapsed());
        assert!(matches!(error, Error::NotOpened { .. }), "{error:?}");
        assert!(error.to_string().contains(expected), "{error}");
    }
    Ok(())
}
