//! Measures how quickly a change of fleet settings with 500 cameras and 200 users takes effect on
//! 30 nodes. It also compares idle gossip traffic with and without those settings. The agents are
//! real and use TLS, the servers are mocks, and the cameras are unreachable. [`many_cameras`]
//! measures a large import on the real MediaMTX, and the argument `cameras` runs only that part.

mod many_cameras;

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::agent::client;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::{TestCluster, operator};
use mtxfleet_tests::server_binary;

use crate::measurement::Measurement;

const NODES: usize = 30;
const USERS: usize = 200;
const CHANGES: usize = 10;
const AT_REST: Duration = Duration::from_secs(20);

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
pub async fn run(arguments: &[String]) -> Result<()> {
    let only_cameras = arguments == ["cameras"];
    ensure!(
        only_cameras || arguments.is_empty(),
        "usage: mtxfleet-bench settings [cameras]"
    );

    many_cameras::run().await?;
    if only_cameras {
        return Ok(());
    }

    let settings = Settings {
        tls: Some("on"),
        ..Settings::default()
    };
    let lab = TestCluster::builder()
        .ingestion(0)
        .distribution(NODES)
        .redis(None)
        .settings(settings);
    let lab = lab.server(server_binary::find_mock()?).start().await?;
    let without = sent_at_rest(&lab).await?;
    let mut text = "[access]\nopen = true\n".to_owned();

    text.extend((0..USERS).map(user_entry));
    for camera in 0..500 {
        writeln!(
            text,
            "[[camera]]\nname = \"site{camera}/gate\"\nurl = \"rtsp://127.0.0.1:1/{camera}\"\n\
             user = \"a\"\npassword = \"b\""
        )?;
    }

    let file = lab.directory().join("settings.toml");
    let mut longest = Duration::ZERO;
    for (change, node) in lab.nodes.iter().take(CHANGES).enumerate() {
        // Only add users. After a removal, the command would also wait for sessions to end.
        text += &user_entry(USERS + change);
        std::fs::write(&file, &text)?;

        let edit = [
            "settings",
            "edit",
            "--from",
            &file.display().to_string(),
            "--agent",
            &node.agent.url,
        ];
        let began = Instant::now();
        let (_, output) = operator::mtxfleet(&lab.token, &edit).await?;
        ensure!(
            output.contains(&format!("In effect on {NODES} nodes")),
            "{output}"
        );

        longest = longest.max(began.elapsed());
    }

    let what = format!(
        "a change of settings with 500 cameras and {USERS} users, until {NODES} nodes have it; \
         longest of {CHANGES}"
    );
    Measurement::new(what, longest.as_secs_f64(), "s", "5").print();

    let with = sent_at_rest(&lab).await?;
    Measurement::new(
        "gossip of a node at rest, with these",
        with,
        "kB/s",
        "as the peer",
    )
    .with_baseline("without settings", without)
    .print();
    Ok(())
}

fn user_entry(number: usize) -> String {
    let hash = "sha256:6nHCWnpgIka0w5gkuFVniJSpb0O7m3ExnDlwCh4EUiI=";
    format!(
        "[[access.user]]\nname = \"user{number}\"\npassword = \"{hash}\"\n\
         watch = [\"site{number}/*\"]\n"
    )
}

/// Returns the mean idle gossip traffic per node, in kB/s.
async fn sent_at_rest(lab: &TestCluster) -> Result<f64> {
    let sent = async || -> Result<f64> {
        let mut all = 0.0;
        for node in &lab.nodes {
            let page = client()
                .get(node.agent.url() + "/metrics")
                .send()
                .await?
                .text()
                .await?;
            let line = page.lines().find(|line| {
                line.starts_with("mtxfleet_gossip_bytes_total") && line.contains("\"out\"")
            });
            all += line
                .and_then(|line| line.rsplit(' ').next())
                .context("the gossip metric is missing")?
                .parse::<f64>()?;
        }

        Ok(all)
    };

    tokio::time::sleep(AT_REST / 4).await;
    let before = sent().await?;
    let began = Instant::now();
    tokio::time::sleep(AT_REST).await;
    Ok((sent().await? - before) / began.elapsed().as_secs_f64() / NODES as f64 / 1e3)
}
