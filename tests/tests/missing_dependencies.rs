//! Tests that an agent starts without Redis, peers or MediaMTX, and connects to each when it
//! becomes available.

use anyhow::{Result, ensure};
use mtxfleet_tests::cluster::redis::Persistence;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster};
use mtxfleet_wire::{ClusterName, Liveness, LoadReport, NodeId, RegistryKeys, ServerHealth};

async fn wait_load(
    cluster: &TestCluster,
    id: &NodeId,
    what: &str,
    condition: impl Fn(&LoadReport) -> bool,
) {
    let agent = &cluster.node(id).expect("it exists").agent;
    wait_for(what, TIMEOUT, async || -> Result<()> {
        let load = agent.member().await?.load;
        ensure!(load.as_ref().is_some_and(&condition), "{load:?}");
        Ok(())
    })
    .await
    .expect("in time");
}

async fn readiness(cluster: &TestCluster, id: &NodeId) -> (reqwest::StatusCode, String) {
    let url = cluster.node(id).expect("it exists").agent.url() + "/readyz";
    let answer = reqwest::get(url).await.expect("the request succeeds");
    (answer.status(), answer.text().await.expect("text"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_starts_without_dependencies_and_connects_to_each_later() {
    let _turn = cluster::turn().await;
    let builder = TestCluster::builder()
        .distribution(2)
        .cameras([])
        .redis(Some(Persistence::Nothing));
    let mut cluster = builder.start().await.expect("the fleet starts");
    let id = NodeId::new("dist-1").expect("an id");
    cluster.redis.as_mut().expect("it exists").process.kill();

    for node in &mut cluster.nodes {
        node.agent.process.kill();
    }
    cluster
        .node_mut(&id)
        .expect("it exists")
        .server
        .process
        .kill();

    cluster
        .node_mut(&id)
        .expect("there")
        .restart_agent()
        .await
        .expect("the agent starts without its dependencies");
    wait_load(&cluster, &id, "its server to be reported down", |load| {
        matches!(load.server, ServerHealth::Unreachable(_))
    })
    .await;

    let load = cluster
        .node(&id)
        .expect("it exists")
        .agent
        .member()
        .await
        .expect("the request succeeds")
        .load
        .expect("a report");
    assert_eq!(
        (load.workers, load.outbound),
        (None, None),
        "unavailable metrics must be unknown, not zero"
    );
    assert_eq!(load.redis, Some(false));

    let (status, reasons) = readiness(&cluster, &id).await;
    assert_eq!(status, reqwest::StatusCode::SERVICE_UNAVAILABLE);
    assert!(reasons.contains("MediaMTX is not responding"), "{reasons}");

    let server = &mut cluster.node_mut(&id).expect("it exists").server;
    server.process.restart().expect("started");
    server.wait_ready().await.expect("up");
    wait_load(&cluster, &id, "its server to be up", |load| {
        load.server == ServerHealth::Up
    })
    .await;
    assert_eq!(readiness(&cluster, &id).await.0, reqwest::StatusCode::OK);

    cluster
        .redis
        .as_mut()
        .expect("it exists")
        .restart()
        .await
        .expect("up");
    wait_load(&cluster, &id, "Redis to be reached", |load| {
        load.redis == Some(true)
    })
    .await;

    let keys = RegistryKeys::new(&ClusterName::new(cluster::CLUSTER).expect("valid"));
    let redis = cluster
        .redis
        .as_ref()
        .expect("it exists")
        .connect()
        .await
        .expect("connected");
    wait_for("its record in Redis", TIMEOUT, async || -> Result<()> {
        let known: Vec<String> = redis::cmd("HKEYS")
            .arg(keys.nodes())
            .query_async(&mut redis.clone())
            .await?;
        ensure!(known == ["dist-1"], "{known:?}");
        Ok(())
    })
    .await
    .expect("in time");

    for other in ["ingest-1", "dist-2"] {
        let other = NodeId::new(other).expect("an id");
        cluster
            .node_mut(&other)
            .expect("it exists")
            .restart_agent()
            .await
            .expect("up");
    }

    let agent = &cluster.node(&id).expect("it exists").agent;
    wait_for(
        "all three to be members",
        TIMEOUT,
        async || -> Result<()> {
            let fleet = agent.fleet().await?;
            let alive = fleet
                .members
                .iter()
                .filter(|m| m.liveness == Liveness::Alive && m.load.is_some())
                .count();
            ensure!(alive == 3, "{:?}", fleet.members);
            Ok(())
        },
    )
    .await
    .expect("in time");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_rejoins_after_losing_its_state_with_a_clock_that_went_back() {
    let _turn = cluster::turn().await;
    let mut cluster = TestCluster::builder()
        .distribution(2)
        .cameras([])
        .start()
        .await
        .expect("the fleet starts");
    let (id, other) = (
        NodeId::new("dist-1").expect("an id"),
        NodeId::new("dist-2").expect("an id"),
    );
    let state = cluster.directory().join(id.as_str()).join("state");
    let started = async |cluster: &TestCluster| -> Result<u64> {
        let members = cluster
            .node(&other)
            .expect("it exists")
            .agent
            .fleet()
            .await?
            .members;
        let member = members
            .iter()
            .find(|member| member.node == id && member.liveness == Liveness::Alive);
        Ok(member
            .and_then(|member| member.facts.as_ref())
            .map_or(0, |facts| facts.started.0))
    };

    // An agent's gossip generation number, which tells other nodes that it has restarted, is
    // derived from its start time. Before the first restart, write a later number to its state
    // directory, to simulate a clock that was an hour ahead.
    for is_ahead in [true, false] {
        let before = started(&cluster).await.expect("the request succeeds");
        cluster
            .node_mut(&id)
            .expect("it exists")
            .agent
            .process
            .kill();
        if is_ahead {
            let now = std::time::SystemTime::now()
                .duration_since(std::time::UNIX_EPOCH)
                .expect("after 1970");
            std::fs::write(
                state.join("generation"),
                (now.as_millis() + 3_600_000).to_string(),
            )
            .expect("written");
        } else {
            std::fs::remove_dir_all(&state).expect("removed");
        }

        cluster
            .node_mut(&id)
            .expect("it exists")
            .restart_agent()
            .await
            .expect("up");
        wait_for(
            "the other node to see the restarted agent",
            TIMEOUT,
            async || -> Result<()> {
                let latest = started(&cluster).await?;
                ensure!(latest > before, "{latest} and {before}");
                Ok(())
            },
        )
        .await
        .expect("in time");
    }
}
