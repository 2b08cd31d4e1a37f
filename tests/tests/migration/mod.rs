//! Tests moving from a single MediaMTX into a fleet, and rebuilding that fleet from a backup, with
//! the commands that an operator uses.

mod machine;

use std::fmt::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::camera_box::{CameraBox, PASSWORD, USER};
use mtxfleet_tests::cluster::process::ProcessSpec;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::server_binary::ServerBinary;
use mtxfleet_tests::{cluster, notes};

use self::machine::{Machine, mtxfleet};
use super::clips::{frames_in, now};
use crate::fleet::shared::resume::real;

const GUARD: &str = "guard:nightshift1@";
const DESK: &str = "desk:testpass@";

/// The `mediamtx.yml` of the standalone server to migrate from. The user `desk` has a hashed
/// password, and a path permission that no wildcard can express.
const OLD_SERVER: &str = "
rtspTransports: [tcp]
rtmp: no
srt: no
hls: no
webrtc: no
moq: no
authInternalUsers:
- user: guard
  pass: nightshift1
  permissions: [{action: read}, {action: playback}]
- user: desk
  pass: sha256:E9JJ8stBJ7QM+nV4ZoUCeHk/gU3tPFh/5YieiJp6n2w=
  permissions: [{action: read, path: '~^site/dock[0-9]$'}]
pathDefaults:
  rtspTransport: tcp
  record: yes
  recordDeleteAfter: 7d
paths:
";

/// Writes the `mediamtx.yml` of a server that pulls three cameras and serves them at the machine's
/// address.
fn write_old_server(dir: &Path, machine: &Machine, cameras: &CameraBox) -> Result<String> {
    let mut text = format!("rtspAddress: {}{OLD_SERVER}", machine.rtsp);
    for (name, more) in [("gate", ""), ("dock1", ""), ("office", ", record: no")] {
        writeln!(
            text,
            "  site/{name}: {{source: 'rtsp://{USER}:{PASSWORD}@{}/picture'{more}}}",
            cameras.at
        )?;
    }
    std::fs::write(dir.join("mediamtx.yml"), text)?;
    Ok(dir.join("mediamtx.yml").display().to_string())
}

async fn wait_for_week_of_retention(machine: &Machine) -> Result<()> {
    wait_for("a week of retention", TIMEOUT, async || -> Result<()> {
        let file = std::fs::read_to_string(machine.file("mediamtx.yml"))?;
        ensure!(file.contains("# retention 7d\n"), "{file}");
        Ok(())
    })
    .await
}

/// Checks that a fleet of one node has the old server's cameras, users and recording settings.
async fn ensure_it_replaces_the_old_server(machine: &Machine) -> Result<()> {
    for (credentials, stream) in [
        (GUARD, "site/office"),
        (GUARD, "site/gate"),
        (DESK, "site/dock1"),
    ] {
        wait_for(stream, TIMEOUT, async || {
            machine.play(credentials, stream).await
        })
        .await?;
    }

    for credentials in ["", DESK] {
        let refusal = machine
            .play(credentials, "site/gate")
            .await
            .err()
            .context("the viewer was admitted")?;
        ensure!(refusal.to_string().contains("401"), "{refusal}");
    }

    wait_for_week_of_retention(machine).await?;
    wait_for("a recording", TIMEOUT, async || {
        std::fs::metadata(machine.file("recordings/site/gate"))
    })
    .await?;
    ensure!(
        !machine.dir.join("recordings/site/office").exists(),
        "site/office is recorded"
    );
    Ok(())
}

async fn move_in(server: &ServerBinary, dir: &Path) -> Result<()> {
    let cameras = CameraBox::start(dir, dir).await?;
    let mut first = Machine::new("m1", dir, server)?;
    let file = write_old_server(dir, &first, &cameras)?;
    let original = std::fs::read(&file)?;

    // The old server names its recordings by local time.
    let old = ProcessSpec::new("old", &server.path)
        .args([&file])
        .env("TZ", "Asia/Tokyo")
        .current_dir(dir);
    let mut old = old.start(dir)?;
    wait_for("the old server to record", TIMEOUT, async || {
        std::fs::metadata(dir.join("recordings/site/gate"))
    })
    .await?;
    tokio::time::sleep(Duration::from_secs(3)).await;

    let before_the_move = now().to_rfc3339();
    tokio::time::sleep(Duration::from_secs(5)).await;

    let printed = first.init(&[]).await?;
    ensure!(printed.contains("mtxfleet import "), "{printed}");
    old.stop();
    first.start().await?;

    let config = first.file("agent.toml");
    let import = async |more: &[&str]| {
        first
            .run(&[&["import", &file, "--config", &config], more].concat())
            .await
    };
    let versions =
        async || anyhow::Ok(first.run(&["settings", "history"]).await?.lines().count() - 1);
    ensure!(
        import(&[]).await.is_err() && versions().await? == 1,
        "the import must ask first"
    );

    import(&["--yes"]).await?;
    let again = import(&["--yes"]).await?;
    ensure!(
        again.contains("nothing to change") && versions().await? == 2,
        "{again}"
    );

    ensure_it_replaces_the_old_server(&first).await?;

    let clip = first.file("old.mp4");
    first
        .run(&[
            "clip",
            "site/gate",
            "--start",
            &before_the_move,
            "--duration",
            "2s",
            "--output",
            &clip,
        ])
        .await?;

    let frames = frames_in(Path::new(&clip)).await?.len();
    ensure!(
        frames >= 49,
        "two seconds from before the move have {frames} frames"
    );

    let mut later = Machine::new("m2", dir, server)?;
    let invitation = first.file("invitation");
    std::fs::write(
        &invitation,
        mtxfleet(&["invite", "--config", &config]).await?,
    )?;
    later.init(&["--from", &invitation]).await?;
    later.start().await?;
    wait_for_week_of_retention(&later).await?;

    first.kill();
    later.kill();
    ensure!(
        std::fs::read(&file)? == original,
        "the old server's file was changed"
    );

    old.restart()?;
    wait_for("the old server to serve again", TIMEOUT, async || {
        first.play(GUARD, "site/gate").await
    })
    .await
}

async fn lose_and_restore(server: &ServerBinary, dir: &Path) -> Result<()> {
    let cameras = CameraBox::start(dir, dir).await?;
    let mut machine = Machine::new("m1", dir, server)?;
    machine.init(&[]).await?;
    machine.start().await?;
    machine
        .run(&[
            "import",
            &write_old_server(dir, &machine, &cameras)?,
            "--yes",
        ])
        .await?;

    let backup = dir.join("backup").display().to_string();
    let config = machine.file("agent.toml");
    machine
        .run(&["backup", &backup, "--config", &config])
        .await?;
    ensure!(
        std::fs::metadata(&backup)?.permissions().mode() & 0o777 == 0o600,
        "others can read the backup"
    );

    let secrets = |machine: &Machine| {
        ["cluster.key", "http.token"].map(|name| std::fs::read(machine.file(name)).ok())
    };
    let saved_secrets = secrets(&machine);

    machine.kill();
    std::fs::remove_dir_all(machine.file("state"))?;
    machine.start().await?;
    wait_for(
        "the loss to be reported",
        TIMEOUT,
        async || -> Result<()> {
            let status = machine
                .run(&["status", "--check"])
                .await
                .err()
                .context("the check passes")?;
            ensure!(status.to_string().contains("settings_missing"), "{status}");
            Ok(())
        },
    )
    .await?;

    wait_for_week_of_retention(&machine)
        .await
        .context("the loss must not shorten the retention")?;
    ensure!(
        machine
            .run(&["backup", &backup, "--config", &config])
            .await
            .is_err(),
        "the good backup was replaced"
    );
    ensure!(
        machine.run(&["restore", &backup]).await.is_err(),
        "the restore must ask first"
    );

    machine.run(&["restore", &backup, "--yes"]).await?;
    ensure_it_replaces_the_old_server(&machine).await?;

    machine.kill();
    std::fs::remove_dir_all(&machine.dir)?;
    let mut new = Machine::new("new", dir, server)?;
    new.init(&["--from", &backup]).await?;
    new.start().await?;
    ensure!(
        secrets(&new) == saved_secrets,
        "the cluster key or the operator's token has changed"
    );
    ensure_it_replaces_the_old_server(&new).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_server_becomes_a_fleet_with_its_passwords_retention_and_recordings() {
    let _turn = cluster::turn().await;
    let what = "importing a running server";
    let (Some(server), dir) = (real(what).await, tempfile::tempdir().expect("a directory")) else {
        return;
    };
    move_in(&server, dir.path())
        .await
        .expect("the move succeeds");
    notes::ran(what);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_restores_a_fleet_that_lost_its_state_or_every_machine() {
    let _turn = cluster::turn().await;
    let what = "restoring a backup";
    let (Some(server), dir) = (real(what).await, tempfile::tempdir().expect("a directory")) else {
        return;
    };
    lose_and_restore(&server, dir.path())
        .await
        .expect("the fleet comes back");
    notes::ran(what);
}
