//! Runs the Python programs in `python_library`, which use the wheel as a new user would. They take snapshots, sample
//! frames, make common mistakes, and read many cameras in one loop.

use std::path::{Path, PathBuf};

use anyhow::Result;
use mtxfleet_tests::lab::camera::{Camera, CameraKind};
use mtxfleet_tests::lab::process::Process;
use mtxfleet_tests::lab::python::{Python, WHEEL};
use mtxfleet_tests::lab::wait::{PATIENCE, wait_for};
use mtxfleet_tests::lab::{self, Lab};
use mtxfleet_tests::notes;

/// Installs the wheel, or reports a skip and returns `None` if it was not built.
async fn python(what: &str, folder: &Path) -> Option<Python> {
    let Some(wheel) = std::env::var_os(WHEEL).map(PathBuf::from) else {
        notes::skipped(what, "no wheel was built; `make release-test` builds it");
        return None;
    };
    Some(Python::install(&[&format!("{}[av]", wheel.display())], folder).await.expect("it installs"))
}

fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/python_library").join(name)
}

async fn end_of(program: &mut Process) {
    let ended = wait_for("the program", PATIENCE, async || program.ended().ok_or("it runs")).await.expect("it ends");
    assert!(ended.success(), "{}", program.log_tail());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn python_programs_look_once_take_the_newest_pickle_and_are_told_of_mistakes_at_once() {
    let _turn = lab::turn().await;
    let (what, folder) = ("the Python library's convenience features", tempfile::tempdir().expect("a folder"));
    let Some(python) = python(what, folder.path()).await else { return };
    python.run("python", &[&script("choosing.py").display().to_string()], folder.path()).await.expect("it is right");
    let lab = Lab::builder().cameras([CameraKind::H264WithBFrames]).start().await.expect("the fleet starts");
    end_of(&mut python.worker(&lab, "first-hour", &script("first_hour.py"), &[]).expect("it starts")).await;
    notes::ran(what);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_python_loop_has_the_pictures_of_all_cameras_as_they_come_and_go() -> Result<()> {
    let _turn = lab::turn().await;
    let (what, folder) = ("many cameras in one Python loop", tempfile::tempdir()?);
    let Some(python) = python(what, folder.path()).await else { return Ok(()) };
    let mut lab =
        Lab::builder().cameras([CameraKind::H264, CameraKind::H264WithBFrames, CameraKind::H265]).start().await?;
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../agent/ai-client/python/examples/plates.py");
    let mut program = python.worker(&lab, "many-cameras", &script("many_cameras.py"), &[example])?;
    wait_for("all cameras", PATIENCE, async || {
        program.check_alive().expect("it runs");
        if program.log_tail().contains("all are there") { Ok(()) } else { Err("not yet") }
    })
    .await?;
    lab.cameras[0].process.kill();
    lab.cameras.push(Camera::start("late", CameraKind::H264, &lab.balancer.ingest.to_string(), &lab.logs())?);
    end_of(&mut program).await;
    notes::ran(what);
    Ok(())
}
