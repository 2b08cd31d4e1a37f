//! Tests drains on a whole fleet that are refused, requested twice, cancelled, or hit by the loss of the agent or
//! Redis.

use std::time::Duration;

use mtxfleet_tests::lab::agent::Agent;
use mtxfleet_tests::lab::audience::{Audience, PerCamera, Results};
use mtxfleet_tests::lab::camera::CameraKind;
use mtxfleet_tests::lab::node::Settings;
use mtxfleet_tests::lab::operator::mtxfleet;
use mtxfleet_tests::lab::reader::ReconnectingReader;
use mtxfleet_tests::lab::redis::Keeps;
use mtxfleet_tests::lab::wait::{PATIENCE, wait_for};
use mtxfleet_tests::lab::{self, Lab, drain};
use mtxfleet_tests::notes;
use mtxfleet_wire::{
    DrainOrder, DrainOutcome, DrainRecord, DrainRefusal, DrainView, LegEnd, NodeId, NodeState, Phase, Role,
};

const DRAIN_WITHIN: Duration = Duration::from_secs(60);
const WORKERS: PerCamera = PerCamera { workers: 2, controls: 0, viewers: 1 };

fn node(name: &str) -> NodeId {
    NodeId::new(name).expect("an id")
}

/// Returns the node with the most workers.
async fn busiest(lab: &Lab) -> NodeId {
    lab.legs().await.expect("legs").swap_remove(0).0
}

async fn bring_back(lab: &Lab, node: &NodeId) {
    let agent = &lab.node(node).expect("it exists").agent;
    agent.undrain().await.expect("the request succeeds").expect("the node returns to service");
    lab.wait_in_service(node, PATIENCE).await.expect("in service");
}

fn assert_nothing_lost(results: &Results) {
    for worker in &results.workers {
        assert!(worker.frames.is_perfect(), "{worker:#?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drains_that_must_not_be_are_refused_with_the_reason() {
    let _turn = lab::turn().await;
    let lab = Lab::builder().start().await.expect("the fleet starts");
    let agent = |name: &str| &lab.node(&node(name)).expect("it exists").agent;
    let order = DrainOrder::default();

    // Request two drains at once. With three nodes and a minimum of two, only one is admitted.
    let (one, two) = tokio::join!(agent("dist-1").drain(&order), agent("dist-2").drain(&order));
    let answers = [("dist-1", one.expect("answered")), ("dist-2", two.expect("answered"))];
    let (admitted, refused): (Vec<_>, Vec<_>) = answers.iter().partition(|(_, answer)| answer.is_ok());
    assert_eq!((admitted.len(), refused.len()), (1, 1), "{answers:?}");
    assert!(
        matches!(refused[0].1, Err(DrainRefusal::BelowMinimum { role: Role::Distribution, minimum: 2, .. })),
        "{refused:?}"
    );
    let (first, Ok(view)) = admitted[0] else { panic!("{admitted:?}") };

    // Repeat the request during the drain, and again after it.
    let again = agent(first).drain(&order).await.expect("the request succeeds");
    assert!(
        matches!(&again, Err(DrainRefusal::AlreadyDraining { drain } ) if *drain == view.drain)
            || again == Err(DrainRefusal::AlreadyOffline),
        "{again:?}"
    );
    let record = drain::follow(agent(first), &view.drain, DRAIN_WITHIN, |_| {}).await.expect("it ends");
    assert_eq!(record.outcome, DrainOutcome::Completed);
    let again = agent(first).drain(&order).await.expect("the request succeeds");
    assert_eq!(again, Err(DrainRefusal::AlreadyOffline));

    // Draining one of the last two nodes from the command line is refused unless --force is given.
    let second = refused[0].0;
    let url = agent(second).url();
    let (done, said) = mtxfleet(&lab.token, &["drain", "--agent", &url, "--wait"]).await.expect("it ends");
    assert!(!done && said.contains("--force"), "{said}");
    let (done, said) = mtxfleet(&lab.token, &["drain", "--agent", &url, "--wait", "--force"]).await.expect("it ends");
    assert!(done, "{said}");
    let load = agent(second).member().await.expect("the request succeeds").load.expect("a report");
    assert_eq!(load.state, NodeState::Offline);

    // Draining an unknown node fails.
    let (done, said) = mtxfleet(&lab.token, &["drain", "dist-77", "--agent", &url]).await.expect("it ends");
    assert!(!done && said.contains("dist-77"), "{said}");
    // Changing the drain state requires the token.
    let (done, said) = mtxfleet(&lab.token, &["undrain", "--agent", &url]).await.expect("it ends");
    assert!(done, "{said}");
    let unauthorised = reqwest::Client::new().delete(url + "/v1/drain").send().await.expect("the request succeeds");
    assert_eq!(unauthorised.status(), reqwest::StatusCode::UNAUTHORIZED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_is_cancelled_and_the_node_serves_again() {
    let _turn = lab::turn().await;
    let settings = Settings { plain_readers_are_viewers: true, ..Settings::default() };
    let lab = Lab::builder().cameras([CameraKind::H264]).settings(settings).start().await.expect("the fleet starts");
    let audience = Audience::gather(&lab, WORKERS).await.expect("readers");
    let id = busiest(&lab).await;
    let node = lab.node(&id).expect("it exists");
    // A viewer gets a minute to leave, which leaves time to cancel the drain.
    let viewer = ReconnectingReader::start(&format!("rtsp://{}/cam1", node.server.at.rtsp));
    wait_for("a viewer", PATIENCE, async || if viewer.receives() { Ok(()) } else { Err("nothing") })
        .await
        .expect("it reads");
    let agent = &node.agent;
    let view = drain::order(agent, "test").await.expect("admitted");
    drain::wait_phase(agent, &view.drain, Phase::WorkerMigration, PATIENCE).await.expect("in time");
    agent.undrain().await.expect("the request succeeds").expect("it can be cancelled");
    let record = drain::follow(agent, &view.drain, PATIENCE, |_| {}).await.expect("it ends");
    assert_eq!(record.outcome, DrainOutcome::Cancelled);
    lab.wait_in_service(&id, PATIENCE).await.expect("in service");
    audience.wait_for_more(50, PATIENCE).await.expect("frames");
    assert_nothing_lost(&audience.finish().await.expect("the frames can be compared"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_killed_in_any_phase_goes_on_with_the_drain() {
    let _turn = lab::turn().await;
    let cameras = [CameraKind::H264, CameraKind::H264WithAudio];
    let mut lab = Lab::builder().cameras(cameras).settings(Settings::demo()).start().await.expect("the fleet starts");
    notes::ran(&format!("faults of a whole fleet, on {}", lab.server.kind));
    let audience = Audience::gather(&lab, WORKERS).await.expect("readers");
    for phase in Phase::ALL {
        let id = busiest(&lab).await;
        let agent = &mut lab.node_mut(&id).expect("it exists").agent;
        let view = drain::order(agent, "test").await.expect("admitted");
        meet(agent, &view, phase, "the agent").await;
        agent.process.kill();
        lab.node_mut(&id).expect("it exists").restart_agent().await.expect("up again");
        let agent = &lab.node(&id).expect("it exists").agent;
        let record = drain::follow(agent, &view.drain, DRAIN_WITHIN, |_| {}).await.expect("it ends");
        assert_eq!(record.outcome, DrainOutcome::Completed, "killed in {phase}");
        let member = agent.member().await.expect("the request succeeds");
        assert_eq!(member.load.expect("a report").state, NodeState::Offline, "killed in {phase}");
        audience.wait_for_more(50, PATIENCE).await.expect("frames");
        bring_back(&lab, &id).await;
    }
    assert_nothing_lost(&audience.finish().await.expect("the frames can be compared"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_killed_in_any_phase_neither_stops_the_drain_nor_costs_a_frame() {
    redis_is_killed_in(&Phase::ALL).await;
}

/// Runs one drain per phase and kills Redis in that phase. Then runs a drain with Redis down from the start.
pub async fn redis_is_killed_in(phases: &[Phase]) {
    let _turn = lab::turn().await;
    let cameras = [CameraKind::H264, CameraKind::H264WithBFrames];
    let builder = Lab::builder().cameras(cameras).settings(Settings::demo()).redis(Some(Keeps::Nothing));
    let mut lab = builder.start().await.expect("the fleet starts");
    let audience = Audience::gather(&lab, WORKERS).await.expect("readers");
    for &phase in phases {
        let id = busiest(&lab).await;
        let agent = &lab.node(&id).expect("it exists").agent;
        let view = drain::order(agent, "test").await.expect("admitted");
        meet(agent, &view, phase, "Redis").await;
        lab.redis.as_mut().expect("it exists").process.kill();
        let agent = &lab.node(&id).expect("it exists").agent;
        let record = drain::follow(agent, &view.drain, DRAIN_WITHIN, |_| {}).await.expect("it ends");
        assert_eq!(record.outcome, DrainOutcome::Completed, "Redis killed in {phase}");
        assert_all_moved(&record, &format!("Redis killed in {phase}"));
        audience.wait_for_more(50, PATIENCE).await.expect("frames");
        lab.redis.as_mut().expect("it exists").restart().await.expect("up again");
        wait_redis(&lab, true).await;
        bring_back(&lab, &id).await;
    }

    // Without Redis, a drain starts only if forced, and workers are notified only through server-sent events.
    lab.redis.as_mut().expect("it exists").process.kill();
    wait_redis(&lab, false).await;
    let id = busiest(&lab).await;
    let agent = &lab.node(&id).expect("it exists").agent;
    let refused = agent.drain(&DrainOrder::default()).await.expect("the request succeeds");
    assert_eq!(refused, Err(DrainRefusal::NoRegistry));
    let order = DrainOrder { force: true, reason: "test".to_owned(), ..DrainOrder::default() };
    let view = agent.drain(&order).await.expect("the request succeeds").expect("forced");
    let record = drain::follow(agent, &view.drain, DRAIN_WITHIN, |_| {}).await.expect("it ends");
    assert!(!record.legs.is_empty(), "the drain affected no worker");
    assert_all_moved(&record, "without Redis");
    audience.wait_for_more(50, PATIENCE).await.expect("frames");
    assert_nothing_lost(&audience.finish().await.expect("the frames can be compared"));
}

/// Waits for the phase in which `victim` is to be killed, and reports a skip if the phase had already ended.
async fn meet(agent: &Agent, view: &DrainView, phase: Phase, victim: &str) {
    if !drain::wait_phase(agent, &view.drain, phase, DRAIN_WITHIN).await.expect("in time") {
        notes::skipped(&format!("kill of {victim} in {phase}"), "the phase ended too quickly");
    }
}

fn assert_all_moved(record: &DrainRecord, when: &str) {
    for leg in &record.legs {
        assert!(matches!(leg.how, LegEnd::Moved(_)), "{when}: {leg:?}");
    }
}

/// Waits until every agent reports the expected Redis connectivity.
async fn wait_redis(lab: &Lab, reached: bool) {
    wait_for(format!("every agent to report Redis reachable = {reached}"), PATIENCE, async || {
        for node in &lab.nodes {
            let load = node.agent.member().await.ok().and_then(|member| member.load);
            if load.is_none_or(|load| load.redis != Some(reached)) {
                return Err(format!("{} does not", node.id));
            }
        }
        Ok(())
    })
    .await
    .expect("in time");
}
