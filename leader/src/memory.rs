//! What many parts remember, here and in the node: what they said last, when they did something last, since when something is so,
//! and how often it failed.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_wire::Mono;

/// Takes `new` into `said` and tells whether that is news.
pub fn is_news<T: PartialEq + Clone>(said: &mut Option<T>, new: &T) -> bool {
    if said.as_ref() == Some(new) {
        return false;
    }
    *said = Some(new.clone());
    true
}

/// True the first time, and whenever `pause` has passed since it was; `last` is `now` then.
pub fn is_due(last: &mut Option<Mono>, now: Mono, pause: Duration) -> bool {
    let is_due = last.is_none_or(|last| now.since(last) >= pause);
    if is_due {
        *last = Some(now);
    }
    is_due
}

/// All that are `there` now, each with the time since which it has been without a break, as `before` has it.
pub fn since_when<K: Ord>(before: &BTreeMap<K, Mono>, now: Mono, there: impl Iterator<Item = K>) -> BTreeMap<K, Mono> {
    let with_time = |key| {
        let since = before.get(&key).copied().unwrap_or(now);
        (key, since)
    };
    there.map(with_time).collect()
}

/// The pause after a failure: `first`, doubled for each of the `failures` before it, up to `longest`.
pub fn back_off(first: Duration, longest: Duration, failures: u32) -> Duration {
    (first * 2_u32.pow(failures.min(10))).min(longest)
}
