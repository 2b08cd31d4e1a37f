//! Tests the balancer with a real HAProxy in front of mock nodes that respond with their own name.

mod stage;

use std::time::Duration;

use mtxfleet_wire::{NodeState, Role};
use stage::{READ_FROM, Stage, haproxy};

/// The maximum time until a new node gets its share of the traffic.
const SOON: Duration = Duration::from_secs(2);

#[tokio::test]
async fn a_launched_node_takes_traffic_soon_and_haproxy_is_not_reloaded() {
    let Some(haproxy) = haproxy() else { return };
    let mut stage = Stage::new();
    stage.launch("dist-1").await;
    let balancer = stage.balancer("lb-1", &haproxy).await;
    balancer.wait_until("dist-1 serves", async || balancer.homes().await == ["dist-1"]).await;
    let worker = balancer.worker().await;

    stage.launch("dist-2").await;
    let launched = tokio::time::Instant::now();
    balancer.wait_until("both serve", async || balancer.homes().await == ["dist-1", "dist-2"]).await;
    let took = launched.elapsed();
    assert!(took < SOON, "{took:?}");
    balancer.wait_until("players, too", async || balancer.open_in("dist-2").await == READ_FROM).await;
    for node in ["dist-1", "dist-2"] {
        let session = format!("/cam1/video1_stream.m3u8?mtxfleet={node}&mtxfleet_at=1&session=1");
        assert_eq!(balancer.plays(&session, "").await.as_deref(), Some(node), "by its session's address");
        let cookie = format!("Cookie: MTXFLEET_HLS={node}\r\n");
        assert_eq!(balancer.plays("/cam1/video1_stream.m3u8", &cookie).await.as_deref(), Some(node));
    }
    assert_eq!(balancer.worker().await, worker, "the same process");
}

#[tokio::test]
async fn one_with_another_folder_leaves_the_ports_to_the_first() {
    let Some(haproxy) = haproxy() else { return };
    let mut stage = Stage::new();
    stage.launch("dist-1").await;
    let balancer = stage.balancer("lb-1", &haproxy).await;
    balancer.wait_until("dist-1 serves", async || balancer.homes().await == ["dist-1"]).await;
    let refused = stage.refusal(&balancer, &haproxy).await;
    assert!(
        refused.contains("is taken, perhaps by the HAProxy of a `mtxfleet balancer` with another --dir"),
        "{refused}"
    );
}

#[tokio::test]
async fn nobody_lands_at_a_drained_node_whose_agent_is_away_while_haproxy_is_reloaded_or_started_again() {
    let Some(haproxy) = haproxy() else { return };
    let mut stage = Stage::new();
    for name in ["dist-1", "dist-2", "dist-3"] {
        stage.launch(name).await;
    }
    let balancer = stage.balancer("lb-1", &haproxy).await;
    balancer.wait_until("all serve", async || balancer.homes().await.len() == 3).await;
    stage.node("dist-2").turn(NodeState::Offline, "drain");
    balancer.wait_until("dist-2 is out", async || balancer.open_in("dist-2").await.is_empty()).await;
    balancer.wait_until("the state file is updated", async || balancer.starts_closed("dist-2")).await;
    stage.node("dist-2").take_agent_away();

    for kill in [false, true] {
        let worker = balancer.worker().await;
        if kill {
            balancer.kill_haproxy().await
        } else {
            balancer.reload().await
        }
        balancer
            .wait_until("another worker serves", async || {
                let map = balancer.map().await;
                assert!(kill || !map.contains(&None), "a reload must not refuse connections: {map:?}");
                assert!(!map.contains(&Some("dist-2".to_owned())), "killed: {kill}");
                assert_eq!(balancer.open_in("dist-2").await, [""; 0], "killed: {kill}");
                !map.contains(&None) && balancer.worker().await != worker
            })
            .await;
    }
}

#[tokio::test]
async fn what_viewers_of_a_draining_node_play_over_hls_is_opened_where_they_will_be_sent() {
    let Some(haproxy) = haproxy() else { return };
    let mut stage = Stage::new();
    for name in ["dist-1", "dist-2"] {
        stage.launch(name).await;
    }
    let balancer = stage.balancer("lb-1", &haproxy).await;
    balancer.wait_until("both serve", async || balancer.homes().await.len() == 2).await;
    let [stays, drains] = ["dist-1", "dist-2"].map(|name| stage.node(name));
    stays.is_read("cam1", true);
    drains.is_read("cam2", true);
    drains.is_read("cam3", false);
    drains.turn(NodeState::Draining, "drain");
    balancer.wait_until("cam2 is opened", async || !stays.opened().is_empty()).await;
    assert_eq!((stays.opened(), drains.opened()), (vec!["/cam2/index.m3u8?warm=lb-1".to_owned()], Vec::new()));
}

#[tokio::test]
async fn cameras_are_sent_to_ingestion_nodes_in_service() {
    let Some(haproxy) = haproxy() else { return };
    let mut stage = Stage::new();
    for name in ["ing-1", "ing-2"] {
        stage.launch_as(name, Role::Ingestion).await;
    }
    let balancer = stage.balancer("lb-1", &haproxy).await;
    for name in ["ing-1", "ing-2"] {
        balancer.wait_until("it takes cameras", async || balancer.open_in(name).await == ["ingestion"]).await;
    }
    stage.node("ing-1").turn(NodeState::Offline, "drain");
    balancer.wait_until("it is out", async || balancer.open_in("ing-1").await.is_empty()).await;
    for _ in 0..5 {
        assert_eq!(balancer.takes_camera().await.as_deref(), Some("ing-2"));
    }
}

#[tokio::test]
async fn a_renewed_certificate_is_shown_and_whoever_reads_goes_on() {
    let Some(haproxy) = haproxy() else { return };
    let mut stage = Stage::new();
    let Some(first) = stage.renew_certificate() else { return };
    stage.launch("dist-1").await;
    let balancer = stage.balancer_with_tls("lb-1", &haproxy).await;
    balancer.wait_until("it is read through TLS", async || balancer.reader(&first).await.is_some()).await;

    std::fs::write(stage.certificate(), "half of a renewal").unwrap();
    stage.launch("dist-2").await;
    balancer.wait_until("the new node is added despite the broken certificate", async || balancer.homes().await.len() == 2).await;
    let mut reader = balancer.reader(&first).await.expect("the old certificate is still served");
    let node = reader.node().await;
    assert!(node.is_some());
    let second = stage.renew_certificate().expect("openssl is there");
    balancer.wait_until("the new certificate is served", async || balancer.reader(&second).await.is_some()).await;
    balancer.wait_until("the old certificate is no longer served", async || balancer.reader(&first).await.is_none()).await;
    assert_eq!(reader.node().await, node, "the existing reader stays connected");
}

#[tokio::test]
async fn nodes_that_speak_tls_only_are_read_beside_others() {
    let Some(haproxy) = haproxy() else { return };
    let mut stage = Stage::new();
    if stage.renew_certificate().is_none() {
        return;
    }
    stage.launch("dist-1").await;
    let balancer = stage.balancer("lb-1", &haproxy).await;
    balancer.wait_until("the node from the configuration file serves", async || balancer.homes().await == ["dist-1"]).await;
    stage.launch_with_tls("dist-2").await;
    balancer.wait_until("the node added at runtime serves", async || balancer.homes().await.len() == 2).await;
}

/// Tests that are too slow to run before every merge.
mod soak {
    use super::*;

    #[tokio::test]
    async fn two_balancers_lead_each_stream_to_the_same_node_whenever_they_were_started() {
        let Some(haproxy) = haproxy() else { return };
        let mut stage = Stage::new();
        stage.launch("dist-3").await;
        let first = stage.balancer("lb-1", &haproxy).await;
        first.wait_until("dist-3 serves", async || first.homes().await == ["dist-3"]).await;
        for name in ["dist-2", "dist-4", "dist-1"] {
            stage.launch(name).await;
        }
        first.wait_until("all serve", async || first.homes().await.len() == 4).await;
        let second = stage.balancer("lb-2", &haproxy).await;
        second.wait_until("all serve there", async || second.homes().await.len() == 4).await;
        assert_eq!(first.map().await, second.map().await);
    }

    #[tokio::test]
    async fn a_node_that_another_one_replaced_gets_nobody_and_is_gone_after_a_reload() {
        let Some(haproxy) = haproxy() else { return };
        let mut stage = Stage::new();
        for name in ["dist-1", "dist-2"] {
            stage.launch(name).await;
        }
        let balancer = stage.balancer("lb-1", &haproxy).await;
        balancer.wait_until("both serve", async || balancer.homes().await.len() == 2).await;
        let worker = balancer.worker().await;
        stage.node("dist-2").rename("dist-9");
        balancer.wait_until("dist-9 serves", async || balancer.open_in("dist-9").await == READ_FROM).await;
        balancer.wait_until("dist-2 is closed", async || balancer.open_in("dist-2").await.is_empty()).await;
        assert_eq!(balancer.worker().await, worker, "the same process");
        balancer.reload().await;
        let is_gone = async || {
            let servers = balancer.tell("show servers state").await;
            servers.contains(" dist-9 ") && !servers.contains(" dist-2 ")
        };
        balancer.wait_until("dist-2 is gone", is_gone).await;
    }

    #[tokio::test]
    async fn a_balancer_that_was_away_uses_a_node_again_that_came_back_and_leaves_an_operators_drain() {
        let Some(haproxy) = haproxy() else { return };
        let mut stage = Stage::new();
        for name in ["dist-1", "dist-2", "dist-3"] {
            stage.launch(name).await;
        }
        let balancer = stage.balancer("lb-1", &haproxy).await;
        balancer.wait_until("all serve", async || balancer.homes().await.len() == 3).await;
        // An agent sends `ready` for only a few seconds.
        stage.node("dist-3").turn(NodeState::Active, "up 100%");
        balancer
            .wait_until("an operator's drain lasts", async || {
                balancer.tell("set server distribution_rtsp/dist-3 state drain").await;
                balancer.homes().await == ["dist-1", "dist-2"]
            })
            .await;
        stage.node("dist-2").turn(NodeState::Offline, "drain");
        balancer.wait_until("only one serves", async || balancer.homes().await == ["dist-1"]).await;
        balancer.wait_until("the state file is updated", async || balancer.starts_closed("dist-2")).await;

        let balancer = balancer.end();
        // The node returns to service, and HAProxy misses the agent's `ready`.
        stage.node("dist-2").turn(NodeState::Active, "up 100%");
        assert_eq!(balancer.homes().await, ["dist-1"], "HAProxy keeps running without the balancer");
        let balancer = stage.start_again(balancer, &haproxy).await;
        balancer.wait_until("dist-2 is back", async || balancer.homes().await == ["dist-1", "dist-2"]).await;
    }
}
