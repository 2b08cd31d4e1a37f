//! Tests two instances of `mtxfleet balancer` in front of a fleet. The cases cover nodes that join
//! and drain, balancers that are killed, reloaded or suspended in each drain phase, and an HLS
//! player that switches balancers. Two more cases cover a worker that can reach only the balancer.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_ai_client::{StreamConfig, Via};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::agent::client;
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::fleet_balancer::FleetBalancer;
use mtxfleet_tests::cluster::node::{Node, Settings};
use mtxfleet_tests::cluster::prober::Prober;
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::worker::Worker;
use mtxfleet_tests::cluster::{self, Builder, TestCluster, drain};
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_tests::{compare, notes};
use mtxfleet_wire::{DrainOutcome, LegEnd, NodeId, Phase, Role};
use reqwest::Url;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const DRAIN_TIMEOUT: Duration = Duration::from_secs(90);

/// After a drain is requested, each balancer must stop routing to the node within this time.
const MAX_REMOVAL_TIME: Duration = Duration::from_millis(1_500);

/// A new node must receive readers within this time of becoming ready.
const MAX_JOIN_TIME: Duration = Duration::from_secs(2);

const SUSPEND_DURATION: Duration = Duration::from_secs(15);

/// Frames that every worker must receive between two drains.
const SETTLE_FRAMES: usize = 50;

/// The test opens new connections in `CROWDS` batches of `CROWD` connections each. Each batch stays
/// open briefly.
const CROWDS: usize = 25;
const CROWD: usize = 40;

async fn real(what: &str) -> Option<ServerBinary> {
    let found = tokio::task::spawn_blocking(server_binary::find_real)
        .await
        .expect("no panic");
    let absent = |reasons: Vec<String>| {
        notes::skipped(&format!("{what} on MediaMTX itself"), &reasons.join("; "))
    };
    found
        .expect("MEDIAMTX_BIN works, when it is set")
        .map_err(absent)
        .ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn balancers_quickly_add_new_nodes_and_remove_draining_ones_on_mediamtx() {
    if let Some(server) = real("nodes that join and drain behind two balancers").await {
        nodes_come_and_go(server).await.expect("both follow");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn balancer_failure_in_any_drain_phase_loses_no_frames_on_mediamtx() {
    if let Some(server) = real("balancers that fail in a drain").await {
        balancers_fail(server).await.expect("nothing is lost");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_behind_a_balancer_survives_an_ingestion_drain_on_mediamtx() {
    if let Some(server) = real("a worker that reaches only a balancer").await {
        a_camera_changes_nodes(server)
            .await
            .expect("nothing is lost");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_behind_a_balancer_leaves_one_of_five_nodes_without_loss_on_mediamtx() {
    if let Some(server) = real("a worker that reaches only a balancer in front of five nodes").await
    {
        one_of_five_drains(server).await.expect("nothing is lost");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hls_session_survives_balancer_failover_and_reload_in_a_drain_on_mediamtx() {
    if let Some(server) = real("an HLS session through two balancers").await {
        a_standby_takes_over(server)
            .await
            .expect("the step completes");
    }
}

fn fleet(server: ServerBinary) -> Builder {
    TestCluster::builder()
        .cameras([CameraKind::H264])
        .settings(Settings::demo())
        .server(server)
}

/// Starts a fleet whose drains wait for every balancer that polls the nodes, not just the test
/// cluster's own HAProxy.
async fn started(fleet: Builder) -> Result<TestCluster> {
    let mut cluster = fleet.start().await?;
    let directory = cluster.directory().to_owned();
    let without_expected_pollers = |text: String| {
        let lines = text.lines().map(|line| {
            if line.starts_with("expected_pollers") {
                ""
            } else {
                line
            }
        });
        lines.collect::<Vec<_>>().join("\n")
    };

    for node in &mut cluster.nodes {
        node.reconfigure(&directory, without_expected_pollers)?;
        node.agent.process.signal(libc::SIGHUP);
    }
    Ok(cluster)
}

async fn balanced(fleet: Builder) -> Result<(TestCluster, [FleetBalancer; 2], Vec<NodeId>)> {
    let cluster = started(fleet).await?;
    let nodes: Vec<NodeId> = cluster
        .of_role(Role::Distribution)
        .map(|node| node.id.clone())
        .collect();
    // These tests check HAProxy's behaviour, so route RTSP through it too.
    let start = |name| FleetBalancer::start_with(name, &cluster, &nodes, &["--rtsp-by-haproxy"]);
    let balancers = tokio::try_join!(start("lb-1"), start("lb-2"))?;
    Ok((cluster, balancers.into(), nodes))
}

async fn nodes_come_and_go(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn_alone().await;
    let (mut cluster, balancers, _) = balanced(fleet(server)).await?;
    let gone = NodeId::new("dist-2")?;
    let mut probers = balancers
        .each_ref()
        .map(|lb| Prober::start_at(lb.live, lb.statistics(), &gone));
    for prober in &mut probers {
        prober.wait_given(TIMEOUT).await?;
    }

    let node = cluster.node(&gone)?;
    let ordered = Instant::now();
    let order = drain::request(&node.agent, "test").await?;
    drain::wait_phase(&node.agent, &order.drain, Phase::WorkerMigration, TIMEOUT).await?;

    let mut out = Vec::new();
    for prober in probers {
        let last = prober.stop().await?.context("it had readers")?;
        out.push(last.saturating_duration_since(ordered));
    }

    ensure!(
        out.iter().all(|out| *out < MAX_REMOVAL_TIME),
        "the balancers stopped routing to the node only after {out:?}"
    );

    let (came, refused) = open_new_connections(node, &balancers).await?;
    ensure!(
        (came, refused) == (0, 0),
        "{came} of {} connections reached a drained node, and {refused} were refused",
        CROWDS * CROWD
    );

    drain::follow(&node.agent, &order.drain, DRAIN_TIMEOUT, |_| {}).await?;

    let taken = launched(&mut cluster, &balancers).await?;
    ensure!(
        taken < MAX_JOIN_TIME,
        "a new node waited {taken:?} for readers"
    );

    notes::ran(&format!(
        "two balancers: a draining node was removed in {out:.2?}, and a new node was added \
         {taken:.2?} after it became ready"
    ));
    Ok(())
}

/// Opens new connections and returns how many reach this node and how many fail. One balancer is
/// reloaded halfway through.
async fn open_new_connections(
    node: &Node,
    balancers: &[FleetBalancer; 2],
) -> Result<(usize, usize)> {
    let before = connections(node).await?;
    let mut came = 0;
    let mut refused = 0;
    for crowd in 0..CROWDS {
        if crowd == CROWDS / 2 {
            balancers[0].reload().await?;
        }
        let mut stay = Vec::new();
        for reader in 0..CROWD {
            let stream = format!("probe-{}", crowd * CROWD + reader);
            match connect_reader(balancers[reader % 2].live, &stream).await {
                Ok(connection) => stay.push(connection),
                Err(_) => refused += 1,
            }
        }
        came += connections(node).await?.difference(&before).count();
    }

    Ok((came, refused))
}

/// Sends an OPTIONS request for the stream and returns the open connection.
async fn connect_reader(balancer: SocketAddr, stream: &str) -> Result<TcpStream> {
    let mut connection = TcpStream::connect(balancer).await?;
    let request = format!("OPTIONS rtsp://{balancer}/{stream} RTSP/1.0\r\nCSeq: 1\r\n\r\n");
    connection.write_all(request.as_bytes()).await?;
    let read = tokio::time::timeout(TIMEOUT, connection.read(&mut [0; 512])).await??;
    ensure!(read > 0, "the connection was closed");
    Ok(connection)
}

/// Returns the connections to the node's MediaMTX, excluding short-lived health checks.
async fn connections(node: &Node) -> Result<BTreeSet<String>> {
    let url = format!(
        "http://{}/v3/rtspconns/list?itemsPerPage=1000",
        node.server.at.api
    );
    let list = async || -> Result<BTreeSet<String>> {
        let list: serde_json::Value = client()
            .get(&url)
            .send()
            .await?
            .error_for_status()?
            .json()
            .await?;
        let ids = list["items"]
            .as_array()
            .context("no items")?
            .iter()
            .filter_map(|item| item["id"].as_str());

        Ok(ids.map(str::to_owned).collect())
    };

    let first = list().await?;
    tokio::time::sleep(Duration::from_millis(150)).await;
    Ok(first.intersection(&list().await?).cloned().collect())
}

/// Replaces a dead node with a new one under another name. Returns the time from the new node being
/// ready until both balancers have routed a connection to it.
async fn launched(cluster: &mut TestCluster, balancers: &[FleetBalancer; 2]) -> Result<Duration> {
    let directory = cluster.directory().to_owned();
    let new = NodeId::new("dist-9")?;
    let node = cluster.node_mut(&NodeId::new("dist-3")?)?;
    node.agent.process.kill();
    node.server.process.kill();
    node.reconfigure(&directory, |text| {
        text.replace("id = \"dist-3\"", &format!("id = \"{new}\""))
    })?;
    node.server.process.restart()?;
    node.server.wait_ready().await?;
    node.agent.process.restart()?;

    let ready = format!("{}/readyz", node.agent.url());
    wait_for(
        format!("{new} to be ready"),
        TIMEOUT,
        async || -> Result<()> {
            client().get(&ready).send().await?.error_for_status()?;
            Ok(())
        },
    )
    .await?;

    let ready = Instant::now();
    for balancer in balancers {
        wait_for(
            format!("readers at {new}"),
            TIMEOUT,
            async || -> Result<()> {
                for stream in 0..20 {
                    connect_reader(balancer.live, &format!("probe-{stream}")).await?;
                }
                let state = balancer
                    .statistics()
                    .server(Role::Distribution, &new)
                    .await?;
                ensure!(state.total > 0, "{state:?}");
                Ok(())
            },
        )
        .await?;
    }

    Ok(ready.elapsed())
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Crash,
    Reload,
    Suspend,
}

const FAULTS: [Fault; 3] = [Fault::Crash, Fault::Reload, Fault::Suspend];

async fn balancers_fail(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn_alone().await;
    let (cluster, mut balancers, nodes) = balanced(fleet(server)).await?;
    let reference = cluster.record_camera("cam1").await?;
    let mut workers = Vec::new();
    for (number, balancer) in balancers.iter().enumerate() {
        let config = cluster.worker_config(&format!("worker-{number}"), "cam1");
        let url = format!("rtsp://{}", balancer.live);
        // With direct node addresses, the workers would bypass the balancers after their first
        // move.
        workers.push(
            Worker::open(StreamConfig {
                url,
                via: Via::StableUrl,
                ..config
            })
            .await?,
        );
    }

    let each = Phase::ALL
        .into_iter()
        .flat_map(|phase| FAULTS.map(|fault| (phase, fault)));
    for (number, (phase, fault)) in each.enumerate() {
        wait_settled(&workers).await?;
        let (busiest, _) = cluster.legs().await?.swap_remove(0);
        let agent = &cluster.node(&busiest)?.agent;
        let order = drain::request(agent, "test").await?;
        drain::wait_phase(agent, &order.drain, phase, DRAIN_TIMEOUT).await?;

        let balancer = &mut balancers[number % 2];
        match fault {
            Fault::Crash => balancer.crash(Duration::from_secs(2)).await?,
            Fault::Reload => balancer.reload().await?,
            Fault::Suspend => balancer.suspend(SUSPEND_DURATION).await?,
        }

        let record = drain::follow(agent, &order.drain, DRAIN_TIMEOUT, |_| {}).await?;
        ensure!(
            record.outcome == DrainOutcome::Completed,
            "{fault:?} in {phase}: {record:#?}"
        );

        agent
            .undrain()
            .await?
            .map_err(|refused| anyhow::anyhow!("{refused:?}"))?;

        for balancer in &balancers {
            balancer
                .wait_open(&nodes)
                .await
                .with_context(|| format!("{fault:?} in {phase}"))?;
        }
    }

    wait_settled(&workers).await?;
    check_no_loss(workers, reference).await?;
    notes::ran(
        "balancers killed, reloaded and suspended in each drain phase: workers lost no frames",
    );
    Ok(())
}

async fn a_camera_changes_nodes(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn().await;
    let builder = TestCluster::builder()
        .ingestion(2)
        .pulled([CameraKind::H264])
        .settings(Settings::demo())
        .server(server);
    let cluster = builder.start().await?;
    let old = NodeId::new("ingest-1")?;
    let new = NodeId::new("ingest-2")?;
    cluster.pull(&old, "cam1").await?;
    cluster.wait_owned("cam1", &old, TIMEOUT).await?;

    let reference = cluster.record_camera("cam1").await?;
    let (_balancer, worker) = behind_a_balancer(&cluster).await?;
    let workers = vec![worker];
    wait_settled(&workers).await?;

    let agent = &cluster.node(&old)?.agent;
    let order = drain::request(agent, "test").await?;
    cluster.pull(&new, "cam1").await?;
    let record = drain::follow(agent, &order.drain, DRAIN_TIMEOUT, |_| {}).await?;
    let all_moved = record
        .legs
        .iter()
        .all(|leg| matches!(leg.how, LegEnd::Moved(_)));
    ensure!(
        record.outcome == DrainOutcome::Completed && all_moved,
        "{record:#?}"
    );

    wait_settled(&workers).await?;
    check_no_loss(workers, reference).await
}

async fn one_of_five_drains(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn_alone().await;
    let cluster = started(fleet(server).distribution(5)).await?;
    let reference = cluster.record_camera("cam1").await?;
    let (_balancer, worker) = behind_a_balancer(&cluster).await?;
    let workers = vec![worker];
    wait_settled(&workers).await?;

    let (home, _) = cluster.legs().await?.swap_remove(0);
    let record = drain::run(&cluster.node(&home)?.agent, "test", DRAIN_TIMEOUT, |_| {}).await?;
    // The drain record must show that the worker moved, but not where to, because only the balancer
    // knows its new node. A worker that had stayed until the deadline would be listed as
    // disconnected.
    let has_moved = matches!(&record.legs[..], [leg] if leg.how == LegEnd::Moved(None));
    ensure!(
        record.outcome == DrainOutcome::Completed && has_moved,
        "{record:#?}"
    );
    wait_settled(&workers).await?;
    check_no_loss(workers, reference).await
}

/// Starts a worker that can reach only this balancer, and no node, agent or Redis.
async fn behind_a_balancer(cluster: &TestCluster) -> Result<(FleetBalancer, Worker)> {
    let nodes: Vec<NodeId> = cluster
        .of_role(Role::Distribution)
        .map(|node| node.id.clone())
        .collect();
    let agents = Loopback::next().port()?.to_string();
    let balancer =
        FleetBalancer::start_with("lb-1", cluster, &nodes, &["--agents-bind", &agents]).await?;
    let config = StreamConfig {
        url: format!("rtsp://{}", balancer.live),
        via: Via::StableUrl,
        agents: vec![format!("http://{agents}")],
        redis: None,
        ..cluster.worker_config("worker", "cam1")
    };

    let worker = Worker::open(config).await?;
    Ok((balancer, worker))
}

/// Simulates a player that can reach either balancer, through a floating IP address or two DNS
/// records.
async fn a_standby_takes_over(server: ServerBinary) -> Result<()> {
    let _turn = cluster::turn_alone().await;
    let drain = "viewer_window = \"15s\"\nviewer_cut = \"1s\"\n".to_owned();
    let fleet = fleet(server)
        .settings(Settings {
            drain,
            ..Settings::demo()
        })
        .web()
        .common_ports();
    let (cluster, balancers, _) = balanced(fleet).await?;
    let players = balancers
        .each_ref()
        .map(|balancer| balancer.players.map(|[hls, _]| hls));

    let [Some(active), Some(standby)] = players else {
        anyhow::bail!("they serve no players")
    };

    let ask = async |url: Url| {
        client()
            .get(url)
            .timeout(TIMEOUT)
            .send()
            .await?
            .error_for_status()
    };
    let opened = ask(format!("http://{active}/cam1/index.m3u8").parse()?).await?;
    let address = opened.url().clone();
    let text = opened.text().await?;
    let is_address = |line: &&str| !line.is_empty() && !line.starts_with('#');
    let mut session = address.join(text.lines().find(is_address).context("an empty playlist")?)?;
    let named = session
        .query_pairs()
        .find(|(name, _)| name == "mtxfleet")
        .map(|(_, node)| node.into_owned());
    let home = NodeId::new(named.with_context(|| format!("{session} names no node"))?)?;

    let agent = &cluster.node(&home)?.agent;
    let order = drain::request(agent, "test").await?;
    for balancer in &balancers {
        balancer.reload().await?;
    }

    for through in [standby, active] {
        let is_set = session.set_ip_host(through.ip()).is_ok()
            && session.set_port(Some(through.port())).is_ok();
        ensure!(is_set, "{session}");
        ask(session.clone())
            .await
            .context("the session was interrupted")?;
    }

    let record = drain::follow(agent, &order.drain, DRAIN_TIMEOUT, |_| {}).await?;
    ensure!(record.outcome == DrainOutcome::Completed, "{record:#?}");
    notes::ran(
        "two balancers, each reloaded during a drain: an HLS session continued through either",
    );
    Ok(())
}

async fn wait_settled(workers: &[Worker]) -> Result<()> {
    for worker in workers {
        let wanted = worker.frames() + SETTLE_FRAMES;
        let more = async || {
            if worker.frames() >= wanted {
                Ok(())
            } else {
                Err(worker.frames())
            }
        };
        wait_for(
            format!("{wanted} frames at {}", worker.id),
            DRAIN_TIMEOUT,
            more,
        )
        .await?;
    }

    Ok(())
}

async fn check_no_loss(workers: Vec<Worker>, reference: ReconnectingReader) -> Result<()> {
    let mut recordings = Vec::new();
    for worker in workers {
        recordings.push(worker.stop().await);
    }

    let reference = reference
        .stop_when_caught_up(recordings.iter().map(|recording| &recording.arrivals))
        .await;
    for recording in recordings {
        let found = compare::compare(&reference.arrivals, &recording.arrivals, recording.ended)?;
        ensure!(
            found.is_perfect(),
            "{found:#?} {:?} {:?}",
            recording.discontinuities,
            recording.counters
        );
    }

    Ok(())
}
