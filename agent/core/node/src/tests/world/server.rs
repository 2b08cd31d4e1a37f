//! A model of MediaMTX on one machine, with its paths and sessions. [`super::readers`] models how
//! clients react to a disconnect.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_wire::{LegId, Mono, NodeId, Role, StreamName, UnixMillis, WorkerId};

use super::{Millis, WALL_CLOCK_START, World};
use crate::server::sample::{
    PathSample, Protocol, ServerProblem, ServerSample, SessionSample, SessionState,
};

/// Every camera sends a constant 4 Mbit/s.
const BYTES_PER_MS: u64 = 500;

/// An on-demand path closes this long after its last reader leaves (`sourceOnDemandCloseAfter`).
const CLOSES_AFTER: Millis = 10_000;

#[derive(Debug, Default)]
pub(super) struct Server {
    /// The time from which the server responds, or `None` if it is stopped.
    up_at: Option<Millis>,
    pub(super) sessions: BTreeMap<String, Session>,
    pub(super) paths: BTreeMap<StreamName, Path>,
    /// The time at which the server hung, if it is hung.
    pub(super) hangs_since: Option<Millis>,
    /// Whether the server's streams are stalled, so that readers receive no data.
    pub(super) is_stalled: bool,
    /// The cameras that the agent has configured the server to pull.
    pub(super) configured: BTreeSet<StreamName>,
}

#[derive(Debug, Clone)]
pub(super) struct Session {
    pub(super) stream: StreamName,
    pub(super) client: Client,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Client {
    /// A publishing camera.
    Camera,
    /// The MediaMTX of the given distribution node, which pulls the stream from this server.
    Pull(NodeId),
    /// The agent of the given node, which reads the stream only to keep it open.
    Warm(NodeId),
    Worker(WorkerId, LegId),
    Viewer(u32),
}

/// Why a session ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The reader left, or the path closed because it had no readers.
    Left,
    /// A node disconnected the session deliberately.
    Kicked,
    /// A node deliberately disconnected the session's source.
    SourceKicked,
    Fault,
}

impl Cause {
    /// Returns the cause of disconnection that a stream's readers see when the stream's source ends
    /// with the cause `self`.
    const fn downstream(self) -> Self {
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
    /// The time at which data stopped arriving, if the path is stalled and MediaMTX has not noticed
    /// yet.
    stalled_since: Option<Millis>,
    /// The total bytes sent to the path's readers, as of the time in the `counted` field.
    sent: u64,
    counted: Millis,
    /// The time at which the last reader left, if the path has no readers.
    idle_since: Option<Millis>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Source {
    /// The camera publishes here.
    Publisher,
    /// MediaMTX connects to the camera.
    Camera,
    /// MediaMTX pulls the stream from its owner on demand, while there are local readers.
    Owner(NodeId),
}

impl Server {
    pub(super) fn starting(up_at: Millis) -> Self {
        Self {
            up_at: Some(up_at),
            ..Self::default()
        }
    }

    pub(super) fn stopped() -> Self {
        Self::default()
    }

    /// Stalls a path: data stops arriving, but MediaMTX keeps the path open.
    pub(super) fn stall(&mut self, now: Millis, stream: &StreamName) {
        self.count(now, stream);
        if let Some(path) = self.paths.get_mut(stream) {
            path.stalled_since.get_or_insert(now);
        }
    }

    pub(super) fn is_up(&self, now: Millis) -> bool {
        self.hangs_since.is_none() && self.up_at.is_some_and(|up_at| up_at <= now)
    }

    pub(super) fn delivers(&self, now: Millis, stream: &StreamName) -> bool {
        self.is_up(now)
            && self
                .paths
                .get(stream)
                .is_some_and(|path| path.stalled_since.is_none())
    }

    fn readers(&self, stream: &StreamName) -> u64 {
        self.sessions
            .values()
            .filter(|session| session.stream == *stream && session.client != Client::Camera)
            .count() as u64
    }

    /// Brings the path's count of sent bytes up to date. Call this before the number of readers
    /// changes.
    fn count(&mut self, now: Millis, stream: &StreamName) {
        let readers = self.readers(stream);
        if let Some(path) = self.paths.get_mut(stream) {
            path.sent += readers
                * BYTES_PER_MS
                * (path.stalled_since.unwrap_or(now).max(path.counted) - path.counted);
            path.counted = now;
        }
    }

    /// Returns what the MediaMTX API would report. `at` is the time on the agent's own clock.
    pub(super) fn sample(&self, now: Millis, at: Mono) -> Result<ServerSample, ServerProblem> {
        if !self.is_up(now) {
            return Err(ServerProblem::Unreachable("connection refused".to_owned()));
        }
        let path = |(stream, path): (&StreamName, &Path)| {
            let until = path.stalled_since.unwrap_or(now);
            let readers = self.readers(stream);
            PathSample {
                name: stream.to_string(),
                available: true,
                available_since: Some(UnixMillis(WALL_CLOCK_START + path.since)),
                source: path.source.kind().to_owned(),
                inbound_bytes: (until - path.since) * BYTES_PER_MS,
                outbound_bytes: path.sent
                    + readers * BYTES_PER_MS * until.saturating_sub(path.counted),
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
        let awaited = self
            .configured
            .iter()
            .filter(|stream| !is_open(stream))
            .map(awaited);
        let mut paths: Vec<PathSample> = self.paths.iter().map(path).chain(awaited).collect();

        paths.sort_by(|a, b| a.name.cmp(&b.name));
        let sessions = self.sessions.iter().map(|(id, session)| session.sample(id));
        Ok(ServerSample {
            at,
            paths,
            sessions: sessions.collect(),
            ..ServerSample::default()
        })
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
        let query = match &self.client {
            Client::Camera | Client::Viewer(_) => String::new(),
            Client::Pull(node) => format!("pull={node}"),
            Client::Warm(node) => format!("warm={node}"),
            Client::Worker(worker, leg) => format!("worker={worker}&leg={leg}"),
        };
        SessionSample {
            protocol: if matches!(self.client, Client::Viewer(_)) {
                Protocol::WebRtc
            } else {
                Protocol::Rtsp
            },
            id: id.to_owned(),
            state: if self.client == Client::Camera {
                SessionState::Publish
            } else {
                SessionState::Read
            },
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
    /// Opens a path with a connected source. Does nothing if the path is already open.
    pub(super) fn open_path(&mut self, node: &NodeId, stream: &StreamName, source: Source) {
        let now = self.now;
        let Some(machine) = self.machines.get_mut(node) else {
            return;
        };

        let still_since = machine.server.is_stalled.then_some(now);
        let path = Path {
            source,
            since: now,
            stalled_since: still_since,
            sent: 0,
            counted: now,
            idle_since: None,
        };
        machine.server.paths.entry(stream.clone()).or_insert(path);
    }

    /// Adds a session to a path. Returns false if the server is not delivering that stream.
    pub(super) fn open_session(
        &mut self,
        node: &NodeId,
        id: &str,
        stream: &StreamName,
        client: Client,
    ) -> bool {
        let now = self.now;
        let Some(machine) = self
            .machines
            .get_mut(node)
            .filter(|machine| machine.server.delivers(now, stream))
        else {
            return false;
        };

        machine.server.count(now, stream);
        machine.server.sessions.insert(
            id.to_owned(),
            Session {
                stream: stream.clone(),
                client,
            },
        );
        if let Some(path) = machine.server.paths.get_mut(stream) {
            path.idle_since = None;
        }
        true
    }

    /// Ends a session. If it was the last reader of an on-demand path, the path is scheduled to
    /// close.
    pub(super) fn close_session(&mut self, node: &NodeId, id: &str, cause: Cause) {
        let now = self.now;
        let Some(machine) = self.machines.get_mut(node) else {
            return;
        };
        let Some(stream) = machine
            .server
            .sessions
            .get(id)
            .map(|session| session.stream.clone())
        else {
            return;
        };

        machine.server.count(now, &stream);
        let Some(session) = machine.server.sessions.remove(id) else {
            return;
        };

        let idle = machine.server.readers(&stream) == 0;
        let path = machine.server.paths.get_mut(&stream);
        if let Some(path) = path.filter(|path| idle && matches!(path.source, Source::Owner(_))) {
            path.idle_since = Some(now);
            let node = node.clone();

            self.after(CLOSES_AFTER, move |world| {
                let path = world
                    .machines
                    .get(&node)
                    .and_then(|machine| machine.server.paths.get(&stream));
                if path.is_some_and(|path| path.idle_since == Some(now)) {
                    world.close_path(&node, &stream, Cause::Left);
                }
            });
        }

        self.session_ended(node, id, session, cause);
    }

    /// Closes a path whose source has ended, and disconnects all of its readers.
    pub(super) fn close_path(&mut self, node: &NodeId, stream: &StreamName, cause: Cause) {
        let Some(machine) = self.machines.get_mut(node) else {
            return;
        };
        let Some(path) = machine.server.paths.remove(stream) else {
            return;
        };

        let of_stream = machine
            .server
            .sessions
            .iter()
            .filter(|(_, session)| session.stream == *stream);
        let sessions: Vec<String> = of_stream.map(|(id, _)| id.clone()).collect();
        for session in sessions {
            self.close_session(node, &session, cause.downstream());
        }

        if let Source::Owner(owner) = path.source {
            self.close_session(&owner, &pull_id(node, stream), Cause::Left);
        }
    }

    /// Starts pulling a stream from its owner, as a distribution node does when a reader requests a
    /// stream that is not open.
    pub(super) fn pull_from_owner(&mut self, node: &NodeId, stream: &StreamName) {
        let now = self.now;
        let Some(machine) = self.machines.get_mut(node) else {
            return;
        };
        if machine.settings.facts.role != Role::Distribution || !machine.server.is_up(now) {
            return;
        }
        let Some(agent) = &mut machine.agent else {
            return;
        };
        let Some(owner) = agent.owners.get(stream).cloned() else {
            return;
        };

        agent.sent_to_owner = true;
        let node = node.clone();
        let stream = stream.clone();
        let took = self.draw("pull", &format!("{node}/{stream}"), 100, 400);
        self.after(took, move |world| {
            let is_open = world
                .machines
                .get(&node)
                .is_some_and(|machine| machine.server.paths.contains_key(&stream));
            if !is_open
                && world.open_session(
                    &owner,
                    &pull_id(&node, &stream),
                    &stream,
                    Client::Pull(node.clone()),
                )
            {
                world.open_path(&node, &stream, Source::Owner(owner));
            }
        });
    }
}

fn pull_id(node: &NodeId, stream: &StreamName) -> String {
    format!("pull.{node}.{stream}")
}
