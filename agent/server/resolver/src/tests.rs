//! Tests of the resolver over raw TCP. `tests/between_real_servers.rs` tests it with real MediaMTX
//! servers.

use mtxfleet_test_support::real_server::{RealServer, wait_for};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::*;

/// The proof is that of the password `secret`. Nodes of other releases must compute the same.
const PULL_QUERY: &str = "pull=d1&mtxfleet-own=a5d598b9c137ee432ff3a77d";

mod between_real_servers;
mod relaying;

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn owner(stream: &str, node_name: &str, rtsp: &str) -> (StreamName, StreamOwner) {
    let node = node(node_name);
    let rtsp = rtsp.to_owned();
    (
        StreamName::new(stream).unwrap(),
        StreamOwner {
            node,
            rtsp,
            tls: false,
            rtsps: None,
            is_trusted: false,
            dead: false,
        },
    )
}

/// Like `owner`, for a server that is reported to accept only TLS.
fn through_tls(stream: &str, node_name: &str, rtsp: &str) -> (StreamName, StreamOwner) {
    let (stream, owner) = owner(stream, node_name, rtsp);
    (stream, StreamOwner { tls: true, ..owner })
}

fn settings() -> ResolverSettings {
    ResolverSettings {
        listen: "127.0.0.1:0".parse().unwrap(),
        node: node("d1"),
        own_rtsp: "127.10.0.9:8554".to_owned(),
        credentials: mtxfleet_config_reader::Credentials {
            user: "fleet".to_owned(),
            password: "secret".to_owned(),
        },
        limits: ResolverLimits {
            hold: Duration::from_millis(100),
            ..ResolverLimits::default()
        },
    }
}

async fn start(change: impl FnOnce(&mut ResolverLimits)) -> Resolver {
    let mut settings = settings();
    change(&mut settings.limits);
    Resolver::start(settings).await.unwrap()
}

async fn connect(resolver: &Resolver) -> TcpStream {
    TcpStream::connect(resolver.local_addr()).await.unwrap()
}

fn describe(path: &str) -> String {
    format!(
        "DESCRIBE rtsp://127.0.0.1:8700/{path} RTSP/1.0\r\nCSeq: 2\r\n\
         Accept: application/sdp\r\n\r\n"
    )
}

/// Reads one response. The result is empty if the connection closes without one.
async fn answer(stream: &mut TcpStream) -> String {
    let mut answer = Vec::new();
    while !answer.ends_with(b"\r\n\r\n") {
        // If the peer closes with unread data, the read fails with a reset.
        if !matches!(stream.read_buf(&mut answer).await, Ok(1..)) {
            break;
        }
    }
    String::from_utf8(answer).unwrap()
}

async fn ask(stream: &mut TcpStream, request: &str) -> String {
    stream.write_all(request.as_bytes()).await.unwrap();
    answer(stream).await
}

async fn is_closed(stream: &mut TcpStream) -> bool {
    !matches!(stream.read(&mut [0; 64]).await, Ok(1..))
}

#[tokio::test]
async fn known_stream_is_redirected_to_its_owner() {
    let resolver = start(|_| {}).await;
    let first = owner_with_all_streams().await;
    let second = owner_with_all_streams().await;
    resolver.set_owners(vec![
        owner("site/cam1", "i1", &first),
        owner("cam2", "i2", &second),
    ]);

    let mut client = connect(&resolver).await;
    let options = ask(
        &mut client,
        "OPTIONS rtsp://127.0.0.1:8700/site/cam1 RTSP/1.0\r\nCSeq: 1\r\n\r\n",
    )
    .await;
    assert!(
        options.starts_with("RTSP/1.0 200 OK\r\nCSeq: 1\r\n") && options.contains("DESCRIBE"),
        "{options}"
    );

    let found = ask(&mut client, &describe("site/cam1")).await;
    assert!(
        found.starts_with("RTSP/1.0 302 Found\r\nCSeq: 2\r\n"),
        "{found}"
    );
    assert!(
        found.contains(&format!(
            "\r\nLocation: rtsp://{first}/site/cam1?{PULL_QUERY}\r\n"
        )),
        "{found}"
    );

    // Reuse the connection, with a query string, a trailing slash and percent-encoding.
    for path in ["cam2?user=x", "cam2/", "%63am2"] {
        let found = ask(&mut client, &describe(path)).await;
        assert!(
            found.contains(&format!(
                "\r\nLocation: rtsp://{second}/cam2?{PULL_QUERY}\r\n"
            )),
            "{found}"
        );
    }

    assert_eq!(
        resolver.counters(),
        ResolverCounters {
            redirects: 4,
            ..Default::default()
        }
    );
    assert_eq!(
        [resolver.has_sent(), resolver.has_sent()],
        [true, false],
        "reading the flag should clear it"
    );
}

#[tokio::test]
async fn fragmented_request_is_answered_once() {
    let resolver = start(|_| {}).await;
    resolver.set_owners(vec![owner("cam1", "i1", &owner_with_all_streams().await)]);
    let mut client = connect(&resolver).await;
    client.set_nodelay(true).unwrap();
    for piece in describe("cam1").as_bytes().chunks(7) {
        client.write_all(piece).await.unwrap();
        tokio::task::yield_now().await;
    }
    assert!(answer(&mut client).await.starts_with("RTSP/1.0 302"));
    assert_eq!(resolver.counters().redirects, 1);
}

#[tokio::test]
async fn held_request_is_answered_when_the_owner_becomes_known() {
    let resolver = start(|limits| limits.hold = Duration::from_secs(60)).await;
    let mut first = connect(&resolver).await;
    let mut other = connect(&resolver).await;
    first.write_all(describe("cam1").as_bytes()).await.unwrap();
    other.write_all(describe("cam2").as_bytes()).await.unwrap();
    wait_for("two held requests", async || {
        resolver.counters().holding == 2
    })
    .await;

    let at = owner_with_all_streams().await;
    resolver.set_owners(vec![owner("cam1", "i1", &at)]);
    assert!(
        answer(&mut first)
            .await
            .contains(&format!("rtsp://{at}/cam1"))
    );

    wait_for("one held request", async || {
        resolver.counters().holding == 1
    })
    .await;

    // The request keeps waiting if the stream's owner is this node or is unreachable. It is
    // answered once a reachable node owns the stream.
    resolver.set_owners(vec![owner("cam2", "d1", "127.10.0.9:8554")]);
    resolver.set_owners(vec![owner("cam2", "i1", "127.10.0.1:8554")]);

    let early = tokio::time::timeout(Duration::from_millis(200), answer(&mut other)).await;
    assert!(early.is_err(), "{early:?}");
    resolver.set_owners(vec![owner("cam2", "i2", &at)]);
    assert!(
        answer(&mut other)
            .await
            .contains(&format!("rtsp://{at}/cam2"))
    );
    assert_eq!(
        resolver.counters(),
        ResolverCounters {
            redirects: 2,
            held: 2,
            ..Default::default()
        }
    );
}

/// Starts a mock owner that has every stream, and returns its address.
async fn owner_with_all_streams() -> String {
    mock_owner(watch::channel(true).1).await.to_string()
}

/// Starts a mock owner that has every stream while `has_streams` is true, and none otherwise.
async fn mock_owner(has_streams: watch::Receiver<bool>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            while !answer(&mut client).await.is_empty() {
                let status = if *has_streams.borrow() {
                    "200 OK"
                } else {
                    "404 Not Found"
                };
                let _ = client
                    .write_all(format!("RTSP/1.0 {status}\r\nCSeq: 1\r\n\r\n").as_bytes())
                    .await;
            }
        }
    });

    address
}

#[tokio::test]
async fn request_waits_for_an_owner_that_briefly_lost_the_stream() {
    let resolver = start(|limits| limits.hold = Duration::from_secs(60)).await;
    let (has_streams, is_there) = watch::channel(false);
    let at = mock_owner(is_there).await.to_string();
    resolver.set_owners(vec![owner("cam1", "i1", &at)]);

    let mut client = connect(&resolver).await;
    client.write_all(describe("cam1").as_bytes()).await.unwrap();
    wait_for("a held request", async || resolver.counters().holding == 1).await;
    assert!(!resolver.has_sent());

    has_streams.send_replace(true);
    assert!(
        answer(&mut client)
            .await
            .contains(&format!("rtsp://{at}/cam1"))
    );
    assert_eq!(
        resolver.counters(),
        ResolverCounters {
            redirects: 1,
            held: 1,
            ..Default::default()
        }
    );
}

#[tokio::test]
async fn request_waits_for_the_next_owner_if_the_probed_one_dies() {
    let resolver = start(|limits| limits.hold = Duration::from_secs(60)).await;
    for tls in [false, true] {
        let dying = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = dying.local_addr().unwrap().to_string();
        resolver.set_owners(vec![if tls {
            through_tls("cam1", "i1", &at)
        } else {
            owner("cam1", "i1", &at)
        }]);

        let mut client = connect(&resolver).await;
        client.write_all(describe("cam1").as_bytes()).await.unwrap();
        let (mut asked, _) = dying.accept().await.unwrap();
        drop(dying);

        let _ = asked.read(&mut [0; 64]).await;
        drop(asked);
        let early = tokio::time::timeout(Duration::from_millis(200), answer(&mut client)).await;
        assert!(early.is_err(), "tls: {tls}, {early:?}");

        let next = owner_with_all_streams().await;
        resolver.set_owners(vec![owner("cam1", "i2", &next)]);
        assert!(
            answer(&mut client)
                .await
                .contains(&format!("rtsp://{next}/cam1"))
        );
    }
}

#[tokio::test]
async fn tls_only_owner_gets_an_rtsps_redirect() {
    let Some((server, tls)) = RealServer::with_tls("an owner that speaks TLS only").await else {
        return;
    };
    let resolver = start(|_| {}).await;
    let at = owner_with_all_streams().await;
    resolver.set_owners(vec![
        owner("cam1", "i1", &tls.to_string()),
        owner("cam2", "i1", &at),
    ]);

    let mut client = connect(&resolver).await;
    let found = ask(&mut client, &describe("cam1")).await;
    assert!(
        found.contains(&format!(
            "\r\nLocation: rtsps://{tls}/cam1?{PULL_QUERY}\r\n"
        )),
        "{found}"
    );
    assert!(
        ask(&mut client, &describe("cam2"))
            .await
            .contains(&format!("rtsp://{at}/cam2"))
    );
    drop(server);
}

#[tokio::test]
async fn tunnelled_stream_counts_as_carried_until_it_ends() {
    mtxfleet_sys::tls::install_crypto();
    let identity = mtxfleet_tls::Identity::from_seed(&[7; 32]);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let tls = identity.server();
    let rtsps = mtxfleet_wire::Rtsps {
        port: listener.local_addr().unwrap().port(),
        fingerprint: identity.fingerprint(),
    };
    let behind = owner_with_all_streams().await;
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let mut client = tokio_rustls::TlsAcceptor::from(Arc::clone(&tls))
                .accept(client)
                .await
                .unwrap();
            let mut server = TcpStream::connect(&behind).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut server).await },
            );
        }
    });

    let resolver = start(|_| {}).await;
    let (stream, plain) = owner("cam1", "i1", "127.0.0.1:9");
    resolver.set_owners(vec![(
        stream,
        StreamOwner {
            rtsps: Some(rtsps),
            ..plain
        },
    )]);

    let found = ask(&mut connect(&resolver).await, &describe("cam1")).await;
    let tunnel = found
        .split("rtsp://")
        .nth(1)
        .and_then(|url| url.split('/').next())
        .expect(&found);
    let pull = TcpStream::connect(tunnel).await.unwrap();
    assert!(resolver.carries_streams());
    drop(pull);
    wait_for("the tunnel to close", async || !resolver.carries_streams()).await;
}

/// Covers both an owner whose agent reports that it requires TLS and one from an older release that
/// does not.
#[tokio::test]
async fn password_is_never_sent_in_plain_text_to_a_tls_only_owner() {
    let resolver = start(|limits| limits.hold = Duration::from_millis(100)).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap().to_string();

    // Disconnect every client, as a TLS server does when the first bytes are not a handshake.
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut begins = vec![0; 4096];
            let length = client.read(&mut begins).await.unwrap_or_default();
            let _ = sender.send(String::from_utf8_lossy(&begins[..length]).into_owned());
        }
    });
    resolver.set_owners(vec![
        through_tls("secure", "i1", &at),
        owner("plain", "i1", &at),
    ]);

    let mut client = connect(&resolver).await;
    let found = ask(&mut client, &describe("secure")).await;
    assert!(
        found.contains(&format!(
            "\r\nLocation: rtsps://{at}/secure?{PULL_QUERY}\r\n"
        )),
        "{found}"
    );

    ask(&mut client, &describe("plain")).await;

    let all = std::iter::from_fn(|| received.try_recv().ok());
    let (handshakes, in_clear): (Vec<_>, Vec<_>) =
        all.partition(|begins| begins.starts_with('\u{16}'));

    // An owner that disconnects is then probed for TLS.
    assert!(!handshakes.is_empty(), "{in_clear:?}");
    let has_no_credentials =
        |begins: &String| begins.starts_with("OPTIONS ") && !begins.contains("Authorization");
    assert!(
        !in_clear.is_empty() && in_clear.iter().all(has_no_credentials),
        "{in_clear:?}"
    );
}

#[tokio::test]
async fn dead_node_is_a_target_only_while_its_server_has_the_stream() {
    let resolver = start(|limits| limits.hold = Duration::from_millis(100)).await;
    let alive = owner_with_all_streams().await;
    let free = TcpListener::bind("127.0.0.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap()
        .to_string();
    let of_dead = |stream: &str, at: &str| {
        let (stream, owner) = owner(stream, "i1", at);
        (
            stream,
            StreamOwner {
                dead: true,
                ..owner
            },
        )
    };

    resolver.set_owners(vec![of_dead("cam1", &alive), of_dead("cam2", &free)]);
    let mut client = connect(&resolver).await;
    assert!(
        ask(&mut client, &describe("cam1"))
            .await
            .contains(&format!("rtsp://{alive}/cam1")),
        "only the agent is down, so MediaMTX still serves the stream"
    );
    assert!(
        ask(&mut client, &describe("cam2"))
            .await
            .starts_with("RTSP/1.0 404")
    );
}

#[tokio::test]
async fn held_request_times_out_with_404() {
    let resolver = start(|_| {}).await;
    let asked = Instant::now();
    let mut client = connect(&resolver).await;
    assert!(
        ask(&mut client, &describe("cam1"))
            .await
            .starts_with("RTSP/1.0 404 Not Found\r\nCSeq: 2\r\n")
    );
    assert!(asked.elapsed() >= Duration::from_millis(100));
    assert_eq!(
        resolver.counters(),
        ResolverCounters {
            unknown: 1,
            held: 1,
            ..Default::default()
        }
    );

    assert!(!resolver.has_sent());
}

#[tokio::test]
async fn own_node_is_never_a_redirect_target() {
    let resolver = start(|_| {}).await;
    let itself = resolver.local_addr().to_string();
    resolver.set_owners(vec![
        owner("by-id", "d1", "127.10.0.1:8554"),
        owner("by-address", "i1", "127.10.0.9:8554"),
        owner("by-resolver", "i2", &itself),
    ]);

    for stream in ["by-id", "by-address", "by-resolver"] {
        let found = ask(&mut connect(&resolver).await, &describe(stream)).await;
        assert!(
            found.starts_with("RTSP/1.0 404") && !found.contains("Location"),
            "{found}"
        );
    }

    assert_eq!(
        resolver.counters(),
        ResolverCounters {
            own: 3,
            held: 3,
            ..Default::default()
        }
    );
}

#[tokio::test]
async fn invalid_stream_name_is_rejected_without_being_held() {
    let resolver = start(|limits| limits.hold = Duration::from_secs(60)).await;
    for path in [
        "",
        "cam%0d%0aX:y",
        "a b",
        "%ff",
        "%zz",
        "%4",
        &"x".repeat(300),
    ] {
        let found = ask(
            &mut connect(&resolver).await,
            &describe(&path.replace(' ', "%20")),
        )
        .await;
        assert!(
            found.starts_with("RTSP/1.0 404") || found.starts_with("RTSP/1.0 400"),
            "{path:?}: {found}"
        );
    }

    assert_eq!(resolver.counters().held, 0);
}

#[tokio::test]
async fn disconnecting_client_frees_its_hold_slot() {
    let resolver =
        start(|limits| (limits.hold, limits.held_per_stream) = (Duration::from_secs(60), 1)).await;
    let mut first = connect(&resolver).await;
    first.write_all(describe("cam1").as_bytes()).await.unwrap();
    wait_for("a held request", async || resolver.counters().holding == 1).await;

    let mut second = connect(&resolver).await;
    assert!(
        ask(&mut second, &describe("cam1"))
            .await
            .starts_with("RTSP/1.0 503")
    );

    drop(first);
    wait_for("the slot to be released", async || {
        resolver.counters().holding == 0
    })
    .await;
    second.write_all(describe("cam1").as_bytes()).await.unwrap();
    wait_for("another held request", async || {
        resolver.counters().holding == 1
    })
    .await;
    assert_eq!(
        resolver.counters(),
        ResolverCounters {
            held: 2,
            holding: 1,
            refused_held: 1,
            ..Default::default()
        }
    );
}

#[tokio::test]
async fn held_requests_are_limited_per_stream_and_in_total() {
    let limits = |limits: &mut ResolverLimits| {
        limits.hold = Duration::from_secs(60);
        limits.held_per_stream = 3;
        limits.connections = 8;
    };
    let resolver = start(limits).await;
    let mut clients = Vec::new();
    for stream in ["a", "a", "a", "a", "b", "c", "d", "e"] {
        let mut client = connect(&resolver).await;
        client.write_all(describe(stream).as_bytes()).await.unwrap();
        clients.push(client);
    }

    wait_for("six held and two refused", async || {
        let counters = resolver.counters();
        (counters.holding, counters.refused_held) == (6, 2)
    })
    .await;
}

#[tokio::test]
async fn garbage_is_refused_and_counted() {
    let resolver = start(|_| {}).await;
    let garbage: [&[u8]; 6] = [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03 a TLS hello",
        b"$\x00\x00\x04abcd",
        b"RTSP/1.0 200 OK\r\nCSeq: 1\r\n\r\n",
        b"DESCRIBE rtsp://h/cam1 RTSP/1.0\r\nContent-Length: -5\r\n\r\n",
        b"DESCRIBE not-a-url RTSP/1.0\r\nCSeq: 1\r\n\r\n",
    ];
    for bytes in garbage {
        let mut client = connect(&resolver).await;
        client.write_all(bytes).await.unwrap();
        let response = answer(&mut client).await;
        assert!(
            response.starts_with("RTSP/1.0 400 Bad Request\r\n"),
            "{:?}: {response}",
            String::from_utf8_lossy(bytes)
        );
        assert!(is_closed(&mut client).await);
    }

    assert_eq!(
        resolver.counters(),
        ResolverCounters {
            refused_garbage: 6,
            ..Default::default()
        }
    );

    // The shared parser drops a malformed header, as it does for the balancer's clients.
    let response = ask(
        &mut connect(&resolver).await,
        "OPTIONS * RTSP/1.0\r\nno colon\r\nCSeq: 8\r\n\r\n",
    )
    .await;
    assert!(
        response.starts_with("RTSP/1.0 200 OK\r\nCSeq: 8\r\n"),
        "{response}"
    );

    // An unsupported method is still valid RTSP.
    let response = ask(
        &mut connect(&resolver).await,
        "PLAY rtsp://h/cam1 RTSP/1.0\r\nCSeq: 9\r\n\r\n",
    )
    .await;
    assert!(
        response.starts_with("RTSP/1.0 405 Method Not Allowed\r\nCSeq: 9\r\n"),
        "{response}"
    );
}

#[tokio::test]
async fn oversize_request_is_rejected_at_the_limit() {
    let resolver = start(|_| {}).await;
    let requests = [
        format!(
            "DESCRIBE rtsp://h/cam1 RTSP/1.0\r\nX-Long: {}",
            "x".repeat(100_000)
        ),
        format!("DESCRIBE rtsp://h/{}", "x".repeat(100_000)),
        format!(
            "DESCRIBE rtsp://h/c RTSP/1.0\r\nContent-Length: {}\r\n\r\n{}",
            u64::MAX,
            "x".repeat(100_000)
        ),
    ];

    for (number, request) in requests.iter().enumerate() {
        let mut client = connect(&resolver).await;
        // The server may close the connection before everything is written.
        let _ = client.write_all(request.as_bytes()).await;
        while !is_closed(&mut client).await {}

        assert_eq!(
            resolver.counters(),
            ResolverCounters {
                refused_oversize: number as u64 + 1,
                ..Default::default()
            }
        );
    }

    // A client that sends too much data while its request waits for an owner is also counted as
    // oversize.
    let resolver = start(|limits| limits.hold = Duration::from_secs(60)).await;
    let mut client = connect(&resolver).await;
    client.write_all(describe("cam1").as_bytes()).await.unwrap();
    wait_for("a held request", async || resolver.counters().holding == 1).await;

    let _ = client.write_all(&[b'x'; 100_000]).await;
    while !is_closed(&mut client).await {}
    let expected = ResolverCounters {
        held: 1,
        refused_oversize: 1,
        ..Default::default()
    };
    assert_eq!(resolver.counters(), expected);
}

#[tokio::test]
async fn trickling_client_is_disconnected() {
    let resolver = start(|limits| limits.request_time = Duration::from_millis(300)).await;
    let mut client = connect(&resolver).await;
    let started = Instant::now();
    for byte in describe("cam1").bytes() {
        if client.write_all(&[byte]).await.is_err() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    assert!(is_closed(&mut client).await);
    assert!(started.elapsed() < Duration::from_secs(5));
    assert_eq!(
        resolver.counters(),
        ResolverCounters {
            refused_slow: 1,
            ..Default::default()
        }
    );

    // A client that sends nothing is disconnected too, but not counted.
    assert!(is_closed(&mut connect(&resolver).await).await);
    assert_eq!(resolver.counters().refused_slow, 1);
}

#[tokio::test]
async fn connection_limit_holds_under_a_thousand_clients() {
    // Use long timeouts, so that no early connection expires while a busy machine opens the rest.
    let hold = Duration::from_secs(60);
    let request_time = Duration::from_secs(60);
    let connections = 200;
    let resolver = start(|limits| {
        *limits = ResolverLimits {
            hold,
            request_time,
            connections,
            ..*limits
        }
    })
    .await;

    let at = owner_with_all_streams().await;
    resolver.set_owners(vec![owner("cam1", "i1", &at)]);
    let mut clients = Vec::new();
    for number in 0..1000 {
        let mut client = connect(&resolver).await;
        // Connections over the limit may already be closed.
        let _ = client
            .write_all(describe(&format!("nobody/{number}")).as_bytes())
            .await;
        clients.push(client);
    }

    wait_for("the limit", async || {
        let counters = resolver.counters();
        counters.refused_connections == 800 && counters.holding + counters.refused_held == 200
    })
    .await;
    assert_eq!(
        resolver.counters().holding,
        150,
        "a quarter of the connections should not be held"
    );

    drop(clients);
    wait_for("the slots to be released", async || {
        resolver.counters().holding == 0
    })
    .await;

    let mut found = String::new();
    wait_for("an answer", async || {
        found = ask(&mut connect(&resolver).await, &describe("cam1")).await;
        !found.is_empty()
    })
    .await;
    assert!(found.contains(&format!("rtsp://{at}/cam1")), "{found}");
}

#[tokio::test]
async fn bind_error_names_the_address() {
    let resolver = start(|_| {}).await;
    let taken = ResolverSettings {
        listen: resolver.local_addr(),
        ..settings()
    };
    let error = Resolver::start(taken).await.unwrap_err().to_string();
    assert!(
        error.contains(&resolver.local_addr().to_string()) && error.contains("resolver.listen"),
        "{error}"
    );

    let everywhere = ResolverSettings {
        listen: "0.0.0.0:0".parse().unwrap(),
        ..settings()
    };
    assert!(
        Resolver::start(everywhere)
            .await
            .unwrap_err()
            .to_string()
            .contains("loopback")
    );
}

#[tokio::test]
async fn dropping_the_resolver_closes_every_connection() {
    let resolver = start(|limits| limits.hold = Duration::from_secs(60)).await;
    let mut client = connect(&resolver).await;
    client.write_all(describe("cam1").as_bytes()).await.unwrap();
    wait_for("a held request", async || resolver.counters().holding == 1).await;
    let address = resolver.local_addr();
    drop(resolver);
    assert!(is_closed(&mut client).await);
    assert!(TcpStream::connect(address).await.is_err());
}
