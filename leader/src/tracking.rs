//! Small helpers for tracking state over time: change detection, rate limiting and the start times
//! of conditions. The `node` crate uses them too.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_wire::Mono;

/// Stores `new` in `last` and returns whether it differs from the previous value.
pub fn update_if_changed<T: PartialEq + Clone>(last: &mut Option<T>, new: &T) -> bool {
    if last.as_ref() == Some(new) {
        return false;
    }
    *last = Some(new.clone());
    true
}

/// Returns true on the first call, and whenever `pause` has elapsed since it last returned true. In
/// those cases it sets `last` to `now`.
pub fn is_due(last: &mut Option<Mono>, now: Mono, pause: Duration) -> bool {
    let is_due = last.is_none_or(|last| now.since(last) >= pause);
    if is_due {
        *last = Some(now);
    }
    is_due
}

/// Maps each key in `present` to the time since which it has been continuously present. Keys that
/// are not in `before` start at `now`.
pub fn present_since<K: Ord>(
    before: &BTreeMap<K, Mono>,
    now: Mono,
    present: impl Iterator<Item = K>,
) -> BTreeMap<K, Mono> {
    let with_time = |key| {
        let since = before.get(&key).copied().unwrap_or(now);
        (key, since)
    };
    present.map(with_time).collect()
}
