//! Tests that autoscaling keeps the ingestion nodes that hold the only copy of recordings with a
//! retention.

use anyhow::{Result, ensure};
use mtxfleet_tests::cluster::agent::Api;
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::cloud::CloudSettings;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::operator::mtxfleet;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster, cycles};
use mtxfleet_tests::notes;
use mtxfleet_wire::{NodeState, Role};

use super::two_clusters::{inventory, wait_placed};
use crate::fleet::shared::resume::real;

/// Waits until `mtxfleet status` has a line that contains all of `parts`.
async fn wait_reported(at: &Api, parts: &[&str]) -> Result<()> {
    wait_for(
        format!("a status with {parts:?}"),
        2 * TIMEOUT,
        async || -> Result<()> {
            let (_, status) = mtxfleet(at.token(), &["status", "--agent", &at.url]).await?;
            ensure!(
                status
                    .lines()
                    .any(|line| parts.iter().all(|part| line.contains(part))),
                "{status}"
            );
            Ok(())
        },
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_unarchived_recordings_are_kept_and_their_loss_is_reported() {
    let _turn = cluster::turn().await;
    let what = "scaling in with a retention and no archive";
    let Some(server) = real(what).await else {
        return;
    };

    let policy = CloudSettings::policy_by_cameras(2, cycles::UP_WINDOW, cycles::DOWN_WINDOW);
    let role = Role::Ingestion;
    let nodes = "ingest-{n}";
    let cloud = CloudSettings {
        role,
        nodes,
        min: 1,
        max: 2,
        policy,
        restart: false,
        ..CloudSettings::default()
    };

    let cameras = "redis = true\nrebalance_delay = \"2s\"\nrelease_delay = \"1s\"".to_owned();
    let settings = Settings {
        cameras,
        more: "[recording]\nretention = \"1h\"\n".to_owned(),
        ..cycles::settings()
    };
    let builder = TestCluster::builder()
        .distribution(1)
        .pulled([CameraKind::H264])
        .settings(settings);
    let cluster = builder
        .server(server)
        .cloud(cloud)
        .start()
        .await
        .expect("the fleet starts");
    let group = &cluster.groups[0];
    let observer = &cluster.nodes[0].agent.api;
    let many = inventory(&cluster, 4).await.expect("written");

    wait_placed(&cluster, &many, 2)
        .await
        .expect("two nodes share the cameras");
    let nodes = cluster
        .wait_nodes_of(group, 2, TIMEOUT)
        .await
        .expect("both serve");
    let [first, second] = [0, 1].map(|number| nodes[number].id.as_str());
    wait_reported(observer, &["recordings_pin_node", first, second])
        .await
        .expect("the status explains it");

    inventory(&cluster, 1).await.expect("written");
    tokio::time::sleep(5 * cycles::DOWN_WINDOW).await;
    let kept = cluster.nodes_of(group).await.expect("listed");
    assert!(
        kept.len() == 2 && kept.iter().all(|node| node.state == NodeState::Active),
        "{kept:?}"
    );

    let renew = ["renew", "ingestion", "--agent", &observer.url];
    let (succeeded, output) = mtxfleet(observer.token(), &renew).await.expect("it runs");
    assert!(!succeeded && output.contains("--force"), "{output}");

    group
        .signal_node(&nodes[1].id, libc::SIGKILL)
        .expect("it was running");
    wait_reported(observer, &["recordings_lost", second, "cam"])
        .await
        .expect("the loss is reported");
    notes::ran(what);
}
