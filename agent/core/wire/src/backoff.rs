//! Exponential backoff, shared by every retry loop.
//!
//! We do not use `backon`, because the pure crates need the delay as a value, and the other loops
//! wait for it inside a `select!` and reset it while they run.

use std::time::Duration;

/// A retry delay that grows after each failure, up to a maximum. By default, the delay doubles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    factor: u32,
    failures: u32,
}

impl Backoff {
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self {
            initial,
            max,
            factor: 2,
            failures: 0,
        }
    }

    /// Sets the factor by which each failure multiplies the delay.
    #[must_use]
    pub const fn with_factor(self, factor: u32) -> Self {
        Self { factor, ..self }
    }

    /// Returns the delay after `failures` earlier failures, for callers that keep their own count.
    pub fn after(self, failures: u32) -> Duration {
        self.initial
            .saturating_mul(self.factor.saturating_pow(failures))
            .min(self.max)
    }

    /// Returns the current delay.
    pub fn delay(self) -> Duration {
        self.after(self.failures)
    }

    /// Counts a failure. Returns the delay from before it was counted, so the first call returns
    /// the initial delay.
    pub fn fail(&mut self) -> Duration {
        let delay = self.delay();
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// Returns the number of failures since the last reset.
    pub const fn failures(self) -> u32 {
        self.failures
    }

    pub const fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_maximum_and_restarts_after_a_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        assert_eq!([(); 5].map(|()| backoff.fail().as_secs()), [1, 2, 4, 5, 5]);
        assert_eq!(backoff.after(u32::MAX), Duration::from_secs(5));
        backoff.reset();
        assert_eq!(backoff.delay(), Duration::from_secs(1));
    }

    #[test]
    fn delay_grows_by_the_given_factor() {
        let mut backoff =
            Backoff::new(Duration::from_secs(1), Duration::from_secs(20)).with_factor(3);
        assert_eq!([(); 4].map(|()| backoff.fail().as_secs()), [1, 3, 9, 20]);
    }
}
