//! Moves a floating address with its connections on difficult networks, and while processes fail.

use crate::fleet::merge::up::{relocate, run_with_subnets};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_move_despite_full_buffers_and_packet_loss() -> anyhow::Result<()> {
    relocate("HardNetworks").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_move_leaves_one_holder_and_lets_clients_reconnect() -> anyhow::Result<()> {
    relocate("Failures").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hls_and_silent_tracks_continue_and_srt_clients_are_named() -> anyhow::Result<()> {
    relocate("OtherClients").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn setup_is_safe_and_firewalls_are_reported() -> anyhow::Result<()> {
    run_with_subnets(
        "real_networks",
        &[
            "Setup",
            "MistypedAddress",
            "Leaving",
            "OldRecordings",
            "CopiedMachine",
            "PinnedSource",
            "Restoring",
            "ClientAddresses",
            "OneWay",
            "NewInterface",
            "ClientNetwork",
            "Firewalls",
            "OfflineCamera",
        ],
    )
    .await
}
