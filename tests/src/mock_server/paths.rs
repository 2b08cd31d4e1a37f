//! The mock server's table of paths and sessions, which the API lists and new readers look up.
//!
//! As in MediaMTX, a published path exists while it has a publisher. An on-demand path is created
//! by its first reader. It stays listed as idle after its source ends, fails to start or has no
//! readers, and the next reader starts it again.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use rtsp_types::StatusCode;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    config::{self, Action, Config, Credentials, PathConf},
    media::Track,
    pull,
    recording::{self, Recorder},
    stream::{Counters, Stream},
};

/// Limits the number of on-demand pulls that readers can start by requesting arbitrary names.
const MAX_PATHS: usize = 4_096;

/// The shared state of the mock server.
#[derive(Debug)]
pub(super) struct Server {
    pub(super) config: Config,
    pub(super) started: SystemTime,
    paths: Mutex<BTreeMap<String, Arc<Path>>>,
    /// The path settings from the file, with any changes made through the API.
    configured: Mutex<Vec<Arc<PathConf>>>,
    /// A token that stops the pull, for each path that is always pulled.
    pulls: Mutex<BTreeMap<String, CancellationToken>>,
    sessions: Mutex<BTreeMap<Uuid, Arc<SessionRecord>>>,
}

/// A path with a source.
#[derive(Debug)]
pub(super) struct Path {
    pub(super) name: String,
    pub(super) conf_name: String,
    /// The publishing session and a token that disconnects it, or `None` if the stream is pulled.
    pub(super) publisher: Option<(Uuid, CancellationToken)>,
    pub(super) counters: Arc<Counters>,
    pub(super) phase: watch::Sender<Phase>,
    readers: Mutex<BTreeSet<Uuid>>,
    /// How long an on-demand pull continues after its last reader leaves.
    close_after: Option<Duration>,
    /// Notifies the pull when the path has had no readers for `close_after`.
    pub(super) unneeded: Notify,
    /// Counts changes to the set of readers, so that a timer started before the latest change is
    /// ignored.
    changes: AtomicU64,
}

/// The state of a path's source.
#[derive(Debug, Clone)]
pub(super) enum Phase {
    /// The source has not been requested, or has ended.
    Idle,
    /// The source is starting.
    Waiting,
    /// The source is sending media.
    Ready {
        stream: Arc<Stream>,
        since: SystemTime,
    },
}

/// An RTSP session as the API reports it.
#[derive(Debug)]
pub(super) struct SessionRecord {
    pub(super) id: Uuid,
    pub(super) connection: Uuid,
    pub(super) created: SystemTime,
    pub(super) peer: SocketAddr,
    pub(super) counters: Arc<Counters>,
    /// Cancelling this token closes the connection.
    pub(super) kick: CancellationToken,
    pub(super) info: Mutex<SessionInfo>,
}

/// The mutable fields of a session in the API.
#[derive(Debug, Clone, Default)]
pub(super) struct SessionInfo {
    pub(super) state: &'static str,
    pub(super) path: String,
    pub(super) query: String,
    pub(super) user: String,
    pub(super) user_agent: String,
}

impl Server {
    pub(super) fn new(config: Config) -> Arc<Server> {
        Arc::new(Server {
            started: SystemTime::now(),
            paths: Mutex::default(),
            configured: Mutex::new(config.paths.clone()),
            pulls: Mutex::default(),
            sessions: Mutex::default(),
            config,
        })
    }

    /// Checks a client's permission. The error says whether to challenge the client for
    /// credentials.
    pub(super) fn authorize(
        &self,
        action: Action,
        path: &str,
        credentials: Option<&Credentials>,
        ip: IpAddr,
    ) -> Result<(), Unauthorized> {
        match self.config.allows(action, path, credentials, ip) {
            true => Ok(()),
            false => Err(Unauthorized {
                challenge: credentials.is_none(),
            }),
        }
    }

    /// Starts the sources that are always pulled.
    pub(super) fn start_persistent_sources(self: &Arc<Self>) {
        for conf in self.configured().iter().filter(|conf| conf.is_persistent()) {
            self.start_pull(conf);
        }
    }

    fn start_pull(self: &Arc<Self>, conf: &Arc<PathConf>) {
        let path = Arc::new(Path::new(conf.name.clone(), conf.name.clone(), None, None));
        path.set_not_ready(Phase::Waiting);
        lock(&self.paths).insert(path.name.clone(), path.clone());
        let (conf, url) = (conf.clone(), conf.source.clone().unwrap_or_default());
        let server = self.clone();
        let stop = CancellationToken::new();
        lock(&self.pulls).insert(conf.name.clone(), stop.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = pull::run_always(server.clone(), path.clone(), &conf, url) => {}
                () = stop.cancelled() => server.end(&path),
            }
        });
    }

    /// Returns the settings of all configured paths, in the order in which a path name is matched
    /// against them.
    pub(super) fn configured(&self) -> Vec<Arc<PathConf>> {
        lock(&self.configured).clone()
    }

    fn conf(&self, name: &str, query: &str) -> Option<(Arc<PathConf>, Option<String>)> {
        config::find_path(&lock(&self.configured), name, query)
    }

    /// Adds or replaces a path's settings, and stops any stream on that path.
    pub(super) fn configure(self: &Arc<Self>, conf: PathConf) {
        self.unconfigure(&conf.name);
        if let Some(former) = self.path(&conf.name) {
            if let Some((_, kick)) = &former.publisher {
                kick.cancel();
            }
            self.end(&former);
        }

        let conf = Arc::new(conf);
        {
            let mut configured = lock(&self.configured);
            configured.push(conf.clone());
            configured.sort_by_key(|path| path.rank());
        }
        if conf.is_persistent() {
            self.start_pull(&conf);
        }
    }

    /// Removes a path's settings and stops its stream. Returns `false` if the path was not
    /// configured.
    pub(super) fn unconfigure(&self, name: &str) -> bool {
        let mut configured = lock(&self.configured);
        let before = configured.len();
        configured.retain(|path| path.name != name);
        let was_there = configured.len() < before;
        drop(configured);
        if let Some(stop) = lock(&self.pulls).remove(name) {
            stop.cancel();
        }
        if let Some(path) = self
            .path(name)
            .filter(|path| was_there && path.conf_name == name)
        {
            if let Some((_, kick)) = &path.publisher {
                kick.cancel();
            }
            self.end(&path);
        }

        was_there
    }

    /// Returns a path's stream for a reader. If the path is pulled on demand, this starts the
    /// source and waits for it.
    ///
    /// # Errors
    ///
    /// Returns the status that MediaMTX would send: 404 if there is no publisher, and 400 if the
    /// name is not configured or the source did not start in time.
    pub(super) async fn stream_for(
        self: &Arc<Self>,
        name: &str,
        query: &str,
    ) -> Result<(Arc<Path>, Arc<Stream>), StatusCode> {
        let (conf, source) = self.conf(name, query).ok_or(StatusCode::BadRequest)?;
        let path = match (self.path(name), &source) {
            (Some(path), _) => path,
            (None, None) => return Err(StatusCode::NotFound),
            (None, Some(_)) => self.add_path(Path::new(
                name.to_owned(),
                conf.name.clone(),
                None,
                Some(conf.close_after),
            ))?,
        };
        if let (Some(url), Some(_), true) = (source, path.close_after, path.leave_idle()) {
            tokio::spawn(pull::run_on_demand(self.clone(), path.clone(), conf, url));
        }

        let mut phase = path.phase.subscribe();
        let reached = if path.close_after.is_some() {
            // This wait needs no timeout of its own, because the task that pulls the source leaves
            // the `Waiting` state within the start timeout.
            phase
                .wait_for(|phase| !matches!(phase, Phase::Waiting))
                .await
                .map(|phase| phase.clone())
        } else {
            Ok(phase.borrow().clone())
        };
        match reached {
            Ok(Phase::Ready { stream, .. }) => {
                self.close_when_idle(&path);
                Ok((path, stream))
            }
            Ok(Phase::Waiting) => Err(StatusCode::NotFound),
            Ok(Phase::Idle) | Err(_) => Err(StatusCode::BadRequest),
        }
    }

    /// Attaches a publisher's stream to a path. Any previous publisher is disconnected, as with
    /// `overridePublisher`.
    ///
    /// # Errors
    ///
    /// Returns 400 if the path is not configured or is pulled from a source.
    pub(super) fn publish(
        &self,
        session: &SessionRecord,
        name: &str,
        tracks: Vec<Track>,
    ) -> Result<(Arc<Path>, Arc<Stream>), StatusCode> {
        let conf = match self.conf(name, "") {
            Some((conf, None)) => conf,
            _ => return Err(StatusCode::BadRequest),
        };
        if let Some(former) = self.path(name) {
            if let Some((_, kick)) = &former.publisher {
                kick.cancel();
            }
            self.end(&former);
        }

        let publisher = Some((session.id, session.kick.clone()));
        let path = self.add_path(Path::new(
            name.to_owned(),
            conf.name.clone(),
            publisher,
            None,
        ))?;
        let stream = Arc::new(self.stream(&path, &conf, tracks));
        path.set_ready(stream.clone());
        Ok((path, stream))
    }

    /// Creates a stream for a path, with a recorder if the path is recorded.
    pub(super) fn stream(&self, path: &Path, conf: &PathConf, tracks: Vec<Track>) -> Stream {
        let recorder = conf
            .recording
            .as_ref()
            .and_then(|settings| Recorder::new(settings, &path.name, &tracks));
        Stream::new(
            tracks,
            path.counters.clone(),
            conf.absolute_timestamp,
            recorder,
        )
    }

    /// Returns the recording settings for a path name, even if the path is not active.
    pub(super) fn recording_of(&self, name: &str) -> Option<recording::Settings> {
        self.conf(name, "")?.0.recording.clone()
    }

    fn add_path(&self, path: Path) -> Result<Arc<Path>, StatusCode> {
        let path = Arc::new(path);
        let mut paths = lock(&self.paths);
        if paths.len() >= MAX_PATHS {
            return Err(StatusCode::ServiceUnavailable);
        }
        paths.insert(path.name.clone(), path.clone());
        Ok(path)
    }

    /// Removes a path and disconnects its readers. A newer path with the same name is not affected.
    pub(super) fn end(&self, path: &Arc<Path>) {
        let mut paths = lock(&self.paths);
        if paths
            .get(&path.name)
            .is_some_and(|listed| Arc::ptr_eq(listed, path))
        {
            paths.remove(&path.name);
        }
        drop(paths);
        path.set_not_ready(Phase::Idle);
    }

    pub(super) fn path(&self, name: &str) -> Option<Arc<Path>> {
        lock(&self.paths).get(name).cloned()
    }

    /// Returns all paths, sorted by name.
    pub(super) fn paths(&self) -> Vec<Arc<Path>> {
        lock(&self.paths).values().cloned().collect()
    }

    pub(super) fn add_session(&self, session: Arc<SessionRecord>) {
        lock(&self.sessions).insert(session.id, session);
    }

    pub(super) fn remove_session(&self, id: Uuid) {
        lock(&self.sessions).remove(&id);
    }

    pub(super) fn session(&self, id: Uuid) -> Option<Arc<SessionRecord>> {
        lock(&self.sessions).get(&id).cloned()
    }

    /// Returns all sessions, oldest first.
    pub(super) fn sessions(&self) -> Vec<Arc<SessionRecord>> {
        let mut sessions: Vec<_> = lock(&self.sessions).values().cloned().collect();
        sessions.sort_by_key(|session| session.created);
        sessions
    }

    pub(super) fn add_reader(&self, path: &Path, session: Uuid) {
        lock(&path.readers).insert(session);
        path.changes.fetch_add(1, Relaxed);
    }

    pub(super) fn remove_reader(&self, path: &Arc<Path>, session: Uuid) {
        lock(&path.readers).remove(&session);
        self.close_when_idle(path);
    }

    /// Starts a timer that stops an on-demand pull if it still has no readers after `close_after`.
    fn close_when_idle(&self, path: &Arc<Path>) {
        let Some(close_after) = path.close_after else {
            return;
        };
        let change = path.changes.fetch_add(1, Relaxed) + 1;
        if !lock(&path.readers).is_empty() {
            return;
        }

        let path = path.clone();
        tokio::spawn(async move {
            tokio::time::sleep(close_after).await;
            if path.changes.load(Relaxed) == change {
                path.unneeded.notify_waiters();
            }
        });
    }
}

/// A failed authorization. `challenge` is set if the client sent no credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Unauthorized {
    pub(super) challenge: bool,
}

impl Path {
    fn new(
        name: String,
        conf_name: String,
        publisher: Option<(Uuid, CancellationToken)>,
        close_after: Option<Duration>,
    ) -> Path {
        Path {
            name,
            conf_name,
            publisher,
            counters: Arc::default(),
            phase: watch::Sender::new(Phase::Idle),
            readers: Mutex::default(),
            close_after,
            unneeded: Notify::new(),
            changes: AtomicU64::new(0),
        }
    }

    /// Moves the path from idle to waiting and invalidates any close timer. Returns `false` if the
    /// path was not idle.
    fn leave_idle(&self) -> bool {
        self.changes.fetch_add(1, Relaxed);
        self.phase.send_if_modified(|phase| {
            let idle = matches!(phase, Phase::Idle);
            if idle {
                *phase = Phase::Waiting;
            }
            idle
        })
    }

    /// Marks the source as sending media.
    pub(super) fn set_ready(&self, stream: Arc<Stream>) {
        self.phase.send_replace(Phase::Ready {
            stream,
            since: SystemTime::now(),
        });
    }

    /// Marks the source as stopped and disconnects the readers.
    pub(super) fn set_not_ready(&self, phase: Phase) {
        if let Phase::Ready { stream, .. } = self.phase.send_replace(phase) {
            stream.close();
        }
    }

    /// Returns the IDs of the reading sessions.
    pub(super) fn readers(&self) -> Vec<Uuid> {
        lock(&self.readers).iter().copied().collect()
    }
}

impl SessionRecord {
    pub(super) fn info(&self) -> SessionInfo {
        lock(&self.info).clone()
    }

    pub(super) fn update_info(&self, change: impl FnOnce(&mut SessionInfo)) {
        change(&mut lock(&self.info));
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
