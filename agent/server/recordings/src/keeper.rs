//! Looks after this node's recording disk: deletes old files, notices a full disk and streams that
//! are not being recorded, and reports what is stored.

mod deletion;
mod expiry;
mod survey;
mod unrecorded;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use mediamtx_config::RecordingPolicy;
use mtxfleet_archive::Archive;
use mtxfleet_mediamtx::MediaMtx;
use mtxfleet_mediamtx::recording_rules::Rules;
use mtxfleet_mediamtx::settings::recording::Storage;
use mtxfleet_node::problems::kinds;
use mtxfleet_node::server::sample::{Stored, StoredStream};
use mtxfleet_sys::clock::Clock;
use mtxfleet_sys::disk::free_space;
use mtxfleet_wire::{
    ExpireCommand, GracePeriod, KeptRecordings, NodeId, PendingDeletion, ProblemReport, StreamName,
    counted,
};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use self::deletion::{Deleted, Deletion, Server};
use crate::disk::Name;
use crate::retention::ledger::{Entry, Ledger};
use crate::retention::store::Store;
use crate::retention::{Conditions, wanted_free_space};
use crate::{Disk, Error, Holders};

/// How often the free space is checked.
const INTERVAL: Duration = Duration::from_secs(2);
/// The number of intervals between two summaries of the stored files.
const SUMMARY_ROUNDS: u64 = 5;
/// The number of intervals between two searches for expired files and unrecorded streams.
const EXPIRY_ROUNDS: u64 = 15;
const DELETION_REPORTED_FOR: Duration = Duration::from_secs(86_400);
const MAX_WAITING_REQUESTS: usize = 8;
/// For how long a starting node adopts grace periods. If nodes always did, they would pass one back
/// to a node on which an operator has ended it.
const INHERITS_FOR: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskState {
    pub is_readable: bool,
    /// Whether recording must pause.
    pub is_full: bool,
}

#[expect(missing_debug_implementations, reason = "it holds callbacks")]
pub struct Keeper {
    pub node: NodeId,
    pub disk: Arc<Disk>,
    pub mediamtx: Arc<MediaMtx>,
    pub archive: Option<Archive>,
    /// `mediamtx.min_disk_free`. See [`wanted_free_space`] for the deletion. Recording pauses below
    /// a quarter of it, and resumes above half of it.
    pub min_free: u64,
    pub storage: watch::Receiver<Storage>,
    pub policy: watch::Receiver<RecordingPolicy>,
    /// The result of [`crate::Confirmation`].
    pub is_confirmed: watch::Receiver<bool>,
    pub state_dir: PathBuf,
    pub holders: Holders,
    /// Returns the streams that this node receives from their cameras.
    pub live_streams: Box<dyn Fn() -> Vec<StreamName> + Send>,
    /// Returns the grace periods that the other nodes report.
    pub grace_periods: Box<dyn Fn() -> Vec<GracePeriod> + Send>,
    pub state: watch::Sender<DiskState>,
    /// Receives `None` if the directory cannot be read.
    pub stored: mpsc::Sender<Option<Stored>>,
    pub problems: watch::Sender<Vec<ProblemReport>>,
}

type Request = (
    ExpireCommand,
    oneshot::Sender<Result<Option<PendingDeletion>, String>>,
);

/// Passes an operator's requests to the keeper. The default is for a node that has none.
#[derive(Debug, Clone, Default)]
pub struct KeeperHandle(Option<(SyncSender<Request>, Arc<MediaMtx>)>);

impl KeeperHandle {
    /// Answers `POST /v1/expire`.
    pub async fn expire(&self, command: ExpireCommand) -> Result<Option<PendingDeletion>, Error> {
        let Some((requests, mediamtx)) = &self.0 else {
            return Ok(None);
        };
        // The answer must include a retention that the operator has just saved.
        mediamtx.update_file().await;
        let (answer, answered) = oneshot::channel();
        _ = requests.try_send((command, answer));
        match tokio::time::timeout(crate::RESPONSE_TIMEOUT, answered).await {
            Ok(Ok(result)) => result.map_err(Error::Failed),
            _ => Err(Error::Failed(
                "the recording disk is busy; try again".to_owned(),
            )),
        }
    }
}

struct Running {
    store: Store,
    ledger: Result<Ledger, String>,
    /// MediaMTX's rules, and the retentions that its file had when they were read.
    rules: Option<(Arc<Rules>, Option<mediamtx_config::Expiry>)>,
    /// Whether the retention was confirmed before the rules were read.
    is_confirmed: bool,
    /// `None` until the node knows its retention.
    inherits_until: Option<Instant>,
    /// What decides on each stream's files.
    entries: Vec<(StreamName, mtxfleet_wire::UnixMillis, Entry)>,
    pending: Option<PendingDeletion>,
    keeper: Keeper,
    runtime: Handle,
    streams: io::Result<BTreeMap<StreamName, StoredStream>>,
    live_since: BTreeMap<StreamName, Instant>,
    unrecorded: Vec<StreamName>,
    /// The streams whose recordings keep restarting, each with the number of recent restarts.
    restarts: BTreeMap<StreamName, usize>,
    failure: Option<String>,
    /// What was deleted to free space, and when that last happened.
    deleted_early: Option<(Deleted, Instant)>,
}

impl Keeper {
    /// Runs until the receiver of `stored` is dropped.
    ///
    /// The work has a thread of its own. A network file system can block forever, and a blocked
    /// Tokio task would keep the agent from exiting.
    pub fn start(self) -> io::Result<KeeperHandle> {
        let (sender, requests) = sync_channel(MAX_WAITING_REQUESTS);
        let handle = KeeperHandle(Some((sender, Arc::clone(&self.mediamtx))));
        let running = Running {
            store: Store::new(self.disk.root().to_owned(), self.state_dir.clone()),
            ledger: Ok(Ledger::default()),
            rules: None,
            is_confirmed: false,
            inherits_until: None,
            entries: Vec::new(),
            pending: None,
            keeper: self,
            runtime: Handle::current(),
            streams: Ok(BTreeMap::new()),
            live_since: BTreeMap::new(),
            unrecorded: Vec::new(),
            restarts: BTreeMap::new(),
            failure: None,
            deleted_early: None,
        };
        std::thread::Builder::new()
            .name("recordings".to_owned())
            .spawn(move || running.run(&requests))
            .map(|_| handle)
    }
}

impl Running {
    fn run(mut self, requests: &Receiver<Request>) {
        let mut is_ordered = false;
        for round in 0.. {
            // The first search waits for MediaMTX to start.
            let is_due = round % EXPIRY_ROUNDS == 2 || is_ordered;
            if self.read_rules(is_due) || round == 0 || round % SUMMARY_ROUNDS == 2 {
                self.survey();
            }
            self.follow_live_streams();

            if is_due || self.shortage() > 0 {
                self.delete_files();
            }
            if is_due && let Some((rules, _)) = &self.rules {
                self.find_unrecorded(&Arc::clone(rules));
            }
            self.report();

            is_ordered = match requests.recv_timeout(INTERVAL) {
                _ if self.keeper.stored.is_closed() => return,
                Err(RecvTimeoutError::Disconnected) => return,
                // A request that has timed out must not take effect.
                Ok((command, answer)) if !answer.is_closed() => {
                    _ = answer.send(self.answer(command));
                    !command.dry_run
                }
                _ => false,
            };
        }
    }

    /// Waits for a future on the agent's runtime. Returns `None` if the agent is exiting.
    fn call<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Option<T> {
        let (sender, result) = std::sync::mpsc::channel();
        self.runtime
            .spawn(async move { _ = sender.send(work.await) });
        result.recv().ok()
    }

    fn shortage(&self) -> u64 {
        let wanted = wanted_free_space(self.keeper.min_free, self.is_confirmed);
        free_space(self.keeper.disk.root()).map_or(0, |free| wanted.saturating_sub(free))
    }

    fn delete_files(&mut self) {
        let mut deletion = Deletion {
            disk: &self.keeper.disk,
            server: self,
            streams: &self.entries,
            conditions: Conditions {
                now: Clock::wall(),
                is_confirmed: self.is_confirmed,
                has_archive: self.keeper.archive.is_some(),
                storage: *self.keeper.storage.borrow(),
            },
            failure: match (&self.streams, &self.ledger) {
                _ if self.keeper.mediamtx.expiry.borrow().is_none() => None,
                (Err(error), _) => Some(error.to_string()),
                (_, ledger) => ledger.as_ref().err().cloned(),
            },
            lost: BTreeMap::new(),
        };
        deletion.expire();
        let deleted = deletion.free_space(self.shortage());

        let Deletion { failure, lost, .. } = deletion;
        if !lost.is_empty() {
            let mut recordings = KeptRecordings::default();
            lost.iter()
                .for_each(|(stream, period)| recordings.add(stream, period.clone()));
            self.keeper
                .holders
                .note_overflow(&self.keeper.node, &recordings);
        }
        self.failure = failure;
        if deleted.files > 0 {
            let before = self
                .deleted_early
                .map(|(before, _)| before)
                .unwrap_or_default();
            let total = Deleted {
                files: before.files + deleted.files,
                bytes: before.bytes + deleted.bytes,
                until: before.until.max(deleted.until),
            };
            self.deleted_early = Some((total, Instant::now()));
        }
    }

    fn report(&mut self) {
        let Keeper {
            node,
            min_free,
            state,
            ..
        } = &self.keeper;
        let free = free_space(self.keeper.disk.root()).unwrap_or(u64::MAX);
        let is_full = free < min_free / if state.borrow().is_full { 2 } else { 4 };
        state.send_replace(DiskState {
            is_readable: self.streams.is_ok(),
            is_full,
        });
        self.deleted_early
            .take_if(|(_, last)| last.elapsed() >= DELETION_REPORTED_FOR);

        let mut problems = Vec::new();
        problems.extend(
            is_full
                .then(|| kinds::RECORDING_PAUSED.found(node, format!("{} MiB free", free >> 20))),
        );
        problems.extend(
            self.failure
                .iter()
                .map(|why| kinds::RECORDINGS_NOT_EXPIRED.found(node, why)),
        );
        problems.extend(
            self.pending
                .iter()
                .map(|pending| kinds::RETENTION_SHORTENED.found(node, pending.to_string())),
        );
        let needs_ledger = self
            .entries
            .iter()
            .any(|(.., entry)| entry.current.retention.is_long_term() || !entry.holds.is_empty());
        let unsaved = self.store.failure.iter().filter(|_| needs_ledger);
        problems.extend(unsaved.map(|why| kinds::LEDGER_NOT_SAVED.found(node, why)));
        problems.extend(self.deleted_early.map(|(deleted, _)| {
            let what = format!(
                "{}, {} MB, recorded until {}",
                counted(deleted.files, "file"),
                deleted.bytes.div_ceil(1_000_000),
                deleted.until.to_rfc3339()
            );
            kinds::RECORDINGS_DELETED_EARLY.found(node, what)
        }));
        let unrecorded = self
            .unrecorded
            .iter()
            .map(|stream| kinds::STREAM_NOT_RECORDED.found(stream, format!("on {node}")));
        let interrupted = self.restarts.iter().map(|(stream, count)| {
            kinds::RECORDING_INTERRUPTED.found(stream, format!("{count} restarts on {node}"))
        });
        problems.extend(
            unrecorded
                .chain(interrupted)
                .take(ProblemReport::MAX_PER_NODE / 2),
        );
        self.keeper.problems.send_replace(problems);
    }
}

impl Server for Running {
    fn delete(&self, stream: &StreamName, name: &Name) -> Result<(), String> {
        let mediamtx = Arc::clone(&self.keeper.mediamtx);
        let stream = stream.clone();
        let file = name.to_string();
        let result = self.call(async move { mediamtx.delete_recorded(&stream, &file).await });
        result
            .ok_or("the agent is exiting")?
            .map_err(|error| error.to_string())
    }

    fn are_archived(&self, paths: Vec<PathBuf>) -> Vec<bool> {
        let archive = self.keeper.archive.clone();
        archive
            .and_then(|archive| self.call(async move { archive.has_files(&paths).await }))
            .unwrap_or_default()
    }

    fn is_on_main_disk(&self, stream: &StreamName) -> bool {
        self.keeper.disk.is_on_main_disk(stream)
    }
}
