//! Tests authentication of cameras and viewers, including through drains, a crash and a restart of the agents.

mod cluster_key;
mod in_clear;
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
use mtxfleet_tests::lab::address::Loopback;
use mtxfleet_tests::lab::agent::client;
use mtxfleet_tests::lab::camera::{Camera, CameraKind};
use mtxfleet_tests::lab::node::Settings;
use mtxfleet_tests::lab::process::Recipe;
use mtxfleet_tests::lab::reader::ReconnectingReader;
use mtxfleet_tests::lab::relay::Relay;
use mtxfleet_tests::lab::wait::{PATIENCE, wait_for};
use mtxfleet_tests::lab::web_viewer::HlsViewer;
use mtxfleet_tests::lab::worker::Worker;
use mtxfleet_tests::lab::{self, Lab, drain, programs};
use mtxfleet_tests::notes;
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_wire::{DrainOutcome, NodeId, Role};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio::net::TcpSocket;

pub use in_clear::nothing_secret_is_heard;
use table::Credential;
pub use table::every_door_opens;

const CAMERA: (&str, &str) = ("gate", "the-cameras-s3cret");
const VIEWER: (&str, &str) = ("anna", "the-viewers-s3cret");

const DRAIN_WITHIN: Duration = Duration::from_secs(60);

/// Frames that a worker must receive before and after each disruption.
const AT_REST: usize = 50;

/// Returns the real MediaMTX, or reports a skip if it is unavailable.
pub async fn real() -> Option<ServerBinary> {
    let found = tokio::task::spawn_blocking(server_binary::find_real).await.expect("no panic");
    let absent =
        |reasons: Vec<String>| notes::skipped("authentication", &format!("needs MediaMTX itself: {}", reasons.join("; ")));
    found.expect("MEDIAMTX_BIN works, when it is set").map_err(absent).ok()
}

/// Hashes a password with `mtxfleet hash-password`.
fn hashed(password: &str) -> Result<String> {
    let mut run = Command::new(programs::of_workspace("mtxfleet")?);
    let mut run = run.arg("hash-password").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    run.stdin.take().context("piped")?.write_all(format!("{password}\n").as_bytes())?;
    let output = run.wait_with_output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Returns an `[access]` table with these extra lines and the camera and viewer users.
fn access(lines: &str) -> Result<String> {
    let (camera, viewer) = (hashed(CAMERA.1)?, hashed(VIEWER.1)?);
    Ok(format!(
        "[access]\n{lines}\n[[access.user]]\nname = \"{}\"\npassword = \"{camera}\"\npublish = [\"cam*\", \"by-*\"]\n\
         [[access.user]]\nname = \"{}\"\npassword = \"{viewer}\"\nwatch = [\"cam*\"]\nrecordings = [\"cam*\"]\n",
        CAMERA.0, VIEWER.0
    ))
}

fn with_login(address: impl std::fmt::Display, (user, password): (&str, &str)) -> String {
    format!("{user}:{password}@{address}")
}

/// Starts one ingestion node and two distribution nodes, with `cam1` published by the camera user.
async fn fleet(server: ServerBinary, lines: &str, relaying: &[&'static str]) -> Result<Lab> {
    let settings = Settings { more: access(lines)?, relaying: relaying.to_vec(), ..Settings::demo() };
    let mut lab = Lab::builder().distribution(2).settings(settings).server(server).web().start().await?;
    let to = with_login(lab.balancer.ingest, CAMERA);
    lab.cameras.push(Camera::start("cam1", CameraKind::H264, &to, &lab.logs())?);
    lab.wait_cameras_flow().await?;
    Ok(lab)
}

fn watch(lab: &Lab, login: (&str, &str)) -> ReconnectingReader {
    ReconnectingReader::start(&format!("rtsp://{}/cam1", with_login(lab.balancer.live, login)))
}

async fn receives(reader: &ReconnectingReader) -> Result<()> {
    wait_for("a viewer's frames", PATIENCE, async || if reader.receives() { Ok(()) } else { Err("none") }).await
}

async fn worker(lab: &Lab) -> Result<Worker> {
    let credentials = Credentials { user: VIEWER.0.to_owned(), password: VIEWER.1.to_owned() };
    let config = lab.worker_config("worker-1", "cam1");
    Worker::open(StreamConfig { credentials: Some(credentials), ..config }).await
}

async fn more_frames(worker: &Worker) -> Result<()> {
    let wanted = worker.frames() + AT_REST;
    wait_for("the worker's frames", PATIENCE, async || {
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

/// Returns whether a new player with these credentials can play HLS, and whether its WebRTC offer is accepted.
async fn players_get_in(lab: &Lab, login: (&str, &str)) -> Result<[bool; 2]> {
    let web = lab.balancer.web.as_ref().context("the web ports are not enabled")?;
    let hls = format!("http://{}/cam1/index.m3u8", with_login(web.hls.bind, login));
    let hls = HlsViewer::at(hls, client().clone()).first().await;
    let whep = client().post(format!("http://{}/cam1/whep", web.whep.bind)).basic_auth(login.0, Some(login.1));
    let whep = whep.header("content-type", "application/sdp").body(OFFER).timeout(PATIENCE).send().await?;
    Ok([hls.is_ok(), whep.status() == StatusCode::CREATED])
}

/// Drains a distribution node and returns it to service.
async fn drained(lab: &Lab, node: &NodeId) -> Result<()> {
    let agent = &lab.node(node)?.agent;
    // Force the drain, because the minimum is two nodes and there are only two.
    let order = mtxfleet_wire::DrainOrder { force: true, ..Default::default() };
    let began = agent.drain(&order).await?.map_err(|refusal| anyhow::anyhow!("{refusal}"))?;
    let record = drain::follow(agent, &began.drain, DRAIN_WITHIN, |_| {}).await?;
    ensure!(record.outcome == DrainOutcome::Completed, "{record:?}");
    agent.undrain().await?.map_err(|refusal| anyhow::anyhow!("{refusal}"))?;
    lab.wait_in_service(node, PATIENCE).await
}

/// Checks that every kind of authenticated reader keeps working through a drain and then a crash of the busiest node.
/// The worker must lose no frames, and a wrong password must stay rejected.
async fn logins_last(lab: &mut Lab) -> Result<()> {
    let (viewer, worker) = (watch(lab, VIEWER), worker(lab).await?);
    let stranger = watch(lab, (VIEWER.0, "guessed"));
    let relay = Relay::reading(lab, "relay", &format!("rtsp://{}", with_login(lab.balancer.live, VIEWER))).await?;
    let relayed = ReconnectingReader::start(&relay.url("cam1"));
    let all_go_on = async |lab: &Lab| -> Result<()> {
        more_frames(&worker).await?;
        receives(&viewer).await?;
        receives(&relayed).await?;
        wait_for("authenticated players to be admitted", PATIENCE, async || {
            let opened = players_get_in(lab, VIEWER).await?;
            ensure!(opened == [true; 2], "HLS and WebRTC: {opened:?}");
            Ok(())
        })
        .await
    };
    all_go_on(lab).await?;
    let busiest = lab.legs().await?.swap_remove(0).0;
    drained(lab, &busiest).await?;
    all_go_on(lab).await?;
    ensure!(relayed.times_cut_off() == 0, "the relay has ended its stream");

    let busiest = lab.legs().await?.swap_remove(0).0;
    lab.node_mut(&busiest)?.server.process.kill();
    all_go_on(lab).await?;
    let guessed = players_get_in(lab, (VIEWER.0, "guessed")).await?;
    ensure!(guessed == [false; 2], "players with a wrong password were admitted: {guessed:?}");
    let (seen, nothing) = (worker.stop().await, stranger.stop().await);
    ensure!(seen.failed.is_none() && seen.discontinuities.is_empty(), "{:?} {:?}", seen.failed, seen.discontinuities);
    ensure!(nothing.arrivals.is_empty(), "a viewer with a wrong password was admitted");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_viewers_login_lasts_through_a_drain_and_a_crash_on_mediamtx() {
    let Some(server) = real().await else { return };
    let _turn = lab::turn_alone().await;
    let mut lab = fleet(server, "", &[]).await.expect("the fleet starts");
    logins_last(&mut lab).await.expect("the step completes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_viewers_login_lasts_where_nodes_relay_what_they_serve_on_mediamtx() {
    let Some(server) = real().await else { return };
    let _turn = lab::turn_alone().await;
    let mut lab = fleet(server, "", &["dist-1", "dist-2"]).await.expect("the fleet starts");
    logins_last(&mut lab).await.expect("the step completes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_camera_that_comes_straight_to_a_node_with_a_wrong_password_is_named_on_mediamtx() {
    let Some(server) = real().await else { return };
    let _turn = lab::turn().await;
    let mut lab = fleet(server, "", &[]).await.expect("the fleet starts");
    lab.cameras[0].process.kill();
    let to = with_login(lab.nodes[0].server.at.rtsp, (CAMERA.0, "the-old-one"));
    let mut camera = Camera::start("cam1", CameraKind::H264, &to, &lab.logs()).expect("it starts");
    let named = wait_for("the health summary to report the camera", 2 * PATIENCE, async || {
        if camera.process.check_alive().is_err() {
            camera.process.restart()?;
        }
        let said = serde_json::to_string(&lab.nodes[1].agent.health().await?)?;
        ensure!(said.contains("login_refused") && said.contains("wants to publish at ingest-1"), "{said}");
        Ok(said)
    });
    assert!(named.await.expect("the problem is reported").contains("cam1"));
}

/// Serves a JWKS, and returns its URL and a JWT signed with its key that allows reading `cam1`.
async fn signed_token() -> Result<(String, String)> {
    let pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).map_err(|error| anyhow::anyhow!("{error}"))?;
    let encoded = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let key = json!({ "kty": "OKP", "crv": "Ed25519", "kid": "a", "x": encoded(pair.public_key().as_ref()) });
    let set = json!({ "keys": [key] });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let jwks = format!("http://{}/", listener.local_addr()?);
    let router = Router::new().fallback(get(move || std::future::ready(Json(set.clone()))));
    tokio::spawn(async move { axum::serve(listener, router).await });
    let claims = json!({ "mediamtx_permissions": [{ "action": "read", "path": "cam1" }] });
    let parts = [json!({ "alg": "EdDSA", "kid": "a" }), claims].map(|part| encoded(part.to_string().as_bytes()));
    let signed = parts.join(".");
    let signature = encoded(pair.sign(signed.as_bytes()).as_ref());
    Ok((jwks, format!("{signed}.{signature}")))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_signed_token_lasts_through_drains_on_mediamtx() {
    let Some(server) = real().await else { return };
    let _turn = lab::turn_alone().await;
    let (jwks, token) = signed_token().await.expect("signed");
    let doorman = Loopback::next().port().expect("a port");
    let lines = format!("jwks = \"{jwks}\"\ndoorman = \"{doorman}\"");
    let lab = fleet(server, &lines, &[]).await.expect("the fleet starts");
    let by = |token: &str| ReconnectingReader::start(&format!("rtsp://{}/cam1?token={token}", lab.balancer.live));
    // The second token has altered claims, so its signature is invalid.
    let (viewer, stranger) = (by(&token), by(&token.replacen('.', ".e30", 1)));
    receives(&viewer).await.expect("let in");
    for node in lab.of_role(Role::Distribution) {
        drained(&lab, &node.id).await.expect("the node returns to service");
        receives(&viewer).await.expect("let in again");
    }
    assert!(stranger.stop().await.arrivals.is_empty(), "a viewer with an invalid signature was admitted");
}

/// A password for which the authentication server returns an error instead of a decision.
const UNHEARD: &str = "unheard";

/// Starts an authentication server that accepts the password `theirs`.
async fn login_server() -> Result<String> {
    let answer = async |Json(question): Json<Value>| match question["password"].as_str() {
        Some("theirs") => StatusCode::OK,
        // Respond like a proxy that cannot reach the authentication server.
        Some(UNHEARD) => StatusCode::BAD_GATEWAY,
        _ => StatusCode::UNAUTHORIZED,
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/", listener.local_addr()?);
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(post(answer))).await });
    Ok(url)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn beside_a_login_server_the_fleet_goes_on_and_no_restart_of_an_agent_locks_anybody_out_on_mediamtx() {
    let Some(server) = real().await else { return };
    let _turn = lab::turn_alone().await;
    let doorman = Loopback::next().port().expect("a port");
    let lines = format!("http = \"{}\"\ndoorman = \"{doorman}\"", login_server().await.expect("it listens"));
    let mut lab = fleet(server, &lines, &[]).await.expect("the fleet starts");
    logins_last(&mut lab).await.expect("configured users and fleet members are still accepted");

    let config = lab.folder().join("ingest-1/mtxfleet.toml").display().to_string();
    let recipe = Recipe::new("doorman", programs::of_workspace("mtxfleet").expect("built"));
    let mut second = recipe.args(["doorman", "--config", &config]).start(&lab.logs()).expect("it starts");
    wait_for("the authentication fallback to start", PATIENCE, async || {
        second.check_alive()?;
        ensure!(second.log_tail().contains("doorman started"), "not yet");
        Ok(())
    })
    .await
    .expect("it answers");
    for node in &mut lab.nodes {
        node.agent.process.kill();
    }
    let known = watch(&lab, ("somebody", "theirs"));
    receives(&known).await.expect("a viewer is admitted while no agent is running");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_door_opens_to_whom_the_page_says_where_the_agents_are_asked_on_mediamtx() {
    let Some(server) = real().await else { return };
    let doorman = Loopback::next().port().expect("a port");
    let lines = format!("http = \"{}\"\ndoorman = \"{doorman}\"", login_server().await.expect("it listens"));
    every_door_opens(server, &lines, Some(doorman)).await;
}

/// Returns whether RTSP, HLS and WebRTC each admit a client from this address that sends no credentials.
async fn let_in(from: Ipv4Addr, [by_rtsp, by_hls, by_whep]: [SocketAddr; 3]) -> Result<[bool; 3]> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((from, 0).into())?;
    let http = reqwest::Client::builder().local_address(IpAddr::from(from)).build()?;
    let offer = http.post(format!("http://{by_whep}/cam1/whep")).header("content-type", "application/sdp").body(OFFER);
    Ok([
        table::rtsp(socket.connect(by_rtsp).await?, "DESCRIBE", "cam1", &Credential::default()).await?,
        table::status(http.get(format!("http://{by_hls}/cam1/index.m3u8"))).await?,
        table::status(offer).await?,
    ])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_may_watch_by_his_address_does_not_behind_a_balancer_that_hides_it_on_mediamtx() {
    let Some(server) = real().await else { return };
    let _turn = lab::turn().await;
    // HAProxy connects from 127.0.0.1.
    let lines = "balancers = []\n[[access.user]]\nnetworks = [\"127.0.0.2\"]\nwatch = [\"cam1\"]\n";
    let lab = fleet(server, lines, &[]).await.expect("the fleet starts");
    let at = lab.of_role(Role::Distribution).next().expect("it exists").server.at;
    let (own, balanced) = (at.web.expect("it serves browsers"), lab.balancer.web.as_ref().expect("it serves browsers"));
    let [known, other] = [Ipv4Addr::new(127, 0, 0, 2), Ipv4Addr::new(127, 0, 0, 3)];
    let straight = [at.rtsp, own.hls, own.whep];
    let through_haproxy = [lab.balancer.live, balanced.hls.bind, balanced.whep.bind];
    for (from, to, expected) in [(known, straight, true), (other, straight, false), (known, through_haproxy, false)] {
        assert_eq!(let_in(from, to).await.expect("the request succeeds"), [expected; 3], "from {from} to {to:?}");
    }
}

#[test]
fn an_old_configuration_says_that_anybody_may_publish() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let file = folder.path().join("agent.toml");
    let text = format!(
        "[node]\nid = \"a\"\nrole = \"{}\"\nadvertise = \"10.0.0.7\"\n[cluster]\nname = \"a\"\nkey = \"{}\"\n",
        Role::Ingestion,
        "0f".repeat(32)
    );
    std::fs::write(&file, text).expect("written");
    let run = |args: &[&str]| {
        let program = programs::of_workspace("mtxfleet").expect("built");
        let output = Command::new(program).args(args).arg(&file).output().expect("it runs");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
    };
    for args in [&["check-config"][..], &["render", "mediamtx", "--config"]] {
        assert!(run(args).contains("may publish"), "{args:?}");
    }
}
