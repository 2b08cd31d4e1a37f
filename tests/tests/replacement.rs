//! Tests the replacement of machines that die, hang, break or never start, using real processes and the local cloud.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::lab::audience::{Audience, PerCamera};
use mtxfleet_tests::lab::camera::CameraKind;
use mtxfleet_tests::lab::cloud::{self, CloudNode, CloudSettings};
use mtxfleet_tests::lab::leadership::{reasons, wait_reason};
use mtxfleet_tests::lab::node::Settings;
use mtxfleet_tests::lab::reader::ReconnectingReader;
use mtxfleet_tests::lab::wait::wait_for;
use mtxfleet_tests::lab::{self, CLUSTER, Lab};
use mtxfleet_tests::notes;
use mtxfleet_tests::server_binary::ServerKind;
use mtxfleet_wire::{Ill, InstanceId, Liveness, NodeId, NodeRecord, NodeState, Role};

const ROLE: Role = Role::Distribution;

/// One node for the orchestrator and one for each kind of failure. The brief stall and the stalled streams share a
/// node.
const NODES: u32 = 5;

/// Covers failure detection and a launch on a busy machine.
const WITHIN: Duration = Duration::from_secs(120);

/// An instance whose agent has not joined by then is replaced. Healthy instances in this test join after about 3 s.
const BOOT_DEADLINE: Duration = Duration::from_secs(15);

/// A stall of this length must not make a node count as dead.
const STALL: Duration = Duration::from_secs(1);

/// Frames that every worker must receive after a crash.
const AT_REST: usize = 50;

/// A restart command that does nothing, and short timeouts.
const LITTLE_PATIENCE: &str = "restart_command = [\"true\"]\nrestart_back_off = \"200ms\"\ndisk_patience = \"1s\"\n";

fn settings() -> CloudSettings {
    CloudSettings {
        min: NODES,
        max: NODES + 2,
        policy: CloudSettings::policy(20, Duration::from_secs(1), Duration::from_secs(60)),
        restart: false,
        boot_deadline: BOOT_DEADLINE,
        small_disk: cloud::can_mount(),
        replace_at_most: 10,
        ..CloudSettings::default()
    }
}

async fn instances(lab: &Lab) -> Result<BTreeSet<InstanceId>> {
    Ok(lab.cloud()?.group().await?.present().map(|instance| instance.id.clone()).collect())
}

/// Returns a node's liveness as the first ingestion node sees it.
async fn liveness(lab: &Lab, node: &NodeId) -> Result<Liveness> {
    let members = lab.of_role(Role::Ingestion).next().context("there is none")?.agent.fleet().await?.members;
    let member = members.into_iter().find(|member| member.node == *node);
    Ok(member.with_context(|| format!("{node} is forgotten"))?.liveness)
}

async fn wait_liveness(lab: &Lab, node: &NodeId, wanted: Liveness) -> Result<()> {
    wait_for(format!("{node} to be {wanted:?}"), WITHIN, async || -> Result<()> {
        let seen = liveness(lab, node).await?;
        ensure!(seen == wanted, "{seen:?}");
        Ok(())
    })
    .await
}

async fn state_in_registry(lab: &Lab, node: &NodeId) -> Result<NodeState> {
    let mut connection = lab.redis.as_ref().context("it is not configured")?.connect().await?;
    let key = format!("mtxfleet:{{{CLUSTER}}}:nodes");
    let record: String = redis::cmd("HGET").arg(key).arg(node.as_str()).query_async(&mut connection).await?;
    Ok(serde_json::from_str::<NodeRecord>(&record)?.state)
}

async fn wait_gone(lab: &Lab, instance: &InstanceId) -> Result<()> {
    wait_for(format!("{instance} to be replaced"), WITHIN, async || -> Result<()> {
        let there = instances(lab).await?;
        ensure!(!there.contains(instance), "{there:?}; {:#?}", reasons(lab, ROLE).await);
        Ok(())
    })
    .await
}

/// Waits until the node is seen as dead, is `offline` in the registry, is out of its balancer, and its instance is
/// gone.
async fn wait_dead_and_replaced(lab: &Lab, node: &CloudNode) -> Result<Duration> {
    let began = Instant::now();
    let slot = lab.cloud()?.slot_of(node)?;
    wait_liveness(lab, &node.id, Liveness::Dead).await?;
    let dead = began.elapsed();
    wait_for(format!("{} to be offline", node.id), WITHIN, async || -> Result<()> {
        let state = state_in_registry(lab, &node.id).await?;
        ensure!(state == NodeState::Offline, "the registry has it {state}");
        let balanced = lab.balancer.statistics().server(Role::Distribution, &slot).await?.status;
        ensure!(!balanced.starts_with("UP"), "its balancer has it {balanced}");
        Ok(())
    })
    .await?;
    wait_gone(lab, &node.instance).await?;
    Ok(dead)
}

/// Waits until the node reports this fault and is replaced because of it.
async fn wait_broken_and_replaced(lab: &Lab, node: &CloudNode, ill: Ill) -> Result<Duration> {
    let began = Instant::now();
    wait_for(format!("{} to report {ill:?}", node.id), WITHIN, async || -> Result<()> {
        let members = lab.of_role(Role::Ingestion).next().context("there is none")?.agent.fleet().await?.members;
        let member = members.into_iter().find(|member| member.node == node.id);
        let load = member.and_then(|member| member.load).context("the node reported no load")?;
        let ills = load.health.as_ref().map(|health| health.ills.clone()).unwrap_or_default();
        ensure!(ills.contains(&ill) && load.is_broken(), "{ills:?}");
        Ok(())
    })
    .await?;
    let why = format!("{} is replaced: {} asks to be replaced ({}", node.instance, node.id, ill.as_str());
    wait_reason(lab, ROLE, &why, WITHIN).await?;
    wait_gone(lab, &node.instance).await?;
    Ok(began.elapsed())
}

/// Suspends the node twice for one second, and checks that it is not declared dead.
async fn stall(lab: &Lab, node: &CloudNode) -> Result<()> {
    for _ in 0..2 {
        lab.cloud()?.signal_node(&node.id, libc::SIGSTOP)?;
        tokio::time::sleep(STALL).await;
        let seen = liveness(lab, &node.id).await?;
        lab.cloud()?.signal_node(&node.id, libc::SIGCONT)?;
        ensure!(seen != Liveness::Dead, "the node was declared dead after one second");
        wait_liveness(lab, &node.id, Liveness::Alive).await?;
    }
    Ok(())
}

/// Stopping only the agent, as an upgrade does, must not interrupt any viewer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_whose_agent_alone_dies_serves_on_and_is_replaced_only_when_that_lasts() {
    let _turn = lab::turn().await;
    let node = Settings { plain_readers_are_viewers: true, ..Settings::default() };
    let settings = CloudSettings { min: 3, max: 5, ..settings() };
    let builder = Lab::builder().cameras([CameraKind::H264]).settings(node).cloud(settings);
    let lab = builder.start().await.expect("the fleet starts");
    let cloud = lab.cloud().expect("it is configured");
    let nodes = lab.wait_cloud_nodes(3, WITHIN).await.expect("all serve");
    let leader = wait_for("a leader", WITHIN, async || lab.cloud_leader().await).await.expect("elected");
    let alone = nodes.into_iter().find(|node| node.id != leader.id).expect("three");
    let reader = ReconnectingReader::start(&format!("rtsp://{}/cam1", alone.rtsp));
    let receives = async || if reader.receives() { Ok(()) } else { Err("nothing") };
    wait_for("frames", WITHIN, receives).await.expect("frames");

    let killed = Instant::now();
    cloud.kill(&alone.id, "agent").expect("it runs");
    wait_liveness(&lab, &alone.id, Liveness::Dead).await.expect("gossip declares it dead");
    let why = format!("{} is not replaced yet: its agent alone is away, and its server answers", alone.id);
    wait_reason(&lab, ROLE, &why, WITHIN).await.expect("it is reported");
    assert!(instances(&lab).await.expect("listed").contains(&alone.instance) && reader.receives(), "it serves on");
    wait_gone(&lab, &alone.instance).await.expect("replaced");
    assert!(killed.elapsed() >= BOOT_DEADLINE, "after {:?}", killed.elapsed());
    lab.wait_cloud_nodes(3, WITHIN).await.expect("the fleet recovers");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machines_that_die_break_or_never_speak_are_each_replaced_by_one_and_a_stall_by_none() {
    // Run alone. With up to nine nodes and short timeouts, a node starved of CPU would be treated as broken.
    let _turn = lab::turn_alone().await;
    let settings = settings();
    let has_disk = settings.small_disk;
    let node =
        Settings { plain_readers_are_viewers: true, mediamtx: LITTLE_PATIENCE.to_owned(), ..Settings::default() };
    let builder = Lab::builder().cameras([CameraKind::H264WithBFrames, CameraKind::H264]).settings(node);
    let lab = builder.cloud(settings).start().await.expect("the fleet starts");
    let cloud = lab.cloud().expect("it is configured");
    let audience = Audience::gather(&lab, PerCamera { workers: 1, controls: 0, viewers: 0 }).await.expect("workers");
    let nodes = lab.wait_cloud_nodes(NODES as usize, WITHIN).await.expect("all serve");
    let leader = wait_for("a leader", WITHIN, async || lab.cloud_leader().await).await.expect("elected");
    let legs = lab.legs().await.expect("legs");
    let busy = |node: &CloudNode| legs.iter().find(|(id, _)| *id == node.id).map_or(0, |(_, legs)| *legs);
    let mut others: Vec<CloudNode> = nodes.into_iter().filter(|node| node.id != leader.id).collect();
    others.sort_by_key(busy);
    let [stalls, fills, breaks, dies] = <[CloudNode; 4]>::try_from(others).expect("four nodes besides the leader");
    let born = instances(&lab).await.expect("listed");
    let mut replaced = 0;

    // Two nodes break while their agents keep running, and the restart command does not help. A third node stalls
    // briefly.
    cloud.kill(&breaks.id, "server").expect("it runs");
    if has_disk {
        cloud.fill_disk(&fills.id).expect("filled");
    } else {
        notes::skipped("a node whose disk is full, on processes", "this process may not mount");
    }
    stall(&lab, &stalls).await.expect("the step completes");
    assert_eq!(instances(&lab).await.expect("listed"), born, "a stall must not terminate any instance");

    // The busiest node dies. The first replacement that is launched never starts its agent.
    cloud.launch_mute().expect("the simulated cloud accepts the faults");
    cloud.signal_node(&dies.id, libc::SIGKILL).expect("it runs");
    let still = lab.server.kind == ServerKind::StandIn;
    let reader = ReconnectingReader::start(&format!("rtsp://{}/cam1", stalls.rtsp));
    if still {
        let receives = async || if reader.receives() { Ok(()) } else { Err("nothing") };
        wait_for("frames on the node whose streams will stall", WITHIN, receives).await.expect("frames");
        cloud.still(&stalls.id).expect("it runs");
    } else {
        notes::skipped("streams that deliver nothing, on processes", "only the mock server can simulate this");
    }
    // Wait for all of these before killing the orchestrator, because its decisions are lost with it.
    let (dead, broken, full, stood_still) = tokio::join!(
        wait_dead_and_replaced(&lab, &dies),
        wait_broken_and_replaced(&lab, &breaks, Ill::Server),
        async { if has_disk { wait_broken_and_replaced(&lab, &fills, Ill::Disk).await } else { Ok(Duration::ZERO) } },
        async { if still { wait_broken_and_replaced(&lab, &stalls, Ill::Streams).await } else { Ok(Duration::ZERO) } },
    );
    stood_still.expect("replaced");
    let (dead, broken, full) = (dead.expect("replaced"), broken.expect("replaced"), full.expect("replaced"));
    replaced += 2 + usize::from(has_disk) + usize::from(still);
    assert_eq!(instances(&lab).await.expect("listed").contains(&stalls.instance), !still, "a brief stall is not a reason for replacement");

    // Kill the orchestrator. Its successor replaces it, and also the instance whose agent never started.
    cloud.signal_node(&leader.id, libc::SIGKILL).expect("it runs");
    wait_dead_and_replaced(&lab, &leader).await.expect("replaced by its successor");
    let mute = wait_reason(&lab, ROLE, "is replaced: no agent speaks for it", WITHIN).await.expect("it is reported");
    let mute = mute.split(' ').next().and_then(|id| InstanceId::new(id).ok()).expect("it begins with the instance");
    wait_gone(&lab, &mute).await.expect("replaced");
    replaced += 2;

    lab.wait_cloud_nodes(NODES as usize, WITHIN).await.expect("the fleet recovers");
    wait_for("the desired size", WITHIN, async || -> Result<()> {
        let group = cloud.group().await?;
        ensure!((group.desired, group.instances.len()) == (NODES, NODES as usize), "{group:?}");
        Ok(())
    })
    .await
    .expect("and no more");
    let started = cloud.said("starting").expect("a log");
    assert_eq!(started.len(), NODES as usize + replaced, "each failed instance must be replaced exactly once: {started:#?}");

    audience.wait_for_more(AT_REST, WITHIN).await.expect("frames at all workers");
    let results = audience.finish().await.expect("the frames can be compared");
    notes::ran(&format!(
        "machines replaced, on {}: dead {dead:.1?} after SIGKILL; replaced after {broken:.1?} without a server, {full:.1?} \
         with a full disk",
        lab.server.kind
    ));
    assert_eq!(results.imperfect().collect::<Vec<_>>().len(), 0, "{:#?}", results.workers);
    let counters = results.workers.iter().filter_map(|worker| worker.counters);
    assert!(counters.map(|c| c.replayed).sum::<u64>() > 0, "the crashes affected no worker: {:#?}", results.workers);
}
