//! Tests authentication of cameras and viewers, including through drains, a crash and a restart of
//! the agents.

mod cleartext;
mod cluster_key;
mod protocols;
mod table;

use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mtxfleet_ai_client::{Credentials, StreamConfig};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::agent::client;
use mtxfleet_tests::cluster::camera::{Camera, CameraKind};
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::process::ProcessSpec;
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::relay::Relay;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::web_viewer::HlsViewer;
use mtxfleet_tests::cluster::worker::Worker;
use mtxfleet_tests::cluster::{self, TestCluster, drain, programs};
use mtxfleet_tests::notes;
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_wire::{DrainOutcome, NodeId, Role};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio::net::TcpSocket;

pub use cleartext::nothing_secret_is_sent_in_cleartext;
use table::Credential;
pub use table::check_access_table;

const CAMERA: (&str, &str) = ("gate", "the-cameras-s3cret");
const VIEWER: (&str, &str) = ("anna", "the-viewers-s3cret");

const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Frames that a worker must receive before and after each disruption.
const SETTLE_FRAMES: usize = 50;

/// Returns the real MediaMTX, or reports a skip if it is unavailable.
pub async fn real() -> Option<ServerBinary> {
    let found = tokio::task::spawn_blocking(server_binary::find_real)
        .await
        .expect("no panic");
    let absent = |reasons: Vec<String>| {
        notes::skipped(
            "authentication",
            &format!("needs MediaMTX itself: {}", reasons.join("; ")),
        )
    };
    found
        .expect("MEDIAMTX_BIN works, when it is set")
        .map_err(absent)
        .ok()
}

/// Hashes a password with `mtxfleet hash-password`.
fn hashed(password: &str) -> Result<String> {
    let mut run = Command::new(programs::of_workspace("mtxfleet")?);
    let mut run = run
        .arg("hash-password")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    run.stdin
        .take()
        .context("piped")?
        .write_all(format!("{password}\n").as_bytes())?;

    let output = run.wait_with_output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Returns an `[access]` table with these extra lines and the camera and viewer users.
fn access(lines: &str) -> Result<String> {
    let camera = hashed(CAMERA.1)?;
    let viewer = hashed(VIEWER.1)?;
    Ok(format!(
        "[access]\n{lines}\n[[access.user]]\nname = \"{}\"\npassword = \"{camera}\"\npublish = [\"cam*\", \"by-*\"]\n\
         [[access.user]]\nname = \"{}\"\npassword = \"{viewer}\"\nwatch = [\"cam*\"]\nrecordings = [\"cam*\"]\n",
        CAMERA.0, VIEWER.0
    ))
}

fn with_credentials(address: impl std::fmt::Display, (user, password): (&str, &str)) -> String {
    format!("{user}:{password}@{address}")
}

/// Starts one ingestion node and two distribution nodes, with `cam1` published by the camera user.
async fn fleet(
    server: ServerBinary,
    lines: &str,
    relaying: &[&'static str],
) -> Result<TestCluster> {
    let settings = Settings {
        more: access(lines)?,
        relaying: relaying.to_vec(),
        ..Settings::demo()
    };
    let mut cluster = TestCluster::builder()
        .distribution(2)
        .settings(settings)
        .server(server)
        .web()
        .start()
        .await?;

    let to = with_credentials(cluster.balancer.ingest, CAMERA);
    cluster.cameras.push(Camera::start(
        "cam1",
        CameraKind::H264,
        &to,
        &cluster.logs(),
    )?);
    cluster.wait_cameras_flow().await?;
    Ok(cluster)
}

fn watch(cluster: &TestCluster, user: (&str, &str)) -> ReconnectingReader {
    ReconnectingReader::start(&format!(
        "rtsp://{}/cam1",
        with_credentials(cluster.balancer.live, user)
    ))
}

async fn receives(reader: &ReconnectingReader) -> Result<()> {
    wait_for("a viewer's frames", TIMEOUT, async || {
        if reader.receives() {
            Ok(())
        } else {
            Err("none")
        }
    })
    .await
}

async fn worker(cluster: &TestCluster) -> Result<Worker> {
    let credentials = Credentials {
        user: VIEWER.0.to_owned(),
        password: VIEWER.1.to_owned(),
    };
    let config = cluster.worker_config("worker-1", "cam1");
    Worker::open(StreamConfig {
        credentials: Some(credentials),
        ..config
    })
    .await
}

async fn more_frames(worker: &Worker) -> Result<()> {
    let wanted = worker.frames() + SETTLE_FRAMES;
    wait_for("the worker's frames", TIMEOUT, async || {
        let have = worker.frames();
        ensure!(have >= wanted, "{have} of {wanted}");
        Ok(())
    })
    .await
}

/// An SDP offer like the one a WebRTC page sends. There is no real peer behind it.
const OFFER: &str = "v=0\r\no=- 1 1 IN IP4 127.0.0.1\r\ns=-\r\nt=0 0\r\na=group:BUNDLE 0\r\n\
                     m=video 9 UDP/TLS/RTP/SAVPF 96\r\nc=IN IP4 0.0.0.0\r\na=mid:0\r\na=recvonly\r\na=rtcp-mux\r\n\
                     a=setup:actpass\r\na=ice-ufrag:abcdefgh\r\na=ice-pwd:abcdefghabcdefghabcdefgh\r\n\
                     a=fingerprint:sha-256 00:00:00:00:00:00:00:00:00:00:00:00:00:00:00:00:00:00:00:00:00:00:00:00:00:00:\
                     00:00:00:00:00:00\r\na=rtpmap:96 H264/90000\r\n\
                     a=fmtp:96 level-asymmetry-allowed=1;packetization-mode=1;profile-level-id=42e01f\r\n";

/// Returns whether a new player with these credentials can play HLS, and whether its WebRTC offer
/// is accepted.
async fn players_are_admitted(cluster: &TestCluster, user: (&str, &str)) -> Result<[bool; 2]> {
    let web = cluster
        .balancer
        .web
        .as_ref()
        .context("the web ports are not enabled")?;
    let hls = format!(
        "http://{}/cam1/index.m3u8",
        with_credentials(web.hls.bind, user)
    );
    let hls = HlsViewer::at(hls, client().clone()).first().await;
    let whep = client()
        .post(format!("http://{}/cam1/whep", web.whep.bind))
        .basic_auth(user.0, Some(user.1));
    let whep = whep
        .header("content-type", "application/sdp")
        .body(OFFER)
        .timeout(TIMEOUT)
        .send()
        .await?;

    Ok([hls.is_ok(), whep.status() == StatusCode::CREATED])
}

/// Drains a distribution node and returns it to service.
async fn drained(cluster: &TestCluster, node: &NodeId) -> Result<()> {
    let agent = &cluster.node(node)?.agent;
    // Force the drain, because the minimum is two nodes and there are only two.
    let order = mtxfleet_wire::DrainCommand {
        force: true,
        ..Default::default()
    };
    let began = agent
        .drain(&order)
        .await?
        .map_err(|refusal| anyhow::anyhow!("{refusal}"))?;
    let record = drain::follow(agent, &began.drain, DRAIN_TIMEOUT, |_| {}).await?;
    ensure!(record.outcome == DrainOutcome::Completed, "{record:?}");

    agent
        .undrain()
        .await?
        .map_err(|refusal| anyhow::anyhow!("{refusal}"))?;
    cluster.wait_in_service(node, TIMEOUT).await
}

/// Checks that every kind of authenticated reader keeps working through a drain and then a crash of
/// the busiest node. The worker must lose no frames, and a wrong password must stay rejected.
async fn check_credentials_survive_failover(cluster: &mut TestCluster) -> Result<()> {
    let viewer = watch(cluster, VIEWER);
    let worker = worker(cluster).await?;
    let unauthenticated = watch(cluster, (VIEWER.0, "guessed"));
    let relay = Relay::reading(
        cluster,
        "relay",
        &format!("rtsp://{}", with_credentials(cluster.balancer.live, VIEWER)),
    )
    .await?;
    let relayed = ReconnectingReader::start(&relay.url("cam1"));
    let all_receive = async |cluster: &TestCluster| -> Result<()> {
        more_frames(&worker).await?;
        receives(&viewer).await?;
        receives(&relayed).await?;
        wait_for(
            "authenticated players to be admitted",
            TIMEOUT,
            async || {
                let opened = players_are_admitted(cluster, VIEWER).await?;
                ensure!(opened == [true; 2], "HLS and WebRTC: {opened:?}");
                Ok(())
            },
        )
        .await
    };

    all_receive(cluster).await?;
    let busiest = cluster.legs().await?.swap_remove(0).0;
    drained(cluster, &busiest).await?;
    all_receive(cluster).await?;
    ensure!(relayed.disconnects() == 0, "the relay has ended its stream");

    let busiest = cluster.legs().await?.swap_remove(0).0;
    cluster.node_mut(&busiest)?.server.process.kill();
    all_receive(cluster).await?;
    let guessed = players_are_admitted(cluster, (VIEWER.0, "guessed")).await?;
    ensure!(
        guessed == [false; 2],
        "players with a wrong password were admitted: {guessed:?}"
    );

    let seen = worker.stop().await;
    let nothing = unauthenticated.stop().await;
    ensure!(
        seen.failed.is_none() && seen.discontinuities.is_empty(),
        "{:?} {:?}",
        seen.failed,
        seen.discontinuities
    );
    ensure!(
        nothing.arrivals.is_empty(),
        "a viewer with a wrong password was admitted"
    );

    Ok(())
}

/// Serves a JWKS, and returns its URL and a JWT signed with its key that allows reading `cam1`.
async fn signed_token() -> Result<(String, String)> {
    let pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32])
        .map_err(|error| anyhow::anyhow!("{error}"))?;
    let encoded = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let key = json!({ "kty": "OKP", "crv": "Ed25519", "kid": "a", "x": encoded(pair.public_key().as_ref()) });
    let set = json!({ "keys": [key] });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let jwks = format!("http://{}/", listener.local_addr()?);
    let router = Router::new().fallback(get(move || std::future::ready(Json(set.clone()))));
    tokio::spawn(async move { axum::serve(listener, router).await });

    let claims = json!({ "mediamtx_permissions": [{ "action": "read", "path": "cam1" }] });
    let parts = [json!({ "alg": "EdDSA", "kid": "a" }), claims]
        .map(|part| encoded(part.to_string().as_bytes()));
    let signed = parts.join(".");
    let signature = encoded(pair.sign(signed.as_bytes()).as_ref());
    Ok((jwks, format!("{signed}.{signature}")))
}

/// A password for which the authentication server returns an error instead of a decision.
const UNDECIDED: &str = "unheard";

/// Starts an authentication server that accepts the password `theirs`.
async fn auth_server() -> Result<String> {
    let answer = async |Json(question): Json<Value>| match question["password"].as_str() {
        Some("theirs") => StatusCode::OK,
        // Respond like a proxy that cannot reach the authentication server.
        Some(UNDECIDED) => StatusCode::BAD_GATEWAY,
        _ => StatusCode::UNAUTHORIZED,
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/", listener.local_addr()?);
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(post(answer))).await });
    Ok(url)
}

/// Returns whether RTSP, HLS and WebRTC each admit a client from this address that sends no
/// credentials.
async fn admitted(
    from: Ipv4Addr,
    [by_rtsp, by_hls, by_whep]: [SocketAddr; 3],
) -> Result<[bool; 3]> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((from, 0).into())?;
    let http = reqwest::Client::builder()
        .local_address(IpAddr::from(from))
        .build()?;
    let offer = http
        .post(format!("http://{by_whep}/cam1/whep"))
        .header("content-type", "application/sdp")
        .body(OFFER);
    Ok([
        table::rtsp(
            socket.connect(by_rtsp).await?,
            "DESCRIBE",
            "cam1",
            &Credential::default(),
        )
        .await?,
        table::status(http.get(format!("http://{by_hls}/cam1/index.m3u8"))).await?,
        table::status(offer).await?,
    ])
}

mod soak {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn viewer_credentials_work_through_a_drain_and_a_crash_on_mediamtx() {
        let Some(server) = real().await else { return };
        let _turn = cluster::turn_alone().await;
        let mut cluster = fleet(server, "", &[]).await.expect("the fleet starts");
        check_credentials_survive_failover(&mut cluster)
            .await
            .expect("the step completes");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn viewer_credentials_work_with_relaying_nodes_on_mediamtx() {
        let Some(server) = real().await else { return };
        let _turn = cluster::turn_alone().await;
        let mut cluster = fleet(server, "", &["dist-1", "dist-2"])
            .await
            .expect("the fleet starts");
        check_credentials_survive_failover(&mut cluster)
            .await
            .expect("the step completes");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn direct_camera_with_a_wrong_password_is_reported_on_mediamtx() {
        let Some(server) = real().await else { return };
        let _turn = cluster::turn().await;
        let mut cluster = fleet(server, "", &[]).await.expect("the fleet starts");
        cluster.cameras[0].process.kill();

        let to = with_credentials(cluster.nodes[0].server.at.rtsp, (CAMERA.0, "the-old-one"));
        let mut camera =
            Camera::start("cam1", CameraKind::H264, &to, &cluster.logs()).expect("it starts");
        let named = wait_for(
            "the health summary to report the camera",
            2 * TIMEOUT,
            async || {
                if camera.process.check_alive().is_err() {
                    camera.process.restart()?;
                }
                let summary = serde_json::to_string(&cluster.nodes[1].agent.health().await?)?;
                ensure!(
                    summary.contains("login_refused")
                        && summary.contains("is trying to connect to ingest-1"),
                    "{summary}"
                );
                Ok(summary)
            },
        );

        assert!(
            named
                .await
                .expect("the problem is reported")
                .contains("cam1")
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn jwt_works_through_drains_on_mediamtx() {
        let Some(server) = real().await else { return };
        let _turn = cluster::turn_alone().await;
        let (jwks, token) = signed_token().await.expect("signed");
        let fallback = Loopback::next().port().expect("a port");
        let lines = format!("jwks = \"{jwks}\"\ndoorman = \"{fallback}\"");
        let cluster = fleet(server, &lines, &[]).await.expect("the fleet starts");
        let by = |token: &str| {
            ReconnectingReader::start(&format!(
                "rtsp://{}/cam1?token={token}",
                cluster.balancer.live
            ))
        };

        // The second token has altered claims, so its signature is invalid.
        let viewer = by(&token);
        let unauthenticated = by(&token.replacen('.', ".e30", 1));
        receives(&viewer).await.expect("let in");

        for node in cluster.of_role(Role::Distribution) {
            drained(&cluster, &node.id)
                .await
                .expect("the node returns to service");
            receives(&viewer).await.expect("let in again");
        }

        assert!(
            unauthenticated.stop().await.arrivals.is_empty(),
            "a viewer with an invalid signature was admitted"
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn external_authentication_keeps_working_while_agents_are_down_on_mediamtx() {
        let Some(server) = real().await else { return };
        let _turn = cluster::turn_alone().await;
        let fallback = Loopback::next().port().expect("a port");
        let lines = format!(
            "http = \"{}\"\ndoorman = \"{fallback}\"",
            auth_server().await.expect("it listens")
        );
        let mut cluster = fleet(server, &lines, &[]).await.expect("the fleet starts");
        check_credentials_survive_failover(&mut cluster)
            .await
            .expect("configured users and fleet members are still accepted");

        let config = cluster
            .directory()
            .join("ingest-1/mtxfleet.toml")
            .display()
            .to_string();
        let spec = ProcessSpec::new(
            "doorman",
            programs::of_workspace("mtxfleet").expect("built"),
        );
        let mut second = spec
            .args(["doorman", "--config", &config])
            .start(&cluster.logs())
            .expect("it starts");

        wait_for(
            "the authentication fallback to start",
            TIMEOUT,
            async || {
                second.check_alive()?;
                ensure!(
                    second
                        .log_tail()
                        .contains("authentication fallback started"),
                    "not yet"
                );
                Ok(())
            },
        )
        .await
        .expect("it answers");

        for node in &mut cluster.nodes {
            node.agent.process.kill();
        }
        let known = watch(&cluster, ("somebody", "theirs"));
        receives(&known)
            .await
            .expect("a viewer is admitted while no agent is running");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn endpoints_match_the_documented_access_with_agent_authentication_on_mediamtx() {
        let Some(server) = real().await else { return };
        let fallback = Loopback::next().port().expect("a port");
        let lines = format!(
            "http = \"{}\"\ndoorman = \"{fallback}\"",
            auth_server().await.expect("it listens")
        );
        check_access_table(server, &lines, Some(fallback)).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn address_rule_does_not_apply_behind_a_balancer_that_hides_the_address_on_mediamtx() {
        let Some(server) = real().await else { return };
        let _turn = cluster::turn().await;
        // HAProxy connects from 127.0.0.1.
        let lines =
            "balancers = []\n[[access.user]]\nnetworks = [\"127.0.0.2\"]\nwatch = [\"cam1\"]\n";
        let cluster = fleet(server, lines, &[]).await.expect("the fleet starts");
        let at = cluster
            .of_role(Role::Distribution)
            .next()
            .expect("it exists")
            .server
            .at;
        let own = at.web.expect("it serves browsers");
        let balanced = cluster.balancer.web.as_ref().expect("it serves browsers");
        let [known, other] = [Ipv4Addr::new(127, 0, 0, 2), Ipv4Addr::new(127, 0, 0, 3)];
        let straight = [at.rtsp, own.hls, own.whep];
        let through_haproxy = [cluster.balancer.live, balanced.hls.bind, balanced.whep.bind];

        for (from, to, expected) in [
            (known, straight, true),
            (other, straight, false),
            (known, through_haproxy, false),
        ] {
            assert_eq!(
                admitted(from, to).await.expect("the request succeeds"),
                [expected; 3],
                "from {from} to {to:?}"
            );
        }
    }

    #[test]
    fn configuration_without_access_warns_that_anyone_may_publish() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let file = directory.path().join("agent.toml");
        let text = format!(
            "[node]\nid = \"a\"\nrole = \"{}\"\nadvertise = \"10.0.0.7\"\n[cluster]\nname = \"a\"\n\
         key = \"{}\"\n",
            Role::Ingestion,
            "0f".repeat(32)
        );
        std::fs::write(&file, text).expect("written");

        let run = |args: &[&str]| {
            let program = programs::of_workspace("mtxfleet").expect("built");
            let output = Command::new(program)
                .args(args)
                .arg(&file)
                .output()
                .expect("it runs");
            assert!(output.status.success(), "{output:?}");
            String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
        };
        for args in [&["check-config"][..], &["render", "mediamtx", "--config"]] {
            assert!(run(args).contains("can watch, publish"), "{args:?}");
        }
    }
}
