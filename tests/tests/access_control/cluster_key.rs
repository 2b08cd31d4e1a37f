//! Tests rotating the cluster key as `docs/operate/users.md` describes, while a camera publishes
//! and a worker reads.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, programs};
use mtxfleet_tests::server_binary::ServerBinary;

use super::real;
use crate::fleet::merge::set_up::{Fleet, ensure_no_loss, wait_for_frames};

/// Extracts the password with which a distribution node's MediaMTX pulls from other nodes.
fn password(server_file: &str) -> Result<String> {
    let (_, source) = server_file
        .split_once("rtsp://fleet:")
        .context("the configuration has no pull source")?;
    Ok(source.split('@').next().unwrap_or_default().to_owned())
}

/// Replaces the `next_key_file` line in `[cluster]` with `line`.
fn set_next_key(directory: &Path, line: &str) -> Result<()> {
    let file = directory.join("agent.toml");
    let text = std::fs::read_to_string(&file)?;
    let without: String = text
        .lines()
        .filter(|line| !line.starts_with("next_key_file"))
        .map(|line| format!("{line}\n"))
        .collect();
    let changed = without.replacen("[cluster]\n", &format!("[cluster]\n{line}"), 1);
    ensure!(changed != text, "{text}");
    Ok(std::fs::write(file, changed)?)
}

async fn rotate_key(server: &ServerBinary) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut fleet = Fleet::set_up(
        &programs::of_workspace("mtxfleet")?,
        server,
        directory.path(),
    )
    .await?;
    let (_camera, worker) = fleet.start_camera_and_worker().await?;
    let before = fleet.server_files()?;
    let old = password(&before[1])?;

    fleet
        .change(|node| {
            std::fs::write(node.join("next.key"), "5e".repeat(32))?;
            set_next_key(node, "next_key_file = \"next.key\"\n")
        })
        .await?;
    wait_for(
        "every server to accept both passwords",
        TIMEOUT,
        async || -> Result<()> {
            let now = fleet.server_files()?;
            ensure!(
                now.iter().zip(&before).all(|(now, before)| now != before),
                "not yet"
            );
            Ok(())
        },
    )
    .await?;

    wait_for_frames(&worker).await?;

    fleet
        .change(|node| {
            let [key, next] = ["cluster.key", "next.key"].map(|name| node.join(name));
            let old = std::fs::read(&key)?;
            let new = std::fs::read(&next)?;
            std::fs::write(key, new)?;
            Ok(std::fs::write(next, old)?)
        })
        .await?;
    wait_for_frames(&worker).await?;
    wait_for(
        "the distribution nodes to use the new password",
        3 * TIMEOUT,
        async || -> Result<()> {
            tokio::task::block_in_place(|| fleet.run(&["apply"]))?;
            for file in &fleet.server_files()?[1..] {
                ensure!(password(file)? != old, "not yet");
            }
            Ok(())
        },
    )
    .await?;

    wait_for_frames(&worker).await?;

    fleet.change(|node| set_next_key(node, "")).await?;
    wait_for(
        "every server to drop the old password",
        TIMEOUT,
        async || -> Result<()> {
            ensure!(
                fleet
                    .server_files()?
                    .iter()
                    .all(|file| !file.contains(&old)),
                "not yet"
            );
            Ok(())
        },
    )
    .await?;

    wait_for_frames(&worker).await?;
    ensure_no_loss(worker).await
}

mod soak {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn cluster_key_rotation_loses_no_frames_on_mediamtx() {
        let Some(server) = real().await else { return };
        let _turn = cluster::turn().await;
        rotate_key(&server).await.expect("it is replaced");
    }
}
