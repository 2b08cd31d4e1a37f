//! Checkpoints let a worker resume after a restart. A checkpoint is read before the stream opens,
//! claimed once it is open, and written while it runs.
//!
//! ```text
//!   record in Redis (claimed with an epoch higher than that of any earlier instance) --> the record, or none
//!   journal on disk (used if Redis is unreachable or has an older checkpoint)        --'
//!   frame.done() ... every N frames or T seconds --> journal, then Redis: 'written', or 'superseded' -> the stream ends
//! ```

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use mtxfleet_wire::{
    CHECKPOINT_SCHEMA, CHECKPOINT_TTL, Checkpoint, CheckpointFrame, InvalidCheckpoint, UnixMillis,
    with_causes,
};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::clock::{millis, wall_now};
use crate::config::CheckedConfig;
pub use crate::config::Checkpoints;
pub use crate::error::CheckpointError;
use crate::frame::Track;
use crate::journal::{Journal, JournalError, JournalRecord};
use crate::ledger::Ledger;
use crate::resume::DeliveredFrame;
use crate::shared_redis::SharedRedis;

/// How long to retry Redis at startup before reading the checkpoint from the journal file on disk
/// instead.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for accessing the checkpoint's journal file. It limits how long a slow disk can
/// delay the write to Redis.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for agents to register in Redis. They write every second and reconnect within
/// two seconds.
const AGENTS_TIMEOUT: Duration = Duration::from_secs(3);

/// The delay before retrying a failed write to Redis.
const RETRY: Duration = Duration::from_secs(1);

/// How often to check for a second instance of this worker, even if no frames are being processed.
const OWNERSHIP_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The position at which a stream started. See [`crate::Stream::start`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Start {
    /// The stream started live, because checkpoints are off or none exists yet.
    Live,
    /// The stream resumed from a checkpoint. The next item is the frame after the last processed
    /// frame, or a discontinuity.
    Resumed {
        /// The number of frames that the worker processed before it restarted.
        done: u64,
        /// [`crate::Frame::rtp_time`] of the last processed frame.
        after: i64,
        /// The capture time of the last processed frame.
        at: SystemTime,
    },
    /// The stream started live, but a checkpoint may exist. Redis is unreachable or has lost its
    /// data, and the journal has no checkpoint.
    Unknown { why: String },
}

/// The extra state that a session needs when checkpoints are enabled.
pub(crate) struct Resuming {
    /// Tracks which frames were delivered and processed, so that checkpoints can be built from
    /// them.
    pub ledger: Arc<Ledger>,
    /// The last frames that the worker processed before it restarted. Empty if there was no
    /// checkpoint.
    pub tail: Vec<DeliveredFrame>,
    /// Receives an error when another instance of the worker takes over.
    pub superseded: oneshot::Receiver<CheckpointError>,
}

/// One worker's checkpoint of one stream.
pub(crate) struct Store {
    settings: CheckedConfig,
    rules: Checkpoints,
    key: String,
    holder: String,
    /// The worker instance that held the checkpoint when this instance read it. That instance
    /// always counts as the older one, regardless of Redis's clock.
    previous_holder: String,
    /// The epoch of this instance's claim on the checkpoint, or 0 before the claim. Each new claim
    /// gets a higher epoch.
    epoch: u64,
    /// The start time of this worker instance. If two instances claim the same checkpoint, the one
    /// that started later keeps it, regardless of the order of the claims.
    began: Instant,
    journal: Option<Arc<Journal>>,
    /// A write to the checkpoint's journal file that timed out and is still running. No further
    /// journal writes start until it finishes.
    stalled_write: Option<JoinHandle<Result<Option<u64>, JournalError>>>,
    /// The number of frames that the worker processed before it restarted.
    done_before: u64,
    ledger: Arc<Ledger>,
    /// The number of already processed frames that were copied from the checkpoint into `ledger` at
    /// startup. `done_before` already includes them.
    resumed: u64,
    /// Notifies the session that another instance has taken over.
    superseded: oneshot::Sender<CheckpointError>,
}

impl Store {
    /// Reads the checkpoint without claiming it. The checkpoint is claimed only once the stream is
    /// open. A worker instance that fails to open its stream therefore does not displace a running
    /// instance.
    pub(crate) async fn open(
        settings: &CheckedConfig,
        rules: Checkpoints,
    ) -> Result<(Self, Start, Resuming), CheckpointError> {
        let (journal, page) = match rules.journal.clone() {
            Some(folder) => {
                let (journal, page) = open_journal(folder, settings).await?;
                (Some(Arc::new(journal)), page)
            }
            None => (None, None),
        };
        let ledger = Arc::<Ledger>::default();
        let (notify, superseded) = oneshot::channel();
        let mut store = Self {
            settings: settings.clone(),
            rules,
            key: settings.keys.checkpoint(&settings.worker, &settings.stream),
            holder: uuid::Uuid::new_v4().to_string(),
            previous_holder: String::new(),
            epoch: 0,
            began: Instant::now(),
            journal,
            stalled_write: None,
            done_before: 0,
            ledger: Arc::clone(&ledger),
            resumed: 0,
            superseded: notify,
        };

        let (found, known) = match (store.read_at_start().await?, page) {
            (Ok((in_redis, written)), page) => {
                // Ignore the checkpoint in the journal file if another worker instance has claimed
                // the checkpoint since then (a higher epoch) and written it to Redis.
                let page = page
                    .filter(|page| page.epoch >= written)
                    .map(|page| page.checkpoint);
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
                let last = checkpoint
                    .frames
                    .last()
                    .map_or((0, 0), |frame| (frame.time, frame.wall_us));
                let at = SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(last.1));
                Start::Resumed {
                    done: checkpoint.done,
                    after: last.0,
                    at: at.unwrap_or(SystemTime::UNIX_EPOCH),
                }
            }
            (None, Some(why)) if settings.redis.is_some() => {
                tracing::warn!(
                    why,
                    "cannot read a checkpoint; starting from the live stream"
                );
                Start::Unknown { why }
            }
            (None, _) => Start::Live,
        };

        let frames = found
            .map(|checkpoint| checkpoint.frames)
            .unwrap_or_default();
        let tail: Vec<DeliveredFrame> = frames
            .into_iter()
            .map(|frame| DeliveredFrame {
                hash: frame.hash,
                time: frame.time,
                wall: Duration::from_micros(frame.wall_us),
            })
            .collect();
        ledger.begin_with(tail.iter().copied());
        store.resumed = ledger.done();
        Ok((
            store,
            start,
            Resuming {
                ledger,
                tail,
                superseded,
            },
        ))
    }

    /// Reads the checkpoint from Redis, along with the epoch under which it was written. The inner
    /// error means that Redis was unavailable.
    async fn read_at_start(
        &mut self,
    ) -> Result<Result<(Option<Checkpoint>, u64), String>, CheckpointError> {
        let Some(redis) = &self.settings.redis else {
            return Ok(Err("no Redis is configured".to_owned()));
        };
        let until = Instant::now() + CLAIM_TIMEOUT;
        loop {
            let answer = self.claim(redis, "look").await;
            let why = match answer.as_deref() {
                Ok(answer @ [status, record, written, holder]) if status == "found" => {
                    self.previous_holder.clone_from(holder);
                    match written.parse() {
                        Ok(written) => return Ok(Ok((self.checked(record)?, written))),
                        Err(_) => unexpected_reply(answer),
                    }
                }
                Ok([status, what]) if status == "damaged" => {
                    let why = InvalidCheckpoint::Damaged(what.clone());
                    return Err(CheckpointError::Invalid {
                        place: self.key.clone(),
                        why,
                    });
                }
                Ok(answer) => unexpected_reply(answer),
                Err(why) => why.clone(),
            };

            if Instant::now() >= until {
                return Ok(Err(format!("Redis is unavailable: {why}")));
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Called when Redis has no checkpoint. If Redis has recently lost its data, a checkpoint may
    /// have been lost with it, and this returns an explanation.
    async fn lost(&self) -> Option<String> {
        let redis = self.settings.redis.as_ref()?;
        // When an agent finds that Redis has lost its data, it registers its node and records the
        // loss in one step. If no nodes are registered, the agents have not noticed yet or do not
        // use this Redis.
        let until = Instant::now() + AGENTS_TIMEOUT;

        // If the Redis user may not read these keys, assume that nothing was lost.
        while !redis.exists(self.settings.keys.nodes()).await.ok()? && Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        let was_emptied = redis.exists(self.settings.keys.emptied()).await.ok()?;
        was_emptied.then(|| {
            "Redis recently lost all its data, possibly including this worker's checkpoint"
                .to_owned()
        })
    }

    fn checked(&self, record: &str) -> Result<Option<Checkpoint>, CheckpointError> {
        if record.is_empty() {
            return Ok(None);
        }
        match Checkpoint::read(record, &self.settings.worker, &self.settings.stream) {
            Ok(checkpoint) => Ok(Some(checkpoint)),
            Err(why) => Err(CheckpointError::Invalid {
                place: format!("{} in Redis", self.key),
                why,
            }),
        }
    }

    /// Runs `claim.lua` and returns its reply.
    ///
    /// If `how` is `look`, the script only reads the checkpoint. If `how` is `late`, the script
    /// claims the checkpoint, unless a worker instance that started later holds it.
    async fn claim(&self, redis: &SharedRedis, how: &str) -> Result<Vec<String>, String> {
        let known = self.journal.as_ref().map_or(0, |journal| journal.epoch());
        let script = redis::Script::new(include_str!("claim.lua"));
        let mut call = script.prepare_invoke();
        call.key(&self.key)
            .arg(&self.holder)
            .arg(known)
            .arg(millis(self.began.elapsed()))
            .arg(how);
        call.arg(millis(CHECKPOINT_TTL)).arg(&self.previous_holder);
        redis.run(&call).await
    }

    /// Claims the checkpoint for this worker instance, unless it has already done so. If a newer
    /// instance holds the checkpoint, returns the epoch of that instance's claim.
    async fn take(&mut self) -> Result<Option<u64>, String> {
        let Some(redis) = self.settings.redis.as_ref().filter(|_| self.epoch == 0) else {
            return Ok(None);
        };
        let answer = self.claim(redis, "late").await?;
        match &answer[..] {
            [status, epoch, _, _] if status == "claimed" => {
                self.epoch = epoch.parse().map_err(|_| unexpected_reply(&answer))?;
                Ok(None)
            }
            [status, epoch] if status == "later" => Ok(Some(epoch.parse().unwrap_or(u64::MAX))),
            _ => Err(unexpected_reply(&answer)),
        }
    }

    /// Writes the checkpoint record to Redis. If another worker instance has taken over the
    /// checkpoint, returns the epoch of that instance's claim.
    async fn write(&mut self, record: &str) -> Result<Option<u64>, String> {
        // Claim the checkpoint first. That has not happened yet if Redis was unreachable until now.
        if let Some(epoch) = self.take().await? {
            return Ok(Some(epoch));
        }

        let redis = self
            .settings
            .redis
            .as_ref()
            .ok_or("no Redis is configured")?;
        let script = redis::Script::new(include_str!("write.lua"));
        let mut call = script.prepare_invoke();
        call.key(&self.key)
            .arg(&self.holder)
            .arg(self.epoch)
            .arg(record)
            .arg(millis(CHECKPOINT_TTL));
        call.arg(millis(self.began.elapsed()));

        match &redis.run(&call).await?[..] {
            [status] if status == "written" => Ok(None),
            [status, epoch, _] if status == "superseded" => {
                Ok(Some(epoch.parse().unwrap_or(u64::MAX)))
            }
            answer => Err(unexpected_reply(answer)),
        }
    }

    fn checkpoint(&self, track: &Track, done: u64, frames: &[DeliveredFrame]) -> Checkpoint {
        Checkpoint {
            schema: CHECKPOINT_SCHEMA,
            worker: self.settings.worker.clone(),
            stream: self.settings.stream.clone(),
            encoding: track.encoding.clone(),
            clock_rate: track.clock_rate,
            done,
            frames: frames
                .iter()
                .map(|known| CheckpointFrame {
                    hash: known.hash,
                    time: known.time,
                    wall_us: u64::try_from(known.wall.as_micros()).unwrap_or(u64::MAX),
                })
                .collect(),
            updated: UnixMillis(millis(wall_now())),
        }
    }

    /// Writes checkpoints for `track` until the sender of `stop` is dropped, and then writes a
    /// final one.
    pub(crate) async fn run(mut self, track: Track, stop: watch::Receiver<()>) {
        if let Err(error) = self.keep(&track, stop).await {
            let _ = self.superseded.send(error);
        }
    }

    /// Writes checkpoints in a loop. It fails only if another instance of this worker has taken
    /// over the checkpoint.
    async fn keep(
        &mut self,
        track: &Track,
        mut stop: watch::Receiver<()>,
    ) -> Result<(), CheckpointError> {
        // Claim the checkpoint immediately, so that the previous worker instance stops now and not
        // only when this instance first writes.
        if let Ok(Some(epoch)) = self.take().await {
            return Err(self.superseded_by(epoch, self.epoch));
        }

        let mut noted = self.resumed;
        let mut written = self.resumed;
        let mut record: Option<String> = None;
        let mut last = Instant::now();
        let mut last_check = Instant::now();
        let mut redis_from = Instant::now();
        let has_redis = self.settings.redis.is_some();
        let mut warned = false;
        loop {
            let stopping = stop.has_changed().is_err();
            let done = self.ledger.done();
            let due = done - noted >= self.rules.every_frames
                || last.elapsed() >= self.rules.every
                || stopping;
            if done > noted && due {
                let frames = self.ledger.up_to(done);
                last = Instant::now();
                noted = done;
                if frames.is_empty() {
                    tracing::warn!(
                        "a frame was marked as done too late to be used as a checkpoint"
                    );
                } else {
                    let checkpoint =
                        self.checkpoint(track, self.done_before + (done - self.resumed), &frames);
                    record = serde_json::to_string(&checkpoint).ok();
                    self.journal(checkpoint).await?;
                }
            }

            let check_due = last_check.elapsed() >= OWNERSHIP_CHECK_INTERVAL;
            if let (true, false, Some(journal)) = (check_due, has_redis, self.journal.clone()) {
                last_check = Instant::now();
                let began = journal.began();
                // Check the journal file for a newer instance of this worker. If the disk does not
                // respond, assume that there is none.
                let later = tokio::task::spawn_blocking(move || journal.newer_instance());
                if let Ok(Ok(Some(later))) = tokio::time::timeout(JOURNAL_TIMEOUT, later).await {
                    return Err(self.superseded_by(later, began));
                }
            }

            // After a failed write, Redis is not tried again until `redis_from`. The final write at
            // shutdown ignores that delay.
            let may = has_redis && (Instant::now() >= redis_from || stopping);
            if let Some(text) = record
                .as_ref()
                .filter(|_| (noted > written || check_due) && may)
            {
                match self.write(text).await {
                    Ok(None) => {
                        written = noted;
                        last_check = Instant::now();
                        if std::mem::take(&mut warned) {
                            tracing::info!(worker = %self.settings.worker, "writing checkpoints to Redis works again");
                        }
                    }
                    Ok(Some(epoch)) => {
                        return Err(self.superseded_by(epoch, self.epoch));
                    }
                    Err(problem) => {
                        if !std::mem::replace(&mut warned, true) || stopping {
                            self.warn_write_failed(&problem, stopping);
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
        let worker = self.settings.worker.clone();
        let stream = self.settings.stream.clone();
        CheckpointError::Superseded {
            worker,
            stream,
            epoch,
            own,
        }
    }

    fn warn_write_failed(&self, problem: &str, at_the_end: bool) {
        let worker = &self.settings.worker;
        let stream = &self.settings.stream;
        match (at_the_end, self.journal.is_some()) {
            (false, true) => {
                tracing::warn!(%worker, %stream, %problem, "cannot write the checkpoint to Redis; using the journal only")
            }
            (false, false) => tracing::warn!(
                %worker, %stream, %problem,
                "cannot write the checkpoint to Redis; if the worker stops now, it will resume \
                 from an older checkpoint (set Checkpoints.journal to avoid this)"
            ),
            (true, true) => {
                tracing::warn!(%worker, %stream, %problem, "the final checkpoint is in the journal only")
            }
            (true, false) => tracing::warn!(
                %worker, %stream, %problem,
                "the final checkpoint is lost, so frames since the previous one will be \
                 delivered again; set Checkpoints.journal"
            ),
        }
    }

    /// Writes the checkpoint to the journal, unless an earlier write is stalled. The write runs on
    /// a blocking thread, because a slow disk would otherwise stall other streams.
    async fn journal(&mut self, checkpoint: Checkpoint) -> Result<(), CheckpointError> {
        let Some(journal) = self.journal.clone() else {
            return Ok(());
        };
        if self
            .stalled_write
            .take_if(|write| write.is_finished())
            .is_some()
        {
            tracing::info!("the journal's disk is responding again");
        }

        if self.stalled_write.is_some() {
            return Ok(());
        }
        let page = JournalRecord {
            epoch: self.epoch,
            checkpoint,
        };
        let began = journal.began();
        let mut write = tokio::task::spawn_blocking(move || journal.write(&page));
        match tokio::time::timeout(JOURNAL_TIMEOUT, &mut write).await {
            Ok(Ok(Ok(Some(later)))) => return Err(self.superseded_by(later, began)),
            Ok(Ok(Err(error))) => {
                tracing::warn!(error = with_causes(&error), "cannot write the journal");
            }
            Ok(Ok(Ok(None))) => {}
            Ok(Err(error)) => tracing::warn!(%error, "cannot write the journal"),
            Err(_) => {
                tracing::warn!(
                    "the journal's disk is not responding; writing checkpoints to Redis only \
                     until it recovers"
                );
                self.stalled_write = Some(write);
            }
        }

        Ok(())
    }
}

/// Opens and reads the journal on a blocking thread, so that a stalled disk does not delay other
/// streams.
async fn open_journal(
    folder: PathBuf,
    settings: &CheckedConfig,
) -> Result<(Journal, Option<JournalRecord>), JournalError> {
    let worker = settings.worker.clone();
    let stream = settings.stream.clone();
    let path = folder.clone();
    let opened = tokio::task::spawn_blocking(move || {
        let journal = Journal::open(&folder, &worker, &stream)?;
        let page = journal.read()?;
        Ok((journal, page))
    });
    opened.await.unwrap_or_else(|error| {
        Err(JournalError::Io {
            path,
            doing: "read",
            source: error.into(),
        })
    })
}

fn unexpected_reply(answer: &[String]) -> String {
    format!("unexpected reply from Redis: {answer:?}")
}

/// Returns the checkpoint that has progressed further.
fn latest(a: Option<Checkpoint>, b: Option<Checkpoint>) -> Option<Checkpoint> {
    a.into_iter()
        .chain(b)
        .max_by_key(|checkpoint| (checkpoint.done, checkpoint.updated))
}

#[cfg(test)]
mod tests;
