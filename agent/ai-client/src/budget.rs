//! Limits the memory used by frames that wait for a slow application or for a recording. Each stream has a guaranteed
//! allowance, so that no stream can starve another. Anything above that comes from a process-wide pool, first come,
//! first served.

use std::cmp::Ordering::{Equal, Greater, Less};
use std::sync::atomic::{AtomicUsize, Ordering};

/// The guaranteed allowance per stream, in bytes. This is several seconds of video for most cameras.
pub(crate) const OWN: usize = 4 << 20;

const COMMON: usize = 64 << 20;

static OF_PROCESS: Budget = Budget::new(COMMON);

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
        Self::of(&OF_PROCESS)
    }

    pub(crate) const fn of(budget: &'static Budget) -> Self {
        Self { budget, taken: 0 }
    }

    /// Sets the stream's usage to `bytes`. Returns false and keeps the previous reservation if the pool is too small.
    pub(crate) fn hold(&mut self, bytes: usize) -> bool {
        let wanted = bytes.saturating_sub(OWN);
        let left = &self.budget.0;
        match wanted.cmp(&self.taken) {
            Equal => {}
            Less => _ = left.fetch_add(self.taken - wanted, Ordering::Relaxed),
            Greater => {
                let more = wanted - self.taken;
                let take = |left: usize| left.checked_sub(more);
                if left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_err() {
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
    fn each_stream_has_its_own_and_beyond_that_who_comes_first_until_it_gives_back() {
        static BUDGET: Budget = Budget::new(100);
        let mut streams = [(); 3].map(|()| Share::of(&BUDGET));
        assert!(streams.iter_mut().all(|stream| stream.hold(OWN)));
        let [first, second, third] = &mut streams;
        assert!(first.hold(OWN + 70) && second.hold(OWN + 30));
        assert!(!third.hold(OWN + 1) && !second.hold(OWN + 31) && third.hold(OWN));
        assert!(first.hold(OWN + 60) && third.hold(OWN + 10) && !second.hold(OWN + 31));
        drop(streams);
        assert!(Share::of(&BUDGET).hold(OWN + 100), "dropping the shares refills the pool");
    }
}
