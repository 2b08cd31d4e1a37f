//! Tests drains on a whole fleet that are refused, requested twice, cancelled, or hit by the loss
//! of the agent or Redis.

use std::time::Duration;

use mtxfleet_tests::cluster::agent::Agent;
use mtxfleet_tests::cluster::audience::{Audience, PerCamera, Results};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::operator::mtxfleet;
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::redis::Persistence;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster, drain};
use mtxfleet_tests::notes;
use mtxfleet_wire::{
    DrainCommand, DrainOutcome, DrainRecord, DrainRefusal, DrainView, LegEnd, NodeId, NodeState,
    Phase, Role,
};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
const WORKERS: PerCamera = PerCamera {
    workers: 2,
    controls: 0,
    viewers: 1,
};

fn node(name: &str) -> NodeId {
    NodeId::new(name).expect("an id")
}

/// Returns the node with the most workers.
async fn busiest(cluster: &TestCluster) -> NodeId {
    cluster.legs().await.expect("legs").swap_remove(0).0
}

async fn undrain(cluster: &TestCluster, node: &NodeId) {
    let agent = &cluster.node(node).expect("it exists").agent;
    agent
        .undrain()
        .await
        .expect("the request succeeds")
        .expect("the node returns to service");
    cluster
        .wait_in_service(node, TIMEOUT)
        .await
        .expect("in service");
}

fn assert_nothing_lost(results: &Results) {
    for worker in &results.workers {
        assert!(worker.frames.is_perfect(), "{worker:#?}");
    }
}

/// Runs one drain per phase and kills Redis in that phase. Then runs a drain with Redis down from
/// the start.
pub async fn redis_is_killed_in(phases: &[Phase]) {
    let _turn = cluster::turn().await;
    let cameras = [CameraKind::H264, CameraKind::H264WithBFrames];
    let builder = TestCluster::builder()
        .cameras(cameras)
        .settings(Settings::demo())
        .redis(Some(Persistence::Nothing));
    let mut cluster = builder.start().await.expect("the fleet starts");
    let audience = Audience::start(&cluster, WORKERS).await.expect("readers");
    for &phase in phases {
        let id = busiest(&cluster).await;
        let agent = &cluster.node(&id).expect("it exists").agent;
        let view = drain::request(agent, "test").await.expect("admitted");
        wait_for_phase(agent, &view, phase, "Redis").await;
        cluster.redis.as_mut().expect("it exists").process.kill();

        let agent = &cluster.node(&id).expect("it exists").agent;
        let record = drain::follow(agent, &view.drain, DRAIN_TIMEOUT, |_| {})
            .await
            .expect("it ends");
        assert_eq!(
            record.outcome,
            DrainOutcome::Completed,
            "Redis killed in {phase}"
        );
        assert_all_moved(&record, &format!("Redis killed in {phase}"));

        audience.wait_for_more(50, TIMEOUT).await.expect("frames");
        cluster
            .redis
            .as_mut()
            .expect("it exists")
            .restart()
            .await
            .expect("up again");
        wait_redis(&cluster, true).await;
        undrain(&cluster, &id).await;
    }

    // Without Redis, a drain starts only if forced, and workers are notified only through
    // server-sent events.
    cluster.redis.as_mut().expect("it exists").process.kill();
    wait_redis(&cluster, false).await;

    let id = busiest(&cluster).await;
    let agent = &cluster.node(&id).expect("it exists").agent;
    let refused = agent
        .drain(&DrainCommand::default())
        .await
        .expect("the request succeeds");
    assert_eq!(refused, Err(DrainRefusal::NoRegistry));

    let order = DrainCommand {
        force: true,
        reason: "test".to_owned(),
        ..DrainCommand::default()
    };
    let view = agent
        .drain(&order)
        .await
        .expect("the request succeeds")
        .expect("forced");
    let record = drain::follow(agent, &view.drain, DRAIN_TIMEOUT, |_| {})
        .await
        .expect("it ends");

    assert!(!record.legs.is_empty(), "the drain affected no worker");
    assert_all_moved(&record, "without Redis");
    audience.wait_for_more(50, TIMEOUT).await.expect("frames");
    assert_nothing_lost(&audience.finish().await.expect("the frames can be compared"));
}

/// Waits for the phase in which `victim` is to be killed, and reports a skip if the phase had
/// already ended.
async fn wait_for_phase(agent: &Agent, view: &DrainView, phase: Phase, victim: &str) {
    if !drain::wait_phase(agent, &view.drain, phase, DRAIN_TIMEOUT)
        .await
        .expect("in time")
    {
        notes::skipped(
            &format!("kill of {victim} in {phase}"),
            "the phase ended too quickly",
        );
    }
}

fn assert_all_moved(record: &DrainRecord, when: &str) {
    for leg in &record.legs {
        assert!(matches!(leg.how, LegEnd::Moved(_)), "{when}: {leg:?}");
    }
}

/// Waits until every agent reports the expected Redis connectivity.
async fn wait_redis(cluster: &TestCluster, reached: bool) {
    wait_for(
        format!("every agent to report Redis reachable = {reached}"),
        TIMEOUT,
        async || {
            for node in &cluster.nodes {
                let load = node
                    .agent
                    .member()
                    .await
                    .ok()
                    .and_then(|member| member.load);
                if load.is_none_or(|load| load.redis != Some(reached)) {
                    return Err(format!("{} does not", node.id));
                }
            }
            Ok(())
        },
    )
    .await
    .expect("in time");
}

mod soak {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn invalid_drains_are_refused_with_a_reason() {
        let _turn = cluster::turn().await;
        let cluster = TestCluster::builder()
            .start()
            .await
            .expect("the fleet starts");
        let agent = |name: &str| &cluster.node(&node(name)).expect("it exists").agent;
        let order = DrainCommand::default();

        // Request two drains at once. With three nodes and a minimum of two, only one is admitted.
        let (one, two) = tokio::join!(agent("dist-1").drain(&order), agent("dist-2").drain(&order));
        let answers = [
            ("dist-1", one.expect("answered")),
            ("dist-2", two.expect("answered")),
        ];
        let (admitted, refused): (Vec<_>, Vec<_>) =
            answers.iter().partition(|(_, answer)| answer.is_ok());
        assert_eq!((admitted.len(), refused.len()), (1, 1), "{answers:?}");
        assert!(
            matches!(
                refused[0].1,
                Err(DrainRefusal::BelowMinimum {
                    role: Role::Distribution,
                    minimum: 2,
                    ..
                })
            ),
            "{refused:?}"
        );

        let (first, Ok(view)) = admitted[0] else {
            panic!("{admitted:?}")
        };

        // Repeat the request during the drain, and again after it.
        let again = agent(first)
            .drain(&order)
            .await
            .expect("the request succeeds");
        assert!(
            matches!(&again, Err(DrainRefusal::AlreadyDraining { drain } ) if *drain == view.drain)
                || again == Err(DrainRefusal::AlreadyOffline),
            "{again:?}"
        );

        let record = drain::follow(agent(first), &view.drain, DRAIN_TIMEOUT, |_| {})
            .await
            .expect("it ends");
        assert_eq!(record.outcome, DrainOutcome::Completed);

        let again = agent(first)
            .drain(&order)
            .await
            .expect("the request succeeds");
        assert_eq!(again, Err(DrainRefusal::AlreadyOffline));

        // Draining one of the last two nodes from the command line is refused unless --force is given.
        let second = refused[0].0;
        let url = agent(second).url();
        let (done, output) = mtxfleet(&cluster.token, &["drain", "--agent", &url, "--wait"])
            .await
            .expect("it ends");
        assert!(!done && output.contains("--force"), "{output}");

        let (done, output) = mtxfleet(
            &cluster.token,
            &["drain", "--agent", &url, "--wait", "--force"],
        )
        .await
        .expect("it ends");
        assert!(done, "{output}");

        let load = agent(second)
            .member()
            .await
            .expect("the request succeeds")
            .load
            .expect("a report");
        assert_eq!(load.state, NodeState::Offline);

        // Draining an unknown node fails.
        let (done, output) = mtxfleet(&cluster.token, &["drain", "dist-77", "--agent", &url])
            .await
            .expect("it ends");
        assert!(!done && output.contains("dist-77"), "{output}");

        // Changing the drain state requires the token.
        let (done, output) = mtxfleet(&cluster.token, &["undrain", "--agent", &url])
            .await
            .expect("it ends");
        assert!(done, "{output}");

        let unauthorised = reqwest::Client::new()
            .delete(url + "/v1/drain")
            .send()
            .await
            .expect("the request succeeds");
        assert_eq!(unauthorised.status(), reqwest::StatusCode::UNAUTHORIZED);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_drain_is_cancelled_and_the_node_serves_again() {
        let _turn = cluster::turn().await;
        let settings = Settings {
            plain_readers_are_viewers: true,
            ..Settings::default()
        };
        let cluster = TestCluster::builder()
            .cameras([CameraKind::H264])
            .settings(settings)
            .start()
            .await
            .expect("the fleet starts");
        let audience = Audience::start(&cluster, WORKERS).await.expect("readers");
        let id = busiest(&cluster).await;
        let node = cluster.node(&id).expect("it exists");

        // A viewer gets a minute to leave, which leaves time to cancel the drain.
        let viewer = ReconnectingReader::start(&format!("rtsp://{}/cam1", node.server.at.rtsp));
        wait_for("a viewer", TIMEOUT, async || {
            if viewer.receives() {
                Ok(())
            } else {
                Err("nothing")
            }
        })
        .await
        .expect("it reads");

        let agent = &node.agent;
        let view = drain::request(agent, "test").await.expect("admitted");
        drain::wait_phase(agent, &view.drain, Phase::WorkerMigration, TIMEOUT)
            .await
            .expect("in time");
        agent
            .undrain()
            .await
            .expect("the request succeeds")
            .expect("it can be cancelled");

        let record = drain::follow(agent, &view.drain, TIMEOUT, |_| {})
            .await
            .expect("it ends");
        assert_eq!(record.outcome, DrainOutcome::Cancelled);

        cluster
            .wait_in_service(&id, TIMEOUT)
            .await
            .expect("in service");
        audience.wait_for_more(50, TIMEOUT).await.expect("frames");
        assert_nothing_lost(&audience.finish().await.expect("the frames can be compared"));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn agent_killed_in_any_phase_resumes_the_drain() {
        let _turn = cluster::turn().await;
        let cameras = [CameraKind::H264, CameraKind::H264WithAudio];
        let mut cluster = TestCluster::builder()
            .cameras(cameras)
            .settings(Settings::demo())
            .start()
            .await
            .expect("the fleet starts");
        notes::ran(&format!(
            "faults of a whole fleet, on {}",
            cluster.server.kind
        ));

        let audience = Audience::start(&cluster, WORKERS).await.expect("readers");
        for phase in Phase::ALL {
            let id = busiest(&cluster).await;
            let agent = &mut cluster.node_mut(&id).expect("it exists").agent;
            let view = drain::request(agent, "test").await.expect("admitted");
            wait_for_phase(agent, &view, phase, "the agent").await;
            agent.process.kill();
            cluster
                .node_mut(&id)
                .expect("it exists")
                .restart_agent()
                .await
                .expect("up again");

            let agent = &cluster.node(&id).expect("it exists").agent;
            let record = drain::follow(agent, &view.drain, DRAIN_TIMEOUT, |_| {})
                .await
                .expect("it ends");
            assert_eq!(record.outcome, DrainOutcome::Completed, "killed in {phase}");

            let member = agent.member().await.expect("the request succeeds");
            assert_eq!(
                member.load.expect("a report").state,
                NodeState::Offline,
                "killed in {phase}"
            );
            audience.wait_for_more(50, TIMEOUT).await.expect("frames");
            undrain(&cluster, &id).await;
        }

        assert_nothing_lost(&audience.finish().await.expect("the frames can be compared"));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn drain_completes_without_loss_when_redis_dies_in_any_phase() {
        redis_is_killed_in(&Phase::ALL).await;
    }
}
