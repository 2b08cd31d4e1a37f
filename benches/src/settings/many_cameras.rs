//! Measures how long 2,000 new cameras take to reach the real MediaMTX of one ingestion node, and
//! how long a `user add` takes afterwards. Most cameras are unreachable: half refuse connections,
//! and half never respond.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use mtxfleet_tests::cluster::camera_box::CameraBox;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::wait::wait_for;
use mtxfleet_tests::cluster::{TestCluster, operator};
use mtxfleet_tests::server_binary;

use crate::measurement::Measurement;

const CAMERAS: usize = 2_000;
const REACHABLE: usize = 10;
const USERS: usize = 5;
const TIMEOUT: Duration = Duration::from_secs(180);

pub async fn run() -> Result<()> {
    let server = server_binary::find_real()?
        .map_err(|reasons| anyhow!("MediaMTX is required: {}", reasons.join("; ")))?;
    let settings = Settings {
        server_files: true,
        ..Settings::default()
    };
    let cluster = TestCluster::builder()
        .ingestion(1)
        .distribution(1)
        .redis(None)
        .settings(settings)
        .server(server)
        .start()
        .await?;

    let node = &cluster.nodes[0];
    let reachable = CameraBox::start(cluster.directory(), &cluster.logs()).await?;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await?;

    let mut text = "[access]\nopen = true\n".to_owned();
    for camera in 0..CAMERAS - REACHABLE {
        let port = if camera % 2 == 0 {
            1
        } else {
            silent.local_addr()?.port()
        };

        // Give each camera its own password, so that the agent treats the cameras as separate
        // devices although they share an address.
        let entry = format!(
            "name = \"site{camera}/gate\"\nurl = \"rtsp://127.0.0.1:{port}/{camera}\"\n\
             user = \"a\"\npassword = \"p{camera}\""
        );
        writeln!(text, "[[camera]]\n{entry}")?;
    }

    // The reachable cameras are last in the file and in alphabetical order.
    let names: Vec<String> = (0..REACHABLE)
        .map(|camera| format!("yard/{camera}"))
        .collect();
    text += &reachable.inventory(names.iter().map(String::as_str));

    let file = cluster.directory().join("many-cameras.toml");
    std::fs::write(&file, text)?;
    let run = async |args: &[&str]| -> Result<f64> {
        let began = Instant::now();
        let (succeeded, output) = operator::mtxfleet(
            &cluster.token,
            &[args, &["--agent", &node.agent.url]].concat(),
        )
        .await?;
        ensure!(
            succeeded && output.contains("In effect on 2 nodes"),
            "{output}"
        );
        Ok(began.elapsed().as_secs_f64())
    };

    let began = Instant::now();
    run(&["settings", "edit", "--from", &file.display().to_string()]).await?;
    let deliver = async {
        let all_deliver = async || -> Result<()> {
            let flowing = node
                .agent
                .streams()
                .await?
                .iter()
                .filter(|view| view.stream.flowing)
                .count();
            ensure!(flowing == REACHABLE, "{flowing} cameras deliver");
            Ok(())
        };
        wait_for("the reachable cameras", TIMEOUT, all_deliver)
            .await
            .map(|()| began.elapsed())
    };

    let arrive = async {
        let all_arrived = async || -> Result<()> {
            let url = format!("http://{}/v3/paths/list?itemsPerPage=1", node.server.at.api);
            let request = mtxfleet_tests::cluster::agent::client().get(url);
            let request = request.basic_auth(
                "fleet",
                Some(cluster.derived("mtxfleet fleet password v1", 16)),
            );
            let list: serde_json::Value = request.send().await?.json().await?;
            let paths = list["itemCount"].as_u64().context("no item count")?;
            tokio::time::sleep(Duration::from_millis(200)).await;
            ensure!(paths as usize >= CAMERAS, "MediaMTX has {paths} paths");
            Ok(())
        };

        wait_for("all cameras to reach MediaMTX", TIMEOUT, all_arrived)
            .await
            .map(|()| began.elapsed())
    };

    let (delivered, arrived) = tokio::try_join!(deliver, arrive)?;
    Measurement::new(
        "2,000 cameras added, until MediaMTX has them all",
        arrived.as_secs_f64(),
        "s",
        "10",
    )
    .print();
    Measurement::new(
        "2,000 cameras added, until the 10 reachable ones deliver video",
        delivered.as_secs_f64(),
        "s",
        "10",
    )
    .print();

    let mut times = Vec::new();
    for user in 0..USERS {
        tokio::time::sleep(Duration::from_secs(3)).await;
        times.push(run(&["user", "add", &format!("user{user}"), "--watch", "*"]).await?);
    }

    times.sort_by(f64::total_cmp);
    Measurement::new(
        format!("`user add` with 2,000 cameras, median of {USERS}"),
        times[USERS / 2],
        "s",
        "2",
    )
    .print();
    Ok(())
}
