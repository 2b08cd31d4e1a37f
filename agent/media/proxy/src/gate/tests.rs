//! Tests of how the balancer routes a new viewer, using a mock node.

use mtxfleet_fanout::SharedConfig;
use mtxfleet_wire::StreamName;
use tokio::io::DuplexStream;
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::owners::Owners;

const REFUSAL: &str = "RTSP/1.0 401 Unauthorized\r\nWWW-Authenticate: Basic realm=\"node\"\r\n\r\n";
const DESCRIPTION: &str = "RTSP/1.0 200 OK\r\nContent-Length: 22\r\n\r\nm=video 0 RTP/AVP 96\r\n";
const OTHER: &str = "RTSP/1.0 461 Unsupported Transport\r\n\r\n";

fn with_cseq(response: &str, cseq: &str) -> String {
    response.replacen("\r\n", &format!("\r\nCSeq: {cseq}\r\n"), 1)
}

/// A mock node that requires credentials for DESCRIBE and answers every other request with 461.
async fn mock_node(mut client: TcpStream) {
    let mut read = Vec::new();
    while client.read_buf(&mut read).await.is_ok_and(|read| read > 0) {
        while let Some(end) = read.windows(4).position(|part| part == b"\r\n\r\n") {
            let request = String::from_utf8(read.drain(..end + 4).collect()).expect("text");
            let answer = match (
                request.starts_with("DESCRIBE"),
                request.contains("Authorization: Basic YW5uOnM="),
            ) {
                (true, false) => REFUSAL,
                (true, true) => DESCRIPTION,
                _ => OTHER,
            };
            let cseq = request
                .lines()
                .find_map(|line| line.strip_prefix("CSeq: "))
                .expect("a CSeq");

            client
                .write_all(with_cseq(answer, cseq).as_bytes())
                .await
                .expect("it reads");
        }
    }
}

/// Returns a viewer port handler that forwards every viewer straight to a mock node, and a client
/// connected to it.
async fn connected() -> (Arc<Gate>, DuplexStream) {
    let node = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let at = node.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((client, _)) = node.accept().await {
            tokio::spawn(mock_node(client));
        }
    });

    let nodes = Nodes::with_node(at);
    let upstream = Box::new(|_: &StreamName| None);
    let successor = Successor::default();
    let shared = Shared::new(SharedConfig {
        upstream,
        linger: Duration::ZERO,
        max_streams: 1,
        successor: successor.clone(),
    });
    let gate = Gate {
        udp_port: None,
        viewers: Viewers::new(Owners::unknown(Arc::clone(&nodes))),
        nodes,
        shared,
        totals: Totals::default(),
        successor,
        logins: AuthFailures::default(),
        tunnels: Tunnels::default(),
        unprotected: Arc::default(),
        sessions: Sessions::default(),
    };

    let gate = Arc::new(gate);
    let client = connect(&gate);
    (gate, client)
}

fn connect(gate: &Arc<Gate>) -> DuplexStream {
    let at = ([127, 0, 0, 1], 8554).into();
    let (client, socket) = tokio::io::duplex(4096);
    let serving = Arc::clone(gate);
    let socket = Socket::plaintext(socket);
    tokio::spawn(async move {
        serving
            .serve(Client {
                socket,
                read: BytesMut::new(),
                ends: (at, at),
                slot: Slot::default(),
            })
            .await
    });

    client
}

async fn ask(client: &mut DuplexStream, request: &str, answer: &str) {
    let answer = with_cseq(answer, "1");
    client
        .write_all(format!("{request}\r\nCSeq: 1\r\n\r\n").as_bytes())
        .await
        .expect("it reads");

    let mut read = vec![0; answer.len()];
    timeout(REQUEST_TIMEOUT, client.read_exact(&mut read))
        .await
        .expect("an answer")
        .expect("it is open");
    assert_eq!(String::from_utf8_lossy(&read), answer);
}

#[tokio::test]
async fn viewer_that_cannot_share_is_served_by_a_node_and_reported() {
    let (gate, mut client) = connected().await;
    ask(&mut client, "DESCRIBE rtsp://lb/cam1 RTSP/1.0", REFUSAL).await;
    assert_eq!(
        gate.totals.passed.load(Relaxed),
        0,
        "the viewer may still retry"
    );

    ask(
        &mut client,
        "DESCRIBE rtsp://lb/cam1 RTSP/1.0\r\nAuthorization: Basic YW5uOnM=",
        DESCRIPTION,
    )
    .await;
    ask(
        &mut client,
        "SETUP rtsp://lb/cam1/trackID=0 RTSP/1.0",
        OTHER,
    )
    .await;

    assert_eq!(
        (
            gate.totals.passed.load(Relaxed),
            gate.totals.shared.load(Relaxed)
        ),
        (1, 0)
    );

    let [viewers] = &gate.unprotected.list()[..] else {
        panic!("the viewer must be reported")
    };
    assert_eq!(
        (&*viewers.stream, viewers.publishes, viewers.count),
        ("cam1", false, 1)
    );
    assert!(
        viewers.reason.contains("could not open the stream"),
        "{viewers:?}"
    );
}

#[tokio::test]
async fn repeated_auth_failures_are_reported_until_the_worker_is_accepted() {
    let (gate, mut client) = connected().await;
    let describe = "DESCRIBE rtsp://lb/cam1?worker=anpr&leg=1 RTSP/1.0";
    for _ in 0..4 {
        ask(&mut client, describe, REFUSAL).await;
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(21)).await;
        tokio::time::resume();
        client = connect(&gate);
    }

    assert_eq!(
        gate.logins.repeated_failures()[0].why,
        "127.0.0.1 wants to watch it without credentials"
    );

    ask(
        &mut client,
        &format!("{describe}\r\nAuthorization: Basic YW5uOnM="),
        DESCRIPTION,
    )
    .await;
    assert_eq!(
        (
            gate.totals.passed.load(Relaxed),
            gate.logins.repeated_failures()
        ),
        (1, Vec::new())
    );

    assert_eq!(
        gate.unprotected.list(),
        [],
        "a worker moves between nodes by itself"
    );
}

#[tokio::test]
async fn viewer_that_starts_with_setup_is_authenticated_through_describe() {
    let (gate, mut client) = connected().await;
    let setup = "SETUP rtsp://lb/cam1?a=b/trackID=0 RTSP/1.0\r\nTransport: RTP/AVP/TCP";
    ask(&mut client, setup, REFUSAL).await;
    assert_eq!(gate.totals.passed.load(Relaxed), 0);

    // The stream cannot be shared in this test, so the node gets the SETUP. The client must not
    // receive the response to the DESCRIBE that the balancer sent on its behalf.
    ask(
        &mut client,
        &format!("{setup}\r\nAuthorization: Basic YW5uOnM="),
        OTHER,
    )
    .await;
    assert_eq!(gate.unprotected.list()[0].stream, "cam1");
}

#[tokio::test]
async fn client_that_guesses_passwords_is_refused_without_asking_a_node() {
    let (_gate, mut client) = connected().await;
    let guess =
        b"DESCRIBE rtsp://lb/cam1 RTSP/1.0\r\nAuthorization: Basic YW5uOng=\r\nCSeq: 1\r\n\r\n";
    client.write_all(&guess.repeat(50)).await.expect("it reads");

    let mut answers = String::new();
    timeout(REQUEST_TIMEOUT, client.read_to_string(&mut answers))
        .await
        .expect("it closes")
        .expect("text");
    assert!(
        answers.starts_with(&with_cseq(REFUSAL, "1").repeat(20))
            && answers.ends_with("503 Service Unavailable\r\nCSeq: 1\r\n\r\n"),
        "{answers}"
    );
}

#[tokio::test]
async fn websocket_is_passed_to_a_node() {
    let (gate, mut client) = connected().await;
    ask(
        &mut client,
        "GET /cam1 HTTP/1.1\r\nUpgrade: websocket",
        OTHER,
    )
    .await;
    assert_eq!(gate.totals.passed.load(Relaxed), 1);
}

#[tokio::test]
async fn response_to_a_request_hidden_in_a_body_admits_nobody() {
    let (gate, mut client) = connected().await;
    // The mock node ignores `Content-Length`, so it answers the body as a request of its own.
    let hidden =
        "DESCRIBE rtsp://lb/cam1 RTSP/1.0\r\nCSeq: 2\r\nAuthorization: Basic YW5uOnM=\r\n\r\n";
    let requests = format!(
        "OPTIONS * RTSP/1.0\r\nCSeq: 1\r\nContent-Length: {}\r\n\r\n{hidden}\
         DESCRIBE rtsp://lb/cam2 RTSP/1.0\r\nCSeq: 2\r\n\r\n",
        hidden.len()
    );
    client
        .write_all(requests.as_bytes())
        .await
        .expect("it reads");

    let mut answers = String::new();
    timeout(REQUEST_TIMEOUT, client.read_to_string(&mut answers))
        .await
        .expect("it closes")
        .expect("text");
    assert_eq!(
        (answers, gate.totals.passed.load(Relaxed)),
        (with_cseq(OTHER, "1"), 0)
    );
}
