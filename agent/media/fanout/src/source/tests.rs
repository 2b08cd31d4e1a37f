//! Tests with two mock owners in this process. Both serve the same camera, with different sequence
//! numbers and timestamps.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Mutex;
use std::task::{Context, Waker};

use mtxfleet_codec::RtpHeader;
use mtxfleet_reader::Stream;
use mtxfleet_rtsp::message::{Headers as _, Incoming, MessageReader};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;
use tokio::sync::broadcast;
use tokio::task::JoinHandle;

use super::*;
use crate::streams::forward;
use crate::writer::tests::played;

const TIMEOUT: Duration = Duration::from_secs(20);
const FRAME_INTERVAL: Duration = Duration::from_millis(20);
const GOP: u32 = 10;
const TICKS: u32 = 1_800;

/// Broadcasts frame numbers in real time, starting when the first receiver subscribes.
fn camera() -> (broadcast::Sender<u32>, JoinHandle<()>) {
    let (frames, _) = broadcast::channel(4096);
    let taken = frames.clone();
    let task = tokio::spawn(async move {
        let mut tick = tokio::time::interval(FRAME_INTERVAL);
        while taken.receiver_count() == 0 {
            tick.tick().await;
        }
        for number in 0.. {
            tick.tick().await;
            let _ = taken.send(number);
        }
    });

    (frames, task)
}

/// From this frame on, the camera sends the parameter sets `CHANGED`. The SDP of the mock owners
/// keeps the old ones.
const CHANGES_AT: u32 = 120;
const CHANGED: [&[u8]; 2] = [&[0x67, 0x4d, 0x40, 0x1f, 9], &[0x68, 0xee, 9]];

/// The parameter sets in the SDP.
const SPROP: &str = "Z2QADKw7ULBLQgAAAwACAAADAD0I,aO48gA==";

struct Server {
    at: SocketAddr,
    /// The URLs of all DESCRIBE requests.
    requested: Arc<Mutex<Vec<String>>>,
    readers: watch::Receiver<usize>,
    task: JoinHandle<()>,
}

impl Server {
    async fn start(frames: &broadcast::Sender<u32>, first: u32) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .await
            .expect("a port");
        let at = listener.local_addr().expect("bound");
        let requested = Arc::<Mutex<Vec<String>>>::default();
        let (count, readers) = watch::channel(0);
        let frames = frames.clone();
        let urls = Arc::clone(&requested);
        let task = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                let frames = frames.clone();
                let urls = Arc::clone(&urls);
                let count = count.clone();
                connections.spawn(async move {
                    count.send_modify(|count| *count += 1);
                    let _ = connection(socket, frames, first, &urls).await;
                    count.send_modify(|count| *count -= 1);
                });
            }
        });

        Self {
            at,
            requested,
            readers,
            task,
        }
    }

    fn owner(&self, name: &str) -> Owner {
        Owner {
            node: NodeId::new(name).expect("valid"),
            rtsp: self.at.to_string(),
        }
    }

    async fn wait_readers(&mut self, count: usize) {
        let waited = self.readers.wait_for(|readers| *readers == count);
        tokio::time::timeout(TIMEOUT, waited)
            .await
            .expect("in time")
            .expect("it runs");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn connection(
    socket: TcpStream,
    frames: broadcast::Sender<u32>,
    first: u32,
    urls: &Mutex<Vec<String>>,
) -> Option<()> {
    let (read, mut write) = socket.into_split();
    let mut reader = MessageReader::new(read);
    let mut playing: Option<broadcast::Receiver<u32>> = None;
    let mut sequence = first as u16;
    loop {
        let frame = async {
            match &mut playing {
                Some(frames) => frames.recv().await.ok(),
                None => std::future::pending().await,
            }
        };
        let incoming = tokio::select! {
            number = frame => {
                let number = number?;
                let mut out = Vec::new();
                if number % GOP == 0 {
                    // The first frame has a wall-clock time of one hour after the Unix epoch.
                    let ntp = (2_208_988_800 + 3_600 + u64::from(number * TICKS / 90_000)) << 32;
                    out.extend_from_slice(&[b'$', 1, 0, 28, 0x80, 200, 0, 6, 0, 0, 0, 1]);
                    out.extend_from_slice(&ntp.to_be_bytes());
                    out.extend_from_slice(&(first + number * TICKS / 90_000 * 90_000).to_be_bytes());
                    out.extend_from_slice(&[0; 8]);
                }
                let keyframe = number % GOP == 0;
                let content = u64::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
                let slice = [&[if keyframe { 0x65 } else { 0x41 }], &content[..]].concat();
                let sets = CHANGED.iter().filter(|_| keyframe && number >= CHANGES_AT);
                let nals: Vec<&[u8]> = sets.copied().chain([&slice[..]]).collect();
                for (at, nal) in nals.iter().enumerate() {
                    let marker = if at + 1 == nals.len() { 0x80 } else { 0 };
                    out.extend_from_slice(&[b'$', 0, 0, 12 + nal.len() as u8, 0x80, marker | 96]);
                    out.extend_from_slice(&sequence.to_be_bytes());
                    out.extend_from_slice(&(first + number * TICKS).to_be_bytes());
                    out.extend_from_slice(&[0, 0, 0, 1]);
                    out.extend_from_slice(nal);
                    sequence = sequence.wrapping_add(1);
                }
                write.write_all(&out).await.ok()?;
                continue;
            }
            incoming = reader.next() => incoming.ok()??,
        };

        let Incoming::Request(request) = incoming else {
            continue;
        };
        let method = format!("{:?}", request.method());
        let url = request.request_uri()?.to_string();
        let sequence = request.text(&rtsp_types::headers::CSEQ)?;
        let sdp = format!(
            "v=0\r\no=- 0 0 IN IP4 127.0.0.1\r\ns=x\r\nt=0 0\r\nm=video 0 RTP/AVP 96\r\na=rtpmap:96 H264/90000\r\n\
            a=fmtp:96 packetization-mode=1; sprop-parameter-sets={SPROP}\r\na=control:trackID=0\r\n"
        );
        let (more, body) = match method.as_str() {
            "Describe" => {
                urls.lock().expect("not poisoned").push(url);
                (
                    format!(
                        "Content-Type: application/sdp\r\nContent-Length: {}\r\n",
                        sdp.len()
                    ),
                    &*sdp,
                )
            }
            "Setup" => (
                "Transport: RTP/AVP/TCP;unicast;interleaved=0-1\r\nSession: 1\r\n".to_owned(),
                "",
            ),
            _ => ("Session: 1\r\n".to_owned(), ""),
        };

        write
            .write_all(
                format!("RTSP/1.0 200 OK\r\nCSeq: {sequence}\r\n{more}\r\n{body}").as_bytes(),
            )
            .await
            .ok()?;

        match method.as_str() {
            "Play" => playing = Some(frames.subscribe()),
            "Teardown" => return None,
            _ => {}
        }
    }
}

/// Plays the role of the pulling MediaMTX.
struct Client {
    reader: MessageReader<tokio::net::tcp::OwnedReadHalf>,
    _writer: tokio::net::tcp::OwnedWriteHalf,
    sdp: String,
    /// The sequence number of the latest packet.
    last: Option<u16>,
    /// Allows one skip in the sequence numbers, which is how the relay shows that it lost frames.
    may_skip_once: bool,
}

/// A frame with its timestamp and content, a parameter set, a sender report with its Unix time in
/// seconds, or a packet without a payload.
#[derive(Debug, PartialEq)]
enum Received {
    Frame(u32, u64),
    Set(Vec<u8>),
    Report(u64),
    Empty,
}

impl Client {
    /// Plays `cam1`. The DESCRIBE request is passed in as already read, as the resolver does.
    async fn play(source: &Arc<Source>) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .await
            .expect("a port");
        let at = listener.local_addr().expect("bound");
        let (socket, accepted) = tokio::join!(TcpStream::connect(at), listener.accept());
        let request = format!("DESCRIBE rtsp://{at}/cam1?pull=d1 RTSP/1.0\r\nCSeq: 1\r\n\r\n");
        serve(source, accepted.expect("accepted").0, request);

        let (read, mut writer) = socket.expect("connected").into_split();
        let mut reader = MessageReader::new(read);
        let described = reader.next().await;
        let Ok(Some(Incoming::Response(described))) = described else {
            panic!("{described:?}")
        };

        assert_eq!(
            described.text(&rtsp_types::headers::CONTENT_BASE),
            Some(&*format!("rtsp://{at}/cam1?pull=d1/"))
        );

        let sdp = String::from_utf8(described.body().clone()).expect("text");
        let set_up = "Transport: RTP/AVP/TCP;unicast;interleaved=0-1\r\n";
        let requests = format!(
            "SETUP rtsp://{at}/cam1/trackID=0 RTSP/1.0\r\nCSeq: 2\r\n{set_up}\r\n\
             PLAY rtsp://{at}/cam1/ RTSP/1.0\r\nCSeq: 3\r\n\r\n"
        );
        writer
            .write_all(requests.as_bytes())
            .await
            .expect("written");

        for _ in 0..2 {
            let answer = reader.next().await;
            assert!(
                matches!(&answer, Ok(Some(Incoming::Response(r))) if r.status() == rtsp_types::StatusCode::Ok),
                "{answer:?}"
            );
        }

        Self {
            reader,
            _writer: writer,
            sdp,
            last: None,
            may_skip_once: false,
        }
    }

    /// Reads until `frames` more frames have arrived, and checks that the sequence numbers are
    /// contiguous.
    async fn more(&mut self, frames: usize) -> Vec<Received> {
        let mut received = Vec::new();
        let mut left = frames;
        while left > 0 {
            let incoming = tokio::time::timeout(TIMEOUT, self.reader.next())
                .await
                .expect("in time")
                .expect("open");
            let Some(Incoming::Data { channel, data }) = incoming else {
                panic!("{incoming:?}")
            };

            let word = |at: usize| {
                u32::from_be_bytes([data[at], data[at + 1], data[at + 2], data[at + 3]])
            };
            if channel == 1 {
                received.push(Received::Report(u64::from(word(8)) - 2_208_988_800));
                continue;
            }

            let sequence = word(0) as u16;
            let skipped = self
                .last
                .map_or(0, |last| sequence.wrapping_sub(last).wrapping_sub(1));
            assert!(
                skipped == 0
                    || (self.may_skip_once
                        && u64::from(skipped) == mtxfleet_stitch::OWNER_CHANGE_SKIP),
                "{sequence} follows {:?}",
                self.last
            );

            self.may_skip_once &= skipped == 0;
            self.last = Some(sequence);

            let payload = &data[RtpHeader::parse(&data).expect("RTP").payload];
            if payload.is_empty() {
                received.push(Received::Empty);
                continue;
            }
            if matches!(payload[0] & 0x1f, 7 | 8) {
                received.push(Received::Set(payload.to_vec()));
                continue;
            }

            let frame = (u64::from(word(13)) << 32) | u64::from(word(17));
            received.push(Received::Frame(word(4), frame));
            left -= 1;
        }

        received
    }
}

fn numbers(received: &[Received]) -> Vec<(u32, u64)> {
    let frame = |received: &Received| {
        if let Received::Frame(time, frame) = received {
            Some((*time, *frame))
        } else {
            None
        }
    };
    received.iter().filter_map(frame).collect()
}

fn source(owner: &watch::Sender<Option<Owner>>, max_streams: usize) -> Arc<Source> {
    let owner = owner.subscribe();
    let config = SourceConfig {
        node: NodeId::new("d1").expect("valid"),
        connector: None,
        max_streams,
    };
    Arc::new(Source::new(config, Box::new(move |_| Some(owner.clone()))))
}

fn serve(source: &Arc<Source>, socket: TcpStream, request: String) {
    let source = Arc::clone(source);
    tokio::spawn(async move {
        source
            .serve(
                socket,
                request.as_bytes(),
                Successor::default(),
                HandoverKind::Passthrough,
            )
            .await
    });
}

#[tokio::test]
async fn change_of_owner_loses_and_repeats_no_frame() {
    let (frames, camera) = camera();
    let mut servers = [
        Server::start(&frames, 1_000).await,
        Server::start(&frames, 77_000).await,
    ];
    let owner = watch::Sender::new(Some(servers[0].owner("i1")));
    let source = source(&owner, 1);
    let mut client = Client::play(&source).await;
    let mut received = client.more(60).await;
    owner.send_replace(Some(servers[1].owner("i2")));
    servers[1].wait_readers(1).await;
    servers[0].wait_readers(0).await;
    received.extend(client.more(60).await);

    let got = numbers(&received);
    let factor = 0x9e37_79b9_7f4a_7c15_u64;
    for pair in got.windows(2) {
        assert_eq!(pair[1].0, pair[0].0.wrapping_add(TICKS), "{pair:?}");
        assert_eq!(
            pair[1].1,
            pair[0].1.wrapping_add(factor),
            "the next frame: {pair:?}"
        );
    }

    let last_report = received
        .iter()
        .rfind(|received| matches!(received, Received::Report(_)));
    assert!(
        matches!(last_report, Some(Received::Report(3_600..3_700))),
        "expected the camera's time: {last_report:?}"
    );

    let totals = source.totals();
    assert_eq!(
        (
            totals.streams,
            totals.handovers,
            totals.unproven_handovers,
            totals.lost_packets
        ),
        (1, 1, 0, 0)
    );

    for server in &servers {
        let requested = server.requested.lock().expect("not poisoned").clone();
        assert!(
            requested.len() == 1 && requested[0].contains("/cam1?pull=d1&leg="),
            "{requested:?}"
        );
    }
    camera.abort();
}

#[tokio::test]
async fn changed_parameter_sets_appear_in_the_stream_and_in_the_sdp() {
    let (frames, camera) = camera();
    let server = Server::start(&frames, 1_000).await;
    let owner = watch::Sender::new(Some(server.owner("i1")));
    let source = source(&owner, 2);
    let mut early = Client::play(&source).await;
    assert!(early.sdp.contains(SPROP), "{}", early.sdp);

    let received = early.more(CHANGES_AT as usize + 2 * GOP as usize).await;
    // The first parameter sets are the ones that the relay sends to MediaMTX before the stream
    // starts. The camera itself sends only the changed ones.
    let sets: Vec<&[u8]> = received
        .iter()
        .filter_map(|c| {
            if let Received::Set(set) = c {
                Some(&set[..])
            } else {
                None
            }
        })
        .collect();

    assert!(
        sets.len() > 2 && sets[2..].chunks(2).all(|sets| sets == CHANGED),
        "{sets:?}"
    );

    let mut late = Client::play(&source).await;
    assert!(
        late.sdp
            .contains("profile-level-id=4D401F; sprop-parameter-sets=Z01AHwk=,aO4J"),
        "{}",
        late.sdp
    );

    let received = late.more(1).await;
    assert!(
        matches!(&received[..], [.., Received::Set(sps), Received::Set(pps), Received::Frame(..)] if [&sps[..], pps] == CHANGED),
        "{received:?}"
    );
    camera.abort();
}

#[tokio::test]
async fn connection_survives_the_death_of_the_owner() {
    let (frames, camera) = camera();
    let [first, mut second] = [
        Server::start(&frames, 1_000).await,
        Server::start(&frames, 77_000).await,
    ];
    let owner = watch::Sender::new(Some(first.owner("i1")));
    let source = source(&owner, 1);
    let mut client = Client::play(&source).await;
    let mut received = client.more(20).await;
    drop(first);
    client.may_skip_once = true;
    owner.send_replace(None);
    owner.send_replace(Some(second.owner("i2")));
    second.wait_readers(1).await;
    received.extend(client.more(40).await);

    for pair in numbers(&received).windows(2) {
        assert!(
            (1..500).contains(&(pair[1].0.wrapping_sub(pair[0].0) / TICKS)),
            "{pair:?}"
        );
    }
    camera.abort();
}

#[tokio::test]
async fn frames_that_are_ready_together_are_queued_for_one_write() {
    let (frames, camera) = camera();
    let server = Server::start(&frames, 1_000).await;
    let owner = watch::Sender::new(Some(server.owner("i1")));
    let follow = Follow {
        owner: owner.subscribe(),
        node: NodeId::new("d1").expect("valid"),
    };
    let mut upstream = Stream::open(StreamConfig {
        transparent: true,
        ..StreamConfig::following("cam1", follow, None)
    })
    .await
    .expect("it opens");
    let (channel, _from) = played(1 << 20).await;
    let mut status = upstream.watch();
    let enough = status.wait_for(|status| status.counters.frames >= u64::from(GOP) + 3);

    drop(
        tokio::time::timeout(TIMEOUT, enough)
            .await
            .expect("in time")
            .expect("it runs"),
    );

    // Poll `forward` only once, so that the writer task has no chance to run.
    let name = StreamName::new("cam1").expect("valid");
    let forwarded = std::pin::pin!(forward(&name, &mut upstream, &channel))
        .poll(&mut Context::from_waker(Waker::noop()));
    assert!(forwarded.is_pending());
    assert!(channel.queued()[0] > 0);
    assert!(!upstream.has_more(), "all frames were forwarded");
    camera.abort();
}

#[tokio::test]
async fn stream_of_a_silent_camera_can_be_played() {
    let server = Server::start(&broadcast::Sender::new(1), 1_000).await;
    let owner = watch::Sender::new(Some(server.owner("i1")));
    let client = tokio::time::timeout(TIMEOUT, Client::play(&source(&owner, 1)))
        .await
        .expect("in time");
    assert!(client.sdp.contains(SPROP), "{}", client.sdp);
}

#[tokio::test]
async fn stream_without_a_usable_owner_gets_404() {
    let config = SourceConfig {
        node: NodeId::new("d1").expect("valid"),
        connector: None,
        max_streams: 1,
    };
    let source = Arc::new(Source::new(config, Box::new(|_| None)));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .await
        .expect("a port");
    let at = listener.local_addr().expect("bound");
    let (socket, accepted) = tokio::join!(TcpStream::connect(at), listener.accept());
    let request = format!("DESCRIBE rtsp://{at}/cam1 RTSP/1.0\r\nCSeq: 1\r\n\r\n");

    serve(&source, accepted.expect("accepted").0, request);
    let (read, _writer) = socket.expect("connected").into_split();
    let answer = MessageReader::new(read).next().await;
    assert!(
        matches!(&answer, Ok(Some(Incoming::Response(r))) if r.status() == rtsp_types::StatusCode::NotFound),
        "{answer:?}"
    );
    assert_eq!(
        (source.totals().streams, source.totals().not_opened),
        (0, 1)
    );
}

#[tokio::test]
async fn mediamtx_gets_the_ssrc_a_sender_report_and_parameter_sets_before_the_first_frame() {
    let (frames, camera) = camera();
    let server = Server::start(&frames, 1_000).await;
    let owner = watch::Sender::new(Some(server.owner("i1")));
    let source = source(&owner, 1);
    let received = Client::play(&source).await.more(1).await;
    assert!(
        matches!(
            &received[..],
            [
                Received::Empty,
                Received::Report(_),
                Received::Set(_),
                Received::Set(_),
                ..
            ]
        ),
        "{received:?}"
    );

    camera.abort();
}
