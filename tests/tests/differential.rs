//! Runs `tests/differential`, which checks that a fleet delivers whatever a plain MediaMTX
//! delivers, and nothing that it refuses.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::process::ProcessSpec;
use mtxfleet_tests::cluster::wait::wait_for;
use mtxfleet_tests::cluster::{self, programs};
use mtxfleet_tests::{notes, server_binary};

/// The random seeds for the differential test, which compares a fleet with a plain MediaMTX.
///
/// Together their scenarios cover publishing and pulled cameras, H.264, H.265, AV1, packet loss,
/// intra refresh, a keyframe in one NAL unit, oversized packets, a metadata track with a constant
/// timestamp, an HTTP tunnel, PAUSE, and SETUP on a new connection.
const FIXED_SEEDS: [&str; 9] = ["5", "8", "11", "19", "20", "22", "32", "51", "82"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fleet_delivers_what_mediamtx_delivers_for_fixed_seeds() {
    let _turn = cluster::turn().await;
    run(
        "__main__.py",
        &[&["--seeds"], &FIXED_SEEDS[..]].concat(),
        Duration::from_secs(300),
    )
    .await
    .expect("no pair differs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fleet_refuses_what_mediamtx_refuses_for_a_fixed_seed() {
    let _turn = cluster::turn_alone().await;
    run("access.py", &["--seed", "1"], Duration::from_secs(300))
        .await
        .expect("no case differs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recordings_expire_and_are_exported_or_their_node_is_named() {
    let _turn = cluster::turn().await;
    run("recordings.py", &[], Duration::from_secs(300))
        .await
        .expect("the scenario passes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_are_authenticated_once_and_a_silent_balancer_is_named() {
    let _turn = cluster::turn().await;
    run("sessions.py", &[], Duration::from_secs(300))
        .await
        .expect("the scenario passes");
}

pub async fn run(script: &str, arguments: &[&str], timeout: Duration) -> Result<()> {
    let server = match tokio::task::spawn_blocking(server_binary::find_real).await?? {
        Ok(server) => server,
        Err(reasons) => {
            notes::skipped(
                "the differential test",
                &format!("needs MediaMTX itself: {}", reasons.join("; ")),
            );
            return Ok(());
        }
    };
    let mtxfleet = programs::of_workspace("mtxfleet")?;
    let logs = tempfile::tempdir()?;
    let script = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("differential")
        .join(script);
    let paths = [
        &*script,
        mtxfleet.parent().context("the binary is in a directory")?,
    ];
    let mut process = ProcessSpec::new("differential", programs::find("python3")?)
        .args(["-B"])
        .args(paths.map(|path| path.display().to_string()))
        .args(arguments.iter().copied())
        .env("MEDIAMTX_BIN", server.path.display().to_string())
        .start(logs.path())?;
    let status = wait_for("the differential test", timeout, async || {
        process.ended().ok_or("it is running")
    })
    .await;
    let output = std::fs::read_to_string(process.log_path())?;

    ensure!(status.is_ok_and(|status| status.success()), "{output}");
    notes::ran(&format!(
        "differential test on {}: {}",
        server.kind,
        output.lines().last().unwrap_or_default()
    ));
    Ok(())
}
