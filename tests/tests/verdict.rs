//! Tests that the health summary reports each failure within seconds, and the commands that an operator runs in
//! response.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mtxfleet_ai_client::StreamConfig;
use mtxfleet_tests::lab::address::Loopback;
use mtxfleet_tests::lab::agent::{Api, client};
use mtxfleet_tests::lab::camera::CameraKind;
use mtxfleet_tests::lab::node::Settings;
use mtxfleet_tests::lab::operator::mtxfleet;
use mtxfleet_tests::lab::process::{Process, Recipe};
use mtxfleet_tests::lab::reader::ReconnectingReader;
use mtxfleet_tests::lab::wait::{PATIENCE, wait_for};
use mtxfleet_tests::lab::worker::Worker;
use mtxfleet_tests::lab::{self, Lab, programs};
use mtxfleet_wire::{DrainView, HealthView, NodeId, Problem, Role};

/// The longest time from a failure until the health summary reports it. A load balancer only counts as gone after ten
/// seconds of silence.
const TOLD_WITHIN: Duration = Duration::from_secs(30);

/// Waits until exactly these problems are reported, and prints how long that took.
async fn wait_told(at: &Api, expected: &[(&str, &str)]) {
    let begun = Instant::now();
    wait_for(&format!("{expected:?} to be reported"), TOLD_WITHIN, async || -> Result<()> {
        let health = at.health().await?;
        let told: Vec<(&str, &str)> = but_open(&health)
            .flat_map(|of| of.concerns.iter().map(move |who| (of.problem.as_str(), who.name.as_str())))
            .collect();
        ensure!(told == expected, "{health:#?}");
        Ok(())
    })
    .await
    .expect("in time");
    println!("{expected:?} after {:.1} s", begun.elapsed().as_secs_f64());
}

/// Returns all problems except `open_to_all`, which every test cluster has because it accepts any publisher.
fn but_open(health: &HealthView) -> impl Iterator<Item = &Problem> {
    health.problems.iter().filter(|problem| problem.problem != "open_to_all")
}

/// Starts a second agent with this node's ID and keys, as a cloned machine would.
fn twin(lab: &Lab, node: &str) -> Result<Process> {
    let folder = lab.folder().join(node);
    let text = std::fs::read_to_string(folder.join("mtxfleet.toml"))?;
    let mut loopback = Loopback::next();
    let mut lines = Vec::new();
    for line in text.lines() {
        lines.push(match line.split_once(" = ") {
            Some((key @ ("listen" | "agent_check"), _)) => format!("{key} = \"{}\"", loopback.port()?),
            Some(("advertise", _)) => format!("advertise = \"{}\"", loopback.ip()),
            Some(("state_dir", _)) => format!("state_dir = \"{}\"", folder.join("twin").display()),
            _ => line.to_owned(),
        });
    }
    let config = folder.join("twin.toml");
    std::fs::write(&config, lines.join("\n"))?;
    let recipe = Recipe::new(format!("{node}-twin"), programs::of_workspace("mtxfleet")?);
    recipe.args(["agent", "--config", &config.display().to_string()]).start(&lab.logs())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_goes_wrong_is_told_within_seconds_and_all_well_when_it_is_over() {
    let _turn = lab::turn().await;
    let mut lab = Lab::builder().distribution(3).cameras([CameraKind::H264]).start().await.expect("the fleet starts");
    let at = lab.of_role(Role::Ingestion).next().expect("a node").agent.api.clone();
    let check = async || mtxfleet(at.token(), &["status", "--check", "--agent", &at.url]).await.expect("it runs");
    // Availability tracking, which remembers the camera, only begins 15 s after the start.
    wait_told(&at, &[]).await;
    let knows = async || Some(check().await).filter(|(_, text)| !text.contains("just started")).ok_or("too early");
    let (well, text) = wait_for("a health summary", PATIENCE, knows).await.expect("soon");
    assert!(!well && text.starts_with("Not well: 1 warning") && text.contains("warning   open_to_all"), "{text}");
    at.wait_known("cam1").await.expect("it publishes");

    lab.cameras[0].process.kill();
    wait_told(&at, &[("camera_gone", "cam1")]).await;
    let (well, text) = check().await;
    assert!(!well && text.contains("critical  camera_gone: cam1\n"), "{text}");
    let metrics = client().get(at.url() + "/metrics").send().await.expect("the request succeeds").text().await.expect("text");
    assert!(metrics.contains(r#"mtxfleet_problems{problem="camera_gone",severity="critical"} 1"#), "{metrics}");
    lab.cameras[0].process.restart().expect("it publishes again");
    wait_told(&at, &[]).await;

    let dist = NodeId::new("dist-1").expect("an id");
    lab.node_mut(&dist).expect("it exists").server.process.freeze();
    wait_told(&at, &[("mediamtx_away", "dist-1")]).await;
    lab.node_mut(&dist).expect("it exists").server.process.thaw();
    wait_told(&at, &[]).await;

    lab.node_mut(&dist).expect("it exists").agent.process.kill();
    wait_told(&at, &[("node_dead", "dist-1")]).await;
    lab.node_mut(&dist).expect("it exists").restart_agent().await.expect("up");
    wait_told(&at, &[]).await;

    let forget = async || mtxfleet(at.token(), &["forget", "cam1", "--agent", &at.url]).await.expect("it runs");
    let (done, text) = forget().await;
    assert!(!done && text.contains("cam1 is there, at ingest-1"), "{text}");
    lab.cameras[0].process.kill();
    wait_told(&at, &[("camera_gone", "cam1")]).await;
    let (done, text) = forget().await;
    assert!(done && text.contains("cam1 is forgotten by"), "{text}");
    wait_told(&at, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_load_balancer_that_asks_no_more_is_told() {
    let _turn = lab::turn().await;
    let mut lab = Lab::builder().distribution(2).start().await.expect("the fleet starts");
    let at = lab.of_role(Role::Ingestion).next().expect("a node").agent.api.clone();
    wait_told(&at, &[]).await;
    lab.balancer.process.kill();
    let silent = ["dist-1", "dist-2", "ingest-1"].map(|node| ("balancer_silent", node));
    wait_told(&at, &silent).await;
    lab.balancer.process.restart().expect("it starts");
    wait_told(&at, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_reaches_neither_redis_nor_an_agent_is_told() {
    let _turn = lab::turn().await;
    let lab = Lab::builder().distribution(2).cameras([CameraKind::H264]).start().await.expect("the fleet starts");
    let at = lab.nodes[0].agent.api.clone();
    wait_told(&at, &[]).await;
    let config = StreamConfig { redis: None, agents: Vec::new(), ..lab.worker_config("deaf", "cam1") };
    let worker = Worker::open(config).await.expect("it reads");
    wait_told(&at, &[("worker_deaf", "deaf")]).await;
    drop(worker);
    wait_told(&at, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_of_one_id_are_told_and_the_first_is_back_when_the_second_has_gone() {
    let _turn = lab::turn().await;
    let lab = Lab::builder().distribution(3).start().await.expect("the fleet starts");
    let at = lab.of_role(Role::Ingestion).next().expect("a node").agent.api.clone();
    wait_told(&at, &[]).await;
    let mut twin = twin(&lab, "dist-1").expect("it starts");
    wait_for("the duplicate node ID to be reported", TOLD_WITHIN, async || {
        let health = at.health().await?;
        let told = health.problems.iter().find(|problem| problem.problem == "node_id_twice");
        ensure!(told.is_some_and(|told| told.concerns[0].name == "dist-1"), "{health:#?}");
        Ok(())
    })
    .await
    .expect("in time");
    twin.kill();
    wait_for("the original node to be visible again", PATIENCE, async || {
        let health = at.health().await?;
        ensure!(but_open(&health).next().is_none(), "{health:#?}");
        let (fleet, own) = (at.fleet().await?, lab.nodes[1].agent.member().await?);
        let seen = fleet.members.into_iter().find(|member| member.node.as_str() == "dist-1");
        ensure!(seen.as_ref().is_some_and(|seen| seen.facts == own.facts), "{seen:?}");
        Ok(())
    })
    .await
    .expect("in time");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_asks_what_a_drain_would_do_orders_it_and_joins_it() {
    let _turn = lab::turn().await;
    let builder = Lab::builder().distribution(3).cameras([CameraKind::H264]).settings(Settings::demo());
    let lab = builder.start().await.expect("the fleet starts");
    let worker = lab.worker("anpr-1", "cam1").await.expect("it reads");
    let at = lab.nodes[0].agent.api.clone();
    let mut reads_at = None;
    wait_for("the node that the worker reads from", PATIENCE, async || {
        let streams = at.streams().await?;
        reads_at = streams.iter().find(|view| !view.stream.legs.is_empty()).map(|view| view.node.to_string());
        ensure!(reads_at.is_some(), "{streams:?}");
        Ok(())
    })
    .await
    .expect("listed");
    let node = reads_at.expect("known");
    let order = async |more: &[&str]| {
        let first: [&str; 4] = ["drain", &node, "--agent", &at.url];
        let args = [&first[..], more].concat();
        mtxfleet(at.token(), &args).await.expect("it runs")
    };
    // The viewer window keeps the drain running long enough for `--wait` to attach to it.
    let server = &lab.node(&NodeId::new(node.as_str()).expect("an id")).expect("it exists").server;
    let viewer = ReconnectingReader::start(&format!("rtsp://{}/cam1", server.at.rtsp));
    wait_for("the dry run to mention the worker and the viewer", PATIENCE, async || {
        let (done, text) = order(&["--dry-run"]).await;
        ensure!(done && text.contains("worker anpr-1 on cam1 moves to dist-"), "{text}");
        ensure!(text.contains("1 viewer(s) have 6 s to leave"), "{text}");
        Ok(())
    })
    .await
    .expect("in time");
    let (done, text) = order(&["--json"]).await;
    assert!(done, "{text}");
    let begun: DrainView = serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
    let (done, text) = order(&["--wait"]).await;
    assert!(done && text.contains("is out of service") && text.contains("lost 0 packet(s) by it"), "{text}");
    let (done, text) = order(&["--dry-run"]).await;
    assert!(!done && text.contains("out of service already"), "{text}");
    drop((worker, viewer));
    let agent = &lab.node(&begun.node).expect("it exists").agent;
    let log = std::fs::read_to_string(agent.process.log_path()).expect("its log");
    let of_drain: Vec<&str> = log.lines().filter(|line| line.contains(begun.drain.as_str())).collect();
    for said in ["phase 1 of 5", "phase 5 of 5", "drained in "] {
        let is_whole = |line: &&str| line.contains(said) && line.contains("ordered by hand");
        assert!(of_drain.iter().any(is_whole), "no log line contains {said:?} and the reason: {of_drain:#?}");
    }
    // `--wait` requested a second drain, which was refused, before it attached to the running one.
    let parts: [&str; 3] = ["the drain is refused: ", &format!("drain={node}."), "ordered by hand"];
    let says_why = |line: &str| parts.iter().all(|part| line.contains(part));
    assert!(log.lines().any(says_why), "no log line names the refused drain and its reason:\n{log}");

    let orders: [&[&str]; 6] = [
        &["undrain", &node],
        &["pause", "distribution"],
        &["resume", "distribution"],
        &["protect"],
        &["unprotect"],
        &["reload"],
    ];
    for order in orders {
        let args = [order, &["--json", "--agent", &at.url]].concat();
        let (done, text) = mtxfleet(at.token(), &args).await.expect("it runs");
        assert!(done && serde_json::from_str::<serde_json::Value>(&text).is_ok(), "{order:?}: {text}");
    }
}
