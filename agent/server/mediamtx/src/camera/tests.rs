//! Tests of the camera probe against scripted cameras, and against MediaMTX acting as a camera.

use mtxfleet_config_reader::ClusterKey;
use mtxfleet_node::inventory::Inventory;
use mtxfleet_test_support::real_server::{RealServer, wait_for};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

const SDP: &str = "v=0\r\ns=Hof \u{fffd}st\r\nm=audio 0 RTP/AVP 0\r\na=control:t0\r\nm=video 0 RTP/AVP 96\r\n\
     a=control:t1\r\n";

fn camera(url: &str, more: &str) -> std::sync::Arc<Camera> {
    let text = format!("[[camera]]\nname = \"gate\"\nurl = \"{url}\"\n{more}\n");
    let inventory =
        Inventory::parse(&text, "cameras.toml", &ClusterKey::new([7; 32])).expect("valid");
    assert!(
        inventory.problems.is_empty(),
        "{}",
        inventory.problems.first()
    );
    inventory.cameras.values().next().expect("one").clone()
}

async fn probe(camera: &Camera) -> Result<(), CameraFault> {
    super::probe(camera, Version::parse("v1.20.1")).await
}

const CREDENTIALS: &str = "user = \"viewer\"\npassword = \"p@ss:w%41rd\"";

/// Starts a camera that sends the given responses in order. Its task returns the requests that it
/// received.
async fn mock_camera(answers: Vec<String>) -> (String, tokio::task::JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let url = format!("rtsp://{}/live?x=1", listener.local_addr().expect("bound"));
    let task = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.expect("a connection");
        let mut requests = Vec::new();
        for answer in answers {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                if stream.read_buf(&mut request).await.expect("read") == 0 {
                    return requests;
                }
            }
            requests.push(String::from_utf8(request).expect("text"));
            stream.write_all(answer.as_bytes()).await.expect("written");
        }

        requests
    });

    (url, task)
}

fn described() -> String {
    format!(
        "RTSP/1.0 200 OK\r\ncontent-length: {}\r\nContent-Base: rtsp://cam/live/\r\n\r\n{SDP}",
        SDP.len()
    )
}

fn status(status: &str) -> String {
    format!("RTSP/1.0 {status}\r\nCSeq: 1\r\n\r\n")
}

#[tokio::test]
async fn each_response_maps_to_a_fault() {
    let cases = [
        (
            vec![status("404 Not Found")],
            Err(CameraFault::NoSuchStream),
        ),
        (vec![status("401 Unauthorized")], Err(CameraFault::Password)),
        (vec![status("403 Forbidden")], Err(CameraFault::Forbidden)),
        (
            vec![status("453 Not Enough Bandwidth")],
            Err(CameraFault::Busy),
        ),
        (
            vec![status("500 Internal Server Error")],
            Err(CameraFault::Other),
        ),
        (
            vec!["HTTP/1.1 400 Bad Request\r\n\r\n".to_owned()],
            Err(CameraFault::NotRtsp),
        ),
        (vec![String::new()], Err(CameraFault::NoAnswer)),
        (
            vec![described(), status("461 Unsupported Transport")],
            Err(CameraFault::NoTcp),
        ),
        (
            vec![
                described(),
                status("200 OK\r\nTransport: RTP/AVP;unicast;server_port=9-10"),
            ],
            Err(CameraFault::NoTcp),
        ),
        (vec![described(), status("200 OK")], Ok(())),
        (vec![status("302 Found")], Ok(())),
        (vec![status("404")], Err(CameraFault::NoSuchStream)),
        (
            vec![status("404 Not Found\r\nno colon")],
            Err(CameraFault::NoSuchStream),
        ),
    ];

    for (answers, expected) in cases {
        let (url, task) = mock_camera(answers.clone()).await;
        assert_eq!(probe(&camera(&url, "")).await, expected, "{answers:?}");
        task.await.expect("no panic");
    }

    let (url, _task) = mock_camera(vec![described(), status("461 Unsupported Transport")]).await;
    assert_eq!(
        probe(&camera(&url, "transport = \"udp\"")).await,
        Err(CameraFault::NoUdp)
    );
}

#[tokio::test]
async fn camera_with_tls_may_refuse_udp_without_srtp() {
    mtxfleet_sys::tls::install_crypto();
    let identity = mtxfleet_tls::Identity::from_seed(&[1; 32]);
    let (plain, _task) = mock_camera(vec![described(), status("461 Unsupported Transport")]).await;
    let plain = url::Url::parse(&plain).expect("valid");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let url = format!("rtsps://{}/live", listener.local_addr().expect("bound"));
    let acceptor = tokio_rustls::TlsAcceptor::from(identity.server());
    tokio::spawn(async move {
        let (client, _) = listener.accept().await?;
        let mut client = acceptor.accept(client).await?;
        let mut camera = tokio::net::TcpStream::connect(plain.authority()).await?;
        tokio::io::copy_bidirectional(&mut client, &mut camera).await
    });

    let keys = format!(
        "transport = \"udp\"\nfingerprint = \"{}\"",
        identity.fingerprint()
    );
    assert_eq!(probe(&camera(&url, &keys)).await, Ok(()));
}

#[tokio::test]
async fn credentials_are_tried_once_with_the_requested_scheme() {
    let challenge = "RTSP/1.0 401 Unauthorized\r\nWWW-Authenticate: Basic realm=\"x\"\r\n\
                     WWW-Authenticate: Digest realm=\"x\", nonce=\"1\"\r\n\r\n";
    let (url, task) = mock_camera(vec![
        challenge.to_owned(),
        challenge.to_owned(),
        status("200 OK"),
    ])
    .await;
    assert_eq!(
        probe(&camera(&url, CREDENTIALS)).await,
        Err(CameraFault::Password)
    );

    let requests = task.await.expect("no panic");
    let logins: Vec<bool> = requests
        .iter()
        .map(|request| request.contains("Authorization: Digest "))
        .collect();
    assert_eq!(logins, [false, true], "{requests:?}");

    let (url, task) = mock_camera(vec![challenge.to_owned(), described(), status("200 OK")]).await;
    assert_eq!(probe(&camera(&url, CREDENTIALS)).await, Ok(()));
    let requests = task.await.expect("no panic");
    assert!(
        requests[2].starts_with("SETUP rtsp://cam/live/t1 RTSP/1.0\r\n"),
        "the video track should be set up: {requests:?}"
    );
}

#[tokio::test]
async fn user_name_is_unescaped_and_invalid_challenge_gets_no_credentials() {
    let asks = |scheme: &str| {
        let challenge = format!("{scheme} realm=\"x\", nonce=\"1\"");
        status(&format!(
            "401 Unauthorized\r\nWWW-Authenticate: {challenge}"
        ))
    };
    let login = "user = \"Büro\"\npassword = \"x\"";
    let (url, task) = mock_camera(vec![asks("Digest"), described(), status("200 OK")]).await;
    let (odd, odd_task) = mock_camera(vec![asks("Negotiate"), described()]).await;
    let (camera, odd) = (camera(&url, login), camera(&odd, login));
    assert_eq!(
        tokio::join!(probe(&camera), probe(&odd)),
        (Ok(()), Err(CameraFault::Other))
    );

    let requests = task.await.expect("no panic");
    assert!(
        requests[1].contains("Authorization: Digest username=\"Büro\", realm=\"x\", "),
        "{requests:?}"
    );
    assert_eq!(odd_task.await.expect("no panic").len(), 1);
}

#[tokio::test]
async fn qop_is_sent_only_if_the_version_of_mediamtx_sends_it() {
    let challenge = status(
        "401 Unauthorized\r\nWWW-Authenticate: Digest realm=\"x\", nonce=\"1\", qop=\"auth\"",
    );
    for (version, is_sent) in [("v1.20.1", false), ("v1.21.0", true)] {
        let (url, task) =
            mock_camera(vec![challenge.clone(), described(), challenge.clone()]).await;
        let result = super::probe(&camera(&url, CREDENTIALS), Version::parse(version)).await;
        assert_eq!(
            result,
            Err(CameraFault::Password),
            "MediaMTX answers no second challenge"
        );
        let requests = task.await.expect("no panic");
        assert_eq!(
            requests[2].contains("qop=auth, nc=00000002"),
            is_sent,
            "{requests:?}"
        );
    }
}

#[tokio::test]
async fn closed_port_is_reported_as_refused() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let url = format!("rtsp://{}/live", listener.local_addr().expect("bound"));
    drop(listener);
    assert_eq!(probe(&camera(&url, "")).await, Err(CameraFault::Refused));
}

#[tokio::test]
async fn probe_diagnoses_mediamtx_acting_as_a_camera() {
    let users = "authInternalUsers:\n- user: any\n  permissions: [{action: publish}, {action: api}]\n\
                 - user: viewer\n  pass: 'p@ss.word'\n  permissions: [{action: read}]\npaths:\n  all_others:\n";
    let Some(server) = RealServer::start("camera diagnosis on the real MediaMTX", users).await
    else {
        return;
    };

    let login = "user = \"viewer\"\npassword = \"p@ss.word\"";
    let _publisher = server.publish("live");
    let url = |path: &str| format!("rtsp://{}/{path}", server.rtsp);
    wait_for("the stream", async || {
        probe(&camera(&url("live"), login)).await == Ok(())
    })
    .await;

    let wrong = "user = \"viewer\"\npassword = \"other\"";
    assert_eq!(
        probe(&camera(&url("live"), wrong)).await,
        Err(CameraFault::Password)
    );
    assert_eq!(
        probe(&camera(&url("live"), "")).await,
        Err(CameraFault::Password)
    );
    assert_eq!(
        probe(&camera(&url("nothing"), login)).await,
        Err(CameraFault::NoSuchStream)
    );
}
