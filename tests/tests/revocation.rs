//! Revoking access ends the user's sessions at nodes and at a balancer, and leaves other clients
//! connected.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mtxfleet_tests::cluster::camera::{Camera, CameraKind};
use mtxfleet_tests::cluster::fleet_balancer::FleetBalancer;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::operator::mtxfleet;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster};
use mtxfleet_tests::plain_reader::PlainReader;

/// The documented limit, counted from the end of the command or from the expiry of a password.
const ENDS_WITHIN: Duration = Duration::from_secs(10);

async fn run(lab: &TestCluster, command: &[&str]) -> Result<String> {
    let (succeeded, output) = mtxfleet(
        &lab.token,
        &[command, &["--agent", &lab.nodes[0].agent.url()]].concat(),
    )
    .await?;
    ensure!(succeeded, "{command:?}: {output}");
    Ok(output)
}

/// Returns `user:password` from the output of `user add` or `user password`.
fn credentials(output: &str) -> Result<String> {
    Ok(output
        .split_once("rtsp://")
        .and_then(|(_, url)| url.split_once('@'))
        .context("no URL")?
        .0
        .to_owned())
}

async fn watch(credentials: &str, address: SocketAddr) -> Result<PlainReader> {
    let viewer = PlainReader::start(&format!("rtsp://{credentials}@{address}/cam1"));
    ensure!(
        viewer.wait_for(5, TIMEOUT).await,
        "no video: {:?}",
        viewer.ended()
    );
    Ok(viewer)
}

async fn has_stream(lab: &TestCluster, name: &str, expected: bool) -> Result<()> {
    wait_for(
        format!("{name} to be published: {expected}"),
        TIMEOUT,
        async || {
            let streams = lab.nodes[0].agent.streams().await?;
            ensure!(
                streams
                    .iter()
                    .any(|view| view.stream.name.as_str() == name && view.stream.flowing)
                    == expected
            );
            Ok(())
        },
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_users_are_disconnected_and_others_stay_on_mediamtx() -> Result<()> {
    let Some(server) = crate::fleet::shared::access_control::real().await else {
        return Ok(());
    };
    let _turn = cluster::turn().await;
    let settings = Settings {
        server_files: true,
        ..Settings::default()
    };
    let lab = TestCluster::builder()
        .server(server)
        .ingestion(1)
        .distribution(1)
        .redis(None)
        .cameras([CameraKind::H264]);
    let lab = lab.settings(settings).start().await?;
    let ingestion = lab.nodes[0].server.at.rtsp;
    let distribution = lab.nodes[1].server.at.rtsp;
    let balancer = FleetBalancer::start("lb-1", &lab, &[lab.nodes[1].id.clone()]).await?;
    let anna = credentials(
        &run(
            &lab,
            &["user", "add", "anna", "--watch", "*", "--publish", "*"],
        )
        .await?,
    )?;

    let bob = credentials(&run(&lab, &["user", "add", "bob", "--watch", "*"]).await?)?;
    run(&lab, &["close", "--yes"]).await?;

    // Anna opens the shared stream, so the balancer reads it with her credentials.
    let annas = [
        watch(&anna, balancer.live).await?,
        watch(&anna, distribution).await?,
    ];
    let bobs = [
        watch(&bob, balancer.live).await?,
        watch(&bob, distribution).await?,
    ];
    let publish = |name, address| {
        Camera::start(
            name,
            CameraKind::H264,
            &format!("{anna}@{address}"),
            &lab.logs(),
        )
    };

    let _cameras = [
        publish("held", balancer.ingest)?,
        publish("direct", ingestion)?,
    ];
    for camera in ["held", "direct"] {
        has_stream(&lab, camera, true).await?;
    }

    let output = run(&lab, &["user", "remove", "anna"]).await?;
    ensure!(output.contains("Ended 4 sessions."), "{output}");
    for viewer in &annas {
        ensure!(
            viewer.wait_for_end(ENDS_WITHIN).await.is_some(),
            "anna still watches"
        );
    }

    for camera in ["held", "direct"] {
        has_stream(&lab, camera, false).await?;
    }
    for viewer in &bobs {
        ensure!(
            viewer.wait_for(viewer.frames().len() + 25, TIMEOUT).await,
            "bob lost the video: {:?}",
            viewer.ended()
        );
    }

    let keep = Duration::from_secs(15);
    let renewed = credentials(&run(&lab, &["user", "password", "bob", "--keep", "15s"]).await?)?;
    let with_new_password = watch(&renewed, balancer.live).await?;
    ensure!(
        bobs.iter().all(|viewer| viewer.ended().is_none()),
        "the old password is still valid"
    );

    for viewer in &bobs {
        ensure!(
            viewer.wait_for_end(keep + ENDS_WITHIN).await.is_some(),
            "the old password still works"
        );
    }

    let frames = with_new_password.frames().len() + 150;
    ensure!(
        with_new_password.wait_for(frames, TIMEOUT).await,
        "{:?}",
        with_new_password.ended()
    );
    Ok(())
}
