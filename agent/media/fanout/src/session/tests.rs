//! Tests with real connections to a relay whose channel is fed by the test.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use mtxfleet_reader::StreamConfig;
use mtxfleet_rtsp::message::{Headers as _, Incoming, MessageReader};
use mtxfleet_wire::StreamName;
use rtsp_types::{Response, headers};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpSocket};

use super::*;
use crate::channel::tests::{AUDIO, VIDEO, channel};
use crate::channel::{Audience, Channel};
use crate::{relay, streams};

const TIMEOUT: Duration = Duration::from_secs(60);

struct Fixture {
    address: SocketAddr,
    streams: Arc<Streams>,
    channel: Arc<Channel>,
    accepting: tokio::task::JoinHandle<()>,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

/// Starts a relay that serves `cam1` with video and audio.
async fn fixture() -> Fixture {
    // Nothing listens on this port.
    fixture_with_upstream("rtsp://127.0.0.1:1".to_owned()).await
}

/// Like [`fixture`], but streams other than `cam1` are read from `upstream`.
async fn fixture_with_upstream(upstream: String) -> Fixture {
    let settings = streams::StreamsSettings {
        upstream: Box::new(move |stream| {
            Some(StreamConfig {
                open_timeout: Duration::from_secs(2),
                ..StreamConfig::new(stream.as_str(), "relay", &upstream, "lab")
            })
        }),
        linger: Duration::from_millis(10),
        latest: None,
        max_streams: 2,
        audience: Audience::Viewers,
        waits_for_camera: false,
    };

    let streams = Streams::new(settings);
    let channel = Arc::new(channel(&[VIDEO, AUDIO]));
    streams.adopt(&cam1(), Arc::clone(&channel));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
        .await
        .expect("a port");
    let address = listener.local_addr().expect("bound");
    let accepting = tokio::spawn(relay::accept(listener, Arc::clone(&streams), 4));
    Fixture {
        address,
        streams,
        channel,
        accepting,
    }
}

fn cam1() -> StreamName {
    StreamName::new("cam1").expect("a name")
}

struct Client {
    reader: MessageReader<tokio::net::tcp::OwnedReadHalf>,
    writer: tokio::net::tcp::OwnedWriteHalf,
    address: SocketAddr,
}

impl Client {
    async fn connect(fixture: &Fixture) -> Self {
        let socket = TcpSocket::new_v4().expect("a socket");
        // A small buffer lets the tests stall a viewer with little data.
        socket.set_recv_buffer_size(16 * 1024).expect("set");
        let (read, writer) = socket
            .connect(fixture.address)
            .await
            .expect("connected")
            .into_split();
        Self {
            reader: MessageReader::new(read),
            writer,
            address: fixture.address,
        }
    }

    async fn send(&mut self, method: &str, path: &str, more: &str) {
        let request = format!(
            "{method} rtsp://{}/{path} RTSP/1.0\r\nCSeq: 5\r\n{more}\r\n",
            self.address
        );
        self.writer
            .write_all(request.as_bytes())
            .await
            .expect("sent");
    }

    async fn next(&mut self) -> Option<Incoming> {
        timeout(TIMEOUT, self.reader.next())
            .await
            .expect("in time")
            .ok()
            .flatten()
    }

    async fn ask(&mut self, method: &str, path: &str, more: &str) -> Response<Vec<u8>> {
        self.send(method, path, more).await;
        loop {
            match self.next().await.expect("a response") {
                Incoming::Response(response) => return response,
                Incoming::Data { .. } => {}
                Incoming::Request(request) => panic!("{request:?}"),
            }
        }
    }

    async fn status(&mut self, method: &str, path: &str, more: &str) -> u16 {
        self.ask(method, path, more).await.status().into()
    }

    async fn play(fixture: &Fixture) -> Self {
        let mut client = Self::connect(fixture).await;
        let tcp = "Transport: RTP/AVP/TCP;unicast;interleaved=0-1\r\n";
        assert_eq!(client.status("SETUP", "cam1/trackID=0", tcp).await, 200);
        assert_eq!(client.status("PLAY", "cam1/", "").await, 200);
        client
    }

    /// The RTP timestamp of the next packet.
    async fn packet(&mut self) -> u32 {
        match self.next().await.expect("a packet") {
            Incoming::Data { channel: 0, data } => {
                u32::from_be_bytes([data[4], data[5], data[6], data[7]])
            }
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn session_runs_from_describe_to_teardown_and_the_connection_can_be_reused() {
    let fixture = fixture().await;
    let mut client = Client::connect(&fixture).await;
    let options = client.ask("OPTIONS", "cam1", "").await;
    assert_eq!(options.text(&headers::CSEQ), Some("5"));
    assert!(
        options
            .text(&headers::PUBLIC)
            .is_some_and(|methods| methods.contains("DESCRIBE"))
    );

    let described = client
        .ask("DESCRIBE", "cam1", "Accept: application/sdp\r\n")
        .await;
    let base = format!("rtsp://{}/cam1/", fixture.address);
    assert_eq!(described.text(&headers::CONTENT_BASE), Some(base.as_str()));
    assert!(String::from_utf8_lossy(described.body()).contains("a=rtpmap:96 H264/90000"));

    let set_up = client
        .ask(
            "SETUP",
            "cam1/trackID=1",
            "Transport: RTP/AVP/TCP;unicast;interleaved=4-5\r\n",
        )
        .await;
    assert!(
        set_up
            .text(&headers::TRANSPORT)
            .is_some_and(|t| t.contains("interleaved=4-5;ssrc="))
    );

    let session = set_up
        .text(&headers::SESSION)
        .and_then(|s| s.strip_suffix(";timeout=55"))
        .expect("an id")
        .to_owned();
    fixture.channel.push_test_unit(0, true, 1, 100);
    fixture.channel.push_test_unit(1, true, 2, 100);

    let played = client
        .ask("PLAY", "cam1/", &format!("Session: {session}\r\n"))
        .await;
    let info = played.text(&headers::RTP_INFO).expect("there");
    assert!(
        info.contains("/cam1/trackID=1;seq=") && info.ends_with(";rtptime=2"),
        "{info}"
    );
    assert!(
        matches!(client.next().await, Some(Incoming::Data { channel: 4, .. })),
        "only what was set up"
    );
    assert_eq!(
        client
            .status("GET_PARAMETER", "cam1", &format!("Session: {session}\r\n"))
            .await,
        200
    );
    assert_eq!(
        client
            .status("TEARDOWN", "cam1", &format!("Session: {session}\r\n"))
            .await,
        200
    );

    let mut leases = fixture.streams.leases(&cam1()).expect("open");
    timeout(TIMEOUT, leases.wait_for(|count| *count == 0))
        .await
        .expect("in time")
        .expect("alive");
    assert_eq!(fixture.channel.viewers(), []);
    assert_eq!(client.status("DESCRIBE", "cam1", "").await, 200);
}

#[tokio::test]
async fn paused_viewer_gets_nothing_and_resumes_with_rtp_info() {
    let fixture = fixture().await;
    let mut client = Client::play(&fixture).await;
    fixture.channel.push_test_unit(0, true, 1, 100);
    assert_eq!(client.status("PLAY", "cam1/", "").await, 200);

    fixture.channel.push_test_unit(0, false, 2, 100);
    assert_eq!(client.packet().await, 2, "a repeated PLAY changes nothing");
    assert_eq!(client.status("PAUSE", "cam1/", "").await, 200);

    fixture.channel.push_test_unit(0, true, 9_003, 100);
    client.send("PLAY", "cam1/", "").await;
    let Some(Incoming::Response(resumed)) = client.next().await else {
        panic!("no packet may precede the response")
    };

    let info = resumed.text(&headers::RTP_INFO).expect("RTP-Info");
    assert!(info.ends_with("/cam1/trackID=0;seq=3;rtptime=3"), "{info}");
    fixture.channel.push_test_unit(0, false, 9_004, 100);
    assert_eq!(client.packet().await, 9_004);
    assert_eq!(fixture.channel.totals(), (3, 0));

    assert_eq!(client.status("PAUSE", "cam1/", "").await, 200);
    tokio::time::pause();
    assert!(
        matches!(
            timeout(2 * SESSION_TIMEOUT, client.reader.next()).await,
            Ok(Ok(None))
        ),
        "a paused session times out"
    );
}

#[tokio::test]
async fn only_vlc_gets_filler_packets_and_its_sequence_numbers_stay_contiguous() {
    let fixture = fixture().await;
    let mut vlc = Client::connect(&fixture).await;
    let mut other = Client::play(&fixture).await;
    assert_eq!(
        vlc.status(
            "SETUP",
            "cam1/trackID=0",
            "Transport: RTP/AVP/TCP;unicast;interleaved=0-1\r\n"
        )
        .await,
        200
    );

    assert_eq!(
        vlc.status(
            "PLAY",
            "cam1/",
            "User-Agent: LibVLC/3.0.24 (LIVE555 Streaming Media)\r\n"
        )
        .await,
        200
    );

    (0..4).for_each(|_| fixture.channel.keep_alive(false));
    fixture.channel.push_test_unit(0, true, 1, 100);
    (0..8).for_each(|_| fixture.channel.keep_alive(false));
    fixture.channel.push_test_unit(0, false, 2, 100);

    assert_eq!([other.packet().await, other.packet().await], [1, 2]);
    let mut got = Vec::new();
    while got.len() < 5 {
        let Some(Incoming::Data { channel: 0, data }) = vlc.next().await else {
            panic!("no packet")
        };
        got.push(data);
    }

    let number = |packet: &[u8]| u16::from_be_bytes([packet[2], packet[3]]);
    assert!(
        got.windows(2)
            .all(|pair| number(&pair[1]) == number(&pair[0]).wrapping_add(1))
    );
    assert!(
        got.iter().all(|packet| packet[8..12] == got[0][8..12]),
        "one SSRC"
    );

    let seen: Vec<_> = got
        .iter()
        .map(|packet| (packet[7], packet[12..] == [12, 0xff, 0x80]))
        .collect();
    assert_eq!(
        seen,
        [(0, true), (1, false), (1, true), (1, true), (2, false)]
    );
}

#[tokio::test]
async fn first_viewer_is_answered_before_any_packet_has_arrived() {
    // This server answers DESCRIBE and PLAY but sends no packets.
    let node = fixture().await;
    let relay = fixture_with_upstream(format!("rtsp://{}", node.address)).await;
    node.streams.adopt(
        &StreamName::new("cam2").expect("a name"),
        Arc::clone(&node.channel),
    );
    assert_eq!(
        Client::connect(&relay)
            .await
            .status("DESCRIBE", "cam2", "")
            .await,
        200
    );
}

#[tokio::test]
async fn invalid_requests_are_refused_and_garbage_closes_the_connection() {
    let fixture = fixture().await;
    let mut client = Client::connect(&fixture).await;
    let tcp = "Transport: RTP/AVP/TCP;unicast;interleaved=0-1\r\n";
    let udp = "Transport: RTP/AVP;unicast;client_port=4-5\r\n";
    assert_eq!(client.status("PLAY", "cam1", "").await, 455, "before SETUP");
    assert_eq!(client.status("SETUP", "cam1/trackID=0", udp).await, 461);
    assert_eq!(client.status("SETUP", "cam1/trackID=7", tcp).await, 404);
    assert_eq!(client.status("SETUP", "cam1/trackID=x", tcp).await, 404);
    assert_eq!(client.status("ANNOUNCE", "cam1", "").await, 501);
    assert_eq!(client.status("SETUP", "cam1/trackID=0", tcp).await, 200);
    assert_eq!(
        client.status("SETUP", "cam1/trackID=1", tcp).await,
        400,
        "the channels are taken"
    );
    assert_eq!(
        client.status("PLAY", "cam1", "Session: another\r\n").await,
        454
    );
    assert_eq!(client.status("PLAY", "cam1", "").await, 200);
    assert_eq!(client.status("SETUP", "cam1/trackID=1", tcp).await, 455);

    for bad in [
        "GET / HTTP/1.1\r\n\r\n".to_owned(),
        format!("OPTIONS rtsp://a/{} RTSP", "x".repeat(70_000)),
    ] {
        let mut client = Client::connect(&fixture).await;
        client.writer.write_all(bad.as_bytes()).await.expect("sent");
        match client.next().await {
            Some(Incoming::Response(response)) => {
                assert_eq!(response.status(), StatusCode::BadRequest)
            }
            other => panic!("{other:?}"),
        }
        assert!(client.next().await.is_none(), "closed");
    }

    let mut client = Client::connect(&fixture).await;
    assert_eq!(client.status("DESCRIBE", "a%20b", "").await, 400);
    assert!(client.next().await.is_none(), "closed");
}

#[tokio::test]
async fn stream_that_cannot_be_opened_gets_404_and_the_stream_limit_gets_503() {
    let fixture = fixture().await;
    let mut first = Client::connect(&fixture).await;
    let mut second = Client::connect(&fixture).await;
    first.send("DESCRIBE", "cam2", "").await;

    let name = StreamName::new("cam2").expect("a name");
    // The limit of two streams is reached as soon as `cam2` starts opening.
    let opening = async {
        while fixture.streams.leases(&name).is_none() {
            tokio::task::yield_now().await;
        }
    };
    timeout(TIMEOUT, opening).await.expect("in time");
    assert_eq!(second.status("DESCRIBE", "cam3", "").await, 503);

    match first.next().await {
        Some(Incoming::Response(response)) => assert_eq!(response.status(), StatusCode::NotFound),
        other => panic!("{other:?}"),
    }

    assert!(
        fixture.streams.leases(&name).is_none(),
        "it can be tried again"
    );
}

#[tokio::test]
async fn connections_beyond_the_limit_get_503() {
    let fixture = fixture().await;
    let mut clients = Vec::new();
    for _ in 0..4 {
        let mut client = Client::connect(&fixture).await;
        assert_eq!(client.status("OPTIONS", "cam1", "").await, 200);
        clients.push(client);
    }

    let refusal = Client::connect(&fixture)
        .await
        .ask("OPTIONS", "cam1", "")
        .await;
    assert_eq!(
        (refusal.status(), refusal.text(&headers::CSEQ)),
        (StatusCode::ServiceUnavailable, Some("5"))
    );
}

#[tokio::test]
async fn stalled_viewer_does_not_delay_others_and_resumes_at_a_keyframe() {
    const FRAME: usize = 60_000;
    let fixture = fixture().await;
    let mut quick = Client::play(&fixture).await;
    let mut stalled = Client::play(&fixture).await;

    // 60 MB is more than the queue and the socket buffers hold together.
    let frames = 1_000;
    for number in 1..=frames {
        fixture
            .channel
            .push_test_unit(0, number % 10 == 1, number, FRAME);
        assert_eq!(quick.packet().await, number);
    }

    let counted = fixture.channel.viewers();
    assert_eq!(counted[0], (u64::from(frames), 0));
    assert!(
        counted[1].1 > 0,
        "the stalled viewer must lose frames: {counted:?}"
    );
    assert_eq!(
        counted[1].0 + counted[1].1,
        u64::from(frames),
        "every frame is sent or counted as discarded: {counted:?}"
    );

    // The stalled viewer gets every frame up to the overflow, and then resumes at a keyframe.
    let mut seen = vec![stalled.packet().await];
    let more = frames + 20;
    for number in frames + 1..=more {
        while (seen.len() as u64) < fixture.channel.viewers()[1].0 {
            seen.push(stalled.packet().await);
        }
        fixture
            .channel
            .push_test_unit(0, number % 10 == 1, number, FRAME);
    }

    while seen.last() != Some(&more) {
        seen.push(stalled.packet().await);
    }
    let jumps: Vec<_> = seen
        .windows(2)
        .filter(|pair| pair[1] != pair[0] + 1)
        .map(|pair| pair[1])
        .collect();
    assert_eq!(seen[0], 1);
    assert_eq!(jumps.len(), 1, "{jumps:?}");
    assert_eq!(jumps[0] % 10, 1, "not a keyframe: {jumps:?}");
}

#[tokio::test]
async fn backlog_of_a_slow_viewer_is_in_its_queue_and_not_in_the_kernel() {
    const FRAME: usize = 60_000;
    let fixture = fixture().await;
    let mut slow = Client::play(&fixture).await;
    let sent = 100;
    let taken = 20;
    (1..=sent).for_each(|number| {
        fixture
            .channel
            .push_test_unit(0, number == 1, number, FRAME)
    });

    for number in 1..=taken {
        assert_eq!(slow.packet().await, number);
    }
    let waiting = fixture.channel.queued()[0];
    let not_taken = (sent - taken) as usize * FRAME;
    assert!(
        waiting + 1_000_000 > not_taken,
        "{waiting} bytes of {not_taken} wait in the queue"
    );
}

#[tokio::test]
async fn viewers_are_disconnected_when_the_upstream_ends() {
    let fixture = fixture().await;
    let mut client = Client::play(&fixture).await;
    fixture.channel.closed.cancel();
    let mut rest = Vec::new();
    timeout(TIMEOUT, async {
        let Client { reader, writer, .. } = &mut client;
        while reader.next().await.ok().flatten().is_some() {}
        let _ = writer.shutdown().await;
    })
    .await
    .expect("closed");
    drop(client);

    let mut socket = TcpStream::connect(fixture.address)
        .await
        .expect("it still listens");
    socket.write_all(b"nonsense\r\n\r\n").await.expect("sent");
    timeout(TIMEOUT, socket.read_to_end(&mut rest))
        .await
        .expect("in time")
        .expect("read");
    assert!(rest.starts_with(b"RTSP/1.0 400"));
}

#[tokio::test]
async fn content_base_keeps_the_query_and_setup_accepts_it_on_a_new_connection() {
    let fixture = fixture().await;
    let described = Client::connect(&fixture)
        .await
        .ask("DESCRIBE", "cam1?token=x", "")
        .await;
    assert!(
        described
            .text(&headers::CONTENT_BASE)
            .is_some_and(|base| base.ends_with("/cam1?token=x/"))
    );

    let mut client = Client::connect(&fixture).await;
    for (path, channels) in [
        ("cam1?token=x/trackID=1", "=0-1;"),
        ("cam1/trackID=0?token=x", "=2-3;"),
    ] {
        let set_up = client
            .ask("SETUP", path, "Transport: RTP/AVP/TCP;unicast\r\n")
            .await;
        assert!(
            set_up
                .text(&headers::TRANSPORT)
                .is_some_and(|transport| transport.contains(channels)),
            "{set_up:?}"
        );
    }

    assert_eq!(client.status("PLAY", "cam1?token=x/", "").await, 200);
    fixture.channel.push_test_unit(1, true, 7, 100);
    assert_eq!(client.packet().await, 7);
}

#[tokio::test]
async fn restricted_connection_is_returned_to_the_caller_when_it_asks_for_another_stream() {
    let fixture = fixture().await;
    let lease = fixture
        .streams
        .join(&cam1())
        .await
        .expect("the stream is open");
    let (near, _far) = tokio::io::duplex(4096);
    let other = "DESCRIBE rtsp://lb/cam2 RTSP/1.0\r\nCSeq: 2\r\n\r\n";
    let requests = format!("DESCRIBE rtsp://lb/cam1 RTSP/1.0\r\nCSeq: 1\r\n\r\n{other}");
    let connection = Connection::new(Arc::clone(&fixture.streams), Some(lease));
    let serving = connection.serve(
        Socket::plaintext(near),
        requests.as_bytes().into(),
        fixture.address,
        None,
        None,
    );

    let (_socket, unanswered) = timeout(TIMEOUT, serving)
        .await
        .expect("in time")
        .expect("the connection");
    assert_eq!(unanswered, other);
}
