//! The end-to-end tests that must pass before every merge. Each runs once, on MediaMTX if it is
//! available and otherwise on the mock server. `soak` runs larger versions on both servers.

use mtxfleet_tests::cluster::last_hop::Event;
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_wire::{Phase, Role};

use crate::fleet::shared::resume::crashes;
use crate::fleet::shared::{
    access_control, aws, aws_contract, camera_moves, documented, drain, faults, ingestion_drain,
    last_hop, viewers,
};

async fn best_server() -> ServerBinary {
    // This blocks, because it may download a release.
    tokio::task::spawn_blocking(server_binary::find)
        .await
        .expect("no panic")
        .expect("it is available")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_loses_no_frame_where_a_plain_reader_does() {
    drain::drains_lose_no_frame(best_server().await, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn distribution_node_crash_loses_no_worker_frames() {
    crashes::a_killed_distribution_node_costs_no_frame(best_server().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingestion_drain_loses_no_worker_frames() {
    ingestion_drain::pulled_cameras_are_handed_over(best_server().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pulled_cameras_move_without_loss_when_a_node_joins_drains_and_returns() {
    camera_moves::node_joins_drains_and_returns(best_server().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drains_lose_no_frames_when_redis_is_down() {
    faults::redis_is_killed_in(&[Phase::WorkerMigration]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_matches_the_security_page() {
    if let Some(server) = access_control::real().await {
        access_control::check_access_table(server, "", None).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strict_fleet_sends_no_credentials_or_video_in_cleartext() {
    let (server, tls) = match access_control::real().await {
        Some(server) => (server, "all"),
        None => (best_server().await, "on"),
    };
    access_control::nothing_secret_is_sent_in_cleartext(server, tls)
        .await
        .expect("no secret is visible");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_interrupts_browsers_only_once() {
    if let Some(server) = viewers::real("HLS and WebRTC viewers in a browser").await {
        viewers::drains_disconnect_browsers_once(server)
            .await
            .expect("the scenario passes");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn balancer_hides_its_upgrade_drains_and_a_frozen_owner_from_clients() {
    let events = [
        (Event::Drain, Role::Ingestion),
        (Event::Drain, Role::Distribution),
        (Event::Freeze, Role::Ingestion),
    ];
    last_hop::clients_survive_upgrade_and_events(best_server().await, &events)
        .await
        .expect("no client is disconnected");
}

#[test]
fn every_command_of_the_manual_has_a_test() {
    documented::every_command_in_the_manual_has_a_test();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aws_instances_drain_before_termination_despite_faults() {
    aws::instances_are_drained_before_their_group_terminates_them().await;
}

#[tokio::test]
async fn aws_model_meets_the_contract() {
    aws_contract::model_meets_the_contract().await;
}
