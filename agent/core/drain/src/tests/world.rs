//! Simulates the environment of a draining distribution node on virtual time. Workers, viewers and
//! load balancers can each be set to cooperate or not.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{
    Bitrate, DrainId, DrainRecord, LegId, Mono, NodeId, StitchCounters, StreamName, UnixMillis,
    WorkerId, WorkerReport,
};

use crate::{
    Action, Archived, Drain, DrainSettings, DrainSpec, Observation, ObservedLeg, Polls, Reader,
    Successor,
};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How a worker behaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Behavior {
    /// Acknowledges the notice and moves `after` polls after the move command.
    Moves { after: u32 },
    /// The worker acknowledges the drain notice but never moves.
    Stays,
    /// The worker neither acknowledges the drain notice nor moves.
    Silent,
}

#[derive(Debug, Clone)]
pub(super) struct Worker {
    pub(super) leg: ObservedLeg,
    pub(super) behavior: Behavior,
    pub(super) ordered_for: Option<u32>,
}

#[derive(Debug)]
pub(super) struct World {
    pub(super) now: Duration,
    pub(super) workers: Vec<Worker>,
    pub(super) readers: Vec<Reader>,
    pub(super) viewers: Vec<Reader>,
    /// Each balancer's polling interval, in simulation steps. Zero means that the balancer never
    /// polls.
    pub(super) pollers: BTreeMap<String, u32>,
    pub(super) polls: BTreeMap<String, Polls>,
    pub(super) candidates: Vec<Successor>,
    pub(super) server_up: bool,
    pub(super) archived: Option<Archived>,
    pub(super) new_clients_until: Option<Mono>,
    pub(super) drain: Drain,
    pub(super) log: Vec<Action>,
    pub(super) steps: u32,
}

pub(super) fn leg(n: usize, stream: &str) -> ObservedLeg {
    ObservedLeg {
        leg: LegId::new(format!("leg-{n}")).expect("valid"),
        worker: WorkerId::new(format!("worker-{n}")).expect("valid"),
        stream: StreamName::new(stream).expect("valid"),
        at: None,
        session: format!("session-{n}"),
        bitrate: Some(Bitrate(2_000_000)),
    }
}

pub(super) fn candidate(name: &str, spare: Option<u64>, warm: &[&str]) -> Successor {
    Successor {
        node: NodeId::new(name).expect("valid"),
        rtsp: format!("{name}:8554"),
        spare: spare.map(Bitrate),
        warm: warm
            .iter()
            .map(|stream| StreamName::new(*stream).expect("valid"))
            .collect(),
    }
}

impl World {
    pub(super) fn new(settings: DrainSettings) -> Self {
        let order = DrainSpec {
            drain: DrainId::new("d1").expect("valid"),
            node: NodeId::new("dist-1").expect("valid"),
            reason: "test".into(),
            forced: false,
            keep: false,
            manual: true,
            ordered_by: None,
            plan: None,
        };
        let (drain, log) =
            Drain::begin(order, settings, Mono(Duration::ZERO), UnixMillis(1_000_000));

        Self {
            now: Duration::ZERO,
            workers: Vec::new(),
            readers: Vec::new(),
            viewers: Vec::new(),
            pollers: BTreeMap::new(),
            polls: BTreeMap::new(),
            candidates: vec![candidate("dist-2", Some(1_000_000_000), &["cam1"])],
            server_up: true,
            archived: None,
            new_clients_until: None,
            drain,
            log,
            steps: 0,
        }
    }

    pub(super) fn with_worker(mut self, stream: &str, behavior: Behavior) -> Self {
        let leg = leg(self.workers.len(), stream);
        self.workers.push(Worker {
            leg,
            behavior,
            ordered_for: None,
        });
        self
    }

    pub(super) fn wall(&self) -> UnixMillis {
        UnixMillis(1_000_000 + self.now.as_millis() as u64)
    }

    /// Simulates one poll interval. The environment acts first, then the drain.
    pub(super) fn poll(&mut self) -> Vec<Action> {
        self.now += POLL_INTERVAL;
        self.steps += 1;
        let now = Mono(self.now);
        for (poller, every) in &self.pollers {
            if *every > 0 && self.steps.is_multiple_of(*every) {
                self.polls
                    .entry(poller.clone())
                    .or_insert(Polls {
                        first: now,
                        count: 0,
                    })
                    .count += 1;
            }
        }

        let mut moved = Vec::new();
        for worker in &mut self.workers {
            if let (Some(steps), Behavior::Moves { after }) =
                (&mut worker.ordered_for, worker.behavior)
            {
                *steps += 1;
                if *steps > after {
                    moved.push(worker.leg.clone());
                }
            }
        }

        self.workers.retain(|worker| !moved.contains(&worker.leg));
        for leg in moved {
            self.drain.worker_reported(WorkerReport::Moved {
                drain: DrainId::new("d1").expect("valid"),
                worker: leg.worker,
                leg: leg.leg,
                new_leg: LegId::new("new").expect("valid"),
                to: NodeId::new("dist-2").ok(),
                extra_pause_ms: 7,
                counters: StitchCounters::default(),
            });
        }

        let actions = self.drain.observe(&self.observation());
        for action in &actions {
            self.apply(action);
        }
        self.log.extend(actions.iter().cloned());
        actions
    }

    pub(super) fn observation(&self) -> Observation {
        let up = self.server_up;
        let now = Mono(self.now);
        Observation {
            now,
            wall: self.wall(),
            sampled_at: up.then_some(now),
            legs: self
                .workers
                .iter()
                .filter(|_| up)
                .map(|worker| worker.leg.clone())
                .collect(),
            readers: self.readers.iter().filter(|_| up).cloned().collect(),
            viewers: self.viewers.iter().filter(|_| up).cloned().collect(),
            polls_since_drain: self.polls.clone(),
            known_pollers: self.pollers.keys().cloned().collect::<BTreeSet<_>>(),
            last_new_session: None,
            new_clients_until: self.new_clients_until,
            candidates: self.candidates.clone(),
            archived: self.archived.clone(),
            ingestion: None,
        }
    }

    pub(super) fn apply(&mut self, action: &Action) {
        match action {
            Action::Notify(legs) => {
                for notice in legs {
                    let recipient = self
                        .workers
                        .iter()
                        .find(|worker| worker.leg.leg == notice.leg);
                    if recipient.is_some_and(|worker| worker.behavior != Behavior::Silent) {
                        self.drain.worker_reported(WorkerReport::Acknowledged {
                            drain: DrainId::new("d1").expect("valid"),
                            worker: notice.worker.clone(),
                            leg: notice.leg.clone(),
                            counters: Some(StitchCounters {
                                lost_packets: 7,
                                ..StitchCounters::default()
                            }),
                        });
                    }
                }
            }
            Action::Move(legs) => {
                for notice in legs {
                    for worker in self
                        .workers
                        .iter_mut()
                        .filter(|worker| worker.leg.leg == notice.leg)
                    {
                        worker.ordered_for.get_or_insert(0);
                    }
                }
            }
            Action::Disconnect { session } => {
                self.workers.retain(|worker| worker.leg.session != *session);
                self.readers.retain(|reader| reader.session != *session);
                self.viewers.retain(|viewer| viewer.session != *session);
            }
            _ => {}
        }
    }

    /// Polls until the drain ends. Panics if that takes longer than the deadlines allow.
    pub(super) fn run(&mut self) -> DrainRecord {
        // This covers all deadlines, the disconnect grace periods of two phases, and one poll per
        // phase.
        let longest = Duration::from_secs(600);
        while self.now < longest {
            for action in self.poll() {
                if let Action::Ended(record) | Action::Cancelled(record) = action {
                    return record;
                }
            }
        }

        panic!(
            "the drain did not end within {longest:?}: {:?}",
            self.drain.view(Mono(self.now))
        );
    }

    /// Simulates an agent that is killed and resumes from its saved state after `downtime`.
    pub(super) fn restart_agent(&mut self, downtime: Duration) {
        let saved = serde_json::to_string(&self.drain).expect("the drain serializes");
        self.now += downtime;
        self.drain = serde_json::from_str(&saved).expect("the drain deserializes");
        self.polls.clear();
        let actions = self.drain.resume(Mono(self.now), self.wall());
        self.log.extend(actions);
    }
}
