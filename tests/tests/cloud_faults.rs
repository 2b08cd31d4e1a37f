//! Tests scaling with a cloud that misbehaves in every supported way, while the orchestrator is
//! frozen and later resumes with its outdated plan.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::cloud::CloudSettings;
use mtxfleet_tests::cluster::leadership::wait_reason;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::redis::Persistence;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, CLUSTER, TestCluster, programs};
use mtxfleet_tests::{notes, server_binary};
use mtxfleet_wire::{DecisionView, ElectionStatusView, OrchestratorView, Role};
use serde_json::json;

const ROLE: Role = Role::Distribution;
const TEST_TIMEOUT: Duration = Duration::from_secs(120);
const DOWN_WINDOW: Duration = Duration::from_secs(4);
const BOOT_DEADLINE: Duration = Duration::from_secs(8);

const FROZEN_FOR: Duration = Duration::from_secs(30);

/// The time limit for a failover after the leader is frozen. A lease lasts 6 s, and the successor
/// needs extra time on a busy machine. The `failover` benchmark checks the exact time.
const AFTER_FREEZE: Duration = Duration::from_secs(12);

/// The number of readers. At four readers per node, they need four nodes.
const READERS: usize = 13;
const WANTED: u32 = 4;

/// Returns the orchestrator's state as the ingestion node sees it.
async fn orchestrator(cluster: &TestCluster) -> Result<OrchestratorView> {
    cluster
        .of_role(Role::Ingestion)
        .next()
        .context("there is none")?
        .agent
        .orchestrator(ROLE)
        .await
}

async fn wait_group(cluster: &TestCluster, desired: u32, instances: usize) {
    let what = format!("{instances} instances, but its desired size is {desired}");
    let there = wait_for(what, TEST_TIMEOUT, async || -> Result<()> {
        let group = cluster.cloud()?.group().await?;
        ensure!(
            (group.desired, group.instances.len()) == (desired, instances),
            "{group:?}"
        );
        Ok(())
    });
    there.await.expect("the group reaches that size");
}

/// Returns the decisions that orchestrators wrote to the registry, oldest first.
async fn decided(cluster: &TestCluster) -> Result<Vec<DecisionView>> {
    let mut connection = cluster
        .redis
        .as_ref()
        .context("it is not configured")?
        .connect()
        .await?;
    let key = format!("mtxfleet:{{{CLUSTER}}}:decisions");
    let entries: redis::streams::StreamRangeReply = redis::cmd("XRANGE")
        .arg(key)
        .arg("-")
        .arg("+")
        .query_async(&mut connection)
        .await?;
    let text = |entry: redis::streams::StreamId| {
        entry
            .get::<String>("decision")
            .context("without a decision")
    };

    entries
        .ids
        .into_iter()
        .map(|entry| Ok(serde_json::from_str(&text(entry)?)?))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scaling_converges_despite_a_faulty_cloud_and_a_frozen_leader() {
    let _turn = cluster::turn().await;
    let settings = CloudSettings {
        max: 6,
        spare_slots: 4,
        policy: CloudSettings::policy(4, Duration::from_secs(1), DOWN_WINDOW),
        boot_deadline: BOOT_DEADLINE,
        ..CloudSettings::default()
    };
    let node = Settings {
        drain: "viewer_window = \"2s\"\nviewer_cut = \"1s\"\n".to_owned(),
        plain_readers_are_viewers: true,
        ..Settings::default()
    };
    let server = server_binary::find_mock().expect("built");
    let builder = TestCluster::builder()
        .cameras([CameraKind::H264])
        .server(server)
        .settings(node);
    let cluster = builder
        .redis(Some(Persistence::Nothing))
        .cloud(settings)
        .start()
        .await
        .expect("the fleet starts");
    let cloud = cluster.cloud().expect("it is configured");
    let frozen = wait_for("a leader", TIMEOUT, async || cluster.cloud_leader().await)
        .await
        .expect("elected");
    let planned = wait_for("a plan", TIMEOUT, async || {
        orchestrator(&cluster).await?.plan.context("none")
    });
    let old_plan = planned.await.expect("planned").id;
    let nodes = cluster.cloud_nodes().await.expect("listed");
    let other = nodes
        .into_iter()
        .find(|node| node.id != frozen.id)
        .expect("two");

    // Freeze the leader, make the cloud return partial listings, and put thirteen readers on a node
    // sized for four. The cloud also refuses to terminate the frozen instance, so that it can
    // resume later.
    let kept = json!({ "refuse_end": "it is needed", "refuse_end_of": frozen.instance });
    let and_kept = |faults: serde_json::Value| {
        let mut all = kept.clone();
        all.as_object_mut()
            .expect("one")
            .extend(faults.as_object().expect("one").clone());
        all
    };
    cloud
        .faults(&and_kept(json!({ "half_list": true })))
        .await
        .expect("the simulated cloud accepts the faults");
    cloud
        .signal_node(&frozen.id, libc::SIGSTOP)
        .expect("it runs");

    let frozen_at = Instant::now();
    let crowd: Vec<_> = (0..READERS)
        .map(|_| ReconnectingReader::start(&format!("rtsp://{}/cam1", other.rtsp)))
        .collect();
    let acts = wait_for(
        "another to act",
        TIMEOUT,
        async || -> Result<Option<u64>> {
            let view = orchestrator(&cluster).await?;
            let follows =
                view.leader.as_ref() == Some(&other.id) && view.epoch > Some(old_plan.epoch);
            ensure!(follows, "{:?} leads, epoch {:?}", view.leader, view.epoch);
            Ok(view.epoch)
        },
    );

    let epoch = acts.await.expect("it acts");
    let followed = frozen_at.elapsed();
    assert!(
        followed <= AFTER_FREEZE,
        "another acted only after {followed:?}"
    );

    // The orchestrator must not request anything based on a partial listing.
    wait_reason(&cluster, ROLE, "is not marked as complete", TEST_TIMEOUT)
        .await
        .expect("it is reported");
    wait_reason(&cluster, ROLE, "need 4 nodes", TEST_TIMEOUT)
        .await
        .expect("it is reported");
    assert_eq!(
        cloud.log_lines("setting the desired size").expect("a log"),
        Vec::<String>::new()
    );

    // The cloud accepts the desired capacity but launches nothing. It refuses to terminate the
    // frozen instance, so the orchestrator requests one extra instance. After that, calls to the
    // cloud also fail and are throttled.
    cloud
        .faults(&and_kept(json!({ "launch_nothing": true })))
        .await
        .expect("the simulated cloud accepts the faults");
    wait_reason(&cluster, ROLE, "it is needed", TEST_TIMEOUT)
        .await
        .expect("it is reported");
    wait_group(&cluster, WANTED + 1, 2).await;
    cloud
        .faults(&and_kept(
            json!({ "fail": 2, "throttle": 1, "launch_nothing": true }),
        ))
        .await
        .expect("the simulated cloud accepts the faults");
    wait_reason(
        &cluster,
        ROLE,
        "the call failed (injected fault)",
        TEST_TIMEOUT,
    )
    .await
    .expect("it is reported");

    wait_reason(
        &cluster,
        ROLE,
        "too many calls (injected fault)",
        TEST_TIMEOUT,
    )
    .await
    .expect("it is reported");

    let why = "the cloud group has 2 of 5 desired instances and has launched none";
    wait_reason(&cluster, ROLE, why, TEST_TIMEOUT)
        .await
        .expect("it is reported");

    // The cloud launches two instances for each one requested.
    cloud
        .faults(&and_kept(json!({ "launch_twice": true })))
        .await
        .expect("the simulated cloud accepts the faults");
    wait_group(&cluster, WANTED + 1, 8).await;
    cloud
        .faults(&kept)
        .await
        .expect("the simulated cloud accepts the faults");
    wait_reason(&cluster, ROLE, "its desired size is 5", TEST_TIMEOUT)
        .await
        .expect("it is reported");

    let requests = cloud
        .log_lines("setting the desired size")
        .expect("a log")
        .len();
    assert!(requests <= 3, "{requests} capacity requests were made");

    // Keep the former leader frozen, and check that its successor stays in office with the same
    // epoch. The frozen node's plan is then out of date when it resumes.
    while frozen_at.elapsed() < FROZEN_FOR {
        assert_eq!(
            orchestrator(&cluster).await.expect("it answers").epoch,
            epoch,
            "one term, all along"
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }

    let frozen_for = frozen_at.elapsed();
    cloud
        .signal_node(&frozen.id, libc::SIGCONT)
        .expect("it is there");
    wait_for(
        "the one that was frozen to follow",
        TIMEOUT,
        async || -> Result<()> {
            let view = frozen.api.orchestrator(ROLE).await?;
            // The resumed node is `Idle` instead of `Following` if it is the first node that the
            // new leader drains.
            let follows = matches!(
                view.standing,
                ElectionStatusView::Following | ElectionStatusView::Idle
            );
            ensure!(
                follows && view.epoch == epoch,
                "{:?}, epoch {:?}: {}",
                view.standing,
                view.epoch,
                view.why
            );

            let plan = view.plan.context("it knows of one")?.id;
            ensure!(plan.epoch > old_plan.epoch, "it obeys {plan}");
            Ok(())
        },
    )
    .await
    .expect("it follows");

    // Only four of the eight nodes are needed, so the surplus is drained one node at a time.
    cloud
        .faults(&json!({}))
        .await
        .expect("the simulated cloud accepts the faults");
    wait_group(&cluster, WANTED, WANTED as usize).await;
    cluster
        .wait_cloud_nodes(WANTED as usize, TEST_TIMEOUT)
        .await
        .expect("all of them serve");

    let started = cloud.log_lines("starting").expect("a log");
    assert_eq!(
        started.len(),
        2 + 6,
        "three were missing, and the cloud launched each twice: {started:#?}"
    );

    drop(crowd);

    // Check that each election term (epoch) had one orchestrator, and that no orchestrator wrote a
    // decision after the next term had begun.
    let decided = decided(&cluster).await.expect("kept");
    for pair in decided
        .iter()
        .filter(|decision| decision.role == ROLE)
        .collect::<Vec<_>>()
        .windows(2)
    {
        let in_order = pair[0].epoch < pair[1].epoch
            || (pair[0].epoch, &pair[0].by) == (pair[1].epoch, &pair[1].by);
        assert!(in_order, "{:#?}", pair);
    }

    let last = decided.last().expect("some");
    assert_eq!(
        (&last.by, last.epoch),
        (&other.id, epoch),
        "one term, to the end"
    );

    let shown = tokio::process::Command::new(programs::of_workspace("mtxfleet").expect("built"))
        .args([
            "decisions",
            "--role",
            "distribution",
            "--last",
            "200",
            "--agent",
            &cluster.nodes[0].agent.url(),
        ])
        .output()
        .await
        .expect("it runs");

    let text = String::from_utf8_lossy(&shown.stdout);
    for part in [
        "is not marked as complete",
        "it is needed",
        "has launched none",
        "its desired size is 5",
    ] {
        assert!(
            text.contains(part),
            "{part} in\n{text}{}",
            String::from_utf8_lossy(&shown.stderr)
        );
    }

    notes::ran(&format!(
        "an orchestrator frozen for {:.0} s with a faulty cloud: its successor acted after \
         {followed:.1?}",
        frozen_for.as_secs_f64()
    ));
}
