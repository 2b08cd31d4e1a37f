//! MediaMTX on one machine: paths, and who is connected. What follows for those who are disconnected is in [`super::readers`].

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_wire::{LegId, Mono, NodeId, Role, StreamName, UnixMillis, WorkerId};

use super::{Millis, WALL, World};
use crate::server::sample::{PathSample, Protocol, ServerProblem, ServerSample, SessionSample, SessionState};

/// Every camera has 4 Mbit/s, and not a bit more in one second than in another.
const BYTES_PER_MS: u64 = 500;

/// A path that was opened for readers closes so long after the last one left (`sourceOnDemandCloseAfter`).
const CLOSES_AFTER: Millis = 10_000;

#[derive(Debug, Default)]
pub(super) struct Server {
    /// It answers from then on; `None`: it is stopped.
    up_at: Option<Millis>,
    pub(super) sessions: BTreeMap<String, Session>,
    pub(super) paths: BTreeMap<StreamName, Path>,
    /// It runs, and does nothing since then.
    pub(super) hangs_since: Option<Millis>,
    /// It takes readers, and gives them nothing.
    pub(super) is_still: bool,
    /// Cameras that it is to connect to, by the agent's orders.
    pub(super) configured: BTreeSet<StreamName>,
}

#[derive(Debug, Clone)]
pub(super) struct Session {
    pub(super) stream: StreamName,
    pub(super) who: Who,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Who {
    /// It publishes.
    Camera,
    /// The MediaMTX of a distribution node.
    Pull(NodeId),
    /// The agent of this node, to keep the stream open.
    Warm(NodeId),
    Worker(WorkerId, LegId),
    Viewer(u32),
}

/// Why a session ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// Its reader wants to, or nobody reads any more.
    Left,
    /// A node wants it to.
    Kicked,
    /// A node wants its source gone.
    SourceKicked,
    Fault,
}

impl Cause {
    /// For those who read from what ends.
    const fn further_on(self) -> Self {
        match self {
            Self::Kicked => Self::SourceKicked,
            other => other,
        }
    }
}

#[derive(Debug)]
pub(super) struct Path {
    source: Source,
    since: Millis,
    /// Nothing comes any more since then, and MediaMTX has not noticed.
    still_since: Option<Millis>,
    /// To readers, until `counted`.
    sent: u64,
    counted: Millis,
    /// Nobody reads since then.
    idle_since: Option<Millis>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Source {
    /// The camera publishes here.
    Publisher,
    /// MediaMTX connects to the camera.
    Camera,
    /// MediaMTX reads it from its owner, while somebody reads it here.
    Owner(NodeId),
}

impl Server {
    pub(super) fn starting(up_at: Millis) -> Self {
        Self { up_at: Some(up_at), ..Self::default() }
    }

    pub(super) fn stopped() -> Self {
        Self::default()
    }

    /// Nothing comes any more, and MediaMTX waits.
    pub(super) fn fall_still(&mut self, now: Millis, stream: &StreamName) {
        self.count(now, stream);
        if let Some(path) = self.paths.get_mut(stream) {
            path.still_since.get_or_insert(now);
        }
    }

    pub(super) fn is_up(&self, now: Millis) -> bool {
        self.hangs_since.is_none() && self.up_at.is_some_and(|up_at| up_at <= now)
    }

    pub(super) fn delivers(&self, now: Millis, stream: &StreamName) -> bool {
        self.is_up(now) && self.paths.get(stream).is_some_and(|path| path.still_since.is_none())
    }

    fn readers(&self, stream: &StreamName) -> u64 {
        self.sessions.values().filter(|session| session.stream == *stream && session.who != Who::Camera).count() as u64
    }

    /// To be called before readers of the stream come or go.
    fn count(&mut self, now: Millis, stream: &StreamName) {
        let readers = self.readers(stream);
        if let Some(path) = self.paths.get_mut(stream) {
            path.sent += readers * BYTES_PER_MS * (path.still_since.unwrap_or(now).max(path.counted) - path.counted);
            path.counted = now;
        }
    }

    /// What the API says. `at`: the agent's own time.
    pub(super) fn sample(&self, now: Millis, at: Mono) -> Result<ServerSample, ServerProblem> {
        if !self.is_up(now) {
            return Err(ServerProblem::Away("connection refused".to_owned()));
        }
        let path = |(stream, path): (&StreamName, &Path)| {
            let until = path.still_since.unwrap_or(now);
            let readers = self.readers(stream);
            PathSample {
                name: stream.to_string(),
                available: true,
                available_since: Some(UnixMillis(WALL + path.since)),
                source: path.source.kind().to_owned(),
                inbound_bytes: (until - path.since) * BYTES_PER_MS,
                outbound_bytes: path.sent + readers * BYTES_PER_MS * until.saturating_sub(path.counted),
                readers: readers as u32,
                ..PathSample::default()
            }
        };
        let is_open = |stream: &&StreamName| self.paths.contains_key(*stream);
        let awaited = |stream: &StreamName| PathSample {
            name: stream.to_string(),
            source: Source::Camera.kind().to_owned(),
            ..PathSample::default()
        };
        let awaited = self.configured.iter().filter(|stream| !is_open(stream)).map(awaited);
        let mut paths: Vec<PathSample> = self.paths.iter().map(path).chain(awaited).collect();
        paths.sort_by(|a, b| a.name.cmp(&b.name));
        let sessions = self.sessions.iter().map(|(id, session)| session.sample(id));
        Ok(ServerSample { at, paths, sessions: sessions.collect(), ..ServerSample::default() })
    }
}

impl Source {
    const fn kind(&self) -> &'static str {
        match self {
            Self::Publisher => "rtspSession",
            Self::Camera | Self::Owner(_) => "rtspSource",
        }
    }
}

impl Session {
    fn sample(&self, id: &str) -> SessionSample {
        let query = match &self.who {
            Who::Camera | Who::Viewer(_) => String::new(),
            Who::Pull(node) => format!("pull={node}"),
            Who::Warm(node) => format!("warm={node}"),
            Who::Worker(worker, leg) => format!("worker={worker}&leg={leg}"),
        };
        SessionSample {
            protocol: if matches!(self.who, Who::Viewer(_)) { Protocol::WebRtc } else { Protocol::Rtsp },
            id: id.to_owned(),
            state: if self.who == Who::Camera { SessionState::Publish } else { SessionState::Read },
            path: self.stream.to_string(),
            query,
            remote: String::new(),
            inbound_bytes: 0,
            outbound_bytes: 0,
            discarded_packets: 0,
        }
    }
}

impl World {
    /// A path that has its source; nothing happens where there is one already.
    pub(super) fn open_path(&mut self, node: &NodeId, stream: &StreamName, source: Source) {
        let now = self.now;
        let Some(machine) = self.machines.get_mut(node) else { return };
        let still_since = machine.server.is_still.then_some(now);
        let path = Path { source, since: now, still_since, sent: 0, counted: now, idle_since: None };
        machine.server.paths.entry(stream.clone()).or_insert(path);
    }

    /// Joins a path that is open. False: there is none.
    pub(super) fn open_session(&mut self, node: &NodeId, id: &str, stream: &StreamName, who: Who) -> bool {
        let now = self.now;
        let Some(machine) = self.machines.get_mut(node).filter(|machine| machine.server.delivers(now, stream)) else {
            return false;
        };
        machine.server.count(now, stream);
        machine.server.sessions.insert(id.to_owned(), Session { stream: stream.clone(), who });
        if let Some(path) = machine.server.paths.get_mut(stream) {
            path.idle_since = None;
        }
        true
    }

    /// The session ends.
    pub(super) fn close_session(&mut self, node: &NodeId, id: &str, cause: Cause) {
        let now = self.now;
        let Some(machine) = self.machines.get_mut(node) else { return };
        let Some(stream) = machine.server.sessions.get(id).map(|session| session.stream.clone()) else { return };
        machine.server.count(now, &stream);
        let Some(session) = machine.server.sessions.remove(id) else { return };
        let idle = machine.server.readers(&stream) == 0;
        let path = machine.server.paths.get_mut(&stream);
        if let Some(path) = path.filter(|path| idle && matches!(path.source, Source::Owner(_))) {
            path.idle_since = Some(now);
            let (node, stream) = (node.clone(), stream);
            self.after(CLOSES_AFTER, move |world| {
                let path = world.machines.get(&node).and_then(|machine| machine.server.paths.get(&stream));
                if path.is_some_and(|path| path.idle_since == Some(now)) {
                    world.close_path(&node, &stream, Cause::Left);
                }
            });
        }
        self.session_ended(node, id, session, cause);
    }

    /// The source has ended, so the path closes, and all who read it are cut.
    pub(super) fn close_path(&mut self, node: &NodeId, stream: &StreamName, cause: Cause) {
        let Some(machine) = self.machines.get_mut(node) else { return };
        let Some(path) = machine.server.paths.remove(stream) else { return };
        let of_stream = machine.server.sessions.iter().filter(|(_, session)| session.stream == *stream);
        let sessions: Vec<String> = of_stream.map(|(id, _)| id.clone()).collect();
        for session in sessions {
            self.close_session(node, &session, cause.further_on());
        }
        if let Source::Owner(owner) = path.source {
            self.close_session(&owner, &pull_id(node, stream), Cause::Left);
        }
    }

    /// The server of a distribution node is asked for a stream that it has not open.
    pub(super) fn pull_from_owner(&mut self, node: &NodeId, stream: &StreamName) {
        let now = self.now;
        let Some(machine) = self.machines.get_mut(node) else { return };
        if machine.settings.facts.role != Role::Distribution || !machine.server.is_up(now) {
            return;
        }
        let Some(agent) = &mut machine.agent else { return };
        let Some(owner) = agent.owners.get(stream).cloned() else { return };
        agent.sent_to_owner = true;
        let (node, stream) = (node.clone(), stream.clone());
        let took = self.draw("pull", &format!("{node}/{stream}"), 100, 400);
        self.after(took, move |world| {
            let is_open = world.machines.get(&node).is_some_and(|machine| machine.server.paths.contains_key(&stream));
            if !is_open && world.open_session(&owner, &pull_id(&node, &stream), &stream, Who::Pull(node.clone())) {
                world.open_path(&node, &stream, Source::Owner(owner));
            }
        });
    }
}

fn pull_id(node: &NodeId, stream: &StreamName) -> String {
    format!("pull.{node}.{stream}")
}
