//! Tests the replacement of machines that die, hang, break or never start, using real processes and
//! the local cloud.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::audience::{Audience, PerCamera};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::cloud::{self, CloudNode, CloudSettings};
use mtxfleet_tests::cluster::leadership::{reasons, wait_reason};
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::wait::wait_for;
use mtxfleet_tests::cluster::{self, CLUSTER, TestCluster};
use mtxfleet_tests::notes;
use mtxfleet_tests::server_binary::ServerKind;
use mtxfleet_wire::{HealthFault, InstanceId, Liveness, NodeId, NodeRecord, NodeState, Role};

const ROLE: Role = Role::Distribution;

/// The number of nodes: one for the orchestrator, and one for each kind of failure that the test
/// injects. A brief process freeze and stalled streams are injected on the same node.
const NODES: u32 = 5;

/// The timeout for each wait in these tests. It covers failure detection and a launch on a busy
/// machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// An instance whose agent has not joined by then is replaced. Healthy instances in this test join
/// after about 3 s.
const BOOT_DEADLINE: Duration = Duration::from_secs(15);

/// A stall of this length must not make a node count as dead.
const STALL: Duration = Duration::from_secs(1);

/// Frames that every worker must receive after a crash.
const SETTLE_FRAMES: usize = 50;

/// A restart command that does nothing, and short timeouts.
const FAST_FAILURE_SETTINGS: &str =
    "restart_command = [\"true\"]\nrestart_back_off = \"200ms\"\ndisk_patience = \"1s\"\n";

fn settings() -> CloudSettings {
    CloudSettings {
        min: NODES,
        max: NODES + 2,
        policy: CloudSettings::policy(20, Duration::from_secs(1), Duration::from_secs(60)),
        restart: false,
        boot_deadline: BOOT_DEADLINE,
        small_disk: cloud::can_mount(),
        max_replacements: 10,
        ..CloudSettings::default()
    }
}

async fn instances(cluster: &TestCluster) -> Result<BTreeSet<InstanceId>> {
    Ok(cluster
        .cloud()?
        .group()
        .await?
        .present()
        .map(|instance| instance.id.clone())
        .collect())
}

/// Returns a node's liveness as the first ingestion node sees it.
async fn liveness(cluster: &TestCluster, node: &NodeId) -> Result<Liveness> {
    let members = cluster
        .of_role(Role::Ingestion)
        .next()
        .context("there is none")?
        .agent
        .fleet()
        .await?
        .members;
    let member = members.into_iter().find(|member| member.node == *node);
    Ok(member
        .with_context(|| format!("{node} is forgotten"))?
        .liveness)
}

async fn wait_liveness(cluster: &TestCluster, node: &NodeId, wanted: Liveness) -> Result<()> {
    wait_for(
        format!("{node} to be {wanted:?}"),
        TEST_TIMEOUT,
        async || -> Result<()> {
            let seen = liveness(cluster, node).await?;
            ensure!(seen == wanted, "{seen:?}");
            Ok(())
        },
    )
    .await
}

async fn state_in_registry(cluster: &TestCluster, node: &NodeId) -> Result<NodeState> {
    let mut connection = cluster
        .redis
        .as_ref()
        .context("it is not configured")?
        .connect()
        .await?;
    let key = format!("mtxfleet:{{{CLUSTER}}}:nodes");
    let record: String = redis::cmd("HGET")
        .arg(key)
        .arg(node.as_str())
        .query_async(&mut connection)
        .await?;

    Ok(serde_json::from_str::<NodeRecord>(&record)?.state)
}

async fn wait_gone(cluster: &TestCluster, instance: &InstanceId) -> Result<()> {
    wait_for(
        format!("{instance} to be replaced"),
        TEST_TIMEOUT,
        async || -> Result<()> {
            let there = instances(cluster).await?;
            ensure!(
                !there.contains(instance),
                "{there:?}; {:#?}",
                reasons(cluster, ROLE).await
            );
            Ok(())
        },
    )
    .await
}

/// Waits until the node is seen as dead, is `offline` in the registry, is out of its balancer, and
/// its instance is gone.
async fn wait_dead_and_replaced(cluster: &TestCluster, node: &CloudNode) -> Result<Duration> {
    let began = Instant::now();
    let slot = cluster.cloud()?.slot_of(node)?;
    wait_liveness(cluster, &node.id, Liveness::Dead).await?;
    let dead = began.elapsed();
    wait_for(
        format!("{} to be offline", node.id),
        TEST_TIMEOUT,
        async || -> Result<()> {
            let state = state_in_registry(cluster, &node.id).await?;
            ensure!(state == NodeState::Offline, "the registry has it {state}");
            let balanced = cluster
                .balancer
                .statistics()
                .server(Role::Distribution, &slot)
                .await?
                .status;
            ensure!(
                !balanced.starts_with("UP"),
                "its balancer has it {balanced}"
            );

            Ok(())
        },
    )
    .await?;

    wait_gone(cluster, &node.instance).await?;
    Ok(dead)
}

/// Waits until the node reports this fault and is replaced because of it.
async fn wait_broken_and_replaced(
    cluster: &TestCluster,
    node: &CloudNode,
    fault: HealthFault,
) -> Result<Duration> {
    let began = Instant::now();
    wait_for(
        format!("{} to report {fault:?}", node.id),
        TEST_TIMEOUT,
        async || -> Result<()> {
            let members = cluster
                .of_role(Role::Ingestion)
                .next()
                .context("there is none")?
                .agent
                .fleet()
                .await?
                .members;
            let member = members.into_iter().find(|member| member.node == node.id);
            let load = member
                .and_then(|member| member.load)
                .context("the node reported no load")?;
            let faults = load
                .health
                .as_ref()
                .map(|health| health.faults.clone())
                .unwrap_or_default();

            ensure!(faults.contains(&fault) && load.has_faults(), "{faults:?}");
            Ok(())
        },
    )
    .await?;

    let why = format!(
        "replacing {}: {} asks to be replaced ({}",
        node.instance,
        node.id,
        fault.as_str()
    );
    wait_reason(cluster, ROLE, &why, TEST_TIMEOUT).await?;
    wait_gone(cluster, &node.instance).await?;
    Ok(began.elapsed())
}

/// Suspends the node twice for one second, and checks that it is not declared dead.
async fn stall(cluster: &TestCluster, node: &CloudNode) -> Result<()> {
    for _ in 0..2 {
        cluster.cloud()?.signal_node(&node.id, libc::SIGSTOP)?;
        tokio::time::sleep(STALL).await;
        let seen = liveness(cluster, &node.id).await?;
        cluster.cloud()?.signal_node(&node.id, libc::SIGCONT)?;
        ensure!(
            seen != Liveness::Dead,
            "the node was declared dead after one second"
        );
        wait_liveness(cluster, &node.id, Liveness::Alive).await?;
    }
    Ok(())
}

/// Stopping only the agent, as an upgrade does, must not interrupt any viewer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machine_with_a_dead_agent_keeps_serving_until_the_boot_deadline() {
    let _turn = cluster::turn().await;
    let node = Settings {
        plain_readers_are_viewers: true,
        ..Settings::default()
    };
    let settings = CloudSettings {
        min: 3,
        max: 5,
        ..settings()
    };
    let builder = TestCluster::builder()
        .cameras([CameraKind::H264])
        .settings(node)
        .cloud(settings);
    let cluster = builder.start().await.expect("the fleet starts");
    let cloud = cluster.cloud().expect("it is configured");
    let nodes = cluster
        .wait_cloud_nodes(3, TEST_TIMEOUT)
        .await
        .expect("all serve");
    let leader = wait_for("a leader", TEST_TIMEOUT, async || {
        cluster.cloud_leader().await
    })
    .await
    .expect("elected");
    let alone = nodes
        .into_iter()
        .find(|node| node.id != leader.id)
        .expect("three");
    let reader = ReconnectingReader::start(&format!("rtsp://{}/cam1", alone.rtsp));
    let receives = async || {
        if reader.receives() {
            Ok(())
        } else {
            Err("nothing")
        }
    };

    wait_for("frames", TEST_TIMEOUT, receives)
        .await
        .expect("frames");

    let killed = Instant::now();
    cloud.kill(&alone.id, "agent").expect("it runs");
    wait_liveness(&cluster, &alone.id, Liveness::Dead)
        .await
        .expect("gossip declares it dead");

    let why = format!(
        "{} is not replaced yet: its agent is down, but its server still responds",
        alone.id
    );
    wait_reason(&cluster, ROLE, &why, TEST_TIMEOUT)
        .await
        .expect("it is reported");
    assert!(
        instances(&cluster)
            .await
            .expect("listed")
            .contains(&alone.instance)
            && reader.receives(),
        "it serves on"
    );

    wait_gone(&cluster, &alone.instance)
        .await
        .expect("replaced");
    assert!(
        killed.elapsed() >= BOOT_DEADLINE,
        "after {:?}",
        killed.elapsed()
    );

    cluster
        .wait_cloud_nodes(3, TEST_TIMEOUT)
        .await
        .expect("the fleet recovers");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_machines_are_replaced_once_and_a_brief_stall_is_tolerated() {
    // Run alone. With up to nine nodes and short timeouts, a node starved of CPU would be treated
    // as broken.
    let _turn = cluster::turn_alone().await;
    let settings = settings();
    let has_disk = settings.small_disk;
    let node = Settings {
        plain_readers_are_viewers: true,
        mediamtx: FAST_FAILURE_SETTINGS.to_owned(),
        ..Settings::default()
    };
    let builder = TestCluster::builder()
        .cameras([CameraKind::H264WithBFrames, CameraKind::H264])
        .settings(node);
    let cluster = builder
        .cloud(settings)
        .start()
        .await
        .expect("the fleet starts");
    let cloud = cluster.cloud().expect("it is configured");
    let audience = Audience::start(
        &cluster,
        PerCamera {
            workers: 1,
            controls: 0,
            viewers: 0,
        },
    )
    .await
    .expect("workers");

    let nodes = cluster
        .wait_cloud_nodes(NODES as usize, TEST_TIMEOUT)
        .await
        .expect("all serve");
    let leader = wait_for("a leader", TEST_TIMEOUT, async || {
        cluster.cloud_leader().await
    })
    .await
    .expect("elected");
    let legs = cluster.legs().await.expect("legs");
    let busy = |node: &CloudNode| {
        legs.iter()
            .find(|(id, _)| *id == node.id)
            .map_or(0, |(_, legs)| *legs)
    };
    let mut others: Vec<CloudNode> = nodes
        .into_iter()
        .filter(|node| node.id != leader.id)
        .collect();

    others.sort_by_key(busy);
    let [stalls, fills, breaks, dies] =
        <[CloudNode; 4]>::try_from(others).expect("four nodes besides the leader");
    let born = instances(&cluster).await.expect("listed");
    let mut replaced = 0;

    // Two nodes break while their agents keep running, and the restart command does not help. A
    // third node stalls briefly.
    cloud.kill(&breaks.id, "server").expect("it runs");
    if has_disk {
        cloud.fill_disk(&fills.id).expect("filled");
    } else {
        notes::skipped(
            "a node whose disk is full, on processes",
            "this process may not mount",
        );
    }

    stall(&cluster, &stalls).await.expect("the step completes");
    assert_eq!(
        instances(&cluster).await.expect("listed"),
        born,
        "a stall must not terminate any instance"
    );

    // The busiest node dies. The first replacement that is launched never starts its agent.
    cloud
        .launch_next_without_agent()
        .expect("the simulated cloud accepts the faults");
    cloud.signal_node(&dies.id, libc::SIGKILL).expect("it runs");

    let can_stall_streams = cluster.server.kind == ServerKind::Mock;
    let reader = ReconnectingReader::start(&format!("rtsp://{}/cam1", stalls.rtsp));
    if can_stall_streams {
        let receives = async || {
            if reader.receives() {
                Ok(())
            } else {
                Err("nothing")
            }
        };
        wait_for(
            "frames on the node whose streams will stall",
            TEST_TIMEOUT,
            receives,
        )
        .await
        .expect("frames");

        cloud.stall_pulls(&stalls.id).expect("it runs");
    } else {
        notes::skipped(
            "streams that deliver nothing, on processes",
            "only the mock server can simulate this",
        );
    }

    // Wait for all of these replacements before killing the orchestrator, because its record of
    // decisions is lost when it dies.
    let (dead, broken, full, stalled) = tokio::join!(
        wait_dead_and_replaced(&cluster, &dies),
        wait_broken_and_replaced(&cluster, &breaks, HealthFault::Server),
        async {
            if has_disk {
                wait_broken_and_replaced(&cluster, &fills, HealthFault::Disk).await
            } else {
                Ok(Duration::ZERO)
            }
        },
        async {
            if can_stall_streams {
                wait_broken_and_replaced(&cluster, &stalls, HealthFault::Streams).await
            } else {
                Ok(Duration::ZERO)
            }
        },
    );

    stalled.expect("replaced");
    let dead = dead.expect("replaced");
    let broken = broken.expect("replaced");
    let full = full.expect("replaced");
    replaced += 2 + usize::from(has_disk) + usize::from(can_stall_streams);
    assert_eq!(
        instances(&cluster)
            .await
            .expect("listed")
            .contains(&stalls.instance),
        !can_stall_streams,
        "a brief stall is not a reason for replacement"
    );

    // Kill the orchestrator. Its successor replaces it, and also the instance whose agent never
    // started.
    cloud
        .signal_node(&leader.id, libc::SIGKILL)
        .expect("it runs");
    wait_dead_and_replaced(&cluster, &leader)
        .await
        .expect("replaced by its successor");

    let mute = wait_reason(&cluster, ROLE, "no agent has joined", TEST_TIMEOUT)
        .await
        .expect("it is reported");
    let mute = mute
        .split(' ')
        .next()
        .and_then(|id| InstanceId::new(id).ok())
        .expect("it begins with the instance");
    wait_gone(&cluster, &mute).await.expect("replaced");
    replaced += 2;

    cluster
        .wait_cloud_nodes(NODES as usize, TEST_TIMEOUT)
        .await
        .expect("the fleet recovers");
    wait_for("the desired size", TEST_TIMEOUT, async || -> Result<()> {
        let group = cloud.group().await?;
        ensure!(
            (group.desired, group.instances.len()) == (NODES, NODES as usize),
            "{group:?}"
        );
        Ok(())
    })
    .await
    .expect("and no more");

    let started = cloud.log_lines("starting").expect("a log");
    assert_eq!(
        started.len(),
        NODES as usize + replaced,
        "each failed instance must be replaced exactly once: {started:#?}"
    );

    audience
        .wait_for_more(SETTLE_FRAMES, TEST_TIMEOUT)
        .await
        .expect("frames at all workers");

    let results = audience.finish().await.expect("the frames can be compared");
    notes::ran(&format!(
        "machines replaced, on {}: dead {dead:.1?} after SIGKILL; replaced after {broken:.1?} \
         without a server, {full:.1?} with a full disk",
        cluster.server.kind
    ));
    assert_eq!(
        results.imperfect().collect::<Vec<_>>().len(),
        0,
        "{:#?}",
        results.workers
    );

    let counters = results.workers.iter().filter_map(|worker| worker.counters);
    // A worker needs no recording if its new leg starts before the last frame that it has.
    assert!(
        counters.map(|c| c.replayed + c.handovers).sum::<u64>() > 0,
        "the crashes affected no worker: {:#?}",
        results.workers
    );
}
