//! Simulated clients: publishing cameras, AI workers and viewers. All of them reconnect after a
//! disconnect, and workers also move their legs when a drain asks them to.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_wire::{
    DrainId, EventKind, FleetEvent, LegId, LegNotice, MoveReason, NodeId, Role, StitchCounters,
    StreamName, WorkerId, WorkerReport, rendezvous_score,
};

use super::server::{Cause, Client, Session, Source};
use super::{Millis, World};
use crate::event::{Event, Via};

/// The delay between connection attempts.
const RETRY_DELAY: Millis = 300;
/// After this many retries on one node, a reader goes back to the load balancer.
const MAX_RETRIES: u32 = 10;

#[derive(Default)]
pub(super) struct Camera {
    pub(super) is_pulled: bool,
    /// The number of times that a publishing camera has connected.
    pub(super) connections: u32,
    /// Whether the camera never reconnects after a disconnect.
    pub(super) never_reconnects: bool,
}

pub(super) struct Worker {
    pub(super) stream: StreamName,
    pub(super) legs: BTreeMap<LegId, Leg>,
    legs_opened: u32,
    /// The number of times that the worker was left without any RTSP connection.
    pub(super) interruptions: u32,
    /// The drain notices and move commands that the worker has already handled. The flag is false
    /// for a notice and true for a command. Each can arrive over several channels.
    handled: BTreeSet<(DrainId, LegId, bool)>,
}

pub(super) struct Leg {
    pub(super) at: NodeId,
    /// When the worker was first notified that this connection must move to another node.
    pub(super) notified_at: Option<Millis>,
    /// The ID of the drain for which this connection temporarily reads directly from the camera's
    /// next ingestion node. Cleared when that drain moves it back or ends.
    bridges: Option<DrainId>,
}

pub(super) struct Viewer {
    stream: StreamName,
    leaves_at: Millis,
}

impl World {
    /// Adds a camera that publishes through the load balancer.
    pub(super) fn add_camera(&mut self, stream: &str) {
        let stream = StreamName::new(stream).expect("valid");
        self.cameras.insert(stream.clone(), Camera::default());
        self.publish(&stream);
    }

    fn publish(&mut self, stream: &StreamName) {
        let Some(node) = self.balance(Role::Ingestion, stream.as_str()) else {
            let stream = stream.clone();
            return self.after(1_000, move |world| world.publish(&stream));
        };
        let Some(camera) = self.cameras.get_mut(stream) else {
            return;
        };

        camera.connections += 1;
        let id = format!("{stream}.{}", camera.connections);
        self.open_path(&node, stream, Source::Publisher);
        self.open_session(&node, &id, stream, Client::Camera);
    }

    pub(super) fn add_worker(&mut self, name: &str, stream: &str) {
        let worker = WorkerId::new(name).expect("valid");
        let stream = StreamName::new(stream).expect("valid");
        let legs = BTreeMap::new();
        let heard = BTreeSet::new();
        self.workers.insert(
            worker.clone(),
            Worker {
                stream,
                legs,
                legs_opened: 0,
                interruptions: 0,
                handled: heard,
            },
        );

        self.connect_worker(&worker);
    }

    /// Connects the worker through the load balancer, retrying until it succeeds.
    fn connect_worker(&mut self, worker: &WorkerId) {
        let Some(stream) = self.workers.get(worker).map(|known| known.stream.clone()) else {
            return;
        };
        let worker = worker.clone();
        let Some(node) = self.balance(Role::Distribution, stream.as_str()) else {
            return self.after(1_000, move |world| world.connect_worker(&worker));
        };

        self.open_leg(&worker, &node, 0, |world, worker, leg| {
            if leg.is_none() {
                world.connect_worker(worker);
            }
        });
    }

    /// Opens a worker's RTSP connection to the node, with retries. `then` receives the new
    /// connection, or `None` if the node does not deliver the stream.
    fn open_leg(
        &mut self,
        worker: &WorkerId,
        node: &NodeId,
        tried: u32,
        then: impl FnOnce(&mut Self, &WorkerId, Option<LegId>) + 'static,
    ) {
        let Some(known) = self.workers.get_mut(worker) else {
            return;
        };
        let stream = known.stream.clone();
        let leg = LegId::new(format!("{worker}.{}", known.legs_opened + 1)).expect("valid");
        let client = Client::Worker(worker.clone(), leg.clone());
        if self.open_session(node, leg.as_str(), &stream, client) {
            let known = self
                .workers
                .get_mut(worker)
                .expect("the worker still exists");
            known.legs_opened += 1;
            known.legs.insert(
                leg.clone(),
                Leg {
                    at: node.clone(),
                    notified_at: None,
                    bridges: None,
                },
            );

            return then(self, worker, Some(leg));
        }

        if tried == MAX_RETRIES {
            return then(self, worker, None);
        }
        self.pull_from_owner(node, &stream);

        let worker = worker.clone();
        let node = node.clone();
        self.after(RETRY_DELAY, move |world| {
            world.open_leg(&worker, &node, tried + 1, then)
        });
    }

    /// Adds a viewer that watches for `stays` milliseconds and then leaves permanently.
    pub(super) fn add_viewer(&mut self, number: u32, stream: &str, stays: Millis) {
        self.start_viewer(number, stream, stays, None);
    }

    /// Adds a viewer whose first connection goes directly to `node` instead of through the load
    /// balancer.
    pub(super) fn add_viewer_at(&mut self, number: u32, stream: &str, stays: Millis, node: &str) {
        self.start_viewer(
            number,
            stream,
            stays,
            Some(NodeId::new(node).expect("valid")),
        );
    }

    fn start_viewer(&mut self, number: u32, stream: &str, stays: Millis, at: Option<NodeId>) {
        let leaves_at = self.now + stays;
        self.viewers.insert(
            number,
            Viewer {
                stream: StreamName::new(stream).expect("valid"),
                leaves_at,
            },
        );
        self.watch(number, at, 0);
        self.after(stays, move |world| world.remove_viewer(number));
    }

    pub(super) fn remove_viewer(&mut self, number: u32) {
        self.viewers.remove(&number);
        if let Some(node) = self.watches_at(number) {
            self.close_session(&node, &viewer_id(number), Cause::Left);
        }
    }

    pub(super) fn watches_at(&self, number: u32) -> Option<NodeId> {
        let id = viewer_id(number);
        let at = self
            .machines
            .iter()
            .find(|(_, machine)| machine.server.sessions.contains_key(&id));
        at.map(|(node, _)| node.clone())
    }

    fn watch(&mut self, number: u32, at: Option<NodeId>, tried: u32) {
        let Some(viewer) = self
            .viewers
            .get(&number)
            .filter(|viewer| viewer.leaves_at > self.now)
        else {
            return;
        };

        let stream = viewer.stream.clone();
        let Some(node) = at.or_else(|| self.balance(Role::Distribution, stream.as_str())) else {
            return self.after(1_000, move |world| world.watch(number, None, 0));
        };
        if self.open_session(&node, &viewer_id(number), &stream, Client::Viewer(number)) {
            return;
        }

        self.pull_from_owner(&node, &stream);
        let same = (tried < MAX_RETRIES).then_some(node);
        self.after(RETRY_DELAY, move |world| {
            world.watch(number, same, tried + 1)
        });
    }

    /// Handles the end of a session on the client's side. A disconnected client reconnects
    /// automatically.
    pub(super) fn session_ended(
        &mut self,
        node: &NodeId,
        id: &str,
        session: Session,
        cause: Cause,
    ) {
        let Session { stream, client } = session;
        match client {
            Client::Camera => {
                self.close_path(node, &stream, cause);
                if self
                    .cameras
                    .get(&stream)
                    .is_some_and(|camera| camera.never_reconnects)
                {
                    return;
                }
                let back = self.draw("camera", stream.as_str(), 1_000, 2_500);
                self.after(back, move |world| world.publish(&stream));
            }
            Client::Pull(reader) => self.close_path(&reader, &stream, cause),
            Client::Warm(_) => self.warm_soon(node),
            Client::Worker(worker, leg) => {
                let Some(known) = self.workers.get_mut(&worker) else {
                    return;
                };
                let Some(cut) = known.legs.remove(&leg) else {
                    return;
                };

                let is_alone = known.legs.is_empty();
                known.interruptions += u32::from(is_alone);
                if matches!(cause, Cause::Kicked | Cause::SourceKicked) {
                    self.check_disconnect(id, cut.notified_at, cause == Cause::SourceKicked);
                }
                if is_alone {
                    let back = self.draw("worker", id, 200, 800);
                    self.after(back, move |world| world.connect_worker(&worker));
                }
            }
            Client::Viewer(number) => {
                let back = self.draw("viewer", id, 500, 1_500);
                self.after(back, move |world| world.watch(number, None, 0));
            }
        }
    }

    /// Delivers an agent's event to the workers that subscribe to that agent. If `by_redis` is set
    /// and Redis is up, every worker receives the event.
    pub(super) fn notify_workers(&mut self, by: &NodeId, event: &FleetEvent, by_redis: bool) {
        let concerns = matches!(
            event.what,
            EventKind::DrainNotice(_)
                | EventKind::DrainMove(_)
                | EventKind::DrainCancelled { .. }
                | EventKind::DrainEnded(_)
                | EventKind::CamerasHandedOver { .. }
        );
        if !concerns {
            return;
        }

        let all: Vec<WorkerId> = self.workers.keys().cloned().collect();
        for worker in all {
            if by_redis && !self.redis.is_down || self.followed(&worker).as_ref() == Some(by) {
                let delay = self.draw("event", &format!("{worker}/{by}"), 2, 20);
                let event = event.clone();
                self.after(delay, move |world| {
                    world.handle_worker_event(&worker, &event)
                });
            }
        }
    }

    /// Returns the agent whose event stream the worker subscribes to in addition to Redis.
    fn followed(&self, worker: &WorkerId) -> Option<NodeId> {
        let agents = self
            .machines
            .iter()
            .filter(|(_, machine)| machine.agent.is_some())
            .map(|(node, _)| node);
        let score = |node: &NodeId| rendezvous_score(worker.as_str(), node.as_str(), 1.0);
        agents.max_by(|a, b| score(a).total_cmp(&score(b))).cloned()
    }

    fn handle_worker_event(&mut self, worker: &WorkerId, event: &FleetEvent) {
        match &event.what {
            EventKind::DrainNotice(notice) => {
                for leg in self.take_new_notices(worker, &notice.drain, &notice.legs, false) {
                    let drain = notice.drain.clone();
                    let worker = worker.clone();
                    self.report(WorkerReport::Acknowledged {
                        drain,
                        worker,
                        leg: leg.leg,
                        counters: None,
                    });
                }
            }
            EventKind::DrainMove(order) => {
                for leg in self.take_new_notices(worker, &order.drain, &order.legs, true) {
                    self.move_leg(worker, &order.drain, leg);
                }
            }
            EventKind::DrainCancelled { drain, .. }
            | EventKind::CamerasHandedOver {
                hand_over: drain, ..
            } => {
                self.end_bridges(worker, drain);
            }
            EventKind::DrainEnded(record) => self.end_bridges(worker, &record.drain),
            _ => {}
        }
    }

    /// Returns the drain notices for this worker's connections that the worker has not handled yet,
    /// and marks them as handled.
    fn take_new_notices(
        &mut self,
        worker: &WorkerId,
        drain: &DrainId,
        legs: &[LegNotice],
        moves: bool,
    ) -> Vec<LegNotice> {
        let now = self.now;
        let Some(known) = self.workers.get_mut(worker) else {
            return Vec::new();
        };

        let mut fresh = Vec::new();
        for notice in legs {
            let Some(leg) = known.legs.get_mut(&notice.leg) else {
                continue;
            };
            leg.notified_at.get_or_insert(now);
            if known
                .handled
                .insert((drain.clone(), notice.leg.clone(), moves))
            {
                fresh.push(notice.clone());
            }
        }

        fresh
    }

    /// Moves a worker's connection to another node. The new connection opens first and overlaps
    /// with the old one for a while.
    fn move_leg(&mut self, worker: &WorkerId, drain: &DrainId, notice: LegNotice) {
        let Some(target) = notice
            .candidates
            .first()
            .map(|candidate| candidate.node.clone())
        else {
            return;
        };

        let overlap = self.draw("overlap", notice.leg.as_str(), 300, 1_200);
        let drain = drain.clone();
        self.open_leg(worker, &target.clone(), 0, move |world, worker, new_leg| {
            let Some(new_leg) = new_leg else {
                let why = format!("{target} does not deliver");
                let worker = worker.clone();
                // Forget the command, so that the worker retries if the command is repeated.
                if let Some(known) = world.workers.get_mut(&worker) {
                    known
                        .handled
                        .remove(&(drain.clone(), notice.leg.clone(), true));
                }

                return world.report(WorkerReport::Failed {
                    drain,
                    worker,
                    leg: notice.leg,
                    why,
                });
            };

            let leg = world
                .workers
                .get_mut(worker)
                .and_then(|known| known.legs.get_mut(&new_leg));
            if let Some(leg) = leg.filter(|_| notice.reason == MoveReason::OwnerChanges) {
                leg.bridges = Some(drain.clone());
            }

            let worker = worker.clone();
            world.after(overlap, move |world| {
                world.leave_leg(&worker, &notice.leg);
                world.report(WorkerReport::Moved {
                    drain,
                    worker,
                    leg: notice.leg,
                    new_leg,
                    to: Some(target),
                    extra_pause_ms: 0,
                    counters: StitchCounters::default(),
                });
            });
        });
    }

    /// Closes an RTSP connection from the worker's side, which does not trigger a reconnect.
    fn leave_leg(&mut self, worker: &WorkerId, leg: &LegId) {
        let left = self
            .workers
            .get_mut(worker)
            .and_then(|known| known.legs.remove(leg));
        if let Some(Leg { at, .. }) = left {
            self.close_session(&at, leg.as_str(), Cause::Left);
        }
    }

    /// Moves the worker's temporary connections to an ingestion node back to distribution nodes.
    /// The drain is over, so no move command will arrive for them.
    fn end_bridges(&mut self, worker: &WorkerId, drain: &DrainId) {
        let Some(known) = self.workers.get(worker) else {
            return;
        };
        let bridges = known
            .legs
            .iter()
            .filter(|(_, leg)| leg.bridges.as_ref() == Some(drain));
        let bridges: Vec<LegId> = bridges.map(|(leg, _)| leg.clone()).collect();
        let stream = known.stream.clone();
        for bridge in bridges {
            let Some(node) = self.balance(Role::Distribution, stream.as_str()) else {
                continue;
            };
            self.open_leg(worker, &node, 0, move |world, worker, new_leg| {
                if new_leg.is_some() {
                    world.leave_leg(worker, &bridge);
                }
            });
        }
    }

    /// Sends a worker's report to all agents through Redis. While Redis is down, the report goes
    /// over HTTP to one agent, which forwards it.
    fn report(&mut self, report: WorkerReport) {
        let (WorkerReport::Acknowledged { worker, .. }
        | WorkerReport::Moved { worker, .. }
        | WorkerReport::Returned { worker, .. }
        | WorkerReport::Failed { worker, .. }) = &report;
        let (to, via) = match self.redis.is_down {
            false => (self.machines.keys().cloned().collect(), Via::Registry),
            true => (
                self.followed(worker).into_iter().collect::<Vec<_>>(),
                Via::Http,
            ),
        };
        for node in to {
            let delay = self.draw("report", node.as_str(), 3, 25);
            self.deliver_after(
                delay,
                &node,
                Event::WorkerReport {
                    report: report.clone(),
                    via,
                },
            );
        }
    }
}

fn viewer_id(number: u32) -> String {
    format!("viewer.{number}")
}
