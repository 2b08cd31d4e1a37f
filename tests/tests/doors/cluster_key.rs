//! Tests rotating the cluster key as `docs/security.md` describes, while a camera publishes and a worker reads.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::lab::wait::{PATIENCE, wait_for};
use mtxfleet_tests::lab::{self, programs};
use mtxfleet_tests::server_binary::ServerBinary;

use super::real;
use crate::fleet::merge::set_up::{Fleet, has_lost_nothing, reads};

/// Extracts the password with which a distribution node's MediaMTX pulls from other nodes.
fn password(server_file: &str) -> Result<String> {
    let (_, source) = server_file.split_once("rtsp://fleet:").context("the configuration has no pull source")?;
    Ok(source.split('@').next().unwrap_or_default().to_owned())
}

/// Replaces the `next_key_file` line in `[cluster]` with `line`.
fn knows_next(folder: &Path, line: &str) -> Result<()> {
    let file = folder.join("agent.toml");
    let text = std::fs::read_to_string(&file)?;
    let without: String =
        text.lines().filter(|line| !line.starts_with("next_key_file")).map(|line| format!("{line}\n")).collect();
    let changed = without.replacen("[cluster]\n", &format!("[cluster]\n{line}"), 1);
    ensure!(changed != text, "{text}");
    Ok(std::fs::write(file, changed)?)
}

async fn replaced(server: &ServerBinary) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut fleet = Fleet::set_up(&programs::of_workspace("mtxfleet")?, server, folder.path()).await?;
    let (_camera, worker) = fleet.at_work().await?;
    let before = fleet.server_files()?;
    let old = password(&before[1])?;

    fleet
        .change(|node| {
            std::fs::write(node.join("next.key"), "5e".repeat(32))?;
            knows_next(node, "next_key_file = \"next.key\"\n")
        })
        .await?;
    wait_for("every server to accept both passwords", PATIENCE, async || -> Result<()> {
        let now = fleet.server_files()?;
        ensure!(now.iter().zip(&before).all(|(now, before)| now != before), "not yet");
        Ok(())
    })
    .await?;
    reads(&worker).await?;

    fleet
        .change(|node| {
            let [key, next] = ["cluster.key", "next.key"].map(|name| node.join(name));
            let (old, new) = (std::fs::read(&key)?, std::fs::read(&next)?);
            std::fs::write(key, new)?;
            Ok(std::fs::write(next, old)?)
        })
        .await?;
    reads(&worker).await?;
    wait_for("the distribution nodes to use the new password", 3 * PATIENCE, async || -> Result<()> {
        tokio::task::block_in_place(|| fleet.run(&["apply"]))?;
        for file in &fleet.server_files()?[1..] {
            ensure!(password(file)? != old, "not yet");
        }
        Ok(())
    })
    .await?;
    reads(&worker).await?;

    fleet.change(|node| knows_next(node, "")).await?;
    wait_for("every server to drop the old password", PATIENCE, async || -> Result<()> {
        ensure!(fleet.server_files()?.iter().all(|file| !file.contains(&old)), "not yet");
        Ok(())
    })
    .await?;
    reads(&worker).await?;
    has_lost_nothing(worker).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_key_is_replaced_while_streams_run_and_a_worker_loses_nothing_on_mediamtx() {
    let Some(server) = real().await else { return };
    let _turn = lab::turn().await;
    replaced(&server).await.expect("it is replaced");
}
