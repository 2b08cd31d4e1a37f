//! Tests of whole RTMP connections against mock nodes, which record the messages that they receive.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_connections::node::Node;
use mtxfleet_connections::{HANDSHAKE_TIMEOUT, HandoverConnection, HandoverKind, Slot, Successor};
use mtxfleet_rtmp::{ChunkReader, Commands, HANDSHAKE_BYTES, HELLO_BYTES, Message};
use mtxfleet_rtsp::Socket;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::Publishing;
use crate::publishing::tests::{example_node, publishing};
use crate::ring::SENT_RETENTION;

const TIMEOUT: Duration = Duration::from_secs(20);

/// The mock node closes the connection when it receives this body, as MediaMTX does for an
/// unsupported codec.
const UNSUPPORTED: &[u8] = b"\x12 Sorenson";
const HEADER: &[u8] = b"\x17\0\0\0\0 header";

fn message(kind: u8, timestamp: u32, body: &[u8]) -> Message {
    Message {
        kind,
        timestamp,
        stream: 1,
        body: body.to_vec(),
    }
}

fn keyframe(timestamp: u32) -> Message {
    message(9, timestamp, b"\x17\x01\0\0\0 key")
}

fn status(level: &str) -> Message {
    let start = b"\x02\0\x08onStatus\x05\x05\x03\0\x05level\x02\0";
    let end = b"\0\x04code\x02\0\x01c\0\0\x09";
    message(
        20,
        0,
        &[&start[..], &[level.len() as u8], level.as_bytes(), end].concat(),
    )
}

struct MockNode {
    node: Node,
    received: mpsc::UnboundedReceiver<Message>,
    task: JoinHandle<()>,
}

impl MockNode {
    /// The node accepts only the user `ann`.
    async fn start(number: usize) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (sender, received) = mpsc::unbounded_channel();
        let node = example_node(number, listener.local_addr().unwrap());
        let task = tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                _ = Self::serve(socket, &sender).await;
            }
        });
        Self {
            node,
            received,
            task,
        }
    }

    async fn serve(
        mut socket: TcpStream,
        received: &mpsc::UnboundedSender<Message>,
    ) -> io::Result<()> {
        socket.read_exact(&mut [0; HELLO_BYTES]).await?;
        socket.write_all(&[3; HANDSHAKE_BYTES]).await?;
        socket
            .read_exact(&mut [0; HANDSHAKE_BYTES - HELLO_BYTES])
            .await?;

        let mut chunks = ChunkReader::default();
        let mut commands = Commands::default();
        let mut read = BytesMut::new();
        while socket.read_buf(&mut read).await? > 0 {
            while let Some(message) = chunks.read(&mut read)? {
                if let Some(Ok(request)) = commands.observe(&message) {
                    socket
                        .write_all(
                            &status(if request.credentials.0 == "ann" {
                                "status"
                            } else {
                                "error"
                            })
                            .encode(),
                        )
                        .await?;
                } else if let Some(response) = message.ping_response() {
                    socket.write_all(&response.encode()).await?;
                } else if message.body == UNSUPPORTED {
                    return Ok(());
                } else if message.is_media() {
                    _ = received.send(message);
                }
            }
        }

        Ok(())
    }

    async fn expect(&mut self, messages: &[Message]) {
        for expected in messages {
            assert_eq!(
                timeout(TIMEOUT, self.received.recv())
                    .await
                    .expect("test timed out")
                    .as_ref(),
                Some(expected)
            );
        }
    }
}

/// Returns the client's end of a new connection to the balancer.
async fn connect(publishing: &Arc<Publishing>) -> TcpStream {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap())
        .await
        .unwrap();
    let (socket, address) = listener.accept().await.unwrap();
    let publishing = Arc::clone(publishing);
    tokio::spawn(async move {
        let slot = Slot::default();
        slot.supervise(publishing.serve_rtmp(
            Socket::Tcp(socket),
            address,
            &slot,
            mtxfleet_wire::Role::Ingestion,
        ))
        .await
    });
    client
}

/// Sends the handshake, the commands and a first frame without waiting, and checks the node's
/// response.
async fn start(publishing: &Arc<Publishing>, action: &str, user: &str) -> TcpStream {
    let url = format!("rtmp://lb/site?user={user}");
    let connect = [
        &b"\x02\0\x07connect\x05\x03\0\x05tcUrl\x02\0"[..],
        &[url.len() as u8],
        url.as_bytes(),
        b"\0\0\x09",
    ];
    let action = [
        &[2, 0, action.len() as u8][..],
        action.as_bytes(),
        b"\x05\x05\x02\0\0",
    ];
    let mut client = self::connect(publishing).await;

    client.write_all(&[3; HANDSHAKE_BYTES]).await.unwrap();
    for sent in [
        message(20, 0, &connect.concat()),
        message(20, 0, &action.concat()),
        message(9, 0, HEADER),
        keyframe(0),
    ] {
        client.write_all(&sent.encode()).await.unwrap();
    }

    let expected = status(if user == "ann" { "status" } else { "error" }).encode();
    let mut response = vec![0; HANDSHAKE_BYTES + expected.len()];
    timeout(TIMEOUT, client.read_exact(&mut response))
        .await
        .expect("test timed out")
        .unwrap();
    assert_eq!(response[HANDSHAKE_BYTES..], expected[..]);
    client
}

async fn expect_closed(mut client: TcpStream) {
    assert!(
        timeout(TIMEOUT, client.read_u8())
            .await
            .expect("test timed out")
            .is_err()
    );
}

async fn with_one_node() -> (MockNode, watch::Sender<Arc<Vec<Node>>>, Arc<Publishing>) {
    let mock = MockNode::start(1).await;
    let (nodes, known) = watch::channel(Arc::new(vec![mock.node.clone()]));
    (mock, nodes, publishing(known, Successor::default()))
}

/// Sends frames until the publisher has moved, because a silent publisher stays where it is.
async fn send_until_moved(client: &mut TcpStream, publishing: &Publishing) {
    let sending = async {
        while publishing.status().moved == 0 {
            client.write_all(&keyframe(40).encode()).await.unwrap();
            sleep(Duration::from_millis(40)).await;
        }
    };
    timeout(TIMEOUT, sending).await.expect("test timed out");
}

#[tokio::test]
async fn publisher_moves_when_its_node_drains_or_dies() {
    for dies in [false, true] {
        let (mut first, nodes, publishing) = with_one_node().await;
        let mut next = MockNode::start(2).await;
        let mut client = start(&publishing, "publish", "ann").await;
        first.expect(&[message(9, 0, HEADER), keyframe(0)]).await;
        assert_eq!(publishing.status().cameras, ["site"]);

        if dies {
            first.task.abort();
        }
        nodes.send_replace(Arc::new(vec![
            Node {
                is_open: dies,
                ..first.node
            },
            next.node.clone(),
        ]));
        send_until_moved(&mut client, &publishing).await;
        next.expect(&[message(9, 0, HEADER), keyframe(0)]).await;

        assert!(!dies || publishing.status().rescued == 1);
    }
}

#[tokio::test]
async fn rejected_publisher_gets_the_status_and_is_reported() {
    let (_mock, _nodes, publishing) = with_one_node().await;
    for _ in 0..5 {
        expect_closed(start(&publishing, "publish", "bob").await).await;
    }
    let refusal = publishing.settings.logins.repeated_failures().remove(0);
    assert!(
        refusal.stream == "site" && refusal.why.contains("as bob"),
        "{refusal:?}"
    );
    assert_eq!(publishing.status(), crate::Status::default());
}

#[tokio::test]
async fn publisher_is_disconnected_if_a_running_node_closes_its_connection() {
    let (_mock, _nodes, publishing) = with_one_node().await;
    let mut client = start(&publishing, "publish", "ann").await;
    client
        .write_all(&message(9, 40, UNSUPPORTED).encode())
        .await
        .unwrap();
    expect_closed(client).await;
    assert_eq!(publishing.status().moved, 0);
}

#[tokio::test]
async fn publisher_is_disconnected_when_its_user_is_revoked() {
    let (mut mock, _nodes, publishing) = with_one_node().await;
    let client = start(&publishing, "publish", "ann").await;
    mock.expect(&[message(9, 0, HEADER)]).await;
    let (session, revoked) = publishing.settings.sessions.list().remove(0);
    assert_eq!(
        (&*session.user, &*session.stream, session.publishes),
        ("ann", "site", true)
    );
    revoked.cancel();
    expect_closed(client).await;
}

#[tokio::test]
async fn reader_is_forwarded_and_reported() {
    let (mut mock, _nodes, publishing) = with_one_node().await;
    let _client = start(&publishing, "play", "ann").await;
    mock.expect(&[message(9, 0, HEADER)]).await;
    let listed = publishing.unprotected.list().remove(0);
    assert_eq!(
        (
            &*listed.stream,
            listed.publishes,
            publishing.status().cameras.len()
        ),
        ("site", false, 0)
    );
}

#[tokio::test]
async fn encrypted_publisher_is_forwarded_and_reported_but_a_stalled_handshake_times_out() {
    for version in [6, 3] {
        let (_mock, _nodes, publishing) = with_one_node().await;
        let mut client = connect(&publishing).await;
        client.write_all(&[version; HELLO_BYTES]).await.unwrap();
        timeout(TIMEOUT, client.read_exact(&mut [0; HANDSHAKE_BYTES]))
            .await
            .expect("test timed out")
            .unwrap();
        tokio::time::pause();
        sleep(2 * HANDSHAKE_TIMEOUT).await;
        tokio::time::resume();

        let reasons = Vec::from_iter(
            publishing
                .unprotected
                .list()
                .into_iter()
                .map(|listed| listed.reason),
        );
        if version == 6 {
            assert_eq!(
                (reasons, publishing.status().passed_on),
                (vec!["it uses RTMPE encryption".to_owned()], 1)
            );
        } else {
            assert!(reasons.is_empty());
            expect_closed(client).await;
        }
    }
}

async fn hand_over(successor: &Successor, listener: UnixListener, new: &Arc<Publishing>) {
    successor.started.cancel();
    let taking_over = Arc::clone(new);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut call = HandoverConnection::from(stream);
            assert_eq!(
                call.receive_json::<HandoverKind>().await.unwrap().0,
                HandoverKind::Camera
            );
            _ = taking_over.take_over(call).await;
        }
    });

    let handed_over = async {
        while !new.holds("site") {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, handed_over).await.expect("test timed out");
}

#[tokio::test]
async fn next_process_can_repeat_a_keyframe_that_has_left_the_buffer() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    let listener = UnixListener::bind(&path).unwrap();
    let successor = Successor::at(path);
    let (mut first, nodes, new) = with_one_node().await;
    let mut next = MockNode::start(2).await;
    let old = publishing(nodes.subscribe(), successor.clone());
    let mut client = start(&old, "publish", "ann").await;
    first.expect(&[message(9, 0, HEADER), keyframe(0)]).await;
    let _camera = AbortOnDropHandle::new(tokio::spawn(async move {
        for time in (40..).step_by(40) {
            let frame = message(9, time, b"\x27\x01\0\0\0 delta");
            client.write_all(&frame.encode()).await.unwrap();
            sleep(Duration::from_millis(40)).await;
        }
    }));

    sleep(SENT_RETENTION + Duration::from_secs(1)).await;
    hand_over(&successor, listener, &new).await;
    nodes.send_replace(Arc::new(vec![
        Node {
            is_open: false,
            ..first.node
        },
        next.node.clone(),
    ]));
    for body in [HEADER, &keyframe(0).body] {
        let received = timeout(TIMEOUT, next.received.recv()).await.unwrap();
        assert_eq!(received.unwrap().body, body);
    }
}

#[tokio::test]
async fn next_process_takes_over_in_the_middle_of_a_message_and_can_move_the_publisher() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    let listener = UnixListener::bind(&path).unwrap();
    let successor = Successor::at(path);
    let (mut first, nodes, new) = with_one_node().await;
    let mut next = MockNode::start(2).await;
    let old = publishing(nodes.subscribe(), successor.clone());
    let mut client = start(&old, "publish", "ann").await;
    let long = message(9, 20, &[&b"\x27\x01"[..], &[0; 200]].concat());
    let encoded = long.encode();
    client
        .write_all(&[&encoded[..12 + 128], &[0xc3]].concat())
        .await
        .unwrap();
    first.expect(&[message(9, 0, HEADER), keyframe(0)]).await;

    hand_over(&successor, listener, &new).await;
    client.write_all(&encoded[12 + 128..]).await.unwrap();
    first.expect(&[long]).await;

    nodes.send_replace(Arc::new(vec![
        Node {
            is_open: false,
            ..first.node
        },
        next.node.clone(),
    ]));
    send_until_moved(&mut client, &new).await;
    next.expect(&[message(9, 0, HEADER), keyframe(0)]).await;
    assert!(!old.holds("site"));
}
