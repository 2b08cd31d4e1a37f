//! Keeps one usable relay process running for the agent. It adopts the relays of earlier agents,
//! starts a relay if none of them is usable, and retires the others.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use mtxfleet_config_reader::Credentials;
use mtxfleet_wire::{NodeId, StreamName};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::directory::Directory;
use super::link::{self, Command, RelayContext};
use super::protocol::{RelayTotals, Status};
use crate::owners::{Own, Owners};

/// How often the directory is searched for new relays, normally and while a relay is starting.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
const STARTING_SCAN_INTERVAL: Duration = Duration::from_millis(20);

/// The minimum time between attempts to start a relay process: `RESTART_DELAY` if the previous
/// process has exited, and `START_TIMEOUT` if it is still starting.
const RESTART_DELAY: Duration = Duration::from_secs(1);
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a request waits for a relay that is starting, before it is redirected.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts a relay process. The future completes when the process has ended, with the reason.
/// Dropping it must not stop the process.
pub type Launch = Box<dyn Fn() -> BoxFuture<'static, String> + Send + Sync>;

pub struct RelaySettings {
    /// The directory for the sockets of relay processes. Its parent must exist.
    pub dir: PathBuf,
    /// Identifies the agent's executable. A relay process that runs a different executable, as
    /// after an upgrade, is replaced.
    pub program: String,
    pub launch: Launch,
}

impl std::fmt::Debug for RelaySettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RelaySettings")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

/// Why a connection was not passed to the relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Declined {
    Full,
    Unavailable,
}

/// The handle to the task that starts and monitors relay processes. Dropping it leaves those
/// processes running.
#[derive(Debug)]
pub(crate) struct Supervisor {
    state: watch::Sender<State>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct State {
    /// The maximum number of streams to relay, or `None` if MediaMTX is redirected to the stream
    /// owners instead.
    max_streams: Option<usize>,
    processes: BTreeMap<String, Process>,
    /// The relay that gets new streams.
    current: Option<String>,
    /// The accumulated counters of the relay processes that have exited.
    past: RelayTotals,
    /// Why the last attempt to start a relay failed.
    failure: Option<String>,
}

#[derive(Debug)]
struct Process {
    commands: mpsc::UnboundedSender<Command>,
    /// Whether the relay process answered the agent's last request. It is `None` until the first
    /// response or failure.
    responds: Option<bool>,
    status: Status,
}

impl State {
    fn responding(&self) -> impl Iterator<Item = (&String, &Process)> {
        self.processes
            .iter()
            .filter(|(_, process)| process.responds == Some(true))
    }

    fn current(&self) -> Option<&Process> {
        self.processes
            .get(self.current.as_ref()?)
            .filter(|process| process.responds == Some(true))
    }

    /// Returns the ID of the relay process that should get new streams. One that runs in its own
    /// container is preferred, because it survives a restart of the agent's container.
    fn choose(&self, node: &NodeId, program: &str) -> Option<String> {
        let is_usable = |status: &Status| {
            !status.is_retired
                && status.node.as_ref() == Some(node)
                && (status.is_service || status.program == program)
        };
        let usable = self
            .responding()
            .filter(|(_, process)| is_usable(&process.status));
        let best = usable.max_by_key(|(id, process)| {
            (
                process.status.is_service,
                self.current.as_ref() == Some(*id),
            )
        });

        best.map(|(id, _)| id.clone())
    }

    /// Tells the relay processes that have been replaced to hand over their streams and exit. If
    /// relaying is turned off, it also stops those that have no streams.
    fn retire_unneeded(&self) {
        for (
            id,
            Process {
                commands, status, ..
            },
        ) in self.responding()
        {
            let is_replaced = self.current.as_ref().is_some_and(|current| current != id);
            let is_idle =
                self.max_streams.is_none() && status.connections == 0 && !status.is_service;
            if !status.is_retired && (is_replaced || is_idle) {
                _ = commands.send(Command::Retire);
            }
        }
    }

    fn needs_process(&self) -> bool {
        self.max_streams.is_some()
            && self.current.is_none()
            && self
                .processes
                .values()
                .all(|process| process.responds.is_some())
    }
}

impl Supervisor {
    /// Starts the supervisor with relaying turned off. Until it is turned on, the supervisor looks
    /// after relay processes that are already running, but starts none.
    pub(crate) fn start(
        settings: RelaySettings,
        own: Own,
        credentials: Credentials,
        owners: watch::Receiver<Owners>,
    ) -> Self {
        let state = watch::Sender::new(State::default());
        let task = tokio::spawn(supervise(
            settings,
            RelayContext {
                own,
                credentials,
                owners,
            },
            state.clone(),
        ));
        Self {
            state,
            _task: AbortOnDropHandle::new(task),
        }
    }

    pub(crate) fn set_max_streams(&self, max_streams: Option<usize>) {
        self.state
            .send_modify(|state| state.max_streams = max_streams);
    }

    pub(crate) fn end_stream(&self, stream: &str, since: Duration) {
        for process in self.state.borrow().processes.values() {
            let stream = stream.to_owned();
            _ = process.commands.send(Command::End { stream, since });
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.state.borrow().max_streams.is_some()
    }

    /// Passes a duplicate of MediaMTX's socket to the current relay. `read` holds the request that
    /// is to be answered.
    pub(crate) async fn pass(
        &self,
        stream: &StreamName,
        socket: &TcpStream,
        read: &[u8],
    ) -> Result<(), Declined> {
        // When a relay crashes, MediaMTX may reconnect before the agent has noticed. The next relay
        // then gets the request.
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        loop {
            let passed = self.try_pass(stream, socket, read, deadline).await;
            if passed != Err(Declined::Unavailable)
                || self.state.borrow().failure.is_some()
                || Instant::now() >= deadline
            {
                return passed;
            }
            tokio::time::sleep(STARTING_SCAN_INTERVAL).await;
        }
    }

    async fn try_pass(
        &self,
        stream: &StreamName,
        socket: &TcpStream,
        read: &[u8],
        deadline: Instant,
    ) -> Result<(), Declined> {
        let mut state = self.state.subscribe();
        let is_settled = |state: &State| state.current().is_some() || state.failure.is_some();
        _ = timeout_at(deadline, state.wait_for(is_settled))
            .await
            .is_ok();

        let socket = socket
            .as_fd()
            .try_clone_to_owned()
            .map_err(|_| Declined::Unavailable)?;
        let (is_full, answer) = oneshot::channel();
        {
            let state = state.borrow();
            let (relay, max_streams) = state
                .current()
                .zip(state.max_streams)
                .ok_or(Declined::Unavailable)?;
            let stream = stream.clone();
            let read = read.to_vec();
            _ = relay.commands.send(Command::Serve {
                stream,
                socket,
                read,
                max_streams,
                is_full,
            });
        }

        match answer.await {
            Ok(false) => Ok(()),
            Ok(true) => Err(Declined::Full),
            Err(_) => Err(Declined::Unavailable),
        }
    }

    /// Returns the number of relay processes that respond, and the totals of all relays that this
    /// agent has known. Returns `None` in redirect mode, unless a relay is still running.
    pub(crate) fn totals(&self) -> Option<(usize, RelayTotals)> {
        let state = self.state.borrow();
        let totals = state
            .processes
            .values()
            .fold(state.past, |sum, process| sum + process.status.totals);
        (state.max_streams.is_some() || !state.processes.is_empty())
            .then(|| (state.responding().count(), totals))
    }

    /// Returns why new streams cannot be relayed, although they should be.
    pub(crate) fn failure(&self) -> Option<String> {
        let state = self.state.borrow();
        let reason = || {
            state
                .failure
                .clone()
                .unwrap_or_else(|| "the relay process is not responding".to_owned())
        };
        (state.max_streams.is_some() && state.current().is_none()).then(reason)
    }
}

async fn supervise(settings: RelaySettings, context: RelayContext, state: watch::Sender<State>) {
    loop {
        let Err(error) = supervise_in_directory(&settings, &context, &state).await;
        let failure = Some(format!(
            "cannot use the directory {}: {error}",
            settings.dir.display()
        ));
        state.send_modify(|state| {
            (state.failure, state.current, state.processes) = (failure, None, BTreeMap::new())
        });
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

async fn supervise_in_directory(
    settings: &RelaySettings,
    context: &RelayContext,
    state: &watch::Sender<State>,
) -> io::Result<std::convert::Infallible> {
    let mut changes = state.subscribe();
    let mut links = JoinSet::new();
    let mut children = JoinSet::new();
    let mut last_start = Instant::now();
    let mut next_start = Instant::now();
    loop {
        // Open the socket directory for every scan, because it may have been deleted.
        let dir = Arc::new(Directory::open(&settings.dir)?);
        for id in dir.list()? {
            if !state.borrow().processes.contains_key(&id) {
                links.spawn(adopt(id, Arc::clone(&dir), context.clone(), state.clone()));
            }
        }

        let chosen = changes
            .borrow_and_update()
            .choose(&context.own.node, &settings.program);
        if chosen != state.borrow().current {
            if let Some(id) = &chosen {
                dir.set_current(id)?;
                tracing::info!(relay = %id, "connected to the relay process");
            }
            state.send_modify(|state| (state.current, state.failure) = (chosen, None));
        }

        state.borrow().retire_unneeded();
        let needs_process = state.borrow().needs_process();
        if needs_process && Instant::now() >= next_start {
            last_start = Instant::now();
            next_start = Instant::now() + START_TIMEOUT;
            // The exit of a crashed relay may be reported only now, and must not count as a failure
            // of this start.
            children.detach_all();
            children.spawn((settings.launch)());
        } else if state.borrow().current.is_some() {
            next_start = last_start + RESTART_DELAY;
        }

        let is_starting = needs_process && state.borrow().failure.is_none();
        tokio::select! {
            _ = changes.changed() => {}
            () = tokio::time::sleep(if is_starting { STARTING_SCAN_INTERVAL } else { SCAN_INTERVAL }) => {}
            Some(_) = links.join_next() => {}
            // Report only a relay process that exited during startup. If it was already in use, the
            // task connected to it reports the exit, and the relay is started again.
            Some(Ok(reason)) = children.join_next() => if needs_process && next_start > last_start + RESTART_DELAY {
                tracing::error!("cannot start the relay, so new streams are redirected: {reason}");
                next_start = last_start + RESTART_DELAY;
                state.send_modify(|state| state.failure = Some(reason));
            },
        }
    }
}

/// Registers a relay immediately, and returns the future that serves it until it exits.
fn adopt(
    id: String,
    dir: Arc<Directory>,
    context: RelayContext,
    state: watch::Sender<State>,
) -> impl Future<Output = ()> {
    let (commands, received) = mpsc::unbounded_channel();
    let process = Process {
        commands,
        responds: None,
        status: Status::default(),
    };
    state.send_modify(|state| _ = state.processes.insert(id.clone(), process));
    async move {
        let report = |status: Option<&Status>| {
            state.send_if_modified(|state| {
                let Some(process) = state.processes.get_mut(&id) else {
                    return false;
                };
                let before = (process.responds, process.status.is_retired);
                process.responds = Some(status.is_some());
                if let Some(status) = status {
                    process.status.clone_from(status);
                }
                before != (process.responds, process.status.is_retired)
            });
        };

        link::run(dir.socket(&id), context, received, report).await;
        if !dir.remove(&id) {
            // The socket file could not be deleted. Keep the relay listed as not responding,
            // because the next scan would otherwise add it again.
            return report(None);
        }

        state.send_modify(|state| {
            let Some(Process { status, responds, .. }) = state.processes.remove(&id) else { return };
            state.past = state.past + RelayTotals { streams: 0, ..status.totals };
            if responds.is_some() && !status.is_retired && status.connections > 0 {
                tracing::warn!(relay = %id, streams = status.connections, "the relay process has exited unexpectedly");
            }
        });
    }
}
