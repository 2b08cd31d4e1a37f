//! Runs `tests/differential`, which checks that a fleet delivers whatever a plain MediaMTX
//! delivers, and nothing that it refuses.

use std::time::Duration;

use mtxfleet_tests::cluster;

use crate::fleet::shared::python_module::run;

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
        "differential",
        &[&["--seeds"], &FIXED_SEEDS[..]].concat(),
        Duration::from_secs(300),
    )
    .await
    .expect("no pair differs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fleet_refuses_what_mediamtx_refuses_for_a_fixed_seed() {
    let _turn = cluster::turn_alone().await;
    run(
        "differential.access",
        &["--seed", "1"],
        Duration::from_secs(300),
    )
    .await
    .expect("no case differs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recordings_expire_and_are_exported_or_their_node_is_named() {
    let _turn = cluster::turn().await;
    run("differential.recordings", &[], Duration::from_secs(300))
        .await
        .expect("the scenario passes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_are_authenticated_once_and_a_silent_balancer_is_named() {
    let _turn = cluster::turn().await;
    run("differential.sessions", &[], Duration::from_secs(300))
        .await
        .expect("the scenario passes");
}
