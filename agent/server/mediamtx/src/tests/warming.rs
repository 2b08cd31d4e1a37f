//! Tests of `Warmer` against the real MediaMTX and against misbehaving mock servers.

use super::*;
use crate::warm_reader::WarmReader;
use mtxfleet_wire::{NodeId, StreamName};

fn warmer_settings(rtsp: SocketAddr, credentials: Option<Credentials>) -> WarmerSettings {
    let node = NodeId::new("d2").unwrap();
    WarmerSettings {
        rtsp: rtsp.to_string(),
        tls_only_at: Arc::default(),
        credentials,
        node,
        max: 3,
    }
}

fn warmer(rtsp: SocketAddr, credentials: Option<Credentials>) -> Warmer {
    Warmer::new(warmer_settings(rtsp, credentials))
}

/// Returns the error from opening `cam1` without credentials.
async fn refusal(rtsp: SocketAddr) -> String {
    let opened = WarmReader::open(
        &warmer_settings(rtsp, None),
        &StreamName::new("cam1").unwrap(),
    )
    .await;
    format!("{:#}", opened.err().expect("opening should fail"))
}

/// Returns the number of bytes that the server has sent to the readers with which the agent keeps
/// streams open.
async fn sent(api: &MediaMtx) -> u64 {
    let sessions = api.sample(&Clock::start()).await.unwrap().sessions;
    sessions
        .iter()
        .filter(|s| s.query.starts_with("warm=d2") && s.state == SessionState::Read)
        .map(|s| s.outbound_bytes)
        .sum()
}

fn streams<const N: usize>(names: [&str; N]) -> Vec<StreamName> {
    names.map(|name| StreamName::new(name).unwrap()).to_vec()
}

/// Starts an ingestion server, and a distribution server that pulls from it on demand and closes
/// unused paths quickly.
async fn pair(what: &str) -> Option<(RealServer, RealServer)> {
    find("ffmpeg", what)?;
    let ingestion = RealServer::start(what, "paths:\n  all_others:\n").await?;
    let distribution = RealServer::start(what, &pulling_from(&ingestion)).await?;
    Some((ingestion, distribution))
}

fn pulling_from(ingestion: &RealServer) -> String {
    format!(
        "paths:\n  '~^(.+)$':\n    source: rtsp://{}/$G1\n    sourceOnDemand: yes\n    rtspTransport: tcp\n    \
         sourceOnDemandCloseAfter: 1s\n",
        ingestion.rtsp
    )
}

#[tokio::test]
async fn stream_stays_open_while_warm_and_closes_afterwards() {
    let Some((ingestion, distribution)) = pair("warming on the real MediaMTX").await else {
        return;
    };
    let _cameras = ["cam1", "site/cam2"].map(|path| ingestion.publish(path));
    let api = MediaMtx::new(settings(distribution.api)).unwrap();
    let clock = Clock::start();
    let open = async |name: &str| {
        let sample = api.sample(&clock).await.unwrap();
        sample
            .paths
            .iter()
            .any(|p| p.name == name && p.available && p.readers == 1)
    };

    let mut warmer = warmer(distribution.rtsp, None);
    warmer.set(streams(["cam1", "site/cam2", "cam1"]));
    wait_for("both streams warm", async || {
        open("cam1").await && open("site/cam2").await
    })
    .await;
    wait_for("data to be received", async || sent(&api).await > 20_000).await;

    let sample = api.sample(&clock).await.unwrap();
    let readers: Vec<_> = sample
        .sessions
        .iter()
        .filter(|s| s.state == SessionState::Read)
        .collect();
    assert_eq!(readers.len(), 2);
    assert!(
        readers
            .iter()
            .all(|s| s.query == "warm=d2" && s.discarded_packets == 0),
        "{readers:?}"
    );

    let before = readers
        .iter()
        .find(|s| s.path == "cam1")
        .unwrap()
        .id
        .clone();

    // Dropping one stream must not disturb the other.
    warmer.set(streams(["cam1"]));
    wait_for("the dropped path to close", async || {
        api.sample(&clock)
            .await
            .unwrap()
            .paths
            .iter()
            .all(|p| p.name != "site/cam2" || !p.available)
    })
    .await;

    let sample = api.sample(&clock).await.unwrap();
    assert!(sample.sessions.iter().any(|s| s.id == before));
    assert_eq!(
        sample
            .sessions
            .iter()
            .filter(|s| s.state == SessionState::Read)
            .count(),
        1
    );

    drop(warmer);
    wait_for("all paths to close", async || {
        api.sample(&clock)
            .await
            .unwrap()
            .paths
            .iter()
            .all(|p| !p.available)
    })
    .await;
}

#[tokio::test]
async fn stream_is_kept_warm_on_a_tls_only_server() {
    let what = "warming on a MediaMTX that speaks TLS only";
    let Some(ingestion) = RealServer::start(what, "paths:\n  all_others:\n").await else {
        return;
    };
    let (Some(distribution), Some(_)) = (
        RealServer::with_tls_only(what, &pulling_from(&ingestion)).await,
        find("ffmpeg", what),
    ) else {
        return;
    };

    let _camera = ingestion.publish("cam1");
    let api = MediaMtx::new(settings(distribution.api)).unwrap();
    let clock = Clock::start();
    let (plain, tries) = mock_rtsp_server(b"RTSP/1.0 400 Bad Request\r\n\r\n").await;
    let mut warmer = Warmer::new(WarmerSettings {
        tls_only_at: Arc::clone(&api.tls_only_at),
        ..warmer_settings(plain, None)
    });

    // As just after an agent starts, no sample has revealed yet that the server requires TLS.
    warmer.set(streams(["cam1"]));
    wait_for("a failed attempt", async || {
        tries.load(Ordering::Relaxed) > 0
    })
    .await;
    api.sample(&clock).await.unwrap();
    wait_for("a warm stream", async || sent(&api).await > 20_000).await;

    let sample = api.sample(&clock).await.unwrap();
    assert!(
        sample
            .paths
            .iter()
            .any(|path| path.name == "cam1" && path.available),
        "{:?}",
        sample.paths
    );
}

#[tokio::test]
async fn broken_warm_stream_is_reopened() {
    let Some((ingestion, distribution)) = pair("warming again on the real MediaMTX").await else {
        return;
    };
    let api = MediaMtx::new(settings(distribution.api)).unwrap();
    let clock = Clock::start();
    let _camera = ingestion.publish("cam1");
    let mut warmer = warmer(distribution.rtsp, None);
    warmer.set(streams(["cam1"]));

    let reader = async || {
        let sample = api.sample(&clock).await.unwrap();
        sample
            .sessions
            .into_iter()
            .find(|s| s.state == SessionState::Read && s.outbound_bytes > 0)
            .map(|s| s.id)
    };
    wait_for("a warm stream", async || reader().await.is_some()).await;

    let first = reader().await.unwrap();
    api.disconnect(Protocol::Rtsp, &first).await.unwrap();
    wait_for("a new reader", async || {
        reader().await.is_some_and(|id| id != first)
    })
    .await;
}

#[tokio::test]
async fn fleet_credentials_open_a_protected_stream() {
    let what = "warming with credentials on the real MediaMTX";
    let users = "authInternalUsers:\n- user: any\n  permissions: [{action: publish}, {action: api}]\n\
                 - user: fleet\n  pass: secret\n  permissions: [{action: read}]\npaths:\n  all_others:\n";
    let (Some(server), Some(_)) = (RealServer::start(what, users).await, find("ffmpeg", what))
    else {
        return;
    };

    let _camera = server.publish("cam1");
    let mut with = warmer(server.rtsp, Some(credentials()));
    with.set(streams(["cam1"]));
    let api = MediaMtx::new(settings(server.api)).unwrap();
    wait_for("a warm stream", async || sent(&api).await > 0).await;

    let refused = refusal(server.rtsp).await;
    assert!(
        refused.contains("401 Unauthorized: set the fleet's credentials"),
        "{refused}"
    );
}

#[tokio::test]
async fn warm_streams_are_limited() {
    let mut warmer = warmer(free_address(), None);
    warmer.set(streams(["a", "b", "c", "d", "e"]));
    assert_eq!(warmer.kept.len(), 3);
    warmer.set(vec![]);
    assert_eq!(warmer.kept.len(), 0);
}

/// Starts a server that sends `answer` to each connection's first request, and counts its
/// connections.
async fn mock_rtsp_server(answer: &'static [u8]) -> (SocketAddr, Arc<AtomicUsize>) {
    let tries = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&tries);
    // Use the same host address as the real test servers.
    let listener = TcpListener::bind(free_address()).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            counted.fetch_add(1, Ordering::Relaxed);
            let mut request = [0; 4096];
            let _ = tokio::io::AsyncReadExt::read(&mut stream, &mut request).await;
            let _ = stream.write_all(answer).await;
        }
    });

    (address, tries)
}

#[tokio::test]
async fn invalid_response_fails_and_is_retried() {
    for answer in [
        &b"HTTP/1.1 400 Bad Request\r\n\r\n"[..],
        b"RTSP/1.0 404 Not Found\r\nCSeq: 1\r\n\r\n",
        b"RTSP/1.0 200 OK\r\nCSeq: 1\r\nContent-Length: 0\r\n\r\n",
        b"RTSP/1.0 200 OK\r\nContent-Base: rtsp://h/ x\r\nContent-Length: 4\r\n\r\nm=a\n",
        b"$\0\0\x01a",
        b"",
    ] {
        let (server, tries) = mock_rtsp_server(answer).await;
        let mut warmer = warmer(server, None);
        warmer.set(streams(["cam1"]));
        wait_for("a second try", async || tries.load(Ordering::Relaxed) >= 2).await;
        refusal(server).await;
    }
}

/// The number of streams that [`stream_forever`] is playing. `SENT` counts their bytes.
static PLAYING: AtomicUsize = AtomicUsize::new(0);
static SENT: AtomicUsize = AtomicUsize::new(0);

/// Answers DESCRIBE, SETUP and PLAY, then sends 4 Mbit/s in bursts of one frame at 25 frames a
/// second.
async fn stream_forever(stream: tokio::net::TcpStream) {
    let (read, mut write) = stream.into_split();
    let mut lines = BufReader::new(read).lines();
    let mut requests = 0;
    while requests < 3 {
        match lines.next_line().await {
            Ok(Some(line)) if line.is_empty() => {
                requests += 1;
                let sdp = if requests == 1 {
                    "m=video 0 RTP/AVP 96\r\na=control:trackID=0\r\n"
                } else {
                    ""
                };
                let answer = format!(
                    "RTSP/1.0 200 OK\r\nSession: 1\r\nContent-Length: {}\r\n\r\n{sdp}",
                    sdp.len()
                );
                if write.write_all(answer.as_bytes()).await.is_err() {
                    return;
                }
            }
            Ok(Some(_)) => {}
            _ => return,
        }
    }

    PLAYING.fetch_add(1, Ordering::Relaxed);
    let mut frame = tokio::time::interval(Duration::from_millis(40));
    loop {
        frame.tick().await;
        if write.write_all(&[0; 20_000]).await.is_err() {
            return;
        }
        SENT.fetch_add(20_000, Ordering::Relaxed);
    }
}

#[tokio::test]
#[ignore = "a measurement: cargo test --release -p mtxfleet-mediamtx --lib cost_of_warming -- \
     --ignored --nocapture"]
async fn cost_of_warming() {
    let (sender, address) = std::sync::mpsc::channel();
    // The server runs in its own thread, so that this thread's CPU time is only the agent's.
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            sender.send(listener.local_addr().unwrap()).unwrap();
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(stream_forever(stream));
            }
        });
    });

    let count = 50;
    let node = NodeId::new("d2").unwrap();
    let rtsp = address.recv().unwrap().to_string();
    let mut warmer = Warmer::new(WarmerSettings {
        rtsp,
        tls_only_at: Arc::default(),
        credentials: None,
        node,
        max: count,
    });
    warmer.set(
        (0..count)
            .map(|n| StreamName::new(format!("cam{n}")).unwrap())
            .collect(),
    );
    wait_for("all open", async || {
        PLAYING.load(Ordering::Relaxed) == count
    })
    .await;

    let cpu = super::real_mediamtx::thread_cpu();
    let bytes = SENT.load(Ordering::Relaxed);
    let span = Duration::from_secs(5);
    tokio::time::sleep(span).await;

    let cpu = super::real_mediamtx::thread_cpu() - cpu;
    let rate =
        mtxfleet_wire::Bitrate::from_bytes((SENT.load(Ordering::Relaxed) - bytes) as u64, span);
    println!(
        "{count} warm streams, {rate} in all: {:.2} % of a core",
        cpu.as_secs_f64() / span.as_secs_f64() * 100.0
    );
}
