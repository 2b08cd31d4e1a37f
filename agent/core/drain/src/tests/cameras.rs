//! Simulates an ingestion node with its cameras, the distribution nodes that pull from it, and
//! their workers.

mod drains;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mtxfleet_wire::{
    Bitrate, CameraEnd, CameraSource, DrainId, DrainOutcome, DrainRecord, LegEnd, LegId, LegNotice,
    Mono, MoveReason, NodeId, Phase, PlanId, StitchCounters, StreamName, UnixMillis, WorkerId,
    WorkerReport,
};
use proptest::prelude::*;

use super::world::{POLL_INTERVAL, candidate};
use crate::{
    Action, CameraMove, Drain, DrainSettings, DrainSpec, IngestionSide, Observation,
    ObservedCamera, ObservedLeg, Owner, Pull, Reader,
};

pub(super) fn id<T: std::str::FromStr>(text: &str) -> T {
    text.parse().ok().expect("valid")
}

/// The number of polls before a simulated camera or worker acts. `None` means never.
pub(super) type Delay = Option<u32>;

#[derive(Debug, Clone)]
pub(super) struct Camera {
    source: CameraSource,
    pub(super) here: bool,
    /// The number of polls until the next owner has the camera, counted from the start of the drain
    /// or, for a plain publisher, from its disconnection.
    pub(super) elsewhere_after: Delay,
    pub(super) elsewhere_since: Option<Duration>,
    gone_at: Option<u32>,
    /// The camera is reachable.
    pub(super) available: bool,
    /// The camera sends media while it is reachable.
    pub(super) sending: bool,
    /// The nodes that pull the camera from the draining node.
    pulls: BTreeSet<&'static str>,
    /// The camera reconnects to the draining node every time it is disconnected.
    comes_back_here: bool,
    /// A balancer holds the camera and publishes it to the next owner without a disconnect.
    is_held: bool,
    /// How often the camera has reconnected to the draining node.
    returns: u32,
}

#[derive(Debug, Clone)]
pub(super) struct Worker {
    pub(super) name: String,
    stream: String,
    leg: LegId,
    /// The node that the worker reads from, or `None` for the draining node.
    pub(super) at: Option<&'static str>,
    pub(super) obeys_after: Delay,
    pub(super) ordered: Option<(u32, LegNotice)>,
}

pub(super) const NODES: [&str; 3] = ["dist-1", "dist-2", "dist-3"];
pub(super) const OWNER: &str = "ingest-2";

pub(super) struct World {
    pub(super) now: Duration,
    polls: u32,
    pub(super) cameras: BTreeMap<String, Camera>,
    pub(super) workers: Vec<Worker>,
    pub(super) drain: Drain,
    /// If set, the simulation runs this camera handover, in which the node stays in service,
    /// instead of a drain.
    pub(super) camera_move: Option<CameraMove>,
    log: Vec<Action>,
    /// The workers that lost their stream because of the drain.
    pub(super) disconnected: Vec<String>,
    legs: u32,
    /// The gossip delay, in polls, with which the draining node learns about other nodes.
    pub(super) lag: usize,
    /// The next owner's spare bandwidth in bits per second.
    pub(super) spare: u64,
    gossip_queue: VecDeque<(Vec<ObservedLeg>, BTreeMap<StreamName, Owner>)>,
    most_away: usize,
    /// Set if the drain had more cameras reconnecting concurrently than it was allowed to. The
    /// limit grows with each successful reconnect.
    too_many_away: bool,
    /// If set, distribution nodes use relays, which switch this many polls after the next owner has
    /// the camera.
    relays: Option<Delay>,
    is_watched: bool,
    pub(super) new_clients_until: Option<Mono>,
}

impl World {
    pub(super) fn new(settings: DrainSettings) -> Self {
        let order = DrainSpec {
            drain: id("d1"),
            node: id("ingest-1"),
            reason: "test".into(),
            forced: false,
            keep: false,
            manual: true,
            ordered_by: None,
            plan: None,
        };
        let (drain, log) =
            Drain::begin(order, settings, Mono(Duration::ZERO), UnixMillis(1_000_000));
        let (cameras, workers, cut, gossip_queue) = Default::default();

        Self {
            now: Duration::ZERO,
            polls: 0,
            cameras,
            workers,
            drain,
            camera_move: None,
            log,
            disconnected: cut,
            legs: 0,
            lag: 0,
            spare: 1_000_000_000,
            gossip_queue,
            most_away: 0,
            too_many_away: false,
            relays: None,
            is_watched: false,
            new_clients_until: None,
        }
    }

    /// Creates a node that stays in service and hands over each camera that the next owner has.
    pub(super) fn moving_cameras(settings: DrainSettings) -> Self {
        let camera_move = CameraMove::begin(
            id("d1"),
            id("ingest-1"),
            settings.clone(),
            Mono(Duration::ZERO),
            UnixMillis(1_000_000),
        );
        Self {
            camera_move: Some(camera_move),
            ..Self::new(settings)
        }
    }

    pub(super) fn camera(
        mut self,
        name: &str,
        source: CameraSource,
        elsewhere_after: Delay,
    ) -> Self {
        let here = true;
        let pulls = BTreeSet::new();
        let available = true;
        let sending = true;
        let (elsewhere_since, gone_at, comes_back_here, is_held, returns) = Default::default();
        let camera = Camera {
            source,
            here,
            elsewhere_after,
            elsewhere_since,
            gone_at,
            available,
            sending,
            pulls,
            comes_back_here,
            is_held,
            returns,
        };

        self.cameras.insert(name.to_owned(), camera);
        self
    }

    pub(super) fn worker(
        mut self,
        stream: &str,
        at: Option<&'static str>,
        obeys_after: Delay,
    ) -> Self {
        let name = format!("w{}", self.workers.len());
        let leg = self.new_leg();
        self.workers.push(Worker {
            name,
            stream: stream.to_owned(),
            leg,
            at,
            obeys_after,
            ordered: None,
        });
        if let Some(node) = at {
            self.cameras
                .get_mut(stream)
                .expect("known")
                .pulls
                .insert(node);
        }

        self
    }

    fn new_leg(&mut self) -> LegId {
        self.legs += 1;
        id(&format!("leg-{}", self.legs))
    }

    pub(super) fn wall(&self) -> UnixMillis {
        UnixMillis(1_000_000 + self.now.as_millis() as u64)
    }

    pub(super) fn poll(&mut self) -> Vec<Action> {
        self.now += POLL_INTERVAL;
        self.polls += 1;
        self.cameras_act();
        self.workers_act();

        let seen = self.observation();
        let is_elsewhere =
            |(_, camera): &(&String, &Camera)| camera.here && camera.elsewhere_since.is_some();
        let elsewhere = self
            .cameras
            .iter()
            .filter(is_elsewhere)
            .map(|(name, _)| id(name));
        let actions = match &mut self.camera_move {
            None => self.drain.observe(&seen),
            Some(camera_move) => {
                camera_move.add(elsewhere, Mono(self.now));
                camera_move.observe(&seen)
            }
        };

        for action in &actions {
            self.apply(action);
        }
        let released: Vec<StreamName> = match &self.camera_move {
            None => self.drain.released(),
            Some(camera_move) => self
                .cameras
                .keys()
                .map(|name| id(name))
                .filter(|name| camera_move.is_released(name))
                .collect(),
        };

        for stream in released {
            let camera = self.cameras.get_mut(stream.as_str()).expect("known");
            if std::mem::replace(&mut camera.here, false) {
                let pulls = std::mem::take(&mut camera.pulls);
                self.source_ends(stream.as_str(), |at| {
                    at.is_none_or(|node| pulls.contains(node))
                });
            }
        }

        // Cameras that never reconnect are not counted, because the drain stops waiting for them.
        let away = |camera: &&Camera| {
            !camera.here && camera.elsewhere_after.is_some() && camera.elsewhere_since.is_none()
        };
        let away = self.cameras.values().filter(away).count();
        self.most_away = self.most_away.max(away);

        let is_back =
            |camera: &&Camera| camera.gone_at.is_some() && camera.elsewhere_since.is_some();
        self.too_many_away |= away > 1 + 3 * self.cameras.values().filter(is_back).count();
        self.log.extend(actions.iter().cloned());
        actions
    }

    fn cameras_act(&mut self) {
        let relays_come = self.relays.flatten().map(|polls| POLL_INTERVAL * polls);
        for camera in self.cameras.values_mut() {
            if let (Some(after), Some(since)) = (relays_come, camera.elsewhere_since)
                && self.now >= since + after
            {
                camera.pulls.clear();
            }

            let since = match camera.source {
                CameraSource::Pushed if !camera.is_held => camera.gone_at,
                _ => Some(0),
            };
            if let (Some(after), Some(since)) = (camera.elsewhere_after, since)
                && self.polls >= since + after
            {
                camera.elsewhere_since.get_or_insert(self.now);
            }
        }
    }

    fn workers_act(&mut self) {
        let mut reports = Vec::new();
        for at in 0..self.workers.len() {
            let worker = &mut self.workers[at];
            let (Some((polls, notice)), Some(after)) = (&mut worker.ordered, worker.obeys_after)
            else {
                continue;
            };

            *polls += 1;
            if *polls <= after {
                continue;
            }

            let old = worker.leg.clone();
            let to = notice.candidates[0].node.clone();
            let new = self.new_leg();
            let worker = &mut self.workers[at];
            worker.ordered = None;
            worker.leg = new.clone();
            worker.at = NODES
                .into_iter()
                .chain([OWNER])
                .find(|node| *node == to.as_str());
            reports.push(WorkerReport::Moved {
                drain: id("d1"),
                worker: id(&worker.name),
                leg: old,
                new_leg: new,
                to: Some(to),
                extra_pause_ms: 3,
                counters: StitchCounters::default(),
            });
        }

        reports
            .into_iter()
            .for_each(|report| self.send_report(report));
    }

    fn send_report(&mut self, report: WorkerReport) {
        match &mut self.camera_move {
            None => self.drain.worker_reported(report),
            Some(camera_move) => camera_move.worker_reported(report),
        }
    }

    fn observed(&self, worker: &Worker) -> ObservedLeg {
        ObservedLeg {
            leg: worker.leg.clone(),
            worker: id(&worker.name),
            stream: id(&worker.stream),
            at: worker.at.map(id),
            session: worker
                .at
                .map_or_else(|| format!("session-{}", worker.leg), |_| String::new()),
            bitrate: Some(Bitrate(2_000_000)),
        }
    }

    fn observation(&mut self) -> Observation {
        let (here, elsewhere): (Vec<&Worker>, Vec<&Worker>) =
            self.workers.iter().partition(|w| w.at.is_none());
        let legs = here
            .into_iter()
            .map(|worker| self.observed(worker))
            .collect();
        let elsewhere: Vec<ObservedLeg> = elsewhere
            .into_iter()
            .map(|worker| self.observed(worker))
            .collect();
        let owners = self.cameras.iter().filter_map(|(name, camera)| {
            let since = UnixMillis(1_000_000 + camera.elsewhere_since?.as_millis() as u64);
            Some((
                id(name),
                Owner {
                    node: id(OWNER),
                    rtsp: "i2:8554".into(),
                    since,
                },
            ))
        });

        self.gossip_queue.push_back((elsewhere, owners.collect()));
        while self.gossip_queue.len() > self.lag + 1 {
            self.gossip_queue.pop_front();
        }

        let (elsewhere, owners) = self
            .gossip_queue
            .front()
            .cloned()
            .expect("an entry was just pushed");
        let cameras =
            self.cameras
                .iter()
                .filter(|(_, camera)| camera.here)
                .map(|(name, camera)| ObservedCamera {
                    stream: id(name),
                    source: camera.source,
                    available: camera.available,
                    sending: camera.available && camera.sending,
                    is_held: camera.is_held,
                    is_pinned: false,
                    session: (camera.source == CameraSource::Pushed)
                        .then(|| format!("publisher {name} {}", camera.returns)),
                    pulls: camera
                        .pulls
                        .iter()
                        .map(|node| Pull {
                            session: format!("pull {node} {name}"),
                            node: id(node),
                            moves: self.relays.is_some(),
                        })
                        .collect(),
                });

        let cameras: Vec<ObservedCamera> = cameras.collect();
        let pulled = |leg: &&ObservedLeg| {
            let of_stream = cameras.iter().filter(|camera| camera.stream == leg.stream);
            let mut pulls = of_stream
                .flat_map(|camera| &camera.pulls)
                .filter(|pull| !pull.moves);
            pulls.any(|pull| Some(&pull.node) == leg.at.as_ref())
        };
        let owner: NodeId = id(OWNER);
        let side = IngestionSide {
            legs_elsewhere: elsewhere.iter().filter(pulled).cloned().collect(),
            legs_at_owners: elsewhere
                .iter()
                .filter(|leg| leg.at.as_ref() == Some(&owner))
                .cloned()
                .collect(),
            distribution: NODES
                .map(|node| candidate(node, Some(1_000_000_000), &[]))
                .into(),
            owners,
            recording_readers: 0,
            listed: self.cameras.keys().map(|name| id(name)).collect(),
            cameras,
        };

        Observation {
            now: Mono(self.now),
            wall: self.wall(),
            sampled_at: Some(Mono(self.now)),
            legs,
            candidates: vec![candidate(OWNER, Some(self.spare), &[])],
            new_clients_until: self.new_clients_until,
            ingestion: Some(side),
            viewers: self.viewers(),
            ..Observation::default()
        }
    }

    /// Returns one viewer per camera on the draining node. Each viewer disappears with its camera.
    fn viewers(&self) -> Vec<Reader> {
        let here = self
            .cameras
            .iter()
            .filter(|(_, camera)| camera.here && self.is_watched);
        here.map(|(name, _)| Reader {
            session: format!("viewer {name}"),
            stream: name.clone(),
        })
        .collect()
    }

    fn apply(&mut self, action: &Action) {
        match action {
            Action::Notify(legs) => {
                for notice in legs {
                    self.send_report(WorkerReport::Acknowledged {
                        drain: id("d1"),
                        worker: notice.worker.clone(),
                        leg: notice.leg.clone(),
                        counters: None,
                    });
                }
            }
            Action::Move(legs) => {
                for notice in legs {
                    let worker = self
                        .workers
                        .iter_mut()
                        .find(|worker| worker.leg == notice.leg);
                    if let Some(worker) = worker.filter(|worker| worker.ordered.is_none()) {
                        worker.ordered = Some((0, notice.clone()));
                    }
                }
            }
            Action::Disconnect { session } => self.disconnect(session),
            _ => {}
        }
    }

    fn disconnect(&mut self, session: &str) {
        if let Some((name, _)) = session
            .strip_prefix("publisher ")
            .and_then(|rest| rest.rsplit_once(' '))
        {
            let polls = self.polls;
            let camera = self.cameras.get_mut(name).expect("known");
            if camera.comes_back_here {
                camera.returns += 1;
                return;
            }

            camera.here = false;
            let pulls = std::mem::take(&mut camera.pulls);
            if camera.is_held {
                return self.source_ends(name, |at| at.is_none_or(|node| pulls.contains(node)));
            }

            camera.gone_at = Some(polls);
            // The camera's workers reconnect to wherever the stream is available next.
            for index in 0..self.workers.len() {
                if self.workers[index].stream == name {
                    self.workers[index].leg = self.new_leg();
                    self.workers[index].at.get_or_insert(NODES[0]);
                }
            }
            return;
        }

        if let Some((node, name)) = session
            .strip_prefix("pull ")
            .and_then(|rest| rest.split_once(' '))
        {
            self.cameras
                .get_mut(name)
                .expect("known")
                .pulls
                .remove(node);
            return self.source_ends(name, |at| at == Some(node));
        }
        if session.starts_with("viewer ") {
            return;
        }

        let leg = session
            .strip_prefix("session-")
            .expect("the session belongs to a leg");
        let worker = self
            .workers
            .iter_mut()
            .find(|worker| worker.leg.as_str() == leg);
        if let Some(worker) = worker {
            self.disconnected.push(worker.name.clone());
            worker.at = Some(NODES[0]);
        }
    }

    /// Disconnects the stream's workers on the matching nodes. They reconnect to a node that pulls
    /// from the new owner.
    fn source_ends(&mut self, stream: &str, at: impl Fn(Option<&'static str>) -> bool) {
        for index in 0..self.workers.len() {
            let worker = &self.workers[index];
            if worker.stream == stream && worker.at != Some(OWNER) && at(worker.at) {
                self.disconnected.push(worker.name.clone());
                let leg = self.new_leg();
                let worker = &mut self.workers[index];
                worker.leg = leg;
                worker.ordered = None;
                worker.at.get_or_insert(NODES[0]);
            }
        }
    }

    fn run(&mut self) -> DrainRecord {
        while self.now < Duration::from_secs(900) {
            for action in self.poll() {
                if let Action::Ended(record) | Action::Cancelled(record) = action {
                    return record;
                }
            }
        }

        panic!(
            "the drain did not end: {:#?}",
            self.drain.view(Mono(self.now))
        );
    }

    fn restart_agent(&mut self) {
        let saved =
            serde_json::to_string(&self.drain.persistent_state()).expect("the drain serializes");
        self.now += Duration::from_secs(1);
        self.drain = serde_json::from_str(&saved).expect("the drain deserializes");
        let actions = self.drain.resume(Mono(self.now), self.wall());
        self.log.extend(actions);
    }

    pub(super) fn reasons(&self) -> Vec<MoveReason> {
        let legs = self.log.iter().filter_map(|action| {
            if let Action::Move(legs) = action {
                Some(legs)
            } else {
                None
            }
        });
        legs.flatten().map(|leg| leg.reason).collect()
    }
}

pub(super) fn any_delay() -> impl Strategy<Value = Delay> {
    prop_oneof![8 => (0..20u32).prop_map(Some), 1 => Just(None)]
}
