//! Tests of whole camera connections against a mock node. The mock gives the same response to every
//! request, echoes packets, and disconnects after TEARDOWN.

use std::time::Duration;

use mtxfleet_connections::node::Encryption;
use mtxfleet_rtsp::message::read_raw;
use mtxfleet_wire::Role;
use rtsp_types::{Message, Method};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::*;

const ACCEPTS: &str = "200 OK\r\nSession: 1\r\nTransport: RTP/AVP/TCP;unicast;interleaved=0-1";
/// A response that accepts the camera, like `ACCEPTS`. A mock node with this response then acts as
/// frozen and never confirms that it has read packets.
const FREEZES: &str = "200 OK\r\nSession: 2\r\nTransport: RTP/AVP/TCP;unicast;interleaved=0-1";
const REFUSES: &str = "401 Unauthorized\r\nWWW-Authenticate: Basic realm=\"node\"";

pub(crate) fn example_node(number: usize, rtsp: SocketAddr) -> Node {
    let id = NodeId::new(format!("ingest-{number}")).unwrap();
    let role = Role::Ingestion;
    Node {
        id,
        role,
        rtsp,
        encryption: Encryption::Plain,
        weight: 100.0,
        is_open: true,
        is_alive: true,
        is_responding: true,
        leaving: [].into(),
        agent: None,
        rtmp: Some((rtsp, Encryption::Plain)),
    }
}

fn response_to(request: &rtsp_types::Request<Vec<u8>>, answer: &str) -> String {
    format!(
        "RTSP/1.0 {answer}\r\nCSeq: {}\r\n\r\n",
        request.header(&rtsp_types::headers::CSEQ).unwrap()
    )
}

async fn node(answer: &'static str) -> Node {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let rtsp = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut camera, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut read = BytesMut::new();
                while let Ok(Some((message, bytes))) = read_raw(&mut camera, &mut read).await {
                    let Message::Request(request) = message else {
                        _ = camera.write_all(&bytes).await;
                        continue;
                    };
                    if answer == FREEZES && *request.method() == Method::GetParameter {
                        continue;
                    }

                    _ = camera
                        .write_all(response_to(&request, answer).as_bytes())
                        .await;
                    if *request.method() == Method::Teardown {
                        return;
                    }
                }
            });
        }
    });

    example_node(1, rtsp)
}

/// Serves a connection backed by one mock node, and returns the camera's end of it.
async fn connect(answer: &'static str) -> (Arc<Publishing>, DuplexStream, JoinHandle<()>) {
    connect_among(watch::channel(Arc::new(vec![node(answer).await])).1)
}

pub(crate) fn publishing(
    nodes: watch::Receiver<Arc<Vec<Node>>>,
    successor: Successor,
) -> Arc<Publishing> {
    Publishing::new(PublishSettings {
        udp_port: None,
        tickets: Arc::default(),
        sessions: Sessions::default(),
        nodes,
        send_proxy: false,
        successor,
        logins: AuthFailures::default(),
    })
}

fn connect_among(
    nodes: watch::Receiver<Arc<Vec<Node>>>,
) -> (Arc<Publishing>, DuplexStream, JoinHandle<()>) {
    let publishing = publishing(nodes, Successor::default());
    let (camera, socket) = duplex(64 * 1024);
    let client = ([192, 0, 2, 1], 5000).into();
    let serving = Arc::clone(&publishing);
    let served = tokio::spawn(async move {
        drop(
            serving
                .serve(
                    Socket::Tls(Box::new(socket)),
                    BytesMut::new(),
                    client,
                    &Slot::default(),
                )
                .await,
        )
    });
    (publishing, camera, served)
}

async fn ask(camera: &mut DuplexStream, method: &str) -> String {
    let more = if method == "SETUP" {
        "Transport: RTP/AVP/TCP;unicast;interleaved=0-1\r\n"
    } else {
        ""
    };
    let request = format!("{method} rtsp://127.0.0.1/cam1 RTSP/1.0\r\nCSeq: 1\r\n{more}\r\n");
    camera.write_all(request.as_bytes()).await.unwrap();

    let mut answer = BytesMut::new();
    while !answer.ends_with(b"\r\n\r\n") {
        assert_ne!(
            camera.read_buf(&mut answer).await.unwrap(),
            0,
            "closed after {answer:?}"
        );
    }
    String::from_utf8_lossy(&answer).into_owned()
}

#[tokio::test]
async fn rejected_camera_can_retry_until_the_node_disconnects() {
    let (publishing, mut camera, _served) = connect(REFUSES).await;
    for method in ["ANNOUNCE", "ANNOUNCE", "TEARDOWN"] {
        assert_eq!(
            ask(&mut camera, method).await,
            format!("RTSP/1.0 {REFUSES}\r\nCSeq: 1\r\n\r\n")
        );
    }

    let left = timeout(Duration::from_secs(10), camera.read_u8())
        .await
        .expect("test timed out");
    assert_eq!(left.unwrap_err().kind(), std::io::ErrorKind::UnexpectedEof);
    assert_eq!(publishing.status(), Status::default());
}

#[tokio::test]
async fn idle_camera_is_disconnected() {
    let (publishing, mut camera, served) = connect(ACCEPTS).await;
    for method in ["ANNOUNCE", "SETUP", "RECORD"] {
        ask(&mut camera, method).await;
    }

    // The RECORD response arrives before the balancer lists the camera, so wait for that.
    while publishing.status().cameras.is_empty() {
        tokio::task::yield_now().await;
    }

    tokio::time::pause();
    timeout(Duration::from_secs(60), served)
        .await
        .expect("test timed out")
        .unwrap();
    assert!(publishing.status().cameras.is_empty());
}

#[tokio::test]
async fn packet_after_stray_bytes_reaches_the_node() {
    let (_publishing, mut camera, _served) = connect(ACCEPTS).await;
    for method in ["ANNOUNCE", "SETUP", "RECORD"] {
        ask(&mut camera, method).await;
    }

    for stray in [&b"\r\n"[..], b"\0\0\0", b"X\xff"] {
        camera
            .write_all(&[stray, b"$\0\0\x01a"].concat())
            .await
            .unwrap();
        let mut back = [0; 5];
        timeout(Duration::from_secs(10), camera.read_exact(&mut back))
            .await
            .expect("test timed out")
            .unwrap();
        assert_eq!(&back, b"$\0\0\x01a", "{stray:?}");
    }
}

#[tokio::test]
async fn camera_can_pause_and_record_again() {
    let (_publishing, mut camera, _served) = connect(ACCEPTS).await;
    for method in ["ANNOUNCE", "SETUP", "RECORD", "PAUSE", "RECORD"] {
        assert!(
            ask(&mut camera, method).await.starts_with("RTSP/1.0 200 "),
            "{method}"
        );
    }
}

#[tokio::test]
async fn viewer_on_the_port_for_cameras_is_listed_as_unprotected() {
    let (publishing, mut viewer, _served) = connect(ACCEPTS).await;
    ask(&mut viewer, "SETUP").await;
    let [listed] = &publishing.unprotected.list()[..] else {
        panic!("the viewer must be listed")
    };
    assert_eq!((listed.stream.as_str(), listed.publishes), ("cam1", false));
}

#[tokio::test]
async fn http_tunnel_connection_does_not_change_node_ranking() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let nodes = (1..=3).map(|number| example_node(number, listener.local_addr().unwrap()));
    let (publishing, mut camera, _served) =
        connect_among(watch::channel(Arc::new(nodes.collect())).1);
    let before = publishing.ranked("");
    camera
        .write_all(b"GET /cam1 HTTP/1.0\r\n\r\n")
        .await
        .unwrap();

    let passed = async { listener.accept().await?.0.read_u8().await };
    assert_eq!(
        timeout(Duration::from_secs(10), passed)
            .await
            .expect("test timed out")
            .unwrap(),
        b'G'
    );
    assert_eq!(publishing.ranked(""), before);
}

#[tokio::test]
async fn later_camera_supersedes_the_earlier_one_on_a_path() {
    let (publishing, ..) = connect(ACCEPTS).await;
    let earlier = publishing.claim("cam1");
    let later = publishing.claim("cam1");
    assert!(earlier.state.superseded.is_cancelled());
    drop(earlier);
    assert!(publishing.holds("cam1") && !later.state.superseded.is_cancelled());
    drop(later);
    assert!(!publishing.holds("cam1"));
}

#[tokio::test]
async fn camera_moves_when_its_node_drains_and_ends_on_teardown() {
    let first = node(ACCEPTS).await;
    let next = Node {
        id: NodeId::new("ingest-2").unwrap(),
        ..node(ACCEPTS).await
    };
    let (nodes, known) = watch::channel(Arc::new(vec![first.clone()]));
    let (publishing, mut camera, served) = connect_among(known);
    let all = async {
        for method in ["ANNOUNCE", "SETUP", "RECORD"] {
            ask(&mut camera, method).await;
        }
        nodes.send_replace(Arc::new(vec![
            Node {
                is_open: false,
                ..first
            },
            next.clone(),
        ]));

        while publishing.status().moved == 0 {
            tokio::task::yield_now().await;
        }
        camera.write_all(b"$\0\0\x01a").await.unwrap();

        let mut back = [0; 5];
        camera.read_exact(&mut back).await.unwrap();
        assert_eq!((&back, publishing.load.count(&next.id)), (b"$\0\0\x01a", 1));
        assert!(
            ask(&mut camera, "TEARDOWN")
                .await
                .starts_with("RTSP/1.0 200 "),
            "data from the old node must not be forwarded"
        );
        served.await.unwrap();
    };

    timeout(Duration::from_secs(10), all)
        .await
        .expect("test timed out");
    assert_eq!(
        publishing.status(),
        Status {
            moved: 1,
            ..Status::default()
        }
    );
}

#[tokio::test]
async fn next_node_receives_packets_that_a_frozen_node_did_not_read() {
    let first = node(FREEZES).await;
    let next = Node {
        id: NodeId::new("ingest-2").unwrap(),
        ..node(ACCEPTS).await
    };
    let (nodes, known) = watch::channel(Arc::new(vec![first.clone()]));
    let (publishing, mut camera, _served) = connect_among(known);
    let all = async {
        for method in ["ANNOUNCE", "SETUP", "RECORD"] {
            ask(&mut camera, method).await;
        }

        // Keep sending for about as long as gossip takes to suspect the node.
        for _ in 0..20 {
            camera.write_all(b"$\0\0\x01a").await.unwrap();
            tokio::time::sleep(Duration::from_millis(40)).await;
        }

        nodes.send_replace(Arc::new(vec![
            Node {
                is_open: false,
                ..first
            },
            next,
        ]));
        // Both nodes echo every packet.
        camera.read_exact(&mut [0; 2 * 20 * 5]).await.unwrap();
    };

    timeout(Duration::from_secs(10), all)
        .await
        .expect("test timed out");
    assert_eq!(publishing.status().rescued, 1);
}

#[tokio::test]
async fn camera_that_offers_srtp_is_held_and_its_node_receives_plain_rtp() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let nodes = watch::channel(Arc::new(vec![example_node(
        1,
        listener.local_addr().unwrap(),
    )]))
    .1;
    let (publishing, mut camera, _served) = connect_among(nodes);
    let node = async {
        let mut socket = listener.accept().await.unwrap().0;
        let mut read = BytesMut::new();
        loop {
            let (message, bytes) = read_raw(&mut socket, &mut read).await.unwrap().unwrap();
            let Message::Request(request) = message else {
                return bytes;
            };
            assert!(!String::from_utf8_lossy(&bytes).contains("SAVP"));
            socket
                .write_all(response_to(&request, ACCEPTS).as_bytes())
                .await
                .unwrap();
        }
    };

    let (encrypted, plain) = crate::srtp::tests::packet(7);
    let publish = async {
        ask(&mut camera, "ANNOUNCE").await;
        let transport = "Transport: RTP/SAVP/TCP;unicast;interleaved=0-1";
        let key = crate::srtp::tests::key_mgmt_header();
        let setup = format!(
            "SETUP rtsps://127.0.0.1/cam1 RTSP/1.0\r\nCSeq: 1\r\n{transport}\r\n\
             KeyMgmt: {key}\r\n\r\n"
        );
        camera.write_all(setup.as_bytes()).await.unwrap();

        let (_, response) = read_raw(&mut camera, &mut BytesMut::new())
            .await
            .unwrap()
            .unwrap();
        let response = String::from_utf8_lossy(&response).into_owned();
        assert!(
            response.contains(transport) && response.contains("KeyMgmt: prot=mikey"),
            "{response}"
        );
        ask(&mut camera, "RECORD").await;
        camera.write_all(&encrypted).await.unwrap();
    };

    let (received, ()) = timeout(Duration::from_secs(10), async {
        tokio::join!(node, publish)
    })
    .await
    .unwrap();
    assert_eq!(
        (&received[..], publishing.status().passed_on),
        (&plain[..], 0)
    );
}

#[tokio::test]
async fn silent_camera_is_not_published_to_another_node_until_it_sends_again() {
    let first = node(ACCEPTS).await;
    let next = Node {
        id: NodeId::new("ingest-2").unwrap(),
        ..node(ACCEPTS).await
    };
    let (nodes, known) = watch::channel(Arc::new(vec![first.clone()]));
    let (publishing, mut camera, _served) = connect_among(known);
    let until = async |condition: &dyn Fn() -> bool| {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let all = async {
        for method in ["ANNOUNCE", "SETUP", "RECORD"] {
            ask(&mut camera, method).await;
        }
        until(&|| !publishing.silent_cameras().is_empty()).await;
        nodes.send_replace(Arc::new(vec![
            Node {
                is_open: false,
                ..first
            },
            next,
        ]));
        ask(&mut camera, "OPTIONS").await;

        let has_moved = || publishing.status().moved > 0;
        assert!(
            timeout(Duration::from_millis(500), until(&has_moved))
                .await
                .is_err(),
            "a keep-alive is not video"
        );
        camera.write_all(b"$\0\0\x01a").await.unwrap();
        until(&has_moved).await;
    };

    timeout(Duration::from_secs(20), all)
        .await
        .expect("test timed out");
}

#[tokio::test]
async fn camera_is_held_under_the_decoded_name_that_the_node_authorized() {
    let (publishing, mut camera, _served) = connect(ACCEPTS).await;
    let publish = async {
        camera
            .write_all(b"ANNOUNCE rtsp://127.0.0.1/cam%31 RTSP/1.0\r\nCSeq: 1\r\n\r\n")
            .await
            .unwrap();
        read_raw(&mut camera, &mut BytesMut::new()).await.unwrap();
        for method in ["SETUP", "RECORD", "OPTIONS"] {
            ask(&mut camera, method).await;
        }
    };
    timeout(Duration::from_secs(10), publish)
        .await
        .expect("test timed out");

    assert_eq!(publishing.settings.sessions.list()[0].0.stream, "cam1");
}

#[tokio::test]
async fn camera_waits_for_a_node_that_is_about_to_open() {
    let nodes = watch::Sender::default();
    let (_publishing, mut camera, _served) = connect_among(nodes.subscribe());
    let opening = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        nodes.send_replace(Arc::new(vec![node(ACCEPTS).await]));
    };
    let (answer, ()) = tokio::join!(ask(&mut camera, "OPTIONS"), opening);
    assert!(answer.contains("200 OK"), "{answer}");
}
