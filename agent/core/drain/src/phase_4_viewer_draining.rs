//! Phase 4, viewer draining: viewers leave by themselves over a window; in its last part those left are disconnected,
//! a few at a time, at a pace that the other nodes can take, never all at once.

use std::time::Duration;

use crate::action::Action;
use crate::blockers::Blocker;
use crate::drain::Drain;
use crate::observation::Observation;
use crate::phase_3_worker_migration::disconnect_some;
use crate::transition::Step;

/// Pages with `players/mtxfleet.js` have left by then: they hear of it within 2.5 s, go within 10 s more, and play elsewhere from the
/// second keyframe on.
const LEAVE_BY_THEMSELVES: Duration = Duration::from_secs(20);

pub(crate) fn step(drain: &mut Drain, seen: &Observation, actions: &mut Vec<Action>) -> Step {
    let left = seen.viewers.len();
    if left == 0 {
        return Step::Done;
    }
    let spent = drain.spent_in_phase(seen.now);
    let window = drain.viewer_window();
    let latest = window.saturating_sub(drain.settings.viewer_cut);
    let earliest = LEAVE_BY_THEMSELVES.max(drain.spared()).min(latest);
    drain.hurry_disconnects(seen.now + earliest.saturating_sub(spent), left);
    let pace = drain.settings.pace();
    // Many viewers need more time at that pace than the cut has: it begins earlier for them, and ends later if need be.
    let cut_at = window.saturating_sub(Duration::from_secs_f64(left as f64 / pace)).clamp(earliest, latest);
    if spent < cut_at {
        let cut_in_ms = (cut_at - spent).as_millis() as u64;
        return Step::Wait(vec![Blocker::ViewersLeaving { left, cut_in_ms }]);
    }
    // Evenly over what is left of the window: those stay for now who can still go in it one by one.
    let total = left + drain.viewers_disconnected as usize;
    let evenly = pace.min(total as f64 / drain.settings.viewer_cut.as_secs_f64());
    let due = left.saturating_sub((evenly * window.saturating_sub(spent).as_secs_f64()) as usize);
    let sessions = seen.viewers.iter().map(|viewer| viewer.session.clone()).take(due.max(1));
    drain.viewers_disconnected += disconnect_some(drain, seen.now, sessions, actions);
    Step::Wait(vec![Blocker::ViewersCut { left }])
}
