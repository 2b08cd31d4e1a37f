//! Tests orchestrator failover on a whole fleet when the leader is killed, stopped, drained or
//! frozen, and when Redis is down.

use std::time::Duration;

use mtxfleet_tests::cluster::leadership::{self, Leader, wait_leader};
use mtxfleet_tests::cluster::redis::Persistence;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster};
use mtxfleet_tests::{notes, server_binary};
use mtxfleet_wire::{
    DrainCommand, ElectionStatusView, Liveness, LoadReport, MemberView, NodeId, NodeState, Role,
    ServerHealth,
};

const ROLE: Role = Role::Distribution;
/// The time limit for a failover after the leader is killed. A lease lasts 6 s, and the successor
/// needs extra time on a busy machine. The `failover` benchmark checks the exact time.
const AFTER_KILL: Duration = Duration::from_secs(12);
/// The time limit for a failover after the leader releases its lease. A lease that was not released
/// would last at least another 4.5 s, so a faster failover proves that it was released.
const AFTER_RELEASE: Duration = Duration::from_secs(4);

async fn fleet(persistence: Persistence) -> TestCluster {
    let server = server_binary::find_mock().expect("built");
    TestCluster::builder()
        .server(server)
        .settings(leadership::settings())
        .redis(Some(persistence))
        .start()
        .await
        .expect("the fleet starts")
}

async fn first_leader(cluster: &TestCluster) -> Leader {
    wait_leader(cluster, ROLE, None, TIMEOUT)
        .await
        .expect("one orchestrator is active")
        .0
}

/// Waits until all nodes name the same orchestrator and epoch.
async fn all_follow(cluster: &TestCluster, leader: &Leader) {
    wait_for(
        format!("all to follow {leader:?}"),
        TIMEOUT,
        async || -> anyhow::Result<()> {
            for node in &cluster.nodes {
                let view = leadership::view(node, ROLE).await?;
                let follows =
                    view.leader.as_ref() == Some(&leader.node) && view.epoch == Some(leader.epoch);
                anyhow::ensure!(
                    follows,
                    "{} sees {:?}, epoch {:?}",
                    node.id,
                    view.leader,
                    view.epoch
                );

                let acts = view.standing == ElectionStatusView::Acting;
                anyhow::ensure!(
                    acts == (node.id == leader.node),
                    "{} is {:?}",
                    node.id,
                    view.standing
                );
            }

            Ok(())
        },
    )
    .await
    .expect("the check passes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_node_takes_over_from_a_killed_stopped_or_drained_orchestrator() {
    let _turn = cluster::turn().await;
    let mut cluster = fleet(Persistence::Everything).await;
    let first = first_leader(&cluster).await;
    all_follow(&cluster, &first).await;

    cluster
        .node_mut(&first.node)
        .expect("it exists")
        .agent
        .process
        .kill();

    let (second, killed) = wait_leader(&cluster, ROLE, Some(&first), TIMEOUT)
        .await
        .expect("another orchestrator takes over");
    assert!(
        killed <= AFTER_KILL,
        "after SIGKILL another acted only after {killed:?}"
    );

    cluster
        .node_mut(&first.node)
        .expect("it exists")
        .restart_agent()
        .await
        .expect("it is back");
    all_follow(&cluster, &second).await;

    // Stop the leader gracefully, as an upgrade would.
    let began = std::time::Instant::now();
    cluster
        .node_mut(&second.node)
        .expect("it exists")
        .agent
        .process
        .signal(libc::SIGTERM);

    let (third, _) = wait_leader(&cluster, ROLE, Some(&second), TIMEOUT)
        .await
        .expect("another orchestrator takes over");
    let stopped = began.elapsed();
    assert!(
        stopped <= AFTER_RELEASE,
        "after SIGTERM another acted only after {stopped:?}"
    );

    let node = cluster.node_mut(&second.node).expect("it exists");
    node.agent.process.stop();
    node.restart_agent().await.expect("it is back");
    all_follow(&cluster, &third).await;

    let agent = &cluster.node(&third.node).expect("it exists").agent;
    wait_for(
        "the restarted nodes to serve",
        TIMEOUT,
        async || -> anyhow::Result<()> {
            let members = agent.fleet().await?.members;
            let serves = |member: &&MemberView| {
                let up = |load: &LoadReport| {
                    load.state == NodeState::Active && load.server == ServerHealth::Up
                };
                member.liveness == Liveness::Alive && member.load.as_ref().is_some_and(up)
            };
            let serving = members.iter().filter(serves).count();
            anyhow::ensure!(serving == cluster.nodes.len(), "{serving} serve");
            Ok(())
        },
    )
    .await
    .expect("the check passes");

    let began = std::time::Instant::now();
    agent
        .drain(&DrainCommand::default())
        .await
        .expect("the request succeeds")
        .expect("it begins");

    let (fourth, _) = wait_leader(&cluster, ROLE, Some(&third), TIMEOUT)
        .await
        .expect("another orchestrator takes over");
    let drained = began.elapsed();
    assert!(
        drained <= AFTER_RELEASE,
        "after a drain began another acted only after {drained:?}"
    );
    assert!(fourth.epoch > third.epoch);

    notes::ran(&format!(
        "orchestrator killed: another acts after {:.1} s; stopped: {:.1} s; drained: {:.1} s",
        killed.as_secs_f64(),
        stopped.as_secs_f64(),
        drained.as_secs_f64()
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_orchestrator_becomes_a_follower_when_it_resumes() {
    let _turn = cluster::turn().await;
    let mut cluster = fleet(Persistence::Everything).await;
    let frozen = first_leader(&cluster).await;
    cluster
        .node_mut(&frozen.node)
        .expect("it exists")
        .agent
        .process
        .freeze();

    let (next, _) = wait_leader(&cluster, ROLE, Some(&frozen), TIMEOUT)
        .await
        .expect("another orchestrator takes over");
    cluster
        .node_mut(&frozen.node)
        .expect("it exists")
        .agent
        .process
        .thaw();
    all_follow(&cluster, &next).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_leader_without_redis_and_epoch_still_rises_after_data_loss() {
    let _turn = cluster::turn().await;
    let mut cluster = fleet(Persistence::Nothing).await;
    let before = first_leader(&cluster).await;
    all_follow(&cluster, &before).await;
    cluster.redis.as_mut().expect("it exists").process.kill();

    // Without Redis, only the node whose name sorts first may still grow the cluster. All other
    // nodes must be idle.
    wait_for(
        "one node to be grow-only and the others idle",
        TIMEOUT,
        async || -> anyhow::Result<()> {
            for node in cluster.of_role(ROLE) {
                let view = leadership::view(node, ROLE).await?;
                let first = node.id == NodeId::new("dist-1")?;
                let wanted = if first {
                    ElectionStatusView::GrowOnly
                } else {
                    ElectionStatusView::Idle
                };
                anyhow::ensure!(
                    view.standing == wanted,
                    "{} is {:?}: {}",
                    node.id,
                    view.standing,
                    view.why
                );
            }

            Ok(())
        },
    )
    .await
    .expect("they are");

    cluster
        .redis
        .as_mut()
        .expect("it exists")
        .restart()
        .await
        .expect("it is back, and empty");

    let (after, _) = wait_leader(&cluster, ROLE, None, TIMEOUT)
        .await
        .expect("one orchestrator is active");
    assert!(after.epoch > before.epoch, "{after:?} follows {before:?}");
    all_follow(&cluster, &after).await;
}
