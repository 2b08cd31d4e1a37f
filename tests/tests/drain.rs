//! Tests that planned drains on a whole fleet are fast and lose no frames.

use std::time::{Duration, Instant};

use mtxfleet_tests::cluster::audience::{Audience, PerCamera};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::prober::Prober;
use mtxfleet_tests::cluster::wait::TIMEOUT;
use mtxfleet_tests::cluster::{self, TestCluster, drain};
use mtxfleet_tests::notes;
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_wire::{DrainOutcome, LegEnd, NodeId};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// How far one node may lag behind another, in milliseconds, when all processes compete for two
/// cores. The benchmarks check the real value on an idle machine.
const SKEW_MS: u64 = 1_000;

/// The extra delay allowed for a worker whose node is starved of CPU.
const STARVED_MS: u64 = 9_000;

/// Frames that every worker must receive between two drains.
const SETTLE_FRAMES: usize = 50;

/// Drains the busiest node and returns it to service, `drains` times.
pub async fn drains_lose_no_frame(server: ServerBinary, drains: usize) {
    let _turn = cluster::turn_alone().await;
    let builder = TestCluster::builder()
        .cameras(CameraKind::DEMO)
        .settings(Settings::demo())
        .server(server);
    let cluster = builder.start().await.expect("the fleet starts");
    notes::ran(&format!(
        "drains of a whole fleet, on {}",
        cluster.server.kind
    ));

    let each = PerCamera {
        workers: 2,
        controls: 1,
        viewers: 0,
    };
    let audience = Audience::start(&cluster, each).await.expect("readers");
    audience
        .wait_for_more(SETTLE_FRAMES, DRAIN_TIMEOUT)
        .await
        .expect("frames");

    let mut moved = 0;
    for _ in 0..drains {
        let (busiest, _) = cluster.legs().await.expect("legs").swap_remove(0);
        let agent = &cluster.node(&busiest).expect("it exists").agent;
        let record = drain::run(agent, "test", DRAIN_TIMEOUT, |_| {})
            .await
            .expect("it ends");
        assert_eq!(record.outcome, DrainOutcome::Completed);

        for leg in &record.legs {
            assert!(
                matches!(leg.how, LegEnd::Moved(_)),
                "a worker did not move before the deadline: {leg:?}"
            );
            moved += 1;
        }

        audience
            .wait_for_more(SETTLE_FRAMES, DRAIN_TIMEOUT)
            .await
            .expect("frames");
        agent
            .undrain()
            .await
            .expect("the request succeeds")
            .expect("the node returns to service");
        cluster
            .wait_in_service(&busiest, TIMEOUT)
            .await
            .expect("in service");
    }

    let results = audience.finish().await.expect("the frames can be compared");

    assert!(moved > 0, "the drains affected no worker");
    // All processes share two cores, so a stall that paused a camera may also have paused any
    // reader.
    let stutter = results
        .workers
        .iter()
        .map(|worker| worker.frames.camera_pause_ms)
        .max()
        .unwrap_or_default();
    for worker in &results.workers {
        assert!(worker.frames.is_perfect(), "{worker:#?}");
        assert_eq!(worker.discontinuities, Vec::<String>::new());
    }

    // A node that is starved of CPU delays only some workers, so check the median delay strictly
    // and the maximum delay loosely.
    let mut late: Vec<u64> = results
        .workers
        .iter()
        .map(|worker| worker.frames.longest_delay_ms)
        .collect();
    late.sort_unstable();

    let interval = results
        .workers
        .iter()
        .map(|worker| worker.frames.frame_interval_ms)
        .max()
        .unwrap_or_default();
    let limit = stutter + 2 * interval + 50 + SKEW_MS;
    assert!(
        late[late.len() / 2] <= limit,
        "frames came more than {limit} ms late: {late:?}"
    );
    assert!(
        late.last()
            .is_some_and(|worst| *worst <= limit + STARVED_MS),
        "{late:?}"
    );
    assert!(
        results.missed_by_control() > 0,
        "the control lost nothing, so this proves nothing: {:#?}",
        results.control
    );
}

mod soak {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn three_drains_lose_no_frame_where_a_plain_reader_does_on_mediamtx() {
        let found = tokio::task::spawn_blocking(server_binary::find_real)
            .await
            .expect("no panic");
        match found.expect("MEDIAMTX_BIN works, when it is set") {
            Ok(server) => drains_lose_no_frame(server, 3).await,
            Err(reasons) => notes::skipped("three drains on MediaMTX itself", &reasons.join("; ")),
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn three_drains_lose_no_frame_where_a_plain_reader_does_on_the_mock() {
        drains_lose_no_frame(server_binary::find_mock().expect("built"), 3).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn drain_without_viewers_is_fast_and_stops_new_connections() {
        let _turn = cluster::turn_alone().await;
        let cluster = TestCluster::builder()
            .cameras([CameraKind::H264])
            .start()
            .await
            .expect("the fleet starts");
        let node = NodeId::new("dist-2").expect("an id");
        let mut prober = Prober::start(&cluster.balancer, &node);
        prober.wait_given(TIMEOUT).await.expect("it is in service");

        let ordered = Instant::now();
        let agent = &cluster.node(&node).expect("it exists").agent;
        let record = drain::run(agent, "test", DRAIN_TIMEOUT, |_| {})
            .await
            .expect("it ends");
        let took = ordered.elapsed();
        let last_given = prober
            .stop()
            .await
            .expect("it probed on")
            .expect("it was in service");

        let out = last_given.saturating_duration_since(ordered);
        assert!(
            took < Duration::from_secs(8),
            "{took:?}, of which {:#?}",
            record.phases
        );
        assert!(
            out < Duration::from_millis(2500),
            "new connections kept arriving for {out:?}"
        );

        for phase in &record.phases {
            assert!(!phase.timed_out, "{phase:?}");
        }
        notes::ran(&format!(
            "drain without viewers: {:.1} s, out of HAProxy after {:.2} s",
            took.as_secs_f64(),
            out.as_secs_f64()
        ));
    }
}
