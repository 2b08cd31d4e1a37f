//! Runs a fleet on the AWS model, with instances that are replaced by their group, reclaimed as
//! spot capacity, or affected by API faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use mtxfleet_leader::random::Random;
use mtxfleet_tests::aws_cloud::calls::Outcome;
use mtxfleet_tests::aws_cloud::targets::{BalancerKind, TargetGroup};
use mtxfleet_tests::aws_cloud::{Fault, Group, Timings};
use mtxfleet_tests::cluster::audience::{Audience, PerCamera};
use mtxfleet_tests::cluster::aws::{Aws, AwsSettings};
use mtxfleet_tests::cluster::camera::CameraKind;
use mtxfleet_tests::cluster::cloud::CloudSettings;
use mtxfleet_tests::cluster::node::Settings;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use mtxfleet_tests::cluster::{self, TestCluster};
use mtxfleet_tests::{notes, server_binary};
use mtxfleet_wire::{DrainOutcome, DrainRecord};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const COMPLETE: &str = "CompleteLifecycleAction";
const TERMINATE: &str = "TerminateInstanceInAutoScalingGroup";

/// The timeout for each wait in these tests. It covers the launch, drain and lifecycle hooks of one
/// instance.
const TEST_TIMEOUT: Duration = Duration::from_secs(90);

/// Frames that every worker must receive between two steps of a test.
const SETTLE_FRAMES: usize = 25;

/// Starts a fleet with this many AWS instances. Viewers get two seconds to leave in a drain.
async fn fleet(settings: AwsSettings, machines: usize) -> TestCluster {
    fleet_with(
        settings,
        machines,
        "viewer_window = \"2s\"\nviewer_cut = \"1s\"\n",
    )
    .await
}

async fn fleet_with(settings: AwsSettings, machines: usize, drain: &str) -> TestCluster {
    let node = Settings {
        drain: drain.to_owned(),
        plain_readers_are_viewers: true,
        ..Settings::default()
    };
    let server = server_binary::find_mock().expect("built");
    let builder = TestCluster::builder()
        .cameras([CameraKind::H264])
        .settings(node)
        .server(server)
        .aws(settings);
    let cluster = builder.start().await.expect("the fleet starts");

    if machines > 0 {
        cluster
            .aws()
            .expect("it is configured")
            .set_desired(machines)
            .await
            .expect("in range");
        cluster
            .wait_aws_nodes(machines, TEST_TIMEOUT)
            .await
            .expect("they serve");
    }

    cluster
}

/// Returns the Auto Scaling group from the stack template, with the shortest lifecycle hook timeout
/// that AWS allows. Only the agent's heartbeats then keep an instance waiting.
fn short_hook_group() -> Group {
    let mut group = AwsSettings::default().group;
    group
        .hooks
        .iter_mut()
        .for_each(|hook| hook.heartbeat_timeout = Duration::from_secs(30));
    group
}

/// Starts two workers and this many viewers per camera.
async fn readers(cluster: &TestCluster, viewers: usize) -> Audience {
    Audience::start(
        cluster,
        PerCamera {
            workers: 2,
            controls: 0,
            viewers,
        },
    )
    .await
    .expect("readers")
}

/// Returns the fault rates for the model's API, per thousand calls.
fn fault_rates() -> Vec<(Fault, u64)> {
    vec![
        (Fault::Throttling, 100),
        (Fault::ResourceContention, 50),
        (Fault::InternalFailure, 50),
        (Fault::LostAnswer, 100),
    ]
}

async fn busiest(cluster: &TestCluster) -> (String, usize) {
    cluster
        .aws_nodes_by_legs()
        .await
        .expect("they read")
        .swap_remove(0)
}

async fn nothing_was_lost(audience: Audience) -> Result<()> {
    let results = audience.finish().await?;
    ensure!(
        results.imperfect().next().is_none(),
        "{:#?}",
        results.workers
    );
    Ok(())
}

/// Waits until the instance is gone, and checks that it was drained first and that its termination
/// hook was completed once.
async fn wait_accepted(aws: &Aws, instance: &str, within: Duration) -> Result<DrainRecord> {
    wait_for(format!("{instance} to be gone"), within, async || {
        let found = aws
            .group()
            .instance(instance)
            .map(|instance| instance.lifecycle_state());
        found.map_or(Ok(()), Err)
    })
    .await
    .with_context(|| format!("last lines of its log:\n{}", aws.log_of(instance)))?;

    // The group removes an instance shortly before its machine is powered off.
    let state = wait_for(format!("{instance} to be off"), TIMEOUT, async || {
        aws.final_states()
            .into_iter()
            .find(|state| state.instance == instance)
            .context("it runs")
    })
    .await?;
    let record = state
        .drain
        .filter(|record| record.outcome == DrainOutcome::Completed);
    let record =
        record.with_context(|| format!("the node was not drained:\n{}", aws.log_of(instance)))?;

    // Exactly two lifecycle hooks must have been completed: one at launch and one at termination.
    let times = aws.executed_calls(COMPLETE, instance);
    ensure!(times == 2, "{times} hooks of {instance} were completed");
    Ok(record)
}

/// Waits until the desired, listed and running instance counts all equal `machines`.
async fn wait_none_left_over(aws: &Aws, machines: usize) -> Result<()> {
    wait_for(
        "no machine to be left over",
        TEST_TIMEOUT,
        async || -> Result<()> {
            let group = aws.group();
            let running = aws.running();
            let states: Vec<String> = group
                .instances
                .iter()
                .map(|instance| instance.lifecycle_state())
                .collect();
            let counts = (group.desired as usize, group.instances.len(), running);
            ensure!(
                counts == (machines, machines, machines),
                "desired, listed and running: {counts:?}, {states:?}"
            );

            Ok(())
        },
    )
    .await
}

/// Terminates two instances at once while API calls fail at random. The busiest node's agent is
/// killed in the middle of its drain and restarts.
pub async fn instances_are_drained_before_their_group_terminates_them() {
    let _turn = cluster::turn().await;
    let cluster = fleet(AwsSettings::default(), 3).await;
    let aws = cluster.aws().expect("it is configured");
    let audience = readers(&cluster, 0).await;
    let busiest = cluster.aws_nodes_by_legs().await.expect("they read");
    let [(killed, legs), (other, _), _] = &busiest[..] else {
        panic!("{busiest:?}")
    };

    aws.server.cloud().faults.per_thousand = fault_rates();
    let began = Instant::now();
    let is_killed = async {
        aws.replace(killed).await?;
        let drains = wait_for("the drain to begin", TIMEOUT, async || {
            aws.api(killed)?
                .drain_view()
                .await?
                .context("the drain has not started")
        });
        drains.await.expect("it begins");
        aws.kill_agent(killed).expect("it runs");
        wait_accepted(aws, killed, TEST_TIMEOUT).await
    };

    let is_undisturbed = async {
        aws.replace(other).await?;
        wait_accepted(aws, other, TEST_TIMEOUT).await
    };
    tokio::try_join!(is_killed, is_undisturbed).expect("drained, and its hook completed once");

    let ended = began.elapsed();
    wait_none_left_over(aws, 3)
        .await
        .expect("both instances were replaced");
    audience
        .wait_for_more(SETTLE_FRAMES, TIMEOUT)
        .await
        .expect("frames");
    nothing_was_lost(audience).await.expect("no frame is lost");
    notes::ran(&format!(
        "two instances, one with {legs} workers, terminated by their group on the AWS model \
         despite failing calls, in {ended:.0?}"
    ));
}

/// Interrupts a spot instance. Workers must leave within ten seconds, and all readers before the
/// instance is terminated.
async fn interrupt_spot_instance(notice: Duration, viewers: usize) {
    let _turn = cluster::turn().await;
    let pace = Timings {
        notice,
        ..Timings::quick()
    };
    let drain = "viewer_window = \"50s\"\nviewer_cut = \"10s\"\n";
    let cluster = fleet_with(
        AwsSettings {
            pace,
            ..AwsSettings::default()
        },
        2,
        drain,
    )
    .await;

    let aws = cluster.aws().expect("it is configured");
    let audience = readers(&cluster, viewers).await;
    let (busiest, legs) = busiest(&cluster).await;
    let noticed = Instant::now();
    let api = aws.api(&busiest).expect("it runs");
    aws.server.cloud().interrupt(&busiest);
    wait_for("its workers to leave", TIMEOUT, async || -> Result<()> {
        let streams = api.streams().await?;
        let left = streams
            .iter()
            .filter(|it| it.node == api.node)
            .map(|it| it.stream.legs.len())
            .sum::<usize>();
        ensure!(left == 0, "{left} of {legs} remain");
        Ok(())
    })
    .await
    .expect("they leave");

    let moved = noticed.elapsed();
    let record = wait_accepted(aws, &busiest, notice)
        .await
        .expect("drained before it is gone");
    let gone = noticed.elapsed();
    let viewers_gone = record.viewers_left + record.viewers_disconnected;
    cluster
        .wait_aws_nodes(2, TEST_TIMEOUT)
        .await
        .expect("another takes its place");
    audience
        .wait_for_more(SETTLE_FRAMES, TIMEOUT)
        .await
        .expect("frames");
    nothing_was_lost(audience).await.expect("no frame is lost");
    notes::ran(&format!(
        "a spot notice of {notice:?}: {legs} workers moved in {moved:.1?}, {viewers_gone} \
         viewers left or were disconnected, and the instance was terminated after {gone:.0?}"
    ));

    assert!(moved < Duration::from_secs(10), "{moved:?}");
    assert!(
        gone < notice && (viewers == 0 || viewers_gone > 0),
        "{record:#?}"
    );
}

/// Sends one RTSP request through a load balancer and returns whether it got a response.
async fn is_answered(at: std::net::SocketAddr) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(at).await?;
    stream
        .write_all(format!("OPTIONS rtsp://{at}/cam1 RTSP/1.0\r\nCSeq: 1\r\n\r\n").as_bytes())
        .await?;
    Ok(stream.read(&mut [0; 64]).await? > 0)
}

/// The environment variable that sets how many instances the repeated-termination test terminates.
/// The target for a full run is 200.
const TERMINATIONS: &str = "MTXFLEET_AWS_TERMINATIONS";
const MACHINES: usize = 4;
const CONCURRENCY: usize = 2;

mod soak {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn launch_hook_is_completed_only_when_the_node_is_ready() {
        let _turn = cluster::turn().await;
        let cluster = fleet(AwsSettings::default(), 0).await;
        let aws = cluster.aws().expect("it is configured");
        aws.hold_servers(true).expect("nothing is started");
        aws.set_desired(1).await.expect("in range");

        let held = wait_for(
            "an agent that waits for its server",
            TIMEOUT,
            async || -> Result<String> {
                let group = aws.group();
                let instance = group.instances.first().context("none yet")?;
                aws.api(&instance.id)?.member().await?;
                ensure!(
                    instance.lifecycle_state() == "Pending:Wait",
                    "{}",
                    instance.lifecycle_state()
                );
                Ok(instance.id.clone())
            },
        );

        let id = held.await.expect("it waits");
        assert_eq!(aws.executed_calls(COMPLETE, &id), 0);
        aws.hold_servers(false).expect("it starts");
        assert_eq!(
            cluster
                .wait_aws_nodes(1, TEST_TIMEOUT)
                .await
                .expect("it serves"),
            std::slice::from_ref(&id)
        );
        assert_eq!(aws.executed_calls(COMPLETE, &id), 1);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn spot_notice_moves_workers_within_ten_seconds_and_then_viewers() {
        interrupt_spot_instance(Timings::default().notice, 6).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_notice_of_thirty_seconds_is_enough_for_workers() {
        interrupt_spot_instance(Duration::from_secs(30), 0).await;
    }

    /// Loses the response to an instance's call to terminate itself, and checks that the group shrinks
    /// only once. Simply retrying the call would lower the desired capacity again.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn scale_in_terminates_once_despite_a_lost_response() {
        let _turn = cluster::turn().await;
        let policy = CloudSettings::policy(4, Duration::from_secs(1), Duration::from_secs(6));
        let tables =
            format!("[orchestrator]\nenabled = true\n[distribution]\nmin = 2\nmax = 4\n{policy}");
        let cluster = fleet(
            AwsSettings {
                tables,
                ..AwsSettings::default()
            },
            2,
        )
        .await;

        let aws = cluster.aws().expect("it is configured");
        aws.server
            .cloud()
            .undocumented
            .repeated_terminate_decrements = true;

        let audience = readers(&cluster, 0).await;
        let crowd: Vec<_> = (0..8).map(|_| cluster.plain_reader("cam1")).collect();
        cluster
            .wait_aws_nodes(3, TEST_TIMEOUT)
            .await
            .expect("one more is launched");
        assert_eq!(
            aws.group().desired,
            3,
            "ten readers at four per node need three nodes"
        );

        aws.server
            .cloud()
            .faults
            .fail_next(TERMINATE, Fault::LostAnswer);

        let there: Vec<String> = aws
            .group()
            .instances
            .into_iter()
            .map(|instance| instance.id)
            .collect();
        drop(crowd);
        wait_none_left_over(aws, 2).await.expect("one goes");

        let now = aws.group();
        let gone: Vec<&String> = there
            .iter()
            .filter(|id| now.instance(id).is_none())
            .collect();
        let [gone] = gone[..] else {
            panic!("{gone:?} of {there:?}")
        };

        wait_accepted(aws, gone, TEST_TIMEOUT)
            .await
            .expect("drained, and its hook completed once");
        assert_eq!(aws.executed_calls(TERMINATE, gone), 1);

        audience
            .wait_for_more(SETTLE_FRAMES, TIMEOUT)
            .await
            .expect("frames");
        nothing_was_lost(audience).await.expect("no frame is lost");
        wait_none_left_over(aws, 2)
            .await
            .expect("the size stays at two");
        notes::ran(
            "a cluster that scaled out and in by one node on the AWS model, despite a lost response",
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn drained_instance_stays_while_its_nlb_still_routes_to_it() {
        let _turn = cluster::turn().await;
        let targets = TargetGroup {
            deregistration_delay: Duration::from_secs(10),
            first_checks: Duration::from_secs(1),
            ..TargetGroup::new("rtsp", BalancerKind::Network, 8554)
        };
        let settings = AwsSettings {
            group: short_hook_group(),
            target_groups: vec![targets],
            ..AwsSettings::default()
        };
        let cluster = fleet(settings, 2).await;
        let aws = cluster.aws().expect("it is configured");
        let balancer = aws.balancer().await.expect("a port");
        let at = balancer.address;

        wait_for(
            "an answer through the balancer",
            TIMEOUT,
            async || match is_answered(at).await {
                Ok(true) => Ok(()),
                other => Err(format!("{other:?}")),
            },
        )
        .await
        .expect("both are healthy");

        let asked = Arc::<AtomicU32>::default();
        let unanswered = Arc::<AtomicU32>::default();
        let all = Arc::clone(&asked);
        let failures = Arc::clone(&unanswered);
        let probes = tokio::spawn(async move {
            loop {
                let answered = tokio::time::timeout(Duration::from_secs(5), is_answered(at)).await;
                all.fetch_add(1, Ordering::Relaxed);
                failures.fetch_add(
                    u32::from(!matches!(answered, Ok(Ok(true)))),
                    Ordering::Relaxed,
                );
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        });

        let audience = readers(&cluster, 0).await;
        let (busiest, _) = busiest(&cluster).await;
        let began = Instant::now();
        aws.replace(&busiest).await.expect("it is there");
        wait_accepted(aws, &busiest, TEST_TIMEOUT * 2)
            .await
            .expect("drained, and its hook completed once");

        let stayed = began.elapsed();
        wait_none_left_over(aws, 2)
            .await
            .expect("the instance was replaced");
        probes.abort();
        nothing_was_lost(audience).await.expect("no frame is lost");

        let asked = asked.load(Ordering::Relaxed);
        let unanswered = unanswered.load(Ordering::Relaxed);
        notes::ran(&format!(
            "an instance behind the modelled NLB stayed for {stayed:.0?}, while {asked} new \
         connections were made"
        ));
        assert_eq!(unanswered, 0, "of {asked}");
        assert!(stayed >= Duration::from_secs(120), "{stayed:?}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn instances_are_drained_and_terminated_once_under_random_faults() {
        let _turn = cluster::turn().await;
        let count = std::env::var(TERMINATIONS).map_or(6, |count| count.parse().expect("a number"));
        let seed = std::env::var("PROPTEST_RNG_SEED")
            .ok()
            .and_then(|seed| seed.parse().ok())
            .unwrap_or(1);
        let mut random = Random::new(seed);
        let group = Group {
            max: MACHINES as u32,
            ..short_hook_group()
        };
        let settings = AwsSettings {
            seed,
            group,
            slots: MACHINES + 2 * CONCURRENCY,
            ..AwsSettings::default()
        };
        let cluster = fleet(settings, MACHINES).await;
        let aws = cluster.aws().expect("it is configured");
        let audience = readers(&cluster, 0).await;
        let calls_before = {
            let mut cloud = aws.server.cloud();
            cloud.faults.per_thousand = fault_rates();
            cloud.faults.lists_lag = Duration::from_secs(1);
            cloud.calls.len()
        };
        let mut kills = 0;
        let mut with_workers = 0;
        let mut took = Vec::new();

        while took.len() < count {
            let mut chosen = cluster.aws_nodes_by_legs().await.expect("they read");
            chosen.truncate(CONCURRENCY.min(count - took.len()));
            let ends = chosen.iter().map(|(instance, legs)| {
                with_workers += usize::from(*legs > 0);
                let kill = random
                    .one_in(2)
                    .then(|| Duration::from_millis(random.below(4_000)));
                kills += usize::from(kill.is_some());
                async move {
                    let began = Instant::now();
                    aws.replace(instance).await?;
                    if let Some(after) = kill {
                        tokio::time::sleep(after).await;
                        // The instance may already be gone.
                        _ = aws.kill_agent(instance);
                    }
                    wait_accepted(aws, instance, TEST_TIMEOUT).await?;
                    anyhow::Ok(began.elapsed())
                }
            });

            let ended = futures::future::try_join_all(ends.collect::<Vec<_>>()).await;
            let number = took.len() + 1;
            took.extend(ended.unwrap_or_else(|error| {
                panic!("seed {seed}, from termination {number} on: {error:#}")
            }));
            cluster
                .wait_aws_nodes(MACHINES, TEST_TIMEOUT)
                .await
                .expect("others take their places");
            audience
                .wait_for_more(SETTLE_FRAMES, TIMEOUT)
                .await
                .expect("frames");
        }

        wait_none_left_over(aws, MACHINES)
            .await
            .unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
        nothing_was_lost(audience)
            .await
            .unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
        took.sort();

        let (calls, failed) = {
            let cloud = aws.server.cloud();
            let calls = &cloud.calls[calls_before..];
            (
                calls.len(),
                calls
                    .iter()
                    .filter(|call| call.outcome != Outcome::Done)
                    .count(),
            )
        };
        notes::ran(&format!(
            "{count} terminations on the AWS model, {CONCURRENCY} at a time (seed {seed}): \
         {with_workers} with workers, {kills} agents killed, {failed} of {calls} calls rejected \
         or unanswered; each instance was drained and its hook completed once, none was left \
         over, and no frame was lost; median {:.0?}, maximum {:.0?}",
            took[took.len() / 2],
            took[took.len() - 1]
        ));
    }
}
