//! Tests the choice between agents and Redis. Notices come from an agent, or from Redis if no agent
//! is available. Reports go to Redis while it is reachable.

use anyhow::{Context as _, Result};
use mtxfleet_ai_client::StreamConfig;
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::programs;
use mtxfleet_tests::cluster::wait::wait_for;
use mtxfleet_wire::{EventKind, FleetEvent, RegistryKeys, WorkerRecord, WorkerReport};
use redis::AsyncCommands as _;
use redis::streams::StreamRangeReply;

use crate::faults::{BOUND, CAMERA, Scene, WORKER};
use crate::support::{back_in_service, event, notice};

pub(crate) struct Redis {
    pub process: Process,
    /// The URL for a worker, using the documented `worker` ACL user.
    pub url: String,
    address: std::net::SocketAddr,
}

/// Returns the documented ACL rules for the `worker` user, adapted to the test fleet.
fn worker_user() -> Vec<String> {
    let users = include_str!("../../../../docs/ref/redis-users.acl").replace("{fleet}", "{lab}");
    let user = users
        .lines()
        .find(|user| user.starts_with("user worker"))
        .expect("it has one")
        .to_owned();
    user.split(' ').skip(1).map(str::to_owned).collect()
}

impl Redis {
    pub async fn start(scene: &mut Scene) -> Result<Option<Self>> {
        Self::start_with(scene, &[]).await
    }

    async fn start_with(scene: &mut Scene, more: &[&str]) -> Result<Option<Self>> {
        let program = match programs::find("redis-server") {
            Ok(program) => program,
            Err(error) => {
                mtxfleet_tests::notes::skipped(
                    "worker library: notices by Redis",
                    &format!("{error:#}"),
                );
                return Ok(None);
            }
        };
        let address = scene.fleet.addresses.port()?;
        let ip = address.ip().to_string();
        let port = address.port().to_string();
        let folder = scene.fleet.logs.path();
        let nodes = format!("nodes-{port}.conf");
        let args = [
            "--bind",
            &ip,
            "--port",
            &port,
            "--save",
            "",
            "--appendonly",
            "no",
            "--cluster-config-file",
            &nodes,
        ];

        let recipe = ProcessSpec::new("redis", program)
            .args(["--user".to_owned()])
            .args(worker_user())
            .args(args)
            .args(["--dir".to_owned(), folder.display().to_string()]);
        let process = recipe.args(more.iter().copied()).start(folder)?;
        let redis = Self {
            process,
            url: format!("redis://worker:CHANGE-worker@{address}"),
            address,
        };
        wait_for("Redis", BOUND, async || redis.connect().await.map(drop)).await?;
        Ok(Some(redis))
    }

    pub async fn connect(&self) -> Result<redis::aio::MultiplexedConnection> {
        Ok(redis::Client::open(format!("redis://{}", self.address))?
            .get_multiplexed_async_connection()
            .await?)
    }
}

/// Registers a node in Redis. If no node is registered, workers assume that no agent uses this
/// Redis. They then send their reports to agents, and wait for a registration before they first
/// start.
pub(crate) async fn register_node(redis: &mut redis::aio::MultiplexedConnection) -> Result<()> {
    let _: () = redis
        .hset(RegistryKeys::new(&"lab".parse()?).nodes(), "a", "{}")
        .await?;
    Ok(())
}

/// Waits for `count` reports in Redis and returns them.
async fn reports(
    redis: &mut redis::aio::MultiplexedConnection,
    keys: &RegistryKeys,
    count: usize,
) -> Result<Vec<WorkerReport>> {
    wait_for("reports in Redis", BOUND, async || {
        let found: StreamRangeReply = redis
            .xrange_all(keys.worker_reports())
            .await
            .map_err(|e| e.to_string())?;
        let texts: Vec<String> = found
            .ids
            .iter()
            .filter_map(|entry| entry.get("report"))
            .collect();
        if texts.len() < count {
            Err(format!("{texts:?}"))
        } else {
            Ok(texts)
        }
    })
    .await?
    .iter()
    .map(|text| Ok(serde_json::from_str(text)?))
    .collect()
}

fn json(event: &FleetEvent) -> Result<String> {
    Ok(serde_json::to_string(event)?)
}

/// Returns the number of subscribers to the event channel. A worker subscribes only while no agent
/// is available.
async fn subscribers(
    redis: &mut redis::aio::MultiplexedConnection,
    keys: &RegistryKeys,
) -> Result<u32> {
    let (_, count): (String, u32) = redis::cmd("PUBSUB")
        .arg("NUMSUB")
        .arg(keys.events())
        .query_async(redis)
        .await?;
    Ok(count)
}

#[tokio::test]
async fn notices_fall_back_from_agent_to_redis() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: an agent, and Redis in its place").await?
    else {
        return Ok(());
    };
    let Some(mut server) = Redis::start(&mut scene).await? else {
        return Ok(());
    };

    let mut redis = server.connect().await?;
    let keys = RegistryKeys::new(&"lab".parse()?);
    register_node(&mut redis).await?;
    let mut worker = scene
        .worker(StreamConfig {
            redis: Some(server.url.clone()),
            ..scene.config.clone()
        })
        .await?;
    worker.wait_for_frames(25).await?;

    let leg = worker.leg().context("it reads")?;

    scene.agent.wait_for_listeners(1).await?;
    let order = scene.order("d1", &worker)?;
    scene.agent.send("a", notice(&order));
    let received = reports(&mut redis, &keys, 1).await?;
    assert!(
        matches!(&received[0], WorkerReport::Acknowledged { leg: of, .. } if *of == leg),
        "{received:?}"
    );

    scene.agent.send("a", EventKind::DrainMove(order));
    let leg = worker.leg_after(&leg).await?;
    let received = reports(&mut redis, &keys, 2).await?;
    assert!(
        matches!(&received[1], WorkerReport::Moved { new_leg, .. } if *new_leg == leg),
        "{received:?}"
    );

    let record: WorkerRecord = wait_for("the worker's record", BOUND, async || {
        let text: Option<String> = redis
            .hget(keys.workers(), format!("{WORKER}/{CAMERA}"))
            .await
            .map_err(|e| e.to_string())?;
        let record: WorkerRecord =
            serde_json::from_str(&text.ok_or("none")?).map_err(|e| e.to_string())?;
        if record.counters.handovers == 1 {
            Ok(record)
        } else {
            Err(format!("{record:?}"))
        }
    })
    .await?;

    assert_eq!(
        (record.worker.as_str(), record.stream.as_str()),
        (WORKER, CAMERA)
    );

    // Deliver a notice through pub/sub.
    scene.agent.accept_listeners(false);
    wait_for("the worker to subscribe", BOUND, async || {
        let count = subscribers(&mut redis, &keys).await?;
        anyhow::ensure!(count > 0, "no subscribers");
        Ok(())
    })
    .await?;

    let _: u32 = redis
        .publish(keys.events(), json(&event("a", back_in_service()))?)
        .await?;
    let order = scene.fleet.order("d2", "b", &["a"], CAMERA, WORKER, &leg);
    let _: u32 = redis
        .publish(keys.events(), json(&event("b", notice(&order)))?)
        .await?;
    let received = reports(&mut redis, &keys, 3).await?;
    assert!(
        matches!(&received[2], WorkerReport::Acknowledged { leg: of, .. } if *of == leg),
        "{received:?}"
    );

    // Deliver a command only through the log, as if the worker had been disconnected when it was
    // published.
    let _: String = redis
        .xadd(
            keys.event_log(),
            "*",
            &[("event", json(&event("b", EventKind::DrainMove(order)))?)],
        )
        .await?;
    let leg = worker.leg_after(&leg).await?;
    let received = reports(&mut redis, &keys, 4).await?;
    assert!(
        matches!(&received[3], WorkerReport::Moved { new_leg, to: Some(_), .. } if *new_leg == leg),
        "{received:?}"
    );

    // Without Redis, reports go to the agent.
    server.process.kill();
    scene.agent.accept_listeners(true);
    scene.agent.wait_for_listeners(2).await?;
    scene.agent.send(
        "a",
        notice(&scene.fleet.order("d3", "a", &["b"], CAMERA, WORKER, &leg)),
    );

    let report = scene.agent.report().await?;
    assert!(
        matches!(&report, WorkerReport::Acknowledged { leg: of, .. } if *of == leg),
        "{report:?}"
    );

    worker.wait_for_frames(worker.frames() + 25).await?;
    let outcome = worker.finish().await?;
    assert!(outcome.comparison.is_perfect(), "{:?}", outcome.comparison);
    assert_eq!(outcome.counters.handovers, 2);
    Ok(())
}

#[tokio::test]
async fn reports_go_to_agents_if_redis_has_no_nodes() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: a Redis that no agent uses").await? else {
        return Ok(());
    };
    let Some(server) = Redis::start(&mut scene).await? else {
        return Ok(());
    };

    let worker = scene
        .worker(StreamConfig {
            redis: Some(server.url.clone()),
            ..scene.config.clone()
        })
        .await?;
    worker.wait_for_frames(25).await?;

    let leg = worker.leg().context("it reads")?;
    scene.agent.wait_for_listeners(1).await?;
    scene.agent.send("a", notice(&scene.order("d1", &worker)?));
    let report = scene.agent.report().await?;
    assert!(
        matches!(&report, WorkerReport::Acknowledged { leg: of, .. } if *of == leg),
        "{report:?}"
    );
    assert!(worker.finish().await?.comparison.is_perfect());
    Ok(())
}

#[tokio::test]
async fn command_from_redis_never_leads_to_an_unknown_node() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: a command that no agent confirms").await?
    else {
        return Ok(());
    };
    let Some(server) = Redis::start(&mut scene).await? else {
        return Ok(());
    };

    let mut redis = server.connect().await?;
    let keys = RegistryKeys::new(&"lab".parse()?);
    register_node(&mut redis).await?;
    scene.agent.accept_listeners(false);

    let mut worker = scene
        .worker(StreamConfig {
            redis: Some(server.url.clone()),
            ..scene.config.clone()
        })
        .await?;
    worker.wait_for_frames(25).await?;

    let leg = worker.leg().context("it reads")?;
    // This listener must never receive a connection, which would expose the worker's credentials.
    let impostor = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let mut order = scene.order("d1", &worker)?;
    order.legs[0].candidates[0].rtsp = impostor.local_addr()?.to_string();
    scene.balancer.point_to(scene.fleet.nodes["b"].rtsp);

    let _: String = redis
        .xadd(
            keys.event_log(),
            "*",
            &[("event", json(&event("a", EventKind::DrainMove(order)))?)],
        )
        .await?;
    let new_leg = worker.leg_after(&leg).await?;
    let received = reports(&mut redis, &keys, 1).await?;
    assert!(
        matches!(&received[0], WorkerReport::Moved { new_leg: of, to: None, .. } if *of == new_leg),
        "{received:?}"
    );

    let came = tokio::time::timeout(std::time::Duration::from_millis(100), impostor.accept()).await;
    assert!(came.is_err(), "the worker connected to the unknown node");
    assert!(worker.finish().await?.comparison.is_perfect());
    Ok(())
}

#[tokio::test]
async fn any_redis_cluster_member_can_be_configured() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: Redis in cluster mode").await? else {
        return Ok(());
    };
    let in_a_cluster = ["--cluster-enabled", "yes"];
    let Some(named) = Redis::start_with(&mut scene, &in_a_cluster).await? else {
        return Ok(());
    };
    let Some(other) = Redis::start_with(&mut scene, &in_a_cluster).await? else {
        return Ok(());
    };

    let mut at_named = named.connect().await?;
    let mut at_other = other.connect().await?;
    redis::cmd("CLUSTER")
        .arg("ADDSLOTSRANGE")
        .arg(0)
        .arg(16383)
        .exec_async(&mut at_other)
        .await?;

    let ip = other.address.ip().to_string();
    let port = other.address.port().to_string();
    redis::cmd("CLUSTER")
        .arg("MEET")
        .arg(ip)
        .arg(port)
        .exec_async(&mut at_named)
        .await?;
    wait_for("the cluster to be up", BOUND, async || {
        for redis in [&mut at_named, &mut at_other] {
            let info: String = redis::cmd("CLUSTER")
                .arg("INFO")
                .query_async(redis)
                .await
                .map_err(|e| e.to_string())?;
            if !info.contains("cluster_state:ok") {
                return Err(info);
            }
        }
        Ok(())
    })
    .await?;

    let keys = RegistryKeys::new(&"lab".parse()?);
    register_node(&mut at_other).await?;
    scene.agent.accept_listeners(false);
    let worker = scene
        .worker(StreamConfig {
            redis: Some(named.url.clone()),
            ..scene.config.clone()
        })
        .await?;
    worker.wait_for_frames(25).await?;

    let leg = worker.leg().context("it reads")?;
    let notice = json(&event("a", notice(&scene.order("d1", &worker)?)))?;
    let _: String = at_other
        .xadd(keys.event_log(), "*", &[("event", notice)])
        .await?;
    let received = reports(&mut at_other, &keys, 1).await?;
    assert!(
        matches!(&received[0], WorkerReport::Acknowledged { leg: of, .. } if *of == leg),
        "{received:?}"
    );
    assert!(worker.finish().await?.comparison.is_perfect());
    Ok(())
}

#[tokio::test]
async fn rejected_reports_are_dropped_and_reading_continues() -> Result<()> {
    let Some(mut scene) = Scene::start("worker library: a wrong token").await? else {
        return Ok(());
    };
    let mut worker = scene
        .worker(StreamConfig {
            worker_token: Some("wrong".into()),
            ..scene.config.clone()
        })
        .await?;
    scene.agent.wait_for_listeners(1).await?;
    worker.wait_for_frames(25).await?;

    let leg = worker.leg().context("it reads")?;
    scene
        .agent
        .send("a", EventKind::DrainMove(scene.order("d1", &worker)?));
    worker.leg_after(&leg).await?;
    wait_for("the report to be refused", BOUND, async || {
        let refused = scene.agent.refused();
        if refused == 1 {
            Ok(())
        } else {
            Err(format!("refused {refused} times"))
        }
    })
    .await?;

    worker.wait_for_frames(worker.frames() + 50).await?;
    assert_eq!(scene.agent.refused(), 1, "the rejected report was retried");
    assert!(scene.agent.reports.try_recv().is_err());
    assert!(worker.finish().await?.comparison.is_perfect());
    Ok(())
}
