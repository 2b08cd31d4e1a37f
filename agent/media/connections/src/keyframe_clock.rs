//! Predicts a stream's next keyframe. A client that reconnects cannot decode anything before a
//! keyframe, so a draining balancer disconnects each client shortly before one.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// The time that a client gets to reconnect before the keyframe.
const RECONNECT_TIME: Duration = Duration::from_millis(500);

/// Keyframes that arrive closer together than this belong to a burst, such as a replayed recording.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// Tracks one stream's keyframes in order to predict the next. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct KeyframeClock(Arc<Mutex<Keyframes>>);

#[derive(Debug, Default)]
struct Keyframes {
    last: Option<Instant>,
    interval: Option<Duration>,
}

impl KeyframeClock {
    /// Records that a keyframe has just arrived.
    pub fn tick(&self) {
        let now = Instant::now();
        let mut keyframes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let interval = keyframes.last.replace(now).map(|last| now - last);
        keyframes.interval = interval
            .filter(|interval| *interval >= MIN_INTERVAL)
            .or(keyframes.interval);
    }

    /// Returns how long to wait so that a client is disconnected shortly before a keyframe and
    /// misses the least video. It is zero if the next keyframe cannot be predicted.
    pub fn time_until_cheapest_disconnect(&self) -> Duration {
        let keyframes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some((last, interval)) = keyframes.last.zip(keyframes.interval) else {
            return Duration::ZERO;
        };
        let elapsed = last.elapsed();
        let best = interval - RECONNECT_TIME.min(interval / 2);
        best.checked_sub(elapsed)
            .unwrap_or_else(|| (best + interval).saturating_sub(elapsed))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn client_is_disconnected_just_early_enough_to_catch_the_next_keyframe() {
        let clock = KeyframeClock::default();
        let ms = Duration::from_millis;
        clock.tick();
        advance(ms(4000)).await;
        assert_eq!(
            clock.time_until_cheapest_disconnect(),
            ms(0),
            "the interval is still unknown"
        );

        clock.tick();
        clock.tick();
        for (step, wait) in [(1000, 2500), (2900, 3600), (60_000, 0)] {
            advance(ms(step)).await;
            assert_eq!(clock.time_until_cheapest_disconnect(), ms(wait));
        }
    }
}
