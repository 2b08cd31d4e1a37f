//! Tests a fleet in which the orchestrators launch every node. Two orchestrators scale and repair
//! the ingestion and distribution clusters, each according to its own load.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_leader::placement;
use mtxfleet_tests::cluster::audience::{Audience, PerCamera};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::cloud::{CloudGroup, CloudNode, CloudSettings};
use mtxfleet_tests::cluster::leadership::wait_reason;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, CLUSTER, TestCluster, cycles};
use mtxfleet_tests::notes;
use mtxfleet_wire::{ClusterName, NodeId, RegistryKeys, Role, StreamName};

/// The timeout for each wait in this test. It allows for the scaling windows, a launch, camera
/// handovers and a busy test machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);

const CAMERAS_PER_NODE: u32 = 3;

/// The scale-up window. A camera counts on two nodes for a second or two during a handover. The
/// window must be longer than that, so that a handover does not look like more cameras.
const UP_WINDOW: Duration = Duration::from_secs(4);

/// The number of workers and plain readers that stay connected throughout the test.
const STEADY: u32 = 4;

/// The number of frames that every worker must receive between two changes.
const SETTLE_FRAMES: usize = 25;

/// A restart command that imitates `systemctl restart`. It kills the server, and the simulated
/// machine's supervisor starts it again.
const RESTART: &str = "restart_command = [\"sh\", \"-c\", \"kill -9 $(grep -la '{dir}/[m]ediamtx.yml' /proc/[0-9]*/cmdline | \
                       cut -d/ -f3)\"]\n";

async fn fleet() -> TestCluster {
    let ingestion = CloudSettings {
        role: Role::Ingestion,
        min: 1,
        max: 2,
        nodes: "ingest-{n}",
        policy: CloudSettings::policy_by_cameras(CAMERAS_PER_NODE, UP_WINDOW, cycles::DOWN_WINDOW),
        ..CloudSettings::default()
    };
    let cameras = "redis = true\nsettle = \"2s\"\nlet_go_after = \"1s\"".to_owned();
    let settings = Settings {
        cameras,
        mediamtx: RESTART.to_owned(),
        ..cycles::settings()
    };
    let builder = TestCluster::builder().pulled([CameraKind::H264WithBFrames, CameraKind::H265]);

    // In redirect mode, a viewer's disconnect shows that its camera's owner has failed.
    let mut distribution = cycles::cloud(STEADY);
    distribution.policy.insert_str(0, "source = \"redirect\"\n");
    builder
        .settings(settings)
        .cloud(ingestion)
        .cloud(distribution)
        .start()
        .await
        .expect("the fleet starts")
}

/// Writes an inventory of `cameras` cameras, named from `cam1` upwards. Only two cameras exist, and
/// the other entries are aliases for them.
pub async fn inventory(cluster: &TestCluster, cameras: usize) -> Result<Vec<StreamName>> {
    let names: Vec<StreamName> = (1..=cameras)
        .map(|number| StreamName::new(format!("cam{number}")))
        .collect::<Result<_, _>>()?;
    let entry = |(at, name): (usize, &StreamName)| {
        (
            name.to_string(),
            serde_json::json!({ "url": cluster.pulled[at % cluster.pulled.len()].url() })
                .to_string(),
        )
    };
    let entries: Vec<(String, String)> = names.iter().enumerate().map(entry).collect();
    let key = RegistryKeys::new(&ClusterName::new(CLUSTER)?).cameras();
    let mut redis = cluster
        .redis
        .as_ref()
        .context("it is not configured")?
        .connect()
        .await?;

    redis::pipe()
        .atomic()
        .del(&key)
        .hset_multiple(&key, &entries)
        .exec_async(&mut redis)
        .await?;
    Ok(names)
}

/// Waits until there are `nodes` ingestion nodes, and each camera streams on its assigned node and
/// on no other.
pub async fn wait_placed(
    cluster: &TestCluster,
    cameras: &[StreamName],
    nodes: usize,
) -> Result<Vec<(StreamName, NodeId)>> {
    wait_for(
        format!(
            "{} cameras to be on their assigned nodes, out of {nodes}",
            cameras.len()
        ),
        TEST_TIMEOUT,
        async || {
            let launched = cluster.nodes_of(&cluster.groups[0]).await?;
            let launched: BTreeSet<NodeId> = launched.into_iter().map(|node| node.id).collect();
            ensure!(launched.len() == nodes, "{launched:?}");

            let expected: Vec<_> = placement::place(cameras, &launched).into_iter().collect();
            let mut seen = cluster.any_agent().await?.streams().await?;
            seen.retain(|view| {
                view.stream.ready && view.stream.flowing && launched.contains(&view.node)
            });

            let mut seen: Vec<_> = seen
                .into_iter()
                .map(|view| (view.stream.name, view.node))
                .collect();
            seen.sort();
            ensure!(seen == expected, "{seen:?}, not {expected:?}");
            Ok(seen)
        },
    )
    .await
}

/// Waits until the group has exactly one node, and returns that node.
async fn only_node(cluster: &TestCluster, cloud: &CloudGroup) -> Result<CloudNode> {
    let mut nodes = cluster.wait_nodes_of(cloud, 1, TEST_TIMEOUT).await?;
    nodes.pop().context("there is none")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clusters_scale_independently_and_replace_each_others_last_node() {
    let _turn = cluster::turn().await;
    let cluster = fleet().await;
    let [ingestion, distribution] = cluster.groups.as_slice() else {
        panic!("two groups")
    };

    let few = inventory(&cluster, 2).await.expect("written");
    let alone = wait_placed(&cluster, &few, 1)
        .await
        .expect("one node has both");
    let audience = Audience::start(
        &cluster,
        PerCamera {
            workers: 1,
            controls: 1,
            viewers: 0,
        },
    )
    .await
    .expect("readers");

    // Add cameras and readers at the same time.
    let began = Instant::now();
    let many = inventory(&cluster, 2 * CAMERAS_PER_NODE as usize)
        .await
        .expect("written");
    let crowd: Vec<_> = (0..cycles::crowd(STEADY))
        .map(|_| cluster.plain_reader("cam1"))
        .collect();
    let (shared, readers_at) = tokio::join!(
        wait_placed(&cluster, &many, 2),
        cluster.wait_nodes_of(distribution, 3, TEST_TIMEOUT)
    );
    let (shared, _) = (
        shared.expect("two nodes share the cameras"),
        readers_at.expect("three nodes have the readers"),
    );
    let grown = began.elapsed();
    let moved = shared
        .iter()
        .filter(|(name, node)| few.contains(name) && *node != alone[0].1)
        .count();

    assert!(
        moved > 0,
        "no camera with a worker has moved, so the test proves little: {shared:?}"
    );

    audience
        .wait_for_more(SETTLE_FRAMES, TIMEOUT)
        .await
        .expect("frames");

    // Remove them at the same time.
    let began = Instant::now();
    drop(crowd);
    let few = inventory(&cluster, 2).await.expect("written");
    let (cameras_at, readers_at) = tokio::join!(
        ingestion.wait_size(1, TEST_TIMEOUT),
        distribution.wait_size(2, TEST_TIMEOUT)
    );
    cameras_at.and(readers_at).expect("both shrink");
    wait_placed(&cluster, &few, 1)
        .await
        .expect("one node has both again");

    let shrunk = began.elapsed();
    audience
        .wait_for_more(SETTLE_FRAMES, TIMEOUT)
        .await
        .expect("frames");

    let results = audience.finish().await.expect("the frames can be compared");
    notes::ran(&format!(
        "two clusters at once on {}: both scaled out after {grown:.0?}, both scaled in after \
         {shrunk:.0?}; {moved} of the 2 cameras with workers moved during scale-out; plain \
         readers lost {} frames",
        cluster.server.kind,
        results.lost_by_control()
    ));
    assert_eq!(results.workers.len(), 2);
    assert_eq!(
        results.imperfect().collect::<Vec<_>>().len(),
        0,
        "{:#?}",
        results.workers
    );
    assert!(
        results.missed_by_control() > 0,
        "the plain readers lost nothing, so the test proves nothing: {:#?}",
        results.control
    );

    server_hangs(&cluster, ingestion, &few).await;
    last_machine_hangs(&cluster, ingestion, &few).await;
}

/// Freezes the server of the only ingestion node. Its agent must restart it and pull its cameras
/// again, because no other node can take them.
async fn server_hangs(cluster: &TestCluster, ingestion: &CloudGroup, cameras: &[StreamName]) {
    let node = only_node(cluster, ingestion).await.expect("one is left");
    let viewer = start_viewer(cluster).await;
    let began = Instant::now();
    ingestion
        .signal(&node.id, "server", libc::SIGSTOP)
        .expect("it runs");
    wait_for(
        "the agent to report the fault",
        TEST_TIMEOUT,
        async || -> Result<()> {
            let load = node
                .api
                .member()
                .await?
                .load
                .context("the node has not reported its load")?;
            ensure!(load.has_faults(), "{load:?}");
            Ok(())
        },
    )
    .await
    .expect("found");

    wait_for(
        "the server to be healthy",
        TEST_TIMEOUT,
        async || -> Result<()> {
            let load = node
                .api
                .member()
                .await?
                .load
                .context("the node has not reported its load")?;
            ensure!(!load.has_faults(), "{load:?}");
            Ok(())
        },
    )
    .await
    .expect("started again");

    wait_placed(cluster, cameras, 1)
        .await
        .expect("the node pulls its cameras again");
    wait_reconnected(&viewer).await;

    let now = only_node(cluster, ingestion).await.expect("one");
    assert_eq!(
        now.instance, node.instance,
        "a machine must not be replaced when restarting its server is enough"
    );

    notes::ran(&format!(
        "a hung server was restarted by its agent: healthy after {:.1?}",
        began.elapsed()
    ));
}

/// Freezes the last ingestion machine, which leaves its cluster without an orchestrator. The other
/// cluster's orchestrator must replace it.
async fn last_machine_hangs(cluster: &TestCluster, ingestion: &CloudGroup, cameras: &[StreamName]) {
    let node = only_node(cluster, ingestion).await.expect("one is left");
    let viewer = start_viewer(cluster).await;
    let began = Instant::now();
    ingestion
        .signal_node(&node.id, libc::SIGSTOP)
        .expect("it runs");
    wait_for(
        "a replacement instance",
        TEST_TIMEOUT,
        async || -> Result<()> {
            let group = ingestion.group().await?;
            ensure!(
                group.present().all(|instance| instance.id != node.instance),
                "{group:?}"
            );
            Ok(())
        },
    )
    .await
    .expect("replaced");

    wait_placed(cluster, cameras, 1)
        .await
        .expect("the replacement pulls the cameras");
    wait_reconnected(&viewer).await;
    notes::ran(&format!(
        "the last ingestion node replaced by the other orchestrator: after {:.1?}",
        began.elapsed()
    ));

    // The new node must take over as the orchestrator of its cluster.
    let successor = only_node(cluster, ingestion).await.expect("one");
    let leads = async || -> Result<()> {
        let leader = cluster.leader_of(ingestion).await?.id;
        ensure!(leader == successor.id, "{leader} leads");
        Ok(())
    };
    wait_for("the new node to lead", TEST_TIMEOUT, leads)
        .await
        .expect("the new node leads");
    wait_reason(cluster, Role::Ingestion, "need 1 node", TEST_TIMEOUT)
        .await
        .expect("the orchestrator makes decisions");
}

async fn start_viewer(cluster: &TestCluster) -> ReconnectingReader {
    let viewer = cluster.plain_reader("cam1");
    let receives = async || {
        if viewer.receives() {
            Ok(())
        } else {
            Err("nothing")
        }
    };
    wait_for("frames at a viewer", TIMEOUT, receives)
        .await
        .expect("frames");
    viewer
}

/// Waits until the viewer has reconnected. It was disconnected because its camera's only owner
/// failed.
async fn wait_reconnected(viewer: &ReconnectingReader) {
    wait_for(
        "frames at the reconnected viewer",
        TEST_TIMEOUT,
        async || {
            if viewer.disconnects() > 0 && viewer.receives() {
                Ok(())
            } else {
                Err("none")
            }
        },
    )
    .await
    .expect("frames");
}
