//! Tests that an agent starts without Redis, peers or MediaMTX, and connects to each when it becomes available.

use anyhow::{Result, ensure};
use mtxfleet_tests::lab::redis::Keeps;
use mtxfleet_tests::lab::wait::{PATIENCE, wait_for};
use mtxfleet_tests::lab::{self, Lab};
use mtxfleet_wire::{ClusterName, Liveness, LoadReport, NodeId, RegistryKeys, ServerHealth};

async fn wait_load(lab: &Lab, id: &NodeId, what: &str, holds: impl Fn(&LoadReport) -> bool) {
    let agent = &lab.node(id).expect("it exists").agent;
    wait_for(what, PATIENCE, async || -> Result<()> {
        let load = agent.member().await?.load;
        ensure!(load.as_ref().is_some_and(&holds), "{load:?}");
        Ok(())
    })
    .await
    .expect("in time");
}

async fn readiness(lab: &Lab, id: &NodeId) -> (reqwest::StatusCode, String) {
    let url = lab.node(id).expect("it exists").agent.url() + "/readyz";
    let answer = reqwest::get(url).await.expect("the request succeeds");
    (answer.status(), answer.text().await.expect("text"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_starts_without_redis_peers_and_server_and_joins_each_as_it_comes() {
    let _turn = lab::turn().await;
    let builder = Lab::builder().distribution(2).cameras([]).redis(Some(Keeps::Nothing));
    let mut lab = builder.start().await.expect("the fleet starts");
    let id = NodeId::new("dist-1").expect("an id");
    lab.redis.as_mut().expect("it exists").process.kill();
    for node in &mut lab.nodes {
        node.agent.process.kill();
    }
    lab.node_mut(&id).expect("it exists").server.process.kill();

    lab.node_mut(&id).expect("there").restart_agent().await.expect("the agent starts without its dependencies");
    wait_load(&lab, &id, "its server to be reported down", |load| matches!(load.server, ServerHealth::Away(_))).await;
    let load = lab.node(&id).expect("it exists").agent.member().await.expect("the request succeeds").load.expect("a report");
    assert_eq!((load.workers, load.outbound), (None, None), "unavailable metrics must be unknown, not zero");
    assert_eq!(load.redis, Some(false));
    let (status, reasons) = readiness(&lab, &id).await;
    assert_eq!(status, reqwest::StatusCode::SERVICE_UNAVAILABLE);
    assert!(reasons.contains("MediaMTX is away"), "{reasons}");

    let server = &mut lab.node_mut(&id).expect("it exists").server;
    server.process.restart().expect("started");
    server.wait_ready().await.expect("up");
    wait_load(&lab, &id, "its server to be up", |load| load.server == ServerHealth::Up).await;
    assert_eq!(readiness(&lab, &id).await.0, reqwest::StatusCode::OK);

    lab.redis.as_mut().expect("it exists").restart().await.expect("up");
    wait_load(&lab, &id, "Redis to be reached", |load| load.redis == Some(true)).await;
    let keys = RegistryKeys::new(&ClusterName::new(lab::CLUSTER).expect("valid"));
    let redis = lab.redis.as_ref().expect("it exists").connect().await.expect("connected");
    wait_for("its record in Redis", PATIENCE, async || -> Result<()> {
        let known: Vec<String> = redis::cmd("HKEYS").arg(keys.nodes()).query_async(&mut redis.clone()).await?;
        ensure!(known == ["dist-1"], "{known:?}");
        Ok(())
    })
    .await
    .expect("in time");

    for other in ["ingest-1", "dist-2"] {
        let other = NodeId::new(other).expect("an id");
        lab.node_mut(&other).expect("it exists").restart_agent().await.expect("up");
    }
    let agent = &lab.node(&id).expect("it exists").agent;
    wait_for("all three to be members", PATIENCE, async || -> Result<()> {
        let fleet = agent.fleet().await?;
        let alive = fleet.members.iter().filter(|m| m.liveness == Liveness::Alive && m.load.is_some()).count();
        ensure!(alive == 3, "{:?}", fleet.members);
        Ok(())
    })
    .await
    .expect("in time");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_whose_clock_is_behind_and_that_has_lost_its_state_is_heard_all_the_same() {
    let _turn = lab::turn().await;
    let mut lab = Lab::builder().distribution(2).cameras([]).start().await.expect("the fleet starts");
    let (id, other) = (NodeId::new("dist-1").expect("an id"), NodeId::new("dist-2").expect("an id"));
    let state = lab.folder().join(id.as_str()).join("state");
    let started = async |lab: &Lab| -> Result<u64> {
        let members = lab.node(&other).expect("it exists").agent.fleet().await?.members;
        let member = members.iter().find(|member| member.node == id && member.liveness == Liveness::Alive);
        Ok(member.and_then(|member| member.facts.as_ref()).map_or(0, |facts| facts.started.0))
    };
    // The first restart simulates a clock that is an hour ahead, by writing a later generation number.
    for is_ahead in [true, false] {
        let before = started(&lab).await.expect("the request succeeds");
        lab.node_mut(&id).expect("it exists").agent.process.kill();
        if is_ahead {
            let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970");
            std::fs::write(state.join("generation"), (now.as_millis() + 3_600_000).to_string()).expect("written");
        } else {
            std::fs::remove_dir_all(&state).expect("removed");
        }
        lab.node_mut(&id).expect("it exists").restart_agent().await.expect("up");
        wait_for("the other node to see the restarted agent", PATIENCE, async || -> Result<()> {
            let heard = started(&lab).await?;
            ensure!(heard > before, "{heard} and {before}");
            Ok(())
        })
        .await
        .expect("in time");
    }
}
