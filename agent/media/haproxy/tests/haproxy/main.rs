//! Tests the balancer with a real HAProxy in front of mock nodes that respond with their own name.

mod harness;

use std::time::Duration;

use harness::{DISTRIBUTION_BACKENDS, Harness, haproxy};
use mtxfleet_wire::{NodeState, Role};

/// The maximum time until a new node gets its share of the traffic.
const SOON: Duration = Duration::from_secs(2);

#[tokio::test]
async fn a_launched_node_takes_traffic_soon_and_haproxy_is_not_reloaded() {
    let Some(haproxy) = haproxy() else { return };
    let mut harness = Harness::new();
    harness.launch("dist-1").await;
    let balancer = harness.balancer("lb-1", &haproxy).await;
    balancer
        .wait_until("dist-1 serves", async || {
            balancer.serving_nodes().await == ["dist-1"]
        })
        .await;

    let worker = balancer.worker().await;

    harness.launch("dist-2").await;
    let launched = tokio::time::Instant::now();
    balancer
        .wait_until("both serve", async || {
            balancer.serving_nodes().await == ["dist-1", "dist-2"]
        })
        .await;

    let took = launched.elapsed();
    assert!(took < SOON, "{took:?}");
    balancer
        .wait_until("players, too", async || {
            balancer.open_in("dist-2").await == DISTRIBUTION_BACKENDS
        })
        .await;

    for node in ["dist-1", "dist-2"] {
        let session = format!("/cam1/video1_stream.m3u8?mtxfleet={node}&mtxfleet_at=1&session=1");
        assert_eq!(
            balancer.plays(&session, "").await.as_deref(),
            Some(node),
            "by its session's address"
        );

        let cookie = format!("Cookie: MTXFLEET_HLS={node}\r\n");
        assert_eq!(
            balancer
                .plays("/cam1/video1_stream.m3u8", &cookie)
                .await
                .as_deref(),
            Some(node)
        );
    }

    assert_eq!(balancer.worker().await, worker, "the same process");
}

#[tokio::test]
async fn second_balancer_does_not_take_the_ports() {
    let Some(haproxy) = haproxy() else { return };
    let mut harness = Harness::new();
    harness.launch("dist-1").await;
    let balancer = harness.balancer("lb-1", &haproxy).await;
    balancer
        .wait_until("dist-1 serves", async || {
            balancer.serving_nodes().await == ["dist-1"]
        })
        .await;

    let refused = harness.refusal(&balancer, &haproxy).await;
    assert!(
        refused.contains(
            "is already in use. If it belongs to a `mtxfleet balancer` with a different --dir"
        ),
        "{refused}"
    );
}

#[tokio::test]
async fn drained_node_without_an_agent_stays_closed_across_reload_and_restart() {
    let Some(haproxy) = haproxy() else { return };
    let mut harness = Harness::new();
    for name in ["dist-1", "dist-2", "dist-3"] {
        harness.launch(name).await;
    }

    let balancer = harness.balancer("lb-1", &haproxy).await;
    balancer
        .wait_until("all serve", async || {
            balancer.serving_nodes().await.len() == 3
        })
        .await;
    harness
        .node("dist-2")
        .set_state(NodeState::Offline, "drain");
    balancer
        .wait_until("dist-2 is out", async || {
            balancer.open_in("dist-2").await.is_empty()
        })
        .await;
    balancer
        .wait_until("the state file is updated", async || {
            balancer.starts_closed("dist-2")
        })
        .await;
    harness.node("dist-2").stop_agent();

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
                assert!(
                    kill || !map.contains(&None),
                    "a reload must not refuse connections: {map:?}"
                );
                assert!(!map.contains(&Some("dist-2".to_owned())), "killed: {kill}");
                assert_eq!(balancer.open_in("dist-2").await, [""; 0], "killed: {kill}");
                !map.contains(&None) && balancer.worker().await != worker
            })
            .await;
    }
}

#[tokio::test]
async fn hls_streams_of_a_draining_node_are_warmed_on_other_nodes() {
    let Some(haproxy) = haproxy() else { return };
    let mut harness = Harness::new();
    for name in ["dist-1", "dist-2"] {
        harness.launch(name).await;
    }

    let balancer = harness.balancer("lb-1", &haproxy).await;
    balancer
        .wait_until("both serve", async || {
            balancer.serving_nodes().await.len() == 2
        })
        .await;

    let [stays, drains] = ["dist-1", "dist-2"].map(|name| harness.node(name));
    stays.add_reader("cam1", true);
    drains.add_reader("cam2", true);
    drains.add_reader("cam3", false);
    drains.set_state(NodeState::Draining, "drain");
    balancer
        .wait_until("cam2 is opened", async || !stays.opened().is_empty())
        .await;
    assert_eq!(
        (stays.opened(), drains.opened()),
        (vec!["/cam2/index.m3u8?warm=lb-1".to_owned()], Vec::new())
    );
}

#[tokio::test]
async fn cameras_are_sent_to_ingestion_nodes_in_service() {
    let Some(haproxy) = haproxy() else { return };
    let mut harness = Harness::new();
    for name in ["ing-1", "ing-2"] {
        harness.launch_as(name, Role::Ingestion).await;
    }

    let balancer = harness.balancer("lb-1", &haproxy).await;
    for name in ["ing-1", "ing-2"] {
        balancer
            .wait_until("it takes cameras", async || {
                balancer.open_in(name).await == ["ingestion"]
            })
            .await;
    }

    harness.node("ing-1").set_state(NodeState::Offline, "drain");
    balancer
        .wait_until("it is out", async || {
            balancer.open_in("ing-1").await.is_empty()
        })
        .await;

    for _ in 0..5 {
        assert_eq!(balancer.camera_node().await.as_deref(), Some("ing-2"));
    }
}

#[tokio::test]
async fn renewed_certificate_is_served_without_disconnecting_readers() {
    let Some(haproxy) = haproxy() else { return };
    let mut harness = Harness::new();
    let Some(first) = harness.renew_certificate() else {
        return;
    };

    harness.launch("dist-1").await;
    let balancer = harness.balancer_with_tls("lb-1", &haproxy).await;
    balancer
        .wait_until("it is read through TLS", async || {
            balancer.reader(&first).await.is_some()
        })
        .await;

    std::fs::write(harness.certificate(), "half of a renewal").unwrap();
    harness.launch("dist-2").await;
    balancer
        .wait_until(
            "the new node is added despite the broken certificate",
            async || balancer.serving_nodes().await.len() == 2,
        )
        .await;

    let mut reader = balancer
        .reader(&first)
        .await
        .expect("the old certificate is still served");
    let node = reader.node().await;
    assert!(node.is_some());

    let second = harness.renew_certificate().expect("openssl is there");
    balancer
        .wait_until("the new certificate is served", async || {
            balancer.reader(&second).await.is_some()
        })
        .await;
    balancer
        .wait_until("the old certificate is no longer served", async || {
            balancer.reader(&first).await.is_none()
        })
        .await;
    assert_eq!(
        reader.node().await,
        node,
        "the existing reader stays connected"
    );
}

#[tokio::test]
async fn tls_only_nodes_work_alongside_plain_nodes() {
    let Some(haproxy) = haproxy() else { return };
    let mut harness = Harness::new();
    if harness.renew_certificate().is_none() {
        return;
    }

    harness.launch("dist-1").await;
    let balancer = harness.balancer("lb-1", &haproxy).await;
    balancer
        .wait_until("the node from the configuration file serves", async || {
            balancer.serving_nodes().await == ["dist-1"]
        })
        .await;
    harness.launch_with_tls("dist-2").await;
    balancer
        .wait_until("the node added at runtime serves", async || {
            balancer.serving_nodes().await.len() == 2
        })
        .await;
}

/// Tests that are too slow to run before every merge.
mod soak {
    use super::*;

    #[tokio::test]
    async fn balancers_started_at_different_times_route_identically() {
        let Some(haproxy) = haproxy() else { return };
        let mut harness = Harness::new();
        harness.launch("dist-3").await;
        let first = harness.balancer("lb-1", &haproxy).await;
        first
            .wait_until("dist-3 serves", async || {
                first.serving_nodes().await == ["dist-3"]
            })
            .await;

        for name in ["dist-2", "dist-4", "dist-1"] {
            harness.launch(name).await;
        }
        first
            .wait_until("all serve", async || first.serving_nodes().await.len() == 4)
            .await;

        let second = harness.balancer("lb-2", &haproxy).await;
        second
            .wait_until("all serve there", async || {
                second.serving_nodes().await.len() == 4
            })
            .await;
        assert_eq!(first.map().await, second.map().await);
    }

    #[tokio::test]
    async fn replaced_node_is_closed_and_removed_by_a_reload() {
        let Some(haproxy) = haproxy() else { return };
        let mut harness = Harness::new();
        for name in ["dist-1", "dist-2"] {
            harness.launch(name).await;
        }

        let balancer = harness.balancer("lb-1", &haproxy).await;
        balancer
            .wait_until("both serve", async || {
                balancer.serving_nodes().await.len() == 2
            })
            .await;

        let worker = balancer.worker().await;
        harness.node("dist-2").rename("dist-9");
        balancer
            .wait_until("dist-9 serves", async || {
                balancer.open_in("dist-9").await == DISTRIBUTION_BACKENDS
            })
            .await;
        balancer
            .wait_until("dist-2 is closed", async || {
                balancer.open_in("dist-2").await.is_empty()
            })
            .await;

        assert_eq!(balancer.worker().await, worker, "the same process");
        balancer.reload().await;
        let is_gone = async || {
            let servers = balancer.send("show servers state").await;
            servers.contains(" dist-9 ") && !servers.contains(" dist-2 ")
        };
        balancer.wait_until("dist-2 is gone", is_gone).await;
    }

    #[tokio::test]
    async fn restarted_balancer_reopens_a_returned_node_but_not_an_operators_drain() {
        let Some(haproxy) = haproxy() else { return };
        let mut harness = Harness::new();
        for name in ["dist-1", "dist-2", "dist-3"] {
            harness.launch(name).await;
        }

        let balancer = harness.balancer("lb-1", &haproxy).await;
        balancer
            .wait_until("all serve", async || {
                balancer.serving_nodes().await.len() == 3
            })
            .await;

        // An agent sends `ready` for only a few seconds.
        harness
            .node("dist-3")
            .set_state(NodeState::Active, "up 100%");
        balancer
            .wait_until("an operator's drain lasts", async || {
                balancer
                    .send("set server distribution_rtsp/dist-3 state drain")
                    .await;
                balancer.serving_nodes().await == ["dist-1", "dist-2"]
            })
            .await;

        harness
            .node("dist-2")
            .set_state(NodeState::Offline, "drain");
        balancer
            .wait_until("only one serves", async || {
                balancer.serving_nodes().await == ["dist-1"]
            })
            .await;
        balancer
            .wait_until("the state file is updated", async || {
                balancer.starts_closed("dist-2")
            })
            .await;

        let balancer = balancer.end();
        // The node returns to service, and HAProxy misses the agent's `ready`.
        harness
            .node("dist-2")
            .set_state(NodeState::Active, "up 100%");
        assert_eq!(
            balancer.serving_nodes().await,
            ["dist-1"],
            "HAProxy keeps running without the balancer"
        );

        let balancer = harness.start_again(balancer, &haproxy).await;
        balancer
            .wait_until("dist-2 is back", async || {
                balancer.serving_nodes().await == ["dist-1", "dist-2"]
            })
            .await;
    }
}
