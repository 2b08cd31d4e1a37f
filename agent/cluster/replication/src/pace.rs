//! Lets the versions of a bulk change through the control API share reloads. A reload costs the agent
//! and MediaMTX time for every path, not only for those that have changed.

use std::time::Duration;

use tokio::time::Instant;

/// A bulk change has ended after this long without a new version.
const QUIET_TIME: Duration = Duration::from_millis(400);
/// A bulk change that continues is loaded this often. A viewer of an on-demand path waits for 10 s.
const MAX_DELAY: Duration = Duration::from_secs(4);

#[derive(Default)]
pub struct Pace {
    last_version: Option<Instant>,
    postponed_since: Option<Instant>,
}

impl Pace {
    /// Records a new version, and returns whether its reload must wait until [`Self::due`].
    pub(crate) fn postpones(&mut self, now: Instant) -> bool {
        let last = self.last_version.replace(now);
        let is_bulk = last.is_some_and(|last| now < last + QUIET_TIME);
        is_bulk && now < *self.postponed_since.get_or_insert(now) + MAX_DELAY
    }

    pub(crate) fn due(&self) -> Option<Instant> {
        Some((self.postponed_since? + MAX_DELAY).min(self.last_version? + QUIET_TIME))
    }

    pub(crate) const fn reloaded(&mut self) {
        self.postponed_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_write_loads_immediately_and_a_long_series_regularly() {
        let mut pace = Pace::default();
        let start = Instant::now();
        let at = |tenths: u64| start + Duration::from_millis(100 * tenths);
        let mut reloads = Vec::new();
        for tenths in 0..100 {
            if !pace.postpones(at(tenths)) {
                reloads.push(tenths);
                pace.reloaded();
            }
        }
        assert_eq!(reloads, [0, 41, 82]);
        assert_eq!(pace.due(), Some(at(103)));
    }
}
