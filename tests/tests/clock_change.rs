//! Tests that MediaMTX does not delete recordings early during the repeated hour at the end of
//! daylight saving time.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::address::Loopback;
use mtxfleet_tests::cluster::process::{Process, ProcessSpec};
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::quirky_camera::{Quirk, QuirkyCamera};
use mtxfleet_tests::{notes, server_binary, zone};

const UNIT: &str = include_str!("../../packaging/systemd/mediamtx.service");

struct Recorder {
    _server: Process,
    _camera: QuirkyCamera,
    /// The first file that the server recorded.
    first: std::path::PathBuf,
}

impl Recorder {
    async fn start(
        program: &Path,
        name: &str,
        directory: &Path,
        environment: &[(&str, &str)],
    ) -> Result<Self> {
        let rtsp = Loopback::next().port()?;
        let recordings = directory.join(name);
        let text = format!(
            "rtspAddress: {rtsp}\nrtspTransports: [tcp]\nrtmp: no\nhls: no\nwebrtc: no\nsrt: no\nmoq: no\npathDefaults:\n  record: yes\n  \
             recordPath: {}/%path/%Y-%m-%d_%H-%M-%S-%f\n  recordSegmentDuration: 1s\n  recordDeleteAfter: 20s\npaths:\n  all_others:\n",
            recordings.display()
        );
        let file = directory.join(format!("{name}.yml"));
        std::fs::write(&file, text)?;

        let mut spec = ProcessSpec::new(name, program).args([file.display().to_string()]);
        for (variable, value) in environment {
            spec = spec.env(variable, *value);
        }

        let server = spec.start(directory)?;
        let camera = wait_for("the server to accept the camera", TIMEOUT, async || {
            QuirkyCamera::start(rtsp, "a", Quirk::None).await
        });
        let camera = camera.await?;
        let first = wait_for("a recording", TIMEOUT, async || -> Result<_> {
            let files = std::fs::read_dir(recordings.join("a"))?.collect::<Result<Vec<_>, _>>()?;
            files
                .iter()
                .map(std::fs::DirEntry::path)
                .min()
                .context("none")
        });

        Ok(Self {
            first: first.await?,
            _server: server,
            _camera: camera,
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recordings_survive_the_end_of_daylight_saving_time() -> Result<()> {
    let server = match tokio::task::spawn_blocking(server_binary::find_real).await?? {
        Ok(server) => server,
        Err(reasons) => {
            notes::skipped(
                "recordings on the day of a clock change",
                &reasons.join("; "),
            );
            return Ok(());
        }
    };
    let directory = tempfile::tempdir()?;
    let new_york = directory.path().join("zone");
    let ago = |time: Duration| SystemTime::now() - time;

    // Daylight saving time started half a year ago and has just ended.
    zone::write(
        &new_york,
        -5,
        &[
            ago(Duration::from_secs(180 * 86_400)),
            ago(Duration::from_secs(60)),
        ],
    )?;

    let on_the_machine = ("TZ", new_york.to_str().context("text")?);
    let by_the_unit = UNIT
        .lines()
        .filter_map(|line| line.strip_prefix("Environment=")?.split_once('='));
    let environment: Vec<_> = std::iter::once(on_the_machine).chain(by_the_unit).collect();
    let as_it_is = [on_the_machine];
    let (control, ours) = tokio::try_join!(
        Recorder::start(&server.path, "control", directory.path(), &as_it_is),
        Recorder::start(&server.path, "ours", directory.path(), &environment),
    )?;
    wait_for(
        "old recordings to be deleted",
        TIMEOUT,
        async || -> Result<()> {
            ensure!(
                !control.first.exists(),
                "the control server still has a file whose name makes it look an hour old"
            );
            Ok(())
        },
    )
    .await?;

    // Both servers clean up every ten seconds and started together, so a short wait is enough.
    tokio::time::sleep(Duration::from_secs(2)).await;
    ensure!(ours.first.exists(), "{} was deleted", ours.first.display());
    Ok(())
}
