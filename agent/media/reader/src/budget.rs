//! Limits the memory used by frames that wait for a slow application or for a recording. Each
//! stream has a guaranteed allowance, so that no stream can starve another. Anything above that
//! comes from a process-wide pool, first come, first served.

use std::cmp::Ordering::{Equal, Greater, Less};
use std::sync::atomic::{AtomicUsize, Ordering};

/// The guaranteed allowance per stream, in bytes. This is several seconds of video for most
/// cameras.
pub(crate) const PER_STREAM_BYTES: usize = 4 << 20;

const SHARED_BYTES: usize = 64 << 20;

static PROCESS_BUDGET: Budget = Budget::new(SHARED_BYTES);

/// The number of bytes left in the shared pool.
#[derive(Debug)]
pub(crate) struct Budget(AtomicUsize);

/// One stream's reservation from the shared pool. Dropping it releases the bytes.
#[derive(Debug)]
pub(crate) struct Share {
    budget: &'static Budget,
    taken: usize,
}

impl Budget {
    pub(crate) const fn new(bytes: usize) -> Self {
        Self(AtomicUsize::new(bytes))
    }
}

impl Share {
    pub(crate) const fn of_process() -> Self {
        Self::new(&PROCESS_BUDGET)
    }

    pub(crate) const fn new(budget: &'static Budget) -> Self {
        Self { budget, taken: 0 }
    }

    /// Sets the stream's memory usage to `bytes`. Returns false and keeps the previous reservation
    /// if the shared pool does not have enough bytes left.
    pub(crate) fn hold(&mut self, bytes: usize) -> bool {
        let wanted = bytes.saturating_sub(PER_STREAM_BYTES);
        let left = &self.budget.0;
        match wanted.cmp(&self.taken) {
            Equal => {}
            Less => _ = left.fetch_add(self.taken - wanted, Ordering::Relaxed),
            Greater => {
                let more = wanted - self.taken;
                let take = |left: usize| left.checked_sub(more);
                if left
                    .fetch_update(Ordering::Relaxed, Ordering::Relaxed, take)
                    .is_err()
                {
                    return false;
                }
            }
        }

        self.taken = wanted;
        true
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.hold(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_have_an_allowance_and_share_the_rest() {
        static BUDGET: Budget = Budget::new(100);
        let mut streams = [(); 3].map(|()| Share::new(&BUDGET));
        assert!(
            streams
                .iter_mut()
                .all(|stream| stream.hold(PER_STREAM_BYTES))
        );

        let [first, second, third] = &mut streams;
        assert!(first.hold(PER_STREAM_BYTES + 70) && second.hold(PER_STREAM_BYTES + 30));
        assert!(
            !third.hold(PER_STREAM_BYTES + 1)
                && !second.hold(PER_STREAM_BYTES + 31)
                && third.hold(PER_STREAM_BYTES)
        );
        assert!(
            first.hold(PER_STREAM_BYTES + 60)
                && third.hold(PER_STREAM_BYTES + 10)
                && !second.hold(PER_STREAM_BYTES + 31)
        );

        drop(streams);
        assert!(
            Share::new(&BUDGET).hold(PER_STREAM_BYTES + 100),
            "dropping the shares refills the pool"
        );
    }
}
