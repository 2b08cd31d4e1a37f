//! Tracks which frames were delivered and which the application has processed. Checkpoints are
//! built from this record.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::config::MAX_BUFFER;
use crate::lock;
use crate::resume::DeliveredFrame;

/// The number of recently delivered frames whose metadata is always kept for checkpoints. 4096
/// frames are 164 s at 25 fps.
const KEPT: usize = 4096;

/// The maximum number of delivered frames that are tracked for a slow application. It allows for a
/// full frame queue. Older frames can no longer be used as a checkpoint.
const MAX_FRAMES: usize = MAX_BUFFER + KEPT;

/// The number of frames that a checkpoint describes. This is enough to find the last processed
/// frame in a recording by its content, unless the scene is static.
const IN_CHECKPOINT: usize = 16;

/// The record of delivered frames, shared by the session, the frames and the checkpoint writer. The
/// lock is held only for a push or a copy of about 16 entries.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    frames: Mutex<Frames>,
    /// The 1-based number of the newest processed frame, or 0 if there is none.
    done: AtomicU64,
    /// Notified when the application marks a newer frame as processed.
    pub changed: Notify,
}

#[derive(Debug, Default)]
struct Frames {
    known: VecDeque<DeliveredFrame>,
    /// The total number of frames recorded, which is also the number of the newest frame.
    count: u64,
}

/// The handle through which a frame is marked as processed.
#[derive(Debug, Clone)]
pub(crate) struct LedgerEntry {
    ledger: Arc<Ledger>,
    number: u64,
}

impl LedgerEntry {
    /// Marks this frame and all earlier frames as processed.
    pub(crate) fn done(&self) {
        if self.ledger.done.fetch_max(self.number, Ordering::Relaxed) < self.number {
            self.ledger.changed.notify_one();
        }
    }
}

impl Ledger {
    /// Loads the frames that the worker processed before it restarted, oldest first.
    pub(crate) fn begin_with(&self, known: impl IntoIterator<Item = DeliveredFrame>) {
        let mut frames = lock(&self.frames);
        frames.known.extend(known);
        frames.count = frames.known.len() as u64;
        self.done.store(frames.count, Ordering::Relaxed);
    }

    /// Records the next delivered frame.
    pub(crate) fn note(self: &Arc<Self>, known: DeliveredFrame) -> LedgerEntry {
        let mut frames = lock(&self.frames);
        frames.known.push_back(known);
        frames.count += 1;
        let needed = self.done().saturating_sub(IN_CHECKPOINT as u64);
        let is_over = |frames: &Frames| frames.count - (frames.known.len() as u64) < needed;
        while frames.known.len() > KEPT && (is_over(&frames) || frames.known.len() > MAX_FRAMES) {
            frames.known.pop_front();
        }

        LedgerEntry {
            ledger: Arc::clone(self),
            number: frames.count,
        }
    }

    /// Returns the number of the newest processed frame.
    pub(crate) fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Returns up to `IN_CHECKPOINT` frames that end at frame `number`. The result is empty if that
    /// frame has been discarded.
    pub(crate) fn up_to(&self, number: u64) -> Vec<DeliveredFrame> {
        let frames = lock(&self.frames);
        let newer = usize::try_from(frames.count.saturating_sub(number)).unwrap_or(usize::MAX);
        let end = frames.known.len().saturating_sub(newer);
        frames
            .known
            .range(end.saturating_sub(IN_CHECKPOINT)..end)
            .copied()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn known(time: i64) -> DeliveredFrame {
        DeliveredFrame {
            hash: time as u64,
            time,
            wall: Duration::ZERO,
        }
    }

    #[test]
    fn checkpoint_ends_at_the_newest_processed_frame() {
        let ledger = Arc::new(Ledger::default());
        ledger.begin_with([known(-1)]);
        let entries: Vec<LedgerEntry> = (0..40).map(|n| ledger.note(known(n))).collect();
        assert_eq!((ledger.done(), ledger.up_to(1)), (1, vec![known(-1)]));
        entries[30].done();
        entries[3].done();
        assert_eq!(ledger.done(), 32);
        assert_eq!(ledger.up_to(32), (15..=30).map(known).collect::<Vec<_>>());
    }

    #[test]
    fn ledger_is_bounded_without_acknowledgements() {
        let ledger = Arc::new(Ledger::default());
        let first = ledger.note(known(0));
        (1..2 * MAX_FRAMES as i64).for_each(|n| drop(ledger.note(known(n))));
        first.done();
        assert_eq!(ledger.up_to(ledger.done()), []);
        assert!(ledger.frames.lock().expect("not poisoned").known.len() <= MAX_FRAMES);
    }

    #[test]
    fn ledger_grows_only_while_the_application_is_behind() {
        let ledger = Arc::new(Ledger::default());
        let entries: Vec<LedgerEntry> = (0..10_000).map(|n| ledger.note(known(n))).collect();
        entries[0].done();
        assert_eq!(ledger.up_to(1), [known(0)]);
        for n in 0..10_000 {
            ledger.note(known(10_000 + n)).done();
        }
        assert!(ledger.frames.lock().expect("not poisoned").known.len() <= KEPT);
    }
}
