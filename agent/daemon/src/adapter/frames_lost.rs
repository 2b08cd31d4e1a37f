//! Finds problems in the records of workers and balancers: workers that lose frames, workers that
//! have stopped reporting, balancers near their capacity, and clients that a balancer saw fail
//! authentication. Only a few nodes in the fleet run these checks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_api::Snapshot;
use mtxfleet_api::workers::{FoundWorkers, WorkerRecords};
use mtxfleet_node::drain::summary;
use mtxfleet_node::problems::kinds;
use mtxfleet_wire::{Liveness, NodeId, ProblemReport, UnixMillis, WorkerRecord, worker_field};
use tokio::sync::watch;
use tokio::time::Instant;

/// How often the records are read. Workers report at the same interval.
const READ_INTERVAL: Duration = Duration::from_secs(3);
/// The number of nodes in the fleet that check the workers' records for lost frames and missing
/// reports.
const MONITORING_NODES: usize = 3;
/// How long a loss stays in the health summary.
const REPORT_DURATION: Duration = Duration::from_secs(600);
/// The maximum number of workers whose loss counters are kept. The counters outlive a worker's
/// record, because the record expires after a minute without reports and the worker may lose frames
/// during exactly that time.
const MAX_TRACKED_WORKERS: usize = 10_000;
/// A worker that reads a stream but sends no report for this long cannot reach the fleet. A healthy
/// worker reports every 3 s, plus 1 s for each failed attempt on Redis or an agent.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads the records periodically and publishes the problems found. Stops when the receiver is
/// dropped.
pub fn watch(
    workers: WorkerRecords,
    snapshots: watch::Receiver<Arc<Snapshot>>,
) -> watch::Receiver<Vec<ProblemReport>> {
    let (found, problems) = watch::channel(Vec::new());
    tokio::spawn(async move {
        let mut frames_lost = FramesLost::default();
        let mut unreporting = UnreportingWorkers::default();
        while !found.is_closed() {
            let slept = Instant::now();
            tokio::time::sleep(READ_INTERVAL).await;
            // This process received no reports while it was frozen.
            if slept.elapsed() > 2 * READ_INTERVAL {
                unreporting = UnreportingWorkers::default();
            }
            let fleet = Arc::clone(&snapshots.borrow());
            if !is_monitor(&fleet) {
                frames_lost = FramesLost::default();
                unreporting = UnreportingWorkers::default();
                found.send_replace(Vec::new());
            } else if let Ok(workers) = workers.read().await {
                let now = Instant::now();
                let lost = frames_lost.check(now, &workers.records);
                let refused = workers
                    .balancers
                    .iter()
                    .flat_map(|balancer| &balancer.refused);
                let refused = refused
                    .map(|refusal| kinds::LOGIN_REFUSED.found(&refusal.stream, &refusal.why))
                    .collect();
                let saturated = workers
                    .balancers
                    .iter()
                    .filter_map(|record| {
                        Some(
                            kinds::BALANCER_NEAR_CAPACITY
                                .found(&record.balancer, record.near_capacity.as_ref()?),
                        )
                    })
                    .collect();
                found.send_replace(
                    [
                        lost,
                        saturated,
                        unreporting.check(now, &fleet, &workers),
                        refused,
                    ]
                    .concat(),
                );
            } else {
                unreporting = UnreportingWorkers::default();
            }
        }
    });

    problems
}

/// Returns true if this node monitors the workers for lost frames, which the first
/// `MONITORING_NODES` live nodes do.
///
/// One node is not enough, because it loses its history when its agent restarts. Two are not
/// enough, because they may share a machine.
fn is_monitor(snapshot: &Snapshot) -> bool {
    let mut alive = snapshot
        .fleet
        .members
        .iter()
        .filter(|member| member.liveness == Liveness::Alive)
        .take(MONITORING_NODES);
    alive.any(|member| member.node == snapshot.node.node)
}

#[derive(Debug, Default)]
struct FramesLost(BTreeMap<String, LossCount>);

#[derive(Debug)]
struct LossCount {
    subject: String,
    kind: &'static kinds::Kind,
    /// The worker's latest totals of lost packets and missed frames.
    counted: (u64, u64),
    /// The recently lost packets and frames, and the time of the latest loss.
    recent: Option<((u64, u64), Instant)>,
}

impl FramesLost {
    /// Updates the counters and returns the workers with recent losses. Losses from before a worker
    /// was first seen are ignored.
    fn check(&mut self, now: Instant, records: &[WorkerRecord]) -> Vec<ProblemReport> {
        let mut before = std::mem::take(&mut self.0);
        for record in records {
            let name = worker_field(&record.worker, &record.stream);
            let counted = (record.counters.lost_packets, record.counters.missed_frames);
            let mut known = before.remove(&name).unwrap_or_else(|| LossCount {
                subject: record.worker.reading(&record.stream),
                kind: record
                    .worker
                    .balancer()
                    .map_or(&kinds::FRAMES_LOST, |_| &kinds::VIEWERS_LOST_FRAMES),
                counted,
                recent: None,
            });
            let last = std::mem::replace(&mut known.counted, counted);

            // A restarted worker counts from zero.
            let new = counted
                .0
                .checked_sub(last.0)
                .zip(counted.1.checked_sub(last.1))
                .unwrap_or(counted);
            if new != (0, 0) {
                let (packets, frames) = known.recent.map_or((0, 0), |(lost, _)| lost);
                known.recent = Some((
                    (packets.saturating_add(new.0), frames.saturating_add(new.1)),
                    now,
                ));
            }

            self.0.insert(name, known);
        }

        let free = MAX_TRACKED_WORKERS.saturating_sub(self.0.len());
        self.0.extend(before.into_iter().take(free));
        // Include workers that are missing from this batch of records.
        let to_problem = |known: &mut LossCount| {
            known
                .recent
                .take_if(|(_, last)| now.duration_since(*last) >= REPORT_DURATION);
            let ((packets, frames), _) = known.recent?;
            let why = format!("recently lost {}", summary::describe_loss(frames, packets));
            Some(known.kind.found(&known.subject, why))
        };

        self.0.values_mut().filter_map(to_problem).collect()
    }
}

/// Tracks each connected worker and stream: the timestamp of its latest report, if any, and when
/// that timestamp last changed.
#[derive(Debug, Default)]
struct UnreportingWorkers(BTreeMap<String, (Option<UnixMillis>, Instant)>);

impl UnreportingWorkers {
    /// Returns the workers that read a stream but have stopped reporting.
    ///
    /// To avoid false alarms, this reports nothing while Redis or a relevant agent is unreachable.
    /// It also skips workers of older releases, which report only to Redis, and workers whose
    /// records this agent cannot parse.
    fn check(
        &mut self,
        now: Instant,
        fleet: &Snapshot,
        workers: &FoundWorkers,
    ) -> Vec<ProblemReport> {
        let before = std::mem::take(&mut self.0);
        if workers.is_unsure {
            return Vec::new();
        }

        let mut found = BTreeMap::new();
        for (node, streams) in fleet
            .streams
            .iter()
            .filter(|(node, _)| is_alive(fleet, node))
        {
            let legs = streams
                .iter()
                .flat_map(|stream| stream.legs.iter().map(move |leg| (&stream.name, leg)));
            // A balancer that stops reporting has problems of its own.
            for (stream, leg) in
                legs.filter(|(_, leg)| leg.leg.has_record() && leg.worker.balancer().is_none())
            {
                let name = worker_field(&leg.worker, stream);
                // The timestamp comes from the worker's clock, which may be wrong, so only a change
                // matters.
                let last = workers.last_seen.get(&name).copied();
                if last.is_none() && workers.has_unreadable {
                    continue;
                }

                let (_, since) = before
                    .get(&name)
                    .filter(|(known, _)| *known == last)
                    .copied()
                    .unwrap_or((last, now));
                if now.duration_since(since) >= REPORT_TIMEOUT {
                    let why = format!(
                        "it reads {stream} on {node}, but its status reports reach neither \
                         Redis nor any agent"
                    );
                    found
                        .entry(&leg.worker)
                        .or_insert_with(|| kinds::WORKER_DEAF.found(&leg.worker, why));
                }

                self.0.insert(name, (last, since));
            }
        }

        found.into_values().collect()
    }
}

/// Returns true if the node is alive. The stream list of any other node is stale.
fn is_alive(fleet: &Snapshot, node: &NodeId) -> bool {
    fleet
        .fleet
        .members
        .iter()
        .any(|member| member.node == *node && member.liveness == Liveness::Alive)
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{Leg, StitchCounters, StreamName, StreamReport, WorkerId};

    use super::*;

    fn record(lost_packets: u64, missed_frames: u64) -> WorkerRecord {
        WorkerRecord {
            worker: WorkerId::new("anpr-1").expect("valid"),
            stream: StreamName::new("cam1").expect("valid"),
            counters: StitchCounters {
                lost_packets,
                missed_frames,
                ..StitchCounters::default()
            },
            legs: 1,
            last_pause_ms: None,
            backlog_ms: None,
            updated: UnixMillis(1),
        }
    }

    #[test]
    fn new_losses_are_reported_for_ten_minutes() {
        let mut frames_lost = FramesLost::default();
        let start = Instant::now();
        let mut check = |seconds: u64, packets, frames| {
            let found = frames_lost.check(
                start + Duration::from_secs(seconds),
                &[record(packets, frames)],
            );
            found
                .into_iter()
                .map(|problem| problem.subject.why)
                .collect::<Vec<_>>()
        };

        assert_eq!(
            check(0, 7, 0),
            [] as [&str; 0],
            "the time of earlier losses is unknown"
        );
        assert_eq!(check(5, 7, 50), ["recently lost 50 frames"]);
        assert_eq!(
            check(300, 9, 50),
            ["recently lost 50 frames, and 2 packets of further frames"]
        );
        assert_eq!(check(900, 9, 50), [] as [&str; 0]);
        assert_eq!(check(905, 0, 0), [] as [&str; 0], "the worker restarted");
        assert_eq!(check(910, 0, 3), ["recently lost 3 frames"]);
    }

    #[test]
    fn losses_of_a_balancer_are_not_those_of_a_worker() {
        let mut frames_lost = FramesLost::default();
        let worker = WorkerId::new("m1-7~balancer.cam1").expect("valid");
        let [_, found] = [0, 5].map(|lost| {
            frames_lost.check(
                Instant::now(),
                &[WorkerRecord {
                    worker: worker.clone(),
                    ..record(lost, 0)
                }],
            )
        });
        assert_eq!(found[0].problem, kinds::VIEWERS_LOST_FRAMES.id);
    }

    #[test]
    fn losses_stay_reported_after_a_worker_restart() {
        let mut frames_lost = FramesLost::default();
        let start = Instant::now();
        let mut check = |seconds: u64, frames| {
            let found =
                frames_lost.check(start + Duration::from_secs(seconds), &[record(0, frames)]);
            found
                .into_iter()
                .map(|problem| problem.subject.why)
                .collect::<String>()
        };
        let recent = |frames: u64| format!("recently lost {frames} frames");
        assert_eq!(
            [check(0, 0), check(3, 50), check(6, 0), check(9, 2)],
            [String::new(), recent(50), recent(50), recent(52)]
        );
    }

    #[test]
    fn losses_stay_reported_while_the_record_is_missing() {
        let mut frames_lost = FramesLost::default();
        let start = Instant::now();
        let mut check = |seconds: u64, records: &[WorkerRecord]| {
            frames_lost
                .check(start + Duration::from_secs(seconds), records)
                .len()
        };
        let found = [
            check(0, &[record(0, 0)]),
            check(3, &[record(0, 9)]),
            check(6, &[]),
            check(604, &[]),
        ];

        assert_eq!(found, [0, 1, 1, 0]);
    }

    #[test]
    fn losses_during_a_reporting_gap_are_reported_afterwards() {
        let mut frames_lost = FramesLost::default();
        let start = Instant::now();
        let mut check = |seconds: u64, records: &[WorkerRecord]| {
            frames_lost
                .check(start + Duration::from_secs(seconds), records)
                .len()
        };
        let counts = [
            check(0, &[record(0, 0)]),
            check(3, &[]),
            check(90, &[record(0, 1_500)]),
        ];

        assert_eq!(counts, [0, 0, 1]);
    }

    /// Returns a snapshot of one node on which these legs read `cam1`.
    fn reads(legs: &[(&str, &str)]) -> Snapshot {
        let node = NodeId::new("d1").expect("valid");
        let leg = |(worker, leg): &(&str, &str)| Leg {
            worker: worker.parse().expect("valid"),
            leg: leg.parse().expect("valid"),
        };
        let stream = StreamReport {
            name: StreamName::new("cam1").expect("valid"),
            owned: false,
            pushed: false,
            ready: true,
            flowing: true,
            since: UnixMillis(1),
            continues_from: None,
            claim: 0,
            legs: legs.iter().map(leg).collect(),
            readers: 0,
            hls: false,
            bitrate: None,
        };

        let mut fleet = Snapshot::starting("test", &node, UnixMillis(1));
        fleet.fleet.members = vec![fleet.node.clone()];
        fleet.streams = vec![(node, Arc::new([stream]))];
        fleet
    }

    #[test]
    fn first_three_live_nodes_monitor_workers() {
        let mut fleet = reads(&[]);
        let node = |name: &str| NodeId::new(name).expect("valid");
        let is_monitor = |fleet: &mut Snapshot, name: &str| {
            fleet.node.node = node(name);
            is_monitor(fleet)
        };
        let member = |name: &str| mtxfleet_wire::MemberView {
            node: node(name),
            ..fleet.node.clone()
        };
        fleet.fleet.members = ["a", "a-distribution", "b", "c"].map(member).into();
        assert_eq!(
            ["a", "a-distribution", "b", "c"].map(|name| is_monitor(&mut fleet, name)),
            [true, true, true, false]
        );

        fleet.fleet.members[0].liveness = Liveness::Dead;
        assert_eq!(
            ["a", "c"].map(|name| is_monitor(&mut fleet, name)),
            [false, true]
        );
    }

    /// Leg IDs in the formats of the current worker library and of an older one.
    const NEW: &str = "99a5feed-e9db-8679-97d9-820192c2d840";
    const OLD: &str = "99a5feed-e9db-4679-97d9-820192c2d840";

    #[test]
    fn unreporting_worker_is_flagged_after_ten_seconds_only_when_certain() {
        let mut unreporting = UnreportingWorkers::default();
        let start = Instant::now();
        let fleet = reads(&[("anpr-1", NEW), ("quiet", NEW), ("before", OLD)]);

        // A truncated list of workers must not suppress the check.
        let sure = FoundWorkers {
            left_out: 3_000,
            ..FoundWorkers::default()
        };
        let mut check = |seconds: u64, reported_at: u64, workers: &FoundWorkers| {
            let heard = [("anpr-1/cam1".to_owned(), UnixMillis(reported_at))].into();
            let workers = FoundWorkers {
                last_seen: heard,
                ..workers.clone()
            };
            let found = unreporting.check(start + Duration::from_secs(seconds), &fleet, &workers);
            found
                .into_iter()
                .map(|problem| problem.subject.name)
                .collect::<Vec<_>>()
        };

        assert_eq!(check(0, 1, &sure), [] as [&str; 0]);
        assert_eq!(
            check(9, 2, &sure),
            [] as [&str; 0],
            "the worker may have just connected"
        );
        assert_eq!(check(10, 3, &sure), ["quiet"]);

        let unsure = FoundWorkers {
            is_unsure: true,
            ..sure.clone()
        };
        assert_eq!(
            check(12, 3, &unsure),
            [] as [&str; 0],
            "an unreachable agent may have its reports"
        );
        assert_eq!(
            check(15, 3, &sure),
            [] as [&str; 0],
            "the timeout restarts after the uncertainty ends"
        );
        assert_eq!(check(24, 3, &sure), [] as [&str; 0]);
        assert_eq!(
            check(25, 3, &sure),
            ["anpr-1", "quiet"],
            "anpr-1 has stopped reporting"
        );
        assert_eq!(check(27, 4, &sure), ["quiet"]);

        let unreadable = FoundWorkers {
            has_unreadable: true,
            ..sure
        };
        assert_eq!(
            check(28, 4, &unreadable),
            [] as [&str; 0],
            "the worker may run a newer release"
        );
    }
}
