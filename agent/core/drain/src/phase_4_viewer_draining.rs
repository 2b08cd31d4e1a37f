//! Phase 4, viewer draining: viewers get a time window in which to leave. In the last part of the
//! window, the remaining viewers are disconnected at a limited rate so that the other nodes can
//! absorb them.

use std::time::Duration;

use crate::action::Action;
use crate::blockers::Blocker;
use crate::drain::Drain;
use crate::observation::Observation;
use crate::phase_3_worker_migration::disconnect_some;
use crate::transition::Step;

/// Web pages that use `players/mtxfleet.js` leave a draining node within this time. They learn of
/// the drain within 2.5 s, start to switch within another 10 s, and play from the new node at its
/// second keyframe.
const PLAYER_SWITCH_TIME: Duration = Duration::from_secs(20);

pub(crate) fn step(drain: &mut Drain, seen: &Observation, actions: &mut Vec<Action>) -> Step {
    let left = seen.viewers.len();
    if left == 0 {
        return Step::Done;
    }

    let spent = drain.spent_in_phase(seen.now);
    let window = drain.viewer_window();
    let latest = window.saturating_sub(drain.settings.viewer_cut);
    let earliest = PLAYER_SWITCH_TIME.max(drain.disconnect_delay()).min(latest);
    drain.speed_up_disconnects(seen.now + earliest.saturating_sub(spent), left);

    let pace = drain.settings.pace();
    // With many viewers, disconnecting them at the permitted rate takes longer than the time
    // configured for it (`viewer_cut`). Disconnects then start earlier and may also end later.
    let cut_at = window
        .saturating_sub(Duration::from_secs_f64(left as f64 / pace))
        .clamp(earliest, latest);
    if spent < cut_at {
        let cut_in_ms = (cut_at - spent).as_millis() as u64;
        return Step::Wait(vec![Blocker::ViewersLeaving { left, cut_in_ms }]);
    }

    // Spread the disconnects evenly over the rest of the viewer window. Disconnect only those
    // viewers now for whom there would not be enough time later.
    let total = left + drain.viewers_disconnected as usize;
    let evenly = pace.min(total as f64 / drain.settings.viewer_cut.as_secs_f64());
    let due = left.saturating_sub((evenly * window.saturating_sub(spent).as_secs_f64()) as usize);
    let sessions = seen
        .viewers
        .iter()
        .map(|viewer| viewer.session.clone())
        .take(due.max(1));
    drain.viewers_disconnected += disconnect_some(drain, seen.now, sessions, actions);
    Step::Wait(vec![Blocker::DisconnectingViewers { left }])
}
