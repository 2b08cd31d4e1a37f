//! The end-to-end tests that must pass before every merge. Each runs once, on MediaMTX if it is available and otherwise
//! on the mock server. `soak` runs larger versions on both servers.

use mtxfleet_tests::lab::last_hop::Event;
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_wire::{Phase, Role};

use crate::fleet::soak::resume::crashes;
use crate::fleet::soak::{aws, aws_contract, documented, doors, drain, faults, ingestion_drain, last_hop, viewers};

async fn best_server() -> ServerBinary {
    // This blocks, because it may download a release.
    tokio::task::spawn_blocking(server_binary::find).await.expect("no panic").expect("it is available")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_loses_no_frame_where_a_plain_reader_does() {
    drain::drains_lose_no_frame(best_server().await, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_distribution_node_costs_workers_no_frame_where_a_plain_reader_loses_some() {
    crashes::a_killed_distribution_node_costs_no_frame(best_server().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ingestion_node_hands_its_cameras_over_and_workers_lose_nothing() {
    ingestion_drain::pulled_cameras_change_hands(best_server().await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_killed_in_a_drain_neither_stops_it_nor_costs_a_frame_nor_do_drains_without_redis() {
    faults::redis_is_killed_in(&[Phase::WorkerMigration]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_door_opens_to_whom_the_security_page_says_and_to_nobody_else() {
    if let Some(server) = doors::real().await {
        doors::every_door_opens(server, "", None).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_listens_between_the_machines_of_a_strict_fleet_hears_no_login_and_no_picture() {
    let (server, tls) = match doors::real().await {
        Some(server) => (server, "all"),
        None => (best_server().await, "on"),
    };
    doors::nothing_secret_is_heard(server, tls).await.expect("no secret is visible");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn browsers_are_cut_once_by_a_drain_and_come_back_through_the_same_url() {
    if let Some(server) = viewers::real("HLS and WebRTC viewers in a browser").await {
        viewers::drains_cut_browsers_once(server).await.expect("the scenario passes");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cameras_and_viewers_notice_neither_an_upgrade_of_their_balancer_nor_drains_nor_a_frozen_owner_behind_it() {
    let events =
        [(Event::Drain, Role::Ingestion), (Event::Drain, Role::Distribution), (Event::Freeze, Role::Ingestion)];
    last_hop::nobody_notices_an_upgrade_nor(best_server().await, &events).await.expect("no client is disconnected");
}

#[test]
fn every_command_of_the_manual_has_a_test() {
    documented::no_command_of_the_manual_is_without_a_test();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machines_that_their_group_ends_are_drained_before_though_agents_are_killed_and_calls_fail() {
    aws::machines_are_drained_before_their_group_ends_them().await;
}

#[tokio::test]
async fn the_model_of_aws_keeps_the_contract_that_moto_keeps() {
    aws_contract::holds_on_the_model().await;
}
