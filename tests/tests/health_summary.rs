//! Tests that the health summary reports each failure within seconds, and the commands that an
//! operator runs in response.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mtxfleet_ai_client::StreamConfig;
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::agent::{Api, client};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::operator::mtxfleet;
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::worker::Worker;
use mtxfleet_tests::cluster::{self, TestCluster, programs};
use mtxfleet_wire::{DrainView, HealthView, NodeId, Problem, Role};

/// The longest time from a failure until the health summary reports it. A load balancer only counts
/// as gone after ten seconds of silence.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until exactly these problems are reported, and prints how long that took.
async fn wait_reported(at: &Api, expected: &[(&str, &str)]) {
    let begun = Instant::now();
    wait_for(
        &format!("{expected:?} to be reported"),
        REPORT_TIMEOUT,
        async || -> Result<()> {
            let health = at.health().await?;
            let reported: Vec<(&str, &str)> = unexpected_problems(&health)
                .flat_map(|of| {
                    of.concerns
                        .iter()
                        .map(move |subject| (of.problem.as_str(), subject.name.as_str()))
                })
                .collect();
            ensure!(reported == expected, "{health:#?}");
            Ok(())
        },
    )
    .await
    .expect("in time");

    println!("{expected:?} after {:.1} s", begun.elapsed().as_secs_f64());
}

/// Returns all problems except `open_to_all`, which every test cluster has because it accepts any
/// publisher.
fn unexpected_problems(health: &HealthView) -> impl Iterator<Item = &Problem> {
    health
        .problems
        .iter()
        .filter(|problem| problem.problem != "open_to_all")
}

/// Starts a second agent with this node's ID and keys, as a cloned machine would.
fn duplicate_agent(cluster: &TestCluster, node: &str) -> Result<Process> {
    let directory = cluster.directory().join(node);
    let text = std::fs::read_to_string(directory.join("mtxfleet.toml"))?;
    let mut loopback = Loopback::next();
    let mut lines = Vec::new();
    for line in text.lines() {
        lines.push(match line.split_once(" = ") {
            Some((key @ ("listen" | "agent_check"), _)) => {
                format!("{key} = \"{}\"", loopback.port()?)
            }
            Some(("advertise", _)) => format!("advertise = \"{}\"", loopback.ip()),
            Some(("state_dir", _)) => {
                format!("state_dir = \"{}\"", directory.join("twin").display())
            }
            _ => line.to_owned(),
        });
    }

    let config = directory.join("twin.toml");
    std::fs::write(&config, lines.join("\n"))?;
    let spec = ProcessSpec::new(format!("{node}-twin"), programs::of_workspace("mtxfleet")?);
    spec.args(["agent", "--config", &config.display().to_string()])
        .start(&cluster.logs())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn problems_are_reported_within_seconds_and_clear_when_fixed() {
    let _turn = cluster::turn().await;
    let mut cluster = TestCluster::builder()
        .distribution(3)
        .cameras([CameraKind::H264])
        .start()
        .await
        .expect("the fleet starts");
    let at = cluster
        .of_role(Role::Ingestion)
        .next()
        .expect("a node")
        .agent
        .api
        .clone();

    let check = async || {
        mtxfleet(at.token(), &["status", "--check", "--agent", &at.url])
            .await
            .expect("it runs")
    };

    // The agent starts to track cameras only 15 s after it starts, so wait for that. Otherwise it
    // would not report the camera as missing later.
    wait_reported(&at, &[]).await;
    let ready = async || {
        Some(check().await)
            .filter(|(_, text)| !text.contains("just started"))
            .ok_or("too early")
    };
    let (healthy, text) = wait_for("a health summary", TIMEOUT, ready)
        .await
        .expect("soon");
    assert!(
        !healthy
            && text.starts_with("Needs attention: 1 warning")
            && text.contains("warning   open_to_all"),
        "{text}"
    );

    at.wait_known("cam1").await.expect("it publishes");

    cluster.cameras[0].process.kill();
    wait_reported(&at, &[("camera_gone", "cam1")]).await;
    let (healthy, text) = check().await;
    assert!(
        !healthy && text.contains("critical  camera_gone: cam1\n"),
        "{text}"
    );

    let metrics = client()
        .get(at.url() + "/metrics")
        .send()
        .await
        .expect("the request succeeds")
        .text()
        .await
        .expect("text");
    assert!(
        metrics.contains(r#"mtxfleet_problems{problem="camera_gone",severity="critical"} 1"#),
        "{metrics}"
    );

    cluster.cameras[0]
        .process
        .restart()
        .expect("it publishes again");
    wait_reported(&at, &[]).await;

    let dist = NodeId::new("dist-1").expect("an id");
    cluster
        .node_mut(&dist)
        .expect("it exists")
        .server
        .process
        .freeze();
    wait_reported(&at, &[("mediamtx_away", "dist-1")]).await;
    cluster
        .node_mut(&dist)
        .expect("it exists")
        .server
        .process
        .thaw();
    wait_reported(&at, &[]).await;

    cluster
        .node_mut(&dist)
        .expect("it exists")
        .agent
        .process
        .kill();
    wait_reported(&at, &[("node_dead", "dist-1")]).await;
    cluster
        .node_mut(&dist)
        .expect("it exists")
        .restart_agent()
        .await
        .expect("up");
    wait_reported(&at, &[]).await;

    let forget = async || {
        mtxfleet(at.token(), &["forget", "cam1", "--agent", &at.url])
            .await
            .expect("it runs")
    };
    let (done, text) = forget().await;
    assert!(
        !done && text.contains("it is currently live on ingest-1"),
        "{text}"
    );

    cluster.cameras[0].process.kill();
    wait_reported(&at, &[("camera_gone", "cam1")]).await;
    let (done, text) = forget().await;
    assert!(done && text.contains("cam1 was forgotten by"), "{text}");
    wait_reported(&at, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_load_balancer_is_reported() {
    let _turn = cluster::turn().await;
    let mut cluster = TestCluster::builder()
        .distribution(2)
        .start()
        .await
        .expect("the fleet starts");
    let at = cluster
        .of_role(Role::Ingestion)
        .next()
        .expect("a node")
        .agent
        .api
        .clone();

    wait_reported(&at, &[]).await;
    cluster.balancer.process.kill();
    let silent = ["dist-1", "dist-2", "ingest-1"].map(|node| ("balancer_silent", node));
    wait_reported(&at, &silent).await;
    cluster.balancer.process.restart().expect("it starts");
    wait_reported(&at, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_without_redis_or_agent_is_reported() {
    let _turn = cluster::turn().await;
    let cluster = TestCluster::builder()
        .distribution(2)
        .cameras([CameraKind::H264])
        .start()
        .await
        .expect("the fleet starts");
    let at = cluster.nodes[0].agent.api.clone();
    wait_reported(&at, &[]).await;

    let config = StreamConfig {
        redis: None,
        agents: Vec::new(),
        ..cluster.worker_config("deaf", "cam1")
    };
    let worker = Worker::open(config).await.expect("it reads");
    wait_reported(&at, &[("worker_deaf", "deaf")]).await;
    drop(worker);
    wait_reported(&at, &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_node_id_is_reported_and_the_original_recovers() {
    let _turn = cluster::turn().await;
    let cluster = TestCluster::builder()
        .distribution(3)
        .start()
        .await
        .expect("the fleet starts");
    let at = cluster
        .of_role(Role::Ingestion)
        .next()
        .expect("a node")
        .agent
        .api
        .clone();

    wait_reported(&at, &[]).await;
    let mut duplicate = duplicate_agent(&cluster, "dist-1").expect("it starts");
    wait_for(
        "the duplicate node ID to be reported",
        REPORT_TIMEOUT,
        async || {
            let health = at.health().await?;
            let reported = health
                .problems
                .iter()
                .find(|problem| problem.problem == "node_id_twice");
            ensure!(
                reported.is_some_and(|reported| reported.concerns[0].name == "dist-1"),
                "{health:#?}"
            );
            Ok(())
        },
    )
    .await
    .expect("in time");

    duplicate.kill();
    wait_for(
        "the original node to be visible again",
        TIMEOUT,
        async || {
            let health = at.health().await?;
            ensure!(unexpected_problems(&health).next().is_none(), "{health:#?}");
            let fleet = at.fleet().await?;
            let own = cluster.nodes[1].agent.member().await?;
            let seen = fleet
                .members
                .into_iter()
                .find(|member| member.node.as_str() == "dist-1");
            ensure!(
                seen.as_ref().is_some_and(|seen| seen.facts == own.facts),
                "{seen:?}"
            );

            Ok(())
        },
    )
    .await
    .expect("in time");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operator_previews_starts_and_waits_for_a_drain() {
    let _turn = cluster::turn().await;
    let builder = TestCluster::builder()
        .distribution(3)
        .cameras([CameraKind::H264])
        .settings(Settings::demo());
    let cluster = builder.start().await.expect("the fleet starts");
    let worker = cluster.worker("anpr-1", "cam1").await.expect("it reads");
    let at = cluster.nodes[0].agent.api.clone();
    let mut reads_at = None;
    wait_for("the node that the worker reads from", TIMEOUT, async || {
        let streams = at.streams().await?;
        reads_at = streams
            .iter()
            .find(|view| !view.stream.legs.is_empty())
            .map(|view| view.node.to_string());
        ensure!(reads_at.is_some(), "{streams:?}");
        Ok(())
    })
    .await
    .expect("listed");

    let node = reads_at.expect("known");
    let run_drain = async |more: &[&str]| {
        let first: [&str; 4] = ["drain", &node, "--agent", &at.url];
        let args = [&first[..], more].concat();
        mtxfleet(at.token(), &args).await.expect("it runs")
    };

    // Connect a viewer. The drain waits for it to leave, which gives `--wait` time to attach to the
    // running drain.
    let server = &cluster
        .node(&NodeId::new(node.as_str()).expect("an id"))
        .expect("it exists")
        .server;
    let viewer = ReconnectingReader::start(&format!("rtsp://{}/cam1", server.at.rtsp));
    wait_for(
        "the dry run to mention the worker and the viewer",
        TIMEOUT,
        async || {
            let (done, text) = run_drain(&["--dry-run"]).await;
            ensure!(
                done && text.contains("worker anpr-1 on cam1 would move to dist-"),
                "{text}"
            );
            ensure!(text.contains("1 viewer would have 6 s to leave"), "{text}");
            Ok(())
        },
    )
    .await
    .expect("in time");

    let (done, text) = run_drain(&["--json"]).await;
    assert!(done, "{text}");
    let begun: DrainView =
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
    let (done, text) = run_drain(&["--wait"]).await;
    assert!(
        done && text.contains("is out of service") && text.contains("that moved lost no frames"),
        "{text}"
    );

    let (done, text) = run_drain(&["--dry-run"]).await;
    assert!(!done && text.contains("already out of service"), "{text}");
    drop((worker, viewer));
    let agent = &cluster.node(&begun.node).expect("it exists").agent;
    let log = std::fs::read_to_string(agent.process.log_path()).expect("its log");
    let of_drain: Vec<&str> = log
        .lines()
        .filter(|line| line.contains(begun.drain.as_str()))
        .collect();
    for expected in ["phase 1 of 5", "phase 5 of 5", "drained in "] {
        let has_reason =
            |line: &&str| line.contains(expected) && line.contains("requested by an operator");
        assert!(
            of_drain.iter().any(has_reason),
            "no log line contains {expected:?} and the reason: {of_drain:#?}"
        );
    }

    // `--wait` requested a second drain, which was refused, before it attached to the running one.
    let parts: [&str; 3] = [
        "drain refused: ",
        &format!("drain={node}."),
        "requested by an operator",
    ];
    let says_why = |line: &str| parts.iter().all(|part| line.contains(part));
    assert!(
        log.lines().any(says_why),
        "no log line names the refused drain and its reason:\n{log}"
    );

    let commands: [&[&str]; 6] = [
        &["undrain", &node],
        &["pause", "distribution"],
        &["resume", "distribution"],
        &["protect"],
        &["unprotect"],
        &["reload"],
    ];
    for command in commands {
        let args = [command, &["--json", "--agent", &at.url]].concat();
        let (done, text) = mtxfleet(at.token(), &args).await.expect("it runs");
        assert!(
            done && serde_json::from_str::<serde_json::Value>(&text).is_ok(),
            "{command:?}: {text}"
        );
    }
}
