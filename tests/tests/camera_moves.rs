//! Tests that workers lose no frames when pulled cameras move between ingestion nodes, as nodes
//! join, drain and fail.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_leader::placement;
use mtxfleet_tests::cluster::audience::{Audience, PerCamera};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::operator::Listing;
use mtxfleet_tests::cluster::reader::ReconnectingReader;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster, drain};
use mtxfleet_tests::compare;
use mtxfleet_tests::notes;
use mtxfleet_tests::server_binary::{self, ServerBinary};
use mtxfleet_wire::{
    CameraEnd, CameraSource, DrainOutcome, EventKind, FleetEvent, HandOverRecord, NodeId,
    StreamName,
};

/// The timeout for a camera to move. A node is declared dead after about 5 s, placement settles
/// after 2 s, and a handover takes about 7 s. A busy machine is slower.
const MOVE_TIMEOUT: Duration = Duration::from_secs(90);

const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

/// Frames that every worker must receive before and after a move.
const SETTLE_FRAMES: usize = 50;

type Owners = BTreeMap<StreamName, NodeId>;

/// A fleet with a camera inventory and two ingestion nodes, of which the second starts out stopped.
struct Fleet {
    cluster: TestCluster,
    /// The camera names in the inventory.
    names: Vec<StreamName>,
    first: NodeId,
    second: NodeId,
}

impl Fleet {
    /// Starts the fleet. If `many` is set, the inventory has that many entries, and the extra ones
    /// point to the first camera.
    async fn start(
        kinds: impl Into<Vec<CameraKind>>,
        many: Option<usize>,
        server: ServerBinary,
        base: Settings,
    ) -> Self {
        let cameras =
            "file = \"../cameras.toml\"\nsettle = \"2s\"\nlet_go_after = \"1s\"".to_owned();
        let settings = Settings { cameras, ..base };
        let builder = TestCluster::builder()
            .ingestion(2)
            .distribution(2)
            .pulled(kinds)
            .settings(settings)
            .server(server);
        let cluster = builder.start().await.expect("the fleet starts");
        let first = NodeId::new("ingest-1").expect("an id");
        let second = NodeId::new("ingest-2").expect("an id");
        let url_of = |index: usize| {
            cluster
                .pulled
                .get(index)
                .unwrap_or(&cluster.pulled[0])
                .url()
        };

        let count = many.unwrap_or(cluster.pulled.len());
        let entry = |index: usize| {
            format!(
                "[[camera]]\nname = \"cam{}\"\nurl = \"{}\"\n",
                index + 1,
                url_of(index)
            )
        };
        let inventory: String = (0..count).map(entry).collect();
        let names = (0..count)
            .map(|index| StreamName::new(format!("cam{}", index + 1)).expect("a name"))
            .collect();
        let file = cluster.directory().join("cameras.toml");
        let mut fleet = Self {
            cluster,
            names,
            first,
            second,
        };

        fleet.kill_second();
        std::fs::write(file, inventory).expect("written");
        fleet.wait_placed(&[&fleet.first], "at first").await;
        fleet
    }

    fn kill_second(&mut self) {
        let node = self.cluster.node_mut(&self.second).expect("it exists");
        node.agent.process.kill();
        node.server.process.kill();
    }

    async fn start_second(&mut self) {
        let node = self.cluster.node_mut(&self.second).expect("it exists");
        node.server.process.restart().expect("it starts");
        node.server.wait_ready().await.expect("it answers");
        node.restart_agent().await.expect("it starts");
    }

    /// Waits until each camera streams only from its assigned node among `nodes`, no handover is in
    /// progress, and no worker reads directly from an ingestion node.
    async fn wait_placed(&self, nodes: &[&NodeId], when: &str) -> Owners {
        let expected = placement::place(
            &self.names,
            &nodes.iter().map(|node| (*node).clone()).collect(),
        );
        let seen = wait_for(
            format!("the cameras to reach their assigned nodes ({when})"),
            MOVE_TIMEOUT,
            async || -> Result<Owners> {
                let agent = &self.cluster.node(&NodeId::new("dist-1")?)?.agent;
                let mut seen = Owners::new();
                for view in agent.streams().await? {
                    let is_ingestion = view.node == self.first || view.node == self.second;
                    if is_ingestion && view.stream.ready {
                        ensure!(
                            view.stream.flowing,
                            "{} does not flow at {}",
                            view.stream.name,
                            view.node
                        );
                        ensure!(
                            view.stream.legs.is_empty(),
                            "legs at {}: {:?}",
                            view.node,
                            view.stream
                        );

                        let other = seen.insert(view.stream.name.clone(), view.node.clone());
                        ensure!(
                            other.is_none(),
                            "{} is at {} and at {other:?}",
                            view.stream.name,
                            view.node
                        );
                    }
                }

                ensure!(seen == expected, "{seen:?}, not {expected:?}");
                for member in agent.fleet().await?.members {
                    ensure!(
                        member.moves.is_none(),
                        "{} hands cameras over: {:?}",
                        member.node,
                        member.moves
                    );
                }
                Ok(seen)
            },
        );

        seen.await.unwrap_or_else(|error| panic!("{error:#}"))
    }

    /// Returns the handover records from the event log, oldest first.
    async fn handed_over(&self) -> Result<Vec<HandOverRecord>> {
        let mut redis = self
            .cluster
            .redis
            .as_ref()
            .context("the cluster has no Redis")?
            .connect()
            .await?;
        let key = mtxfleet_wire::RegistryKeys::new(&cluster::CLUSTER.parse()?).event_log();
        let log: Vec<(String, Vec<String>)> = redis::cmd("XRANGE")
            .arg(&key)
            .arg("-")
            .arg("+")
            .query_async(&mut redis)
            .await?;
        let events = log
            .iter()
            .flat_map(|(_, fields)| fields)
            .filter_map(|text| serde_json::from_str(text).ok());
        let record = |event: FleetEvent| match event.what {
            EventKind::CamerasHandedOver { record, .. } => record.map(|record| *record),
            _ => None,
        };

        Ok(events.filter_map(record).collect())
    }

    /// Returns the output of `mtxfleet streams`.
    async fn listed(&self) -> String {
        let url = self
            .cluster
            .node(&self.first)
            .expect("it exists")
            .agent
            .url();
        Listing::from_command("streams", &url)
            .await
            .expect("listed")
            .text
    }
}

fn mock_binary() -> ServerBinary {
    server_binary::find_mock().expect("built")
}

pub async fn node_joins_drains_and_returns(server: ServerBinary) {
    let _turn = cluster::turn().await;
    let kinds = [
        CameraKind::H264WithBFrames,
        CameraKind::H265,
        CameraKind::H264WithAudio,
    ];

    // Only in redirect mode do the workers themselves move with a camera, and only there does the
    // control lose frames.
    let mut fleet = Fleet::start(kinds, None, server, Settings::demo().redirecting()).await;
    let cluster = &fleet.cluster;
    let audience = Audience::start(
        cluster,
        PerCamera {
            workers: 2,
            controls: 1,
            viewers: 0,
        },
    )
    .await
    .expect("readers");

    audience
        .wait_for_more(SETTLE_FRAMES, TIMEOUT)
        .await
        .expect("frames");

    let began = Instant::now();
    fleet.start_second().await;
    let both = fleet
        .wait_placed(&[&fleet.first, &fleet.second], "a node joined")
        .await;
    let took = began.elapsed();
    let moved: Vec<&StreamName> = both
        .iter()
        .filter(|(_, node)| **node == fleet.second)
        .map(|(name, _)| name)
        .collect();
    assert!(!moved.is_empty(), "nothing moves, so this proves nothing");

    let mut records = Vec::new();
    wait_for(
        "every move to appear in the event log",
        TIMEOUT,
        async || -> Result<()> {
            records = fleet.handed_over().await?;
            let mut named: Vec<&StreamName> = records
                .iter()
                .flat_map(|record| record.moved.keys())
                .collect();
            named.sort();
            ensure!(named == moved, "{records:#?}");
            Ok(())
        },
    )
    .await
    .expect("it is");

    assert!(
        records
            .iter()
            .all(|record| record.cut.is_empty() && record.kept.is_empty()),
        "{records:#?}"
    );
    assert_eq!(
        records
            .iter()
            .map(|record| record.workers as usize)
            .sum::<usize>(),
        2 * moved.len(),
        "{records:#?}"
    );

    let listed = fleet.listed().await;
    println!("{listed}");
    for (name, owner) in &both {
        let line = |line: &&str| {
            line.starts_with(name.as_str()) && line.matches(owner.as_str()).count() == 2
        };
        assert_eq!(
            listed.lines().filter(line).count(),
            1,
            "{name} at {owner}, once:\n{listed}"
        );
    }

    let agent = &fleet.cluster.node(&fleet.second).expect("it exists").agent;
    let record = drain::run(agent, "test", DRAIN_TIMEOUT, |_| {})
        .await
        .expect("it ends");
    assert_eq!(record.outcome, DrainOutcome::Completed, "{record:#?}");
    assert!(
        record.phases.iter().all(|phase| !phase.timed_out),
        "{:#?}",
        record.phases
    );

    for camera in &record.cameras {
        let end = (CameraEnd::At(fleet.first.clone()), CameraSource::Pulled);
        assert_eq!((camera.how.clone(), camera.source), end, "{record:#?}");
    }

    let mut drained: Vec<&StreamName> =
        record.cameras.iter().map(|camera| &camera.stream).collect();
    drained.sort();
    assert_eq!(drained, moved);

    fleet
        .wait_placed(&[&fleet.first], "the second node was drained")
        .await;

    agent
        .undrain()
        .await
        .expect("the request succeeds")
        .expect("the node returns to service");
    assert_eq!(
        fleet
            .wait_placed(&[&fleet.first, &fleet.second], "it came back")
            .await,
        both
    );

    audience
        .wait_for_more(SETTLE_FRAMES, TIMEOUT)
        .await
        .expect("frames");

    let results = audience.finish().await.expect("the frames can be compared");
    for worker in &results.workers {
        assert!(worker.frames.is_perfect(), "{worker:#?}");
        assert_eq!(worker.discontinuities, Vec::<String>::new());
    }

    assert!(
        results.missed_by_control() > 0,
        "the control lost nothing, so this proves nothing: {:#?}",
        results.control
    );

    notes::ran(&format!(
        "{} of 3 cameras moved to a joining node ({:.1} s), moved off it in a drain, and moved \
         back, on {}; the longest worker pause was {} ms, and the control readers lost {} frames",
        moved.len(),
        took.as_secs_f64(),
        fleet.cluster.server.kind,
        results
            .workers
            .iter()
            .map(|worker| worker.frames.longest_pause_ms)
            .max()
            .unwrap_or(0),
        results.lost_by_control(),
    ));
}

mod soak {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_frames_lost_when_a_node_joins_drains_and_returns_on_the_mock() {
        node_joins_drains_and_returns(mock_binary()).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn cameras_move_without_redis_and_survive_the_next_owner_dying() {
        let _turn = cluster::turn().await;
        let mut fleet =
            Fleet::start([CameraKind::H264; 3], None, mock_binary(), Settings::demo()).await;
        fleet
            .cluster
            .redis
            .as_mut()
            .expect("the cluster has no Redis")
            .process
            .kill();

        let audience = Audience::start(
            &fleet.cluster,
            PerCamera {
                workers: 1,
                controls: 0,
                viewers: 0,
            },
        )
        .await
        .expect("readers");
        audience
            .wait_for_more(SETTLE_FRAMES, TIMEOUT)
            .await
            .expect("frames");
        fleet.start_second().await;
        fleet
            .wait_placed(&[&fleet.first, &fleet.second], "without Redis")
            .await;
        audience
            .wait_for_more(SETTLE_FRAMES, TIMEOUT)
            .await
            .expect("frames");

        for worker in &audience
            .finish()
            .await
            .expect("the frames can be compared")
            .workers
        {
            assert!(worker.frames.is_perfect(), "{worker:#?}");
            assert_eq!(worker.discontinuities, Vec::<String>::new());
        }

        let audience = Audience::start(
            &fleet.cluster,
            PerCamera {
                workers: 1,
                controls: 0,
                viewers: 0,
            },
        )
        .await
        .expect("readers");
        fleet.kill_second();
        fleet
            .wait_placed(&[&fleet.first], "the second node died")
            .await;
        fleet.start_second().await;
        wait_for(
            "a hand-over to begin",
            MOVE_TIMEOUT,
            async || -> Result<()> {
                let member = fleet.cluster.node(&fleet.first)?.agent.member().await?;
                member.moves.map(|_| ()).context("nothing is handed over")
            },
        )
        .await
        .expect("it begins");

        fleet.kill_second();
        fleet
            .wait_placed(&[&fleet.first], "it died in a hand-over")
            .await;
        audience
            .wait_for_more(SETTLE_FRAMES, TIMEOUT)
            .await
            .expect("every worker gets frames again");
    }

    /// A scale test that pulls one camera under many names. `MTXFLEET_CAMERAS` sets their number.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_drain_of_many_pulled_cameras_loses_nothing() {
        let _turn = cluster::turn().await;
        let many = std::env::var("MTXFLEET_CAMERAS")
            .ok()
            .and_then(|text| text.parse().ok())
            .unwrap_or(12);
        let mut fleet = Fleet::start(
            [CameraKind::H264],
            Some(many),
            mock_binary(),
            Settings::demo(),
        )
        .await;

        fleet.start_second().await;
        let both = fleet
            .wait_placed(&[&fleet.first, &fleet.second], "a node joined")
            .await;
        let reference = ReconnectingReader::start(&fleet.cluster.pulled[0].url());
        wait_for("the camera's frames", TIMEOUT, async || {
            if reference.receives() {
                Ok(())
            } else {
                Err("none")
            }
        })
        .await
        .expect("it sends");

        let mut workers = Vec::new();
        for name in &fleet.names {
            workers.push(
                fleet
                    .cluster
                    .worker(&format!("worker-{name}"), name.as_str())
                    .await
                    .expect("it opens"),
            );
        }

        let more = async |frames: usize| {
            let wanted: Vec<usize> = workers
                .iter()
                .map(|worker| worker.frames() + frames)
                .collect();
            wait_for("frames at every worker", TIMEOUT, async || {
                let lacks = workers
                    .iter()
                    .zip(&wanted)
                    .find(|(worker, wanted)| worker.frames() < **wanted);
                lacks.map_or(Ok(()), |(worker, wanted)| {
                    Err(format!("{} of {wanted} at {}", worker.frames(), worker.id))
                })
            })
            .await
            .expect("frames");
        };

        more(SETTLE_FRAMES).await;
        let agent = &fleet.cluster.node(&fleet.second).expect("it exists").agent;
        let record = drain::run(agent, "test", DRAIN_TIMEOUT, |_| {})
            .await
            .expect("it ends");
        assert_eq!(record.outcome, DrainOutcome::Completed, "{record:#?}");

        let leaving = both.values().filter(|node| **node == fleet.second).count();
        assert_eq!(record.cameras.len(), leaving);
        assert!(
            record.phases.iter().all(|phase| !phase.timed_out),
            "{:#?}",
            record.phases
        );

        fleet
            .wait_placed(&[&fleet.first], "the second node was drained")
            .await;
        more(SETTLE_FRAMES).await;

        let mut recordings = Vec::new();
        for worker in workers {
            let id = worker.id.clone();
            recordings.push((id, worker.stop().await));
        }

        let reference = reference
            .stop_when_caught_up(recordings.iter().map(|(_, worker)| &worker.arrivals))
            .await;
        let mut frames = 0;
        for (id, recording) in recordings {
            let compared =
                compare::compare(&reference.arrivals, &recording.arrivals, recording.ended)
                    .expect("the frames can be compared");
            assert!(compared.is_perfect(), "{id}: {compared:#?}");
            assert_eq!(recording.discontinuities, Vec::<String>::new(), "{id}");
            frames += recording.arrivals.len();
        }

        notes::ran(&format!(
            "drain of an ingestion node with {leaving} pulled cameras, one worker on each, on the \
         mock server: {:.1} s; {frames} frames at {many} workers, none lost",
            record.phases.iter().map(|phase| phase.seconds).sum::<f64>(),
        ));
    }
}
