//! Looks after this node's recording disk: deletes old files, notices a full disk and streams that
//! are not being recorded, and reports what is stored.

mod deletion;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_archive::Archive;
use mtxfleet_mediamtx::MediaMtx;
use mtxfleet_mediamtx::recording_rules::Rules;
use mtxfleet_mediamtx::settings::recording::Storage;
use mtxfleet_node::problems::kinds;
use mtxfleet_node::server::sample::StoredStream;
use mtxfleet_sys::clock::Clock;
use mtxfleet_sys::disk::free_space;
use mtxfleet_wire::{NodeId, ProblemReport, StreamName, UnixMillis, counted};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use self::deletion::{Deleted, Deletion, Server};
use crate::Disk;
use crate::disk::Name;

/// How often the free space is checked.
const INTERVAL: Duration = Duration::from_secs(2);
/// The number of intervals between two summaries of the stored files.
const SUMMARY_ROUNDS: u64 = 5;
/// The number of intervals between two searches for expired files and unrecorded streams.
const EXPIRY_ROUNDS: u64 = 15;
/// A stream that was live for this long must have recordings of a third of that time. Some cameras
/// send one frame every 20 s, and MediaMTX writes a frame only after the next two.
const LIVE_WINDOW: Duration = Duration::from_secs(50);
const DELETION_REPORTED_FOR: Duration = Duration::from_secs(86_400);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskState {
    pub is_readable: bool,
    /// Whether recording must pause.
    pub is_full: bool,
}

#[expect(missing_debug_implementations, reason = "it holds a callback")]
pub struct Keeper {
    pub node: NodeId,
    pub disk: Arc<Disk>,
    pub mediamtx: Arc<MediaMtx>,
    pub archive: Option<Archive>,
    /// `mediamtx.min_disk_free`. Files are deleted below twice this amount. Recording pauses below
    /// a quarter of it, and resumes above half of it.
    pub min_free: u64,
    pub storage: watch::Receiver<Storage>,
    /// Returns the streams that this node receives from their cameras.
    pub live_streams: Box<dyn Fn() -> Vec<StreamName> + Send>,
    pub state: watch::Sender<DiskState>,
    /// Receives `None` if the directory cannot be read.
    pub stored: mpsc::Sender<Option<BTreeMap<StreamName, StoredStream>>>,
    pub problems: watch::Sender<Vec<ProblemReport>>,
}

struct Running {
    keeper: Keeper,
    runtime: Handle,
    streams: io::Result<BTreeMap<StreamName, StoredStream>>,
    live_since: BTreeMap<StreamName, Instant>,
    unrecorded: Vec<StreamName>,
    failure: Option<String>,
    /// What was deleted to free space, and when that last happened.
    deleted_early: Option<(Deleted, Instant)>,
}

impl Keeper {
    /// Runs until the receiver of `stored` is dropped.
    ///
    /// The work has a thread of its own. A network file system can block forever, and a blocked
    /// Tokio task would keep the agent from exiting.
    pub fn start(self) -> io::Result<()> {
        let running = Running {
            keeper: self,
            runtime: Handle::current(),
            streams: Ok(BTreeMap::new()),
            live_since: BTreeMap::new(),
            unrecorded: Vec::new(),
            failure: None,
            deleted_early: None,
        };
        std::thread::Builder::new()
            .name("recordings".to_owned())
            .spawn(|| running.run())
            .map(drop)
    }
}

impl Running {
    fn run(mut self) {
        for round in 0.. {
            if round % SUMMARY_ROUNDS == 0 {
                self.streams = self.keeper.disk.stored();
                _ = self
                    .keeper
                    .stored
                    .blocking_send(self.streams.as_ref().ok().cloned());
            }
            self.follow_live_streams();

            // The first search waits for MediaMTX to start.
            let is_due = round % EXPIRY_ROUNDS == 2;
            let may_free_space =
                self.keeper.storage.borrow().deletes_oldest || self.keeper.archive.is_some();
            if (is_due || may_free_space && self.shortage() > 0)
                && let Some(rules) = self.rules()
            {
                self.delete_files(&rules, is_due);
                if is_due {
                    self.find_unrecorded(&rules);
                }
            }
            self.report();

            if self.keeper.stored.is_closed()
                || self
                    .call(async { tokio::time::sleep(INTERVAL).await })
                    .is_none()
            {
                return;
            }
        }
    }

    /// Waits for a future on the agent's runtime. Returns `None` if the agent is exiting.
    fn call<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> Option<T> {
        let (sender, result) = std::sync::mpsc::channel();
        self.runtime
            .spawn(async move { _ = sender.send(work.await) });
        result.recv().ok()
    }

    /// Returns `None` while MediaMTX does not respond, which is a problem of its own.
    fn rules(&self) -> Option<Rules> {
        let mediamtx = Arc::clone(&self.keeper.mediamtx);
        self.call(async move { mediamtx.recording_rules().await })?
            .ok()
    }

    fn free(&self) -> u64 {
        free_space(self.keeper.disk.root()).unwrap_or(u64::MAX)
    }

    fn shortage(&self) -> u64 {
        self.keeper
            .min_free
            .saturating_mul(2)
            .saturating_sub(self.free())
    }

    fn delete_files(&mut self, rules: &Rules, expires: bool) {
        let streams = match &self.streams {
            Ok(streams) => streams
                .iter()
                .filter_map(|(stream, stored)| {
                    Some((stream.clone(), stored.oldest, rules.of(stream.as_str())?))
                })
                .collect(),
            Err(error) => {
                self.failure = self
                    .keeper
                    .mediamtx
                    .expiry
                    .borrow()
                    .is_some()
                    .then(|| error.to_string());
                return;
            }
        };
        let storage = *self.keeper.storage.borrow();
        let mut deletion = Deletion {
            disk: &self.keeper.disk,
            server: self,
            streams,
            now: Clock::wall(),
            failure: None,
        };
        if expires {
            deletion.expire();
        }
        let deleted = deletion.free_space(self.shortage(), storage);

        self.failure = deletion
            .failure
            .or(self.failure.take().filter(|_| !expires));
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

    fn follow_live_streams(&mut self) {
        let live = if self.keeper.state.borrow().is_full {
            Vec::new()
        } else {
            (self.keeper.live_streams)()
        };
        let since = |stream| {
            let since = self
                .live_since
                .get(&stream)
                .copied()
                .unwrap_or_else(Instant::now);
            (stream, since)
        };
        self.live_since = live.into_iter().map(since).collect();
        self.unrecorded
            .retain(|stream| self.live_since.contains_key(stream));
    }

    fn find_unrecorded(&mut self, rules: &Rules) {
        self.live_since
            .retain(|stream, _| rules.of(stream.as_str()).is_some_and(|rule| rule.records));
        let disk = &self.keeper.disk;
        let is_unrecorded = |stream: &StreamName| -> io::Result<bool> {
            // Use the files' own times, which may come from the camera's clock.
            let recorded = match disk.newest(stream)? {
                Some((end, written)) if Clock::wall().since(written) < LIVE_WINDOW => {
                    let spans = disk
                        .list(
                            stream,
                            UnixMillis(end.0.saturating_sub(LIVE_WINDOW.as_millis() as u64))..end,
                        )?
                        .spans;
                    spans.iter().map(|span| span.end.since(span.start)).sum()
                }
                _ => Duration::ZERO,
            };
            Ok(recorded < LIVE_WINDOW / 3 && disk.is_responsible_for(stream)?)
        };

        let settled = self
            .live_since
            .iter()
            .filter(|(_, since)| since.elapsed() >= LIVE_WINDOW)
            .map(|(stream, _)| stream);
        self.unrecorded = settled
            .filter(|stream| matches!(is_unrecorded(stream), Ok(true)))
            .cloned()
            .collect();
    }

    fn report(&mut self) {
        let Keeper {
            node,
            min_free,
            state,
            ..
        } = &self.keeper;
        let free = self.free();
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
        problems.extend(self.deleted_early.map(|(deleted, _)| {
            let what = format!(
                "{}, {} MB, recorded until {}",
                counted(deleted.files, "file"),
                deleted.bytes.div_ceil(1_000_000),
                deleted.until.to_rfc3339()
            );
            kinds::RECORDINGS_DELETED_EARLY.found(node, what)
        }));
        let unrecorded = self.unrecorded.iter().take(ProblemReport::MAX_PER_NODE / 2);
        problems.extend(
            unrecorded.map(|stream| kinds::STREAM_NOT_RECORDED.found(stream, format!("on {node}"))),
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
        let none = vec![false; paths.len()];
        let archive = self.keeper.archive.clone();
        archive
            .and_then(|archive| self.call(async move { archive.has_files(&paths).await }))
            .unwrap_or(none)
    }
}
