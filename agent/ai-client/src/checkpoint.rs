//! Checkpoints: claimed and read before a stream is opened, written while it runs.
//!
//! ```text
//!   record in Redis: can it be read? then the claim (an epoch higher than every earlier copy's)  --> the record, or none
//!   journal on disk (with Redis away, or when it is ahead)                                       --'
//!   frame.done() ... every N frames or T seconds --> journal, then Redis: 'written', or 'superseded' -> the stream ends
//! ```

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mtxfleet_wire::{
    CHECKPOINT_KEPT, CHECKPOINT_SCHEMA, Checkpoint, CheckpointFrame, InvalidCheckpoint, StreamName, UnixMillis,
    WorkerId, with_causes,
};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::clock::{millis, wall_now};
use crate::config::CheckedConfig;
use crate::frame::Track;
use crate::journal::{Journal, JournalError, Page};
use crate::ledger::Ledger;
use crate::resume::HandedOver;
use crate::shared_redis::SharedRedis;

/// At the start, before the journal has to do.
const CLAIM_WITHIN: Duration = Duration::from_secs(3);

/// The disk gets this long for a small file; Redis waits for it so long at most.
const JOURNAL_WITHIN: Duration = Duration::from_secs(1);

/// Agents write to Redis each second, and come back to one that was away within two.
const AGENTS_WITHIN: Duration = Duration::from_secs(3);

/// After a failure.
const RETRY: Duration = Duration::from_secs(1);

/// A second copy is noticed within this time, also while no frame is finished with.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// When frames count as finished with, and how often that is written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoints {
    /// Only [`crate::Frame::done`] finishes a frame. Otherwise a frame counts as finished with once the next item is asked for,
    /// and the last one when the stream is closed.
    pub explicit: bool,
    /// Written when so many frames were finished with since the last time (25) ...
    pub every_frames: u64,
    /// ... or one was, and so much time has passed (1 s).
    pub every: Duration,
    /// Folder of the journal, a small file for each worker and stream (none): a worker that starts again while Redis is away
    /// goes on from it, and one whose Redis was away at its end loses no checkpoint.
    pub journal: Option<PathBuf>,
}

impl Default for Checkpoints {
    fn default() -> Self {
        Self { explicit: false, every_frames: 25, every: Duration::from_secs(1), journal: None }
    }
}

impl Checkpoints {
    /// Only [`crate::Frame::done`] finishes a frame.
    #[must_use]
    pub fn explicit() -> Self {
        Self { explicit: true, ..Self::default() }
    }
}

/// Where a stream with checkpoints began: [`crate::Stream::start`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Start {
    /// Without checkpoints, or for the first time: at the live end.
    Live,
    /// After the last frame finished with; the next frame is the one after it, or a discontinuity says what is missing.
    Resumed {
        /// Frames finished with in the earlier lives.
        done: u64,
        /// [`crate::Frame::rtp_time`] of the last of them.
        after: i64,
        /// When it was taken.
        at: SystemTime,
    },
    /// At the live end, since it cannot be known whether there was a checkpoint: Redis is away, or has lost everything, and the
    /// journal has none.
    Unknown { why: String },
}

/// Why a stream with checkpoints cannot be opened, or has ended.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error(
        "checkpoint {place} cannot be used: {why}. Nothing was changed; repair it, or remove it to begin at the live end"
    )]
    Invalid {
        place: String,
        #[source]
        why: InvalidCheckpoint,
    },
    #[error("the journal cannot be used")]
    Journal(#[from] JournalError),
    /// Its writes are refused from now on.
    #[error("another copy of worker {worker} reads {stream} since (epoch {epoch}, this one had {own}); this one ends")]
    Superseded { worker: WorkerId, stream: StreamName, epoch: u64, own: u64 },
}

/// What the session of a stream with checkpoints has beside.
pub(crate) struct Resuming {
    /// Where frames are noted.
    pub ledger: Arc<Ledger>,
    /// The last frames that an earlier life finished with; none for the first one.
    pub tail: Vec<HandedOver>,
    /// Told when another copy of the worker has taken over.
    pub superseded: oneshot::Receiver<CheckpointError>,
}

/// One worker's checkpoint of one stream.
pub(crate) struct Store {
    settings: CheckedConfig,
    rules: Checkpoints,
    key: String,
    holder: String,
    /// Who had it when this run read it: that one began before, whatever Redis's clock says.
    before: String,
    /// 0 until it is claimed.
    epoch: u64,
    /// When this run began: of two copies the one that began last goes on, whichever claims last.
    began: Instant,
    journal: Option<Arc<Journal>>,
    /// A write that the disk has not done in time: until it is over, there is no other.
    hangs: Option<JoinHandle<Result<Option<u64>, JournalError>>>,
    /// Frames finished with in earlier lives.
    done_before: u64,
    ledger: Arc<Ledger>,
    /// Frames of the earlier life that are in the ledger too, and counted in `done_before`.
    resumed: u64,
    /// Tells the session that another copy has taken over.
    superseded: oneshot::Sender<CheckpointError>,
}

impl Store {
    /// Reads the checkpoint. It is claimed once the stream is open: a copy that never gets there takes it from nobody.
    pub(crate) async fn open(
        settings: &CheckedConfig,
        rules: Checkpoints,
    ) -> Result<(Self, Start, Resuming), CheckpointError> {
        let (journal, page) = match rules.journal.clone() {
            Some(folder) => {
                let (journal, page) = in_journal(folder, settings).await?;
                (Some(Arc::new(journal)), page)
            }
            None => (None, None),
        };
        let (ledger, (tell, superseded)) = (Arc::<Ledger>::default(), oneshot::channel());
        let mut store = Self {
            settings: settings.clone(),
            rules,
            key: settings.keys.checkpoint(&settings.worker, &settings.stream),
            holder: uuid::Uuid::new_v4().to_string(),
            before: String::new(),
            epoch: 0,
            began: Instant::now(),
            journal,
            hangs: None,
            done_before: 0,
            ledger: Arc::clone(&ledger),
            resumed: 0,
            superseded: tell,
        };
        let (found, known) = match (store.read_at_start().await?, page) {
            (Ok((in_redis, written)), page) => {
                // Where another copy has written since the journal was, what that did counts.
                let page = page.filter(|page| page.epoch >= written).map(|page| page.checkpoint);
                match latest(in_redis, page) {
                    None => (None, store.lost().await),
                    found => (found, None),
                }
            }
            (Err(_), Some(page)) => (Some(page.checkpoint), None),
            (Err(why), None) => (None, Some(why)),
        };
        let start = match (&found, known) {
            (Some(checkpoint), _) => {
                store.done_before = checkpoint.done;
                let last = checkpoint.frames.last().map_or((0, 0), |frame| (frame.time, frame.wall_us));
                let at = SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(last.1));
                Start::Resumed { done: checkpoint.done, after: last.0, at: at.unwrap_or(SystemTime::UNIX_EPOCH) }
            }
            (None, Some(why)) if settings.redis.is_some() => {
                tracing::warn!(why, "no checkpoint can be read; the stream begins at the live end");
                Start::Unknown { why }
            }
            (None, _) => Start::Live,
        };
        let frames = found.map(|checkpoint| checkpoint.frames).unwrap_or_default();
        let known = |frame: CheckpointFrame| HandedOver {
            hash: frame.hash,
            time: frame.time,
            wall: Duration::from_micros(frame.wall_us),
        };
        let tail: Vec<HandedOver> = frames.into_iter().map(known).collect();
        ledger.begin_with(tail.iter().copied());
        store.resumed = ledger.done();
        Ok((store, start, Resuming { ledger, tail, superseded }))
    }

    /// The record, and the epoch it was written under. The inner error is why Redis did not answer.
    async fn read_at_start(&mut self) -> Result<Result<(Option<Checkpoint>, u64), String>, CheckpointError> {
        let Some(redis) = &self.settings.redis else { return Ok(Err("no Redis is configured".to_owned())) };
        let until = Instant::now() + CLAIM_WITHIN;
        loop {
            let answer = self.claim(redis, "look").await;
            let why = match answer.as_deref() {
                Ok(answer @ [word, record, written, holder]) if word == "found" => {
                    self.before.clone_from(holder);
                    match written.parse() {
                        Ok(written) => return Ok(Ok((self.checked(record)?, written))),
                        Err(_) => odd(answer),
                    }
                }
                Ok([word, what]) if word == "damaged" => {
                    let why = InvalidCheckpoint::Damaged(what.clone());
                    return Err(CheckpointError::Invalid { place: self.key.clone(), why });
                }
                Ok(answer) => odd(answer),
                Err(why) => why.clone(),
            };
            if Instant::now() >= until {
                return Ok(Err(format!("Redis is away: {why}")));
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Why there may have been a checkpoint, where there is none.
    async fn lost(&self) -> Option<String> {
        let redis = self.settings.redis.as_ref()?;
        // Agents write their nodes and what was lost in one step. Without nodes, they have not noticed yet, or none uses
        // this Redis.
        let until = Instant::now() + AGENTS_WITHIN;
        // A user of Redis who may not look there learns nothing.
        while !redis.exists(self.settings.keys.nodes()).await.ok()? && Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let was_emptied = redis.exists(self.settings.keys.emptied()).await.ok()?;
        was_emptied.then(|| "Redis has lost everything lately, perhaps a checkpoint of this worker, too".to_owned())
    }

    fn checked(&self, record: &str) -> Result<Option<Checkpoint>, CheckpointError> {
        if record.is_empty() {
            return Ok(None);
        }
        match Checkpoint::read(record, &self.settings.worker, &self.settings.stream) {
            Ok(checkpoint) => Ok(Some(checkpoint)),
            Err(why) => Err(CheckpointError::Invalid { place: format!("{} in Redis", self.key), why }),
        }
    }

    /// What `claim.lua` answers. To `look` changes nothing; `late` takes the checkpoint, unless a copy has it that began after this one.
    async fn claim(&self, redis: &SharedRedis, how: &str) -> Result<Vec<String>, String> {
        let known = self.journal.as_ref().map_or(0, |journal| journal.epoch());
        let script = redis::Script::new(include_str!("claim.lua"));
        let mut call = script.prepare_invoke();
        call.key(&self.key).arg(&self.holder).arg(known).arg(millis(self.began.elapsed())).arg(how);
        call.arg(millis(CHECKPOINT_KEPT)).arg(&self.before);
        redis.run(&call).await
    }

    /// Claims the checkpoint, where that is not done. `Some` when another copy has it: its epoch.
    async fn take(&mut self) -> Result<Option<u64>, String> {
        let Some(redis) = self.settings.redis.as_ref().filter(|_| self.epoch == 0) else { return Ok(None) };
        let answer = self.claim(redis, "late").await?;
        match &answer[..] {
            [word, epoch, _, _] if word == "claimed" => {
                self.epoch = epoch.parse().map_err(|_| odd(&answer))?;
                Ok(None)
            }
            [word, epoch] if word == "later" => Ok(Some(epoch.parse().unwrap_or(u64::MAX))),
            _ => Err(odd(&answer)),
        }
    }

    /// `Some` when another copy has taken over: its epoch.
    async fn write(&mut self, record: &str) -> Result<Option<u64>, String> {
        // Redis may have been away until now.
        if let Some(epoch) = self.take().await? {
            return Ok(Some(epoch));
        }
        let redis = self.settings.redis.as_ref().ok_or("no Redis is configured")?;
        let script = redis::Script::new(include_str!("write.lua"));
        let mut call = script.prepare_invoke();
        call.key(&self.key).arg(&self.holder).arg(self.epoch).arg(record).arg(millis(CHECKPOINT_KEPT));
        call.arg(millis(self.began.elapsed()));
        match &redis.run(&call).await?[..] {
            [word] if word == "written" => Ok(None),
            [word, epoch, _] if word == "superseded" => Ok(Some(epoch.parse().unwrap_or(u64::MAX))),
            answer => Err(odd(answer)),
        }
    }

    fn checkpoint(&self, track: &Track, done: u64, frames: &[HandedOver]) -> Checkpoint {
        let frame = |known: &HandedOver| CheckpointFrame {
            hash: known.hash,
            time: known.time,
            wall_us: u64::try_from(known.wall.as_micros()).unwrap_or(u64::MAX),
        };
        Checkpoint {
            schema: CHECKPOINT_SCHEMA,
            worker: self.settings.worker.clone(),
            stream: self.settings.stream.clone(),
            encoding: track.encoding.clone(),
            clock_rate: track.clock_rate,
            done,
            frames: frames.iter().map(frame).collect(),
            updated: UnixMillis(millis(wall_now())),
        }
    }

    /// Writes checkpoints of this track until the sender of `stop` is dropped, then a last one.
    pub(crate) async fn run(mut self, track: Track, stop: watch::Receiver<()>) {
        if let Err(error) = self.keep(&track, stop).await {
            let _ = self.superseded.send(error);
        }
    }

    /// The error is that another copy has taken over.
    async fn keep(&mut self, track: &Track, mut stop: watch::Receiver<()>) -> Result<(), CheckpointError> {
        // So that the copy before ends now, and not with the first frame that is finished with here.
        if let Ok(Some(epoch)) = self.take().await {
            return Err(self.superseded_by(epoch, self.epoch));
        }
        let (mut noted, mut written) = (self.resumed, self.resumed);
        let mut record: Option<String> = None;
        let (mut last, mut looked, mut redis_from) = (Instant::now(), Instant::now(), Instant::now());
        let has_redis = self.settings.redis.is_some();
        let mut complained = false;
        loop {
            let stopping = stop.has_changed().is_err();
            let done = self.ledger.done();
            let due = done - noted >= self.rules.every_frames || last.elapsed() >= self.rules.every || stopping;
            if done > noted && due {
                let frames = self.ledger.up_to(done);
                last = Instant::now();
                noted = done;
                if frames.is_empty() {
                    tracing::warn!("a frame was finished with so late that it can be no checkpoint");
                } else {
                    let checkpoint = self.checkpoint(track, self.done_before + (done - self.resumed), &frames);
                    record = serde_json::to_string(&checkpoint).ok();
                    self.journal(checkpoint).await?;
                }
            }
            let look = looked.elapsed() >= LOOK_EVERY;
            if let (true, false, Some(journal)) = (look, has_redis, self.journal.clone()) {
                looked = Instant::now();
                let began = journal.began();
                // A disk that hangs tells of nobody.
                let later = tokio::task::spawn_blocking(move || journal.later_copy());
                if let Ok(Ok(Some(later))) = tokio::time::timeout(JOURNAL_WITHIN, later).await {
                    return Err(self.superseded_by(later, began));
                }
            }
            // The last one is tried whenever the one before failed.
            let may = has_redis && (Instant::now() >= redis_from || stopping);
            if let Some(text) = record.as_ref().filter(|_| (noted > written || look) && may) {
                match self.write(text).await {
                    Ok(None) => {
                        written = noted;
                        looked = Instant::now();
                        if std::mem::take(&mut complained) {
                            tracing::info!(worker = %self.settings.worker, "Redis has the checkpoint again");
                        }
                    }
                    Ok(Some(epoch)) => {
                        return Err(self.superseded_by(epoch, self.epoch));
                    }
                    Err(problem) => {
                        if !std::mem::replace(&mut complained, true) || stopping {
                            self.complain(&problem, stopping);
                        }
                        redis_from = Instant::now() + RETRY;
                    }
                }
            }
            if stopping {
                return Ok(());
            }
            tokio::select! {
                () = self.ledger.changed.notified() => {}
                _ = stop.changed() => {}
                () = tokio::time::sleep(self.rules.every.min(RETRY)) => {}
            }
        }
    }

    fn superseded_by(&self, epoch: u64, own: u64) -> CheckpointError {
        let (worker, stream) = (self.settings.worker.clone(), self.settings.stream.clone());
        CheckpointError::Superseded { worker, stream, epoch, own }
    }

    fn complain(&self, problem: &str, at_the_end: bool) {
        let (worker, stream) = (&self.settings.worker, &self.settings.stream);
        match (at_the_end, self.journal.is_some()) {
            (false, true) => tracing::warn!(%worker, %stream, %problem, "Redis takes no checkpoint; the journal does"),
            (false, false) => tracing::warn!(
                %worker, %stream, %problem,
                "Redis takes no checkpoint; a worker that ends before it is back goes on from the one before, unless \
                 Checkpoints.journal is set"
            ),
            (true, true) => tracing::warn!(%worker, %stream, %problem, "the last checkpoint is in the journal only"),
            (true, false) => tracing::warn!(
                %worker, %stream, %problem,
                "the last checkpoint is lost: the frames since the one before come again; set Checkpoints.journal"
            ),
        }
    }

    /// On disk first, unless the disk hangs. Written on a thread of its own, since a slow disk would
    /// hold up all streams of this one.
    async fn journal(&mut self, checkpoint: Checkpoint) -> Result<(), CheckpointError> {
        let Some(journal) = self.journal.clone() else { return Ok(()) };
        if self.hangs.take_if(|write| write.is_finished()).is_some() {
            tracing::info!("the journal's disk takes writes again");
        }
        if self.hangs.is_some() {
            return Ok(());
        }
        let (page, began) = (Page { epoch: self.epoch, checkpoint }, journal.began());
        let mut write = tokio::task::spawn_blocking(move || journal.write(&page));
        match tokio::time::timeout(JOURNAL_WITHIN, &mut write).await {
            Ok(Ok(Ok(Some(later)))) => return Err(self.superseded_by(later, began)),
            Ok(Ok(Err(error))) => {
                tracing::warn!(error = with_causes(&error), "the journal cannot be written");
            }
            Ok(_) => {}
            Err(_) => {
                tracing::warn!("the journal's disk hangs; checkpoints are in Redis only until it does not");
                self.hangs = Some(write);
            }
        }
        Ok(())
    }
}

/// Elsewhere: a disk that hangs holds up no other stream.
async fn in_journal(folder: PathBuf, settings: &CheckedConfig) -> Result<(Journal, Option<Page>), JournalError> {
    let (worker, stream, path) = (settings.worker.clone(), settings.stream.clone(), folder.clone());
    let opened = tokio::task::spawn_blocking(move || {
        let journal = Journal::open(&folder, &worker, &stream)?;
        let page = journal.read()?;
        Ok((journal, page))
    });
    opened.await.unwrap_or_else(|error| Err(JournalError::Io { path, doing: "read", source: error.into() }))
}

fn odd(answer: &[String]) -> String {
    format!("an answer that makes no sense: {answer:?}")
}

/// The one that is further.
fn latest(a: Option<Checkpoint>, b: Option<Checkpoint>) -> Option<Checkpoint> {
    a.into_iter().chain(b).max_by_key(|checkpoint| (checkpoint.done, checkpoint.updated))
}

#[cfg(test)]
mod tests;
