//! Tests that `mtxfleet renew` replaces every machine of a cluster while workers keep reading.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use mtxfleet_tests::cluster::audience::{Audience, PerCamera};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::cloud::CloudSettings;
use mtxfleet_tests::cluster::wait::wait_for;
use mtxfleet_tests::cluster::{self, TestCluster, cycles, operator};
use mtxfleet_tests::notes;
use mtxfleet_wire::{InstanceId, MemberView, Role};

/// The timeout for each wait in this test. It covers two launches and two drains on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(240);

async fn instances(cluster: &TestCluster) -> Result<BTreeSet<InstanceId>> {
    Ok(cluster
        .cloud()?
        .group()
        .await?
        .present()
        .map(|instance| instance.id.clone())
        .collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renew_replaces_every_machine_without_losing_frames() {
    let _turn = cluster::turn().await;
    // Use a policy under which load does not change the cluster's size.
    let policy = CloudSettings::policy(20, Duration::from_secs(1), Duration::from_secs(60));
    let cloud = CloudSettings {
        min: 2,
        max: 3,
        policy,
        ..CloudSettings::default()
    };
    let builder = TestCluster::builder()
        .cameras([CameraKind::H264WithBFrames])
        .settings(cycles::settings())
        .cloud(cloud);
    let cluster = builder.start().await.expect("the fleet starts");
    let audience = Audience::start(
        &cluster,
        PerCamera {
            workers: 2,
            controls: 0,
            viewers: 0,
        },
    )
    .await
    .expect("readers");

    let first = instances(&cluster).await.expect("listed");
    assert_eq!(first.len(), 2);
    let agent = &cluster.of_role(Role::Ingestion).next().expect("one").agent;

    // Wait for all nodes to join first. A node that joins after `mtxfleet renew` has run would
    // count as already renewed.
    wait_for(
        "all to have joined",
        TEST_TIMEOUT,
        async || -> Result<()> {
            let members = agent.api.fleet().await?.members;
            let joined = |member: &MemberView| {
                member
                    .load
                    .as_ref()
                    .is_some_and(|load| load.joined_after == 0)
            };
            ensure!(
                members.len() == 3 && members.iter().all(joined),
                "{members:?}"
            );
            Ok(())
        },
    )
    .await
    .expect("they join");

    let args = [
        "renew",
        "distribution",
        "--agent",
        &agent.url(),
        "--reason",
        "a new image",
    ];
    let (done, output) = operator::mtxfleet(agent.token(), &args)
        .await
        .expect("it runs");
    assert!(done && output.contains("one at a time"), "{output}");

    let began = std::time::Instant::now();
    wait_for(
        "both instances to be replaced",
        TEST_TIMEOUT,
        async || -> Result<()> {
            let now = instances(&cluster).await?;
            ensure!(
                now.len() == 2 && now.is_disjoint(&first),
                "{now:?} after {first:?}"
            );
            Ok(())
        },
    )
    .await
    .expect("both are replaced");

    cluster
        .wait_cloud_nodes(2, TEST_TIMEOUT)
        .await
        .expect("they serve");
    audience
        .wait_for_more(25, TEST_TIMEOUT)
        .await
        .expect("frames");

    let results = audience.finish().await.expect("the frames can be compared");
    notes::ran(&format!(
        "two machines renewed within {:.0?}, on {}",
        began.elapsed(),
        cluster.server.kind
    ));
    assert_eq!(
        results.imperfect().collect::<Vec<_>>().len(),
        0,
        "{:#?}",
        results.workers
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_gets_notices_after_all_of_its_first_nodes_are_replaced() -> anyhow::Result<()> {
    crate::fleet::merge::up::run("stable_agents").await
}
