//! Detects replayed datagrams from one sender. It remembers the counters in a window below the
//! highest counter seen, as in RFC 6479.

use std::collections::BTreeSet;

/// Counters at least this far below the highest one are rejected. A node sends about 50 datagrams a
/// second in total, and more while a new node syncs, so the window tolerates seconds of reordering.
pub const WINDOW: u64 = 1024;

/// The counters seen within the window from one sender since that sender started. A sender uses one
/// counter for all its peers, so each receiver sees a smaller share of the values as the fleet
/// grows.
#[derive(Debug, Clone)]
pub struct ReplayWindow(BTreeSet<u64>);

impl ReplayWindow {
    /// Creates a window from the first counter seen, which is always accepted.
    pub fn starting_with(counter: u64) -> Self {
        Self([counter].into())
    }

    /// Records `counter` and returns true if it is new and not too old.
    pub fn accept(&mut self, counter: u64) -> bool {
        let highest = self
            .0
            .last()
            .map_or(counter, |highest| counter.max(*highest));
        let is_too_old = |counter: &u64| highest - counter >= WINDOW;
        while self.0.first().is_some_and(is_too_old) {
            self.0.pop_first();
        }
        !is_too_old(&counter) && self.0.insert(counter)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_counter_is_accepted_once() {
        let mut window = ReplayWindow::starting_with(7);
        assert!(!window.accept(7));
        assert!(window.accept(8));
        assert!(!window.accept(8));
        assert!(window.accept(u64::MAX));
        assert!(!window.accept(u64::MAX));
        assert!(!window.accept(8), "far below the window");
    }

    #[test]
    fn the_window_has_exactly_its_width() {
        let mut window = ReplayWindow::starting_with(0);
        assert!(window.accept(WINDOW));
        assert!(
            !window.accept(0),
            "exactly one window below the highest counter"
        );
        assert!(window.accept(1));
    }

    proptest! {
        #[test]
        fn window_matches_a_reference_set(
            start in 0..5_000_u64,
            counters in prop::collection::vec(prop_oneof![0..8_000_u64, 3_000..3_400_u64], 1..400),
        ) {
            let mut window = ReplayWindow::starting_with(start);
            let mut seen = HashSet::from([start]);
            let mut highest = start;
            for counter in counters {
                let fresh = !seen.contains(&counter) && counter + WINDOW > highest;
                prop_assert_eq!(window.accept(counter), fresh);
                if fresh {
                    seen.insert(counter);
                    highest = highest.max(counter);
                }
            }
        }
    }
}
