//! Runs a module of the Python package `tests` on the real MediaMTX.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::process::ProcessSpec;
use mtxfleet_tests::cluster::programs;
use mtxfleet_tests::cluster::wait::wait_for;
use mtxfleet_tests::{notes, server_binary};

pub async fn run(module: &str, arguments: &[&str], timeout: Duration) -> Result<()> {
    let server = match tokio::task::spawn_blocking(server_binary::find_real).await?? {
        Ok(server) => server,
        Err(reasons) => {
            notes::skipped(
                &format!("tests.{module}"),
                &format!("needs MediaMTX itself: {}", reasons.join("; ")),
            );
            return Ok(());
        }
    };
    let mtxfleet = programs::of_workspace("mtxfleet")?;
    let logs = tempfile::tempdir()?;
    let directory = mtxfleet.parent().context("the binary is in a directory")?;
    let started = Instant::now();
    let mut process = ProcessSpec::new(module, programs::find("python3")?)
        .args([
            "-Bm",
            &format!("tests.{module}"),
            &directory.to_string_lossy(),
        ])
        .env("PYTHONPATH", concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .args(arguments.iter().copied())
        .env("MEDIAMTX_BIN", server.path.display().to_string())
        .start(logs.path())?;
    let status = wait_for(&format!("tests.{module}"), timeout, async || {
        process.ended().ok_or("it is running")
    })
    .await;
    let output = std::fs::read_to_string(process.log_path())?;

    ensure!(status.is_ok_and(|status| status.success()), "{output}");
    notes::ran(&format!(
        "tests.{module} on {} in {} s: {}",
        server.kind,
        started.elapsed().as_secs(),
        output.lines().last().unwrap_or_default()
    ));
    Ok(())
}

/// Like [`run`], for a module that creates a network of its own.
pub async fn run_in_network(module: &str, arguments: &[&str], timeout: Duration) -> Result<()> {
    let probe = "mount -t sysfs sysfs /sys && ip link add br0 type bridge && ip link add type veth && \
        nft 'table inet t { chain c { ct state invalid; }; }; table bridge t'";
    let probed = std::process::Command::new("unshare")
        .args([
            "--net",
            "--pid",
            "--fork",
            "--mount-proc",
            "sh",
            "-c",
            probe,
        ])
        .output()?;
    if !probed.status.success() {
        notes::skipped(
            &format!("tests.{module}"),
            "cannot create a network with a firewall",
        );
        return Ok(());
    }
    run(module, arguments, timeout).await
}
