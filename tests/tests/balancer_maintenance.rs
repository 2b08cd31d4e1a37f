//! Draining, stopping and losing a balancer, and a camera that moves from one balancer to another.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::fleet_balancer::FleetBalancer;
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster, operator, programs};
use mtxfleet_tests::quirky_camera::{Quirk, QuirkyCamera};
use mtxfleet_wire::{NodeId, Role};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

async fn start_cluster(ingestion: usize) -> Result<TestCluster> {
    TestCluster::builder()
        .ingestion(ingestion)
        .distribution(1)
        .redis(None)
        .start()
        .await
}

/// Returns the balancer and the address of its health endpoint.
async fn start_balancer(
    name: &str,
    cluster: &TestCluster,
    more: &[&str],
) -> Result<(FleetBalancer, SocketAddr)> {
    let nodes: Vec<NodeId> = cluster.nodes.iter().map(|node| node.id.clone()).collect();
    let health = Loopback::next().port()?;
    let health_bind = health.to_string();
    let options = [
        &["--health-bind", &health_bind, "--drain-delay", "3s"],
        more,
    ]
    .concat();
    let balancer = FleetBalancer::start_with(name, cluster, &nodes, &options).await?;
    wait_for(format!("{name} to be ready"), TIMEOUT, async || {
        is_ready(health).await.then_some(()).ok_or("not ready")
    })
    .await?;
    status_shows(cluster, &format!("{name} 0 0 serving")).await?;
    Ok((balancer, health))
}

async fn is_ready(health: SocketAddr) -> bool {
    let request = async {
        let mut stream = TcpStream::connect(health).await?;
        let mut response = String::new();
        stream.write_all(b"GET /readyz HTTP/1.0\r\n\r\n").await?;
        stream.read_to_string(&mut response).await.map(|_| response)
    };
    matches!(tokio::time::timeout(TIMEOUT, request).await, Ok(Ok(response)) if response.starts_with("HTTP/1.0 200"))
}

async fn run(cluster: &TestCluster, command: &[&str]) -> Result<(bool, String)> {
    operator::mtxfleet(
        &cluster.token,
        &[command, &["--agent", &cluster.nodes[0].agent.url()]].concat(),
    )
    .await
}

async fn must(cluster: &TestCluster, command: &[&str]) -> Result<String> {
    let (succeeded, output) = run(cluster, command).await?;
    ensure!(succeeded, "{command:?}: {output}");
    Ok(output)
}

async fn status_shows(cluster: &TestCluster, text: &str) -> Result<()> {
    wait_for(format!("`status` to show `{text}`"), TIMEOUT, async || {
        let output = must(cluster, &["status", "--nodes"]).await?;
        ensure!(
            output
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ")
                .contains(text),
            "{output}"
        );
        Ok(())
    })
    .await
}

async fn receive_more(viewers: &[&ReconnectingReader]) -> Result<()> {
    for viewer in viewers {
        let wanted = viewer.so_far().len() + 25;
        wait_for("more frames", TIMEOUT, async || {
            (viewer.so_far().len() >= wanted)
                .then_some(())
                .ok_or("too few")
        })
        .await?;
    }
    Ok(())
}

/// Starts a TCP load balancer that checks `/readyz`. Returns its addresses for cameras and viewers.
fn start_front(
    cluster: &TestCluster,
    balancers: [&(FleetBalancer, SocketAddr); 2],
) -> Result<(Process, [SocketAddr; 2])> {
    let mut loopback = Loopback::next();
    let binds = [loopback.port()?, loopback.port()?];
    let mut config =
        "defaults\n mode tcp\n timeout connect 5s\n timeout client 60s\n timeout server 60s\n"
            .to_owned();
    for (index, bind) in binds.iter().enumerate() {
        config += &format!(
            "listen port{index}\n bind {bind}\n balance roundrobin\n option httpchk GET /readyz\n timeout check 5s\n"
        );
        for (number, (balancer, health)) in balancers.iter().enumerate() {
            let address = [balancer.ingest, balancer.live][index];
            let ip = health.ip();
            let port = health.port();
            config += &format!(
                " server lb{number} {address} check addr {ip} port {port} inter 500ms fall 2 \
                 rise 1\n"
            );
        }
    }

    let file = cluster.directory().join("front.cfg");
    std::fs::write(&file, config)?;
    let spec = ProcessSpec::new("front", programs::find("haproxy")?).args([
        "-db",
        "-f",
        &file.display().to_string(),
    ]);
    Ok((spec.start(&cluster.logs())?, binds))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_one_of_two_balancers_disconnects_each_of_its_clients_once_and_no_other()
-> Result<()> {
    let _turn = cluster::turn().await;
    let cluster = start_cluster(1).await?;
    let first = start_balancer("lb-1", &cluster, &[]).await?;
    let second = start_balancer("lb-2", &cluster, &[]).await?;
    let (_front, [ingest, live]) = start_front(&cluster, [&first, &second])?;
    let mut cameras = Vec::new();
    let mut viewers = Vec::new();
    for stream in ["cam1", "cam2", "cam3", "cam4"] {
        cameras.push(
            wait_for(stream, TIMEOUT, async || {
                QuirkyCamera::start(ingest, stream, Quirk::None).await
            })
            .await?,
        );
    }

    wait_for("the cameras", TIMEOUT, async || {
        ensure!(
            cluster.nodes[1]
                .agent
                .streams()
                .await?
                .iter()
                .filter(|view| view.stream.flowing)
                .count()
                >= 4
        );
        Ok(())
    })
    .await?;

    // Each balancer gets viewers of both balancers' cameras.
    for stream in ["cam1", "cam1", "cam2", "cam2", "cam3", "cam3"] {
        viewers.push(ReconnectingReader::start(&format!(
            "rtsp://{live}/{stream}"
        )));
        receive_more(&[&viewers[viewers.len() - 1]]).await?;
    }

    status_shows(&cluster, "lb-1 2 3 serving lb-2 2 3 serving").await?;

    let output = must(&cluster, &["drain", "lb-1", "--wait"]).await?;
    ensure!(output.contains("5 clients disconnected"), "{output}");
    ensure!(!is_ready(first.1).await && TcpStream::connect(first.0.live).await.is_err());

    status_shows(&cluster, "lb-1 0 0 drained lb-2 4 6 serving").await?;
    receive_more(&Vec::from_iter(&viewers)).await?;
    let of_cameras: Vec<u64> = cameras.iter().map(QuirkyCamera::disconnects).collect();
    let of_viewers: Vec<u64> = viewers
        .iter()
        .map(|viewer| viewer.disconnects() as u64)
        .collect();
    for counts in [of_cameras, of_viewers] {
        // The load balancer in front alternates between the two balancers.
        ensure!(
            counts.chunks(2).all(|pair| pair[0] + pair[1] == 1),
            "{counts:?}"
        );
    }

    let (succeeded, output) = run(&cluster, &["drain", "lb-2"]).await?;
    ensure!(!succeeded && output.contains("--force"), "{output}");
    must(&cluster, &["undrain", "lb-1"]).await?;
    ensure!(is_ready(first.1).await);

    receive_more(&[&ReconnectingReader::start(&format!(
        "rtsp://{}/cam4",
        first.0.live
    ))])
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_balancer_is_reported_and_exits_once_drained_and_dead_one_is_reported() -> Result<()>
{
    let _turn = cluster::turn().await;
    let cluster = start_cluster(1).await?;
    let mut stopped =
        FleetBalancer::start_detached("lb-1", &cluster, &[cluster.nodes[0].id.clone()]).await?;
    let (mut dead, _) = start_balancer("lb-2", &cluster, &[]).await?;
    let camera = QuirkyCamera::start(stopped.ingest, "cam1", Quirk::None).await?;
    stopped.supervisor().stop();
    status_shows(&cluster, "balancer_stopped: lb-1").await?;
    ensure!(camera.disconnects() == 0);

    must(&cluster, &["drain", "lb-1", "--wait"]).await?;
    wait_for("its processes to exit", TIMEOUT, async || {
        stopped.has_exited().then_some(()).ok_or("running")
    })
    .await?;

    let killed = Instant::now();
    dead.supervisor().kill();
    status_shows(&cluster, "A balancer is down").await?;
    ensure!(
        killed.elapsed() <= Duration::from_secs(15),
        "reported after {:?}",
        killed.elapsed()
    );

    let output = must(&cluster, &["status", "--nodes"]).await?;
    let problems = output.split("\nNODE ").next().unwrap_or_default();
    ensure!(
        problems.contains("lb-2") && !problems.contains("lb-1"),
        "{output}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_on_stop_closes_haproxys_clients_in_time_and_ends_with_a_restart() -> Result<()> {
    const LIMIT: Duration = Duration::from_secs(12);
    let _turn = cluster::turn().await;
    let cluster = start_cluster(1).await?;
    let options = [
        "--drain-on-stop",
        "12s",
        "--drain-rate",
        "1",
        "--rtsp-by-haproxy",
    ];
    let (mut balancer, health) = start_balancer("lb-1", &cluster, &options).await?;
    let mut cameras = Vec::new();

    for number in 0..20 {
        cameras.push(
            QuirkyCamera::start(
                balancer.ingest,
                &format!("cam{number}"),
                Quirk::LowFrameRate,
            )
            .await?,
        );
    }

    let signalled = Instant::now();
    balancer.supervisor().signal(libc::SIGTERM);
    wait_for("readiness to fail", TIMEOUT, async || {
        (!is_ready(health).await).then_some(()).ok_or("ready")
    })
    .await?;
    ensure!(
        cameras.iter().all(|camera| camera.disconnects() == 0),
        "clients should stay until the front has noticed"
    );

    wait_for("the balancer to exit", TIMEOUT, async || {
        balancer.has_exited().then_some(()).ok_or("running")
    })
    .await?;
    ensure!(signalled.elapsed() <= LIMIT, "{:?}", signalled.elapsed());
    ensure!(
        balancer
            .supervisor()
            .ended()
            .is_some_and(|status| status.success())
    );

    wait_for("the cameras to notice", TIMEOUT, async || {
        cameras
            .iter()
            .all(|camera| camera.disconnects() == 1)
            .then_some(())
            .ok_or("no")
    })
    .await?;

    balancer.supervisor().restart()?;
    wait_for("the balancer to serve again", TIMEOUT, async || {
        is_ready(health).await.then_some(()).ok_or("not ready")
    })
    .await
}

/// Forwards one connection to `to` until `cut` completes, and then keeps both ends open without
/// forwarding.
async fn unreliable_network(
    to: SocketAddr,
    cut: impl Future + Send + 'static,
) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        let mut camera = listener.accept().await?.0;
        let mut balancer = TcpStream::connect(to).await?;
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut camera, &mut balancer) => {}
            _ = cut => {}
        }
        std::future::pending::<std::io::Result<()>>().await
    });
    Ok(address)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn camera_that_returns_through_another_balancer_keeps_its_viewer_through_a_drain()
-> Result<()> {
    let _turn = cluster::turn().await;
    let cluster = start_cluster(2).await?;
    let [(first, _), (second, _)] = [
        start_balancer("lb-1", &cluster, &[]).await?,
        start_balancer("lb-2", &cluster, &[]).await?,
    ];

    // Repeat the test with the camera on each ingestion node. In one of the two rounds, the
    // camera's old connection is then on a different node than the one that the second balancer
    // picks.
    for (stream, spare) in ["cam1", "cam1-again"]
        .into_iter()
        .zip(cluster.of_role(Role::Ingestion))
    {
        must(
            &cluster,
            &["drain", spare.id.as_str(), "--wait", "--force", "--keep"],
        )
        .await?;

        let (cut, was_cut) = tokio::sync::oneshot::channel::<()>();
        let _old = QuirkyCamera::start(
            unreliable_network(first.ingest, was_cut).await?,
            stream,
            Quirk::None,
        )
        .await?;
        let viewer = ReconnectingReader::start(&format!("rtsp://{}/{stream}", first.live));
        receive_more(&[&viewer]).await?;

        let disconnects = viewer.disconnects();
        must(&cluster, &["undrain", spare.id.as_str()]).await?;
        second.wait_open(std::slice::from_ref(&spare.id)).await?;
        drop(cut);
        wait_for("the old connection to fall silent", TIMEOUT, async || {
            ensure!(
                !spare
                    .agent
                    .streams()
                    .await?
                    .iter()
                    .any(|view| view.stream.name.as_str() == stream && view.stream.flowing)
            );
            Ok(())
        })
        .await?;

        // Drain the node that has the camera's old connection. The new connection must then go to
        // the other node, and the old connection must not follow it there.
        let owner = cluster
            .of_role(Role::Ingestion)
            .find(|node| node.id != spare.id)
            .expect("two nodes");
        must(&cluster, &["drain", owner.id.as_str(), "--force", "--keep"]).await?;

        let new = QuirkyCamera::start(second.ingest, stream, Quirk::None).await?;
        let returned = Instant::now();
        receive_more(&[&viewer]).await?;
        ensure!(
            returned.elapsed() < Duration::from_secs(10),
            "video returned after {:?}",
            returned.elapsed()
        );

        run(
            &cluster,
            &["drain", owner.id.as_str(), "--wait", "--force", "--keep"],
        )
        .await?;
        receive_more(&[&viewer]).await?;
        ensure!(new.disconnects() == 0 && viewer.disconnects() == disconnects);
        must(&cluster, &["undrain", owner.id.as_str()]).await?;
    }

    Ok(())
}
