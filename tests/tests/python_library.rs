//! Runs the Python programs in `tests/library`, which use the wheel as a new user would. They take
//! snapshots, sample frames, make common mistakes, and read many cameras in one loop.

use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::Result;
use mtxfleet_tests::cluster::camera::{Camera, CameraKind};
use mtxfleet_tests::cluster::process::Process;
use mtxfleet_tests::cluster::python::{Python, WHEEL};
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster};
use mtxfleet_tests::notes;

/// The longest program reads live video for most of a minute, even on an idle machine.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(180);

/// Installs the wheel, or reports a skip and returns `None` if it was not built.
async fn python(what: &str, directory: &Path) -> Option<Python> {
    let Some(wheel) = std::env::var_os(WHEEL).map(PathBuf::from) else {
        notes::skipped(what, "no wheel was built; `make test` builds it");
        return None;
    };
    Some(
        Python::install(&[&format!("{}[av]", wheel.display())], directory)
            .await
            .expect("it installs"),
    )
}

fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("library")
        .join(name)
}

async fn end_of(program: &mut Process) {
    let ended = wait_for("the program", PROGRAM_TIMEOUT, async || {
        program.ended().ok_or("it runs")
    })
    .await;
    assert!(
        ended.as_ref().is_ok_and(ExitStatus::success),
        "{ended:?}\n{}",
        program.log_tail()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn python_snapshots_sampling_pickling_and_errors_work() {
    let _turn = cluster::turn().await;
    let what = "the Python library's convenience features";
    let directory = tempfile::tempdir().expect("a folder");
    let Some(python) = python(what, directory.path()).await else {
        return;
    };

    python
        .run(
            "python",
            &[&script("choosing.py").display().to_string()],
            directory.path(),
        )
        .await
        .expect("it is right");

    let cluster = TestCluster::builder()
        .cameras([CameraKind::H264WithBFrames])
        .start()
        .await
        .expect("the fleet starts");
    end_of(
        &mut python
            .worker(&cluster, "first-hour", &script("first_hour.py"), &[])
            .expect("it starts"),
    )
    .await;
    notes::ran(what);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn python_watch_follows_cameras_as_they_join_and_leave() -> Result<()> {
    let _turn = cluster::turn().await;
    let what = "many cameras in one Python loop";
    let directory = tempfile::tempdir()?;
    let Some(python) = python(what, directory.path()).await else {
        return Ok(());
    };

    let mut cluster = TestCluster::builder()
        .cameras([
            CameraKind::H264,
            CameraKind::H264WithBFrames,
            CameraKind::H265,
        ])
        .start()
        .await?;
    let example = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../agent/ai-client/python/examples/plates.py"
    );
    let mut program = python.worker(
        &cluster,
        "many-cameras",
        &script("many_cameras.py"),
        &[example],
    )?;

    wait_for("all cameras", TIMEOUT, async || {
        program.check_alive().expect("it runs");
        if program.log_tail().contains("all are there") {
            Ok(())
        } else {
            Err("not yet")
        }
    })
    .await?;
    cluster.cameras[0].process.kill();
    cluster.cameras.push(Camera::start(
        "late",
        CameraKind::H264,
        &cluster.balancer.ingest.to_string(),
        &cluster.logs(),
    )?);
    end_of(&mut program).await;
    notes::ran(what);
    Ok(())
}
