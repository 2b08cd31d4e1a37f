//! Phase 3, worker migration: each worker opens a leg on another node before it closes its leg on
//! this node.
//!
//! The overlap doubles a stream's bandwidth, so legs move in batches that fit the other nodes'
//! spare bandwidth. Readers that count as workers but have no leg ID cannot be told to move, and
//! are disconnected at a limited rate after all legs have moved. At the deadline the remaining legs
//! are disconnected too, so that they reconnect through the stable URL. No client is disconnected
//! while load balancers may still route it back here (see `newcomers`).

use std::collections::BTreeSet;
use std::time::Duration;

use mtxfleet_wire::{Bitrate, LegEnd, LegNotice, Mono};

use crate::action::Action;
use crate::blockers::Blocker;
use crate::drain::Drain;
use crate::observation::{Observation, ObservedLeg, Successor};
use crate::transition::Step;

/// The number of legs that move concurrently when the other nodes' spare bandwidth is unknown.
const DEFAULT_BATCH_SIZE: usize = 8;
/// The bitrate assumed for a stream whose bitrate is unknown. It is typical of a 1080p camera.
const DEFAULT_BITRATE: Bitrate = Bitrate(4_000_000);
/// A disconnect is retried if the session is still open after this long.
const DISCONNECT_RETRY_DELAY: Duration = Duration::from_secs(2);

pub(crate) fn step(drain: &mut Drain, seen: &Observation, actions: &mut Vec<Action>) -> Step {
    if drain.without_progress(seen.now) >= drain.settings.worker_deadline {
        return disconnect_the_rest(drain, seen, actions);
    }
    let mut blockers = move_next_batch(drain, seen, actions);
    if let Some(newcomers) = drain.disconnect_blocker(seen) {
        blockers.push(newcomers);
        return Step::Wait(blockers);
    }
    blockers.extend(disconnect_readers_after_legs(drain, seen, actions));
    Step::wait_unless_empty(blockers)
}

/// Disconnects the readers without a leg ID once all legs have moved.
pub(crate) fn disconnect_readers_after_legs(
    drain: &mut Drain,
    seen: &Observation,
    actions: &mut Vec<Action>,
) -> Option<Blocker> {
    if seen.legs.is_empty() {
        disconnect_readers(drain, seen, actions);
    }
    (!seen.readers.is_empty()).then_some(Blocker::Readers {
        left: seen.readers.len(),
    })
}

pub(crate) fn move_next_batch(
    drain: &mut Drain,
    seen: &Observation,
    actions: &mut Vec<Action>,
) -> Vec<Blocker> {
    let mut blockers = Vec::new();
    let mut spare = SpareBandwidth::for_batch(drain, &seen.candidates);
    let mut batch: Vec<LegNotice> = Vec::new();
    let (asked, waiting): (Vec<&ObservedLeg>, Vec<&ObservedLeg>) =
        seen.legs.iter().partition(|leg| {
            drain
                .legs
                .get(&leg.leg)
                .is_some_and(|progress| progress.asked && progress.failed.is_none())
        });
    for leg in asked {
        spare.take(leg);
        blockers.push(Blocker::Moving {
            worker: leg.worker.clone(),
            stream: leg.stream.clone(),
        });
    }

    for leg in waiting {
        if let Some(why) = drain
            .legs
            .get(&leg.leg)
            .and_then(|progress| progress.failed.clone())
        {
            blockers.push(Blocker::CannotMove {
                worker: leg.worker.clone(),
                stream: leg.stream.clone(),
                why,
            });
            continue;
        }

        let Some(mut notice) = drain.notice(&leg.leg, &seen.candidates) else {
            continue;
        };
        let may_wait = seen.now.since(drain.live.begun) < drain.settings.warm_timeout;
        let warm = notice.candidates.iter().any(|c| c.warm);
        if (may_wait && !warm) || notice.candidates.is_empty() {
            let first_choice = notice.candidates.first().map(|c| c.node.clone());
            blockers.push(Blocker::NotWarm {
                stream: leg.stream.clone(),
                first_choice,
            });
            continue;
        }

        if !spare.fits(leg) {
            blockers.push(Blocker::InNextBatch {
                worker: leg.worker.clone(),
                stream: leg.stream.clone(),
            });
            continue;
        }

        spare.take(leg);
        if let Some(progress) = drain.legs.get_mut(&leg.leg) {
            progress.asked = true;
            progress.asked_once = true;
        }
        blockers.push(Blocker::Moving {
            worker: leg.worker.clone(),
            stream: leg.stream.clone(),
        });

        // The ranking of nodes has been fixed since the first notice, but another node may have
        // opened the stream since then. List the nodes that have it open first.
        notice.candidates.sort_by_key(|candidate| !candidate.warm);
        batch.push(notice);
    }

    if !batch.is_empty() {
        actions.push(Action::Move(batch));
    }
    blockers
}

/// The spare bandwidth of the destination nodes, which limits how many legs move concurrently.
pub(crate) struct SpareBandwidth {
    bandwidth: Option<u64>,
    legs: usize,
}

impl SpareBandwidth {
    pub(crate) fn for_batch(drain: &Drain, candidates: &[Successor]) -> Self {
        let spare: Option<u64> = candidates
            .iter()
            .map(|c| c.spare.map(|spare| spare.0))
            .sum();
        Self {
            bandwidth: spare.map(|spare| (spare as f64 * drain.settings.batch) as u64),
            legs: 0,
        }
    }

    /// Whether the leg fits the bandwidth budget. The first leg always fits, so that a drain also
    /// finishes when all other nodes are at capacity.
    pub(crate) fn fits(&self, leg: &ObservedLeg) -> bool {
        let needed = leg.bitrate.unwrap_or(DEFAULT_BITRATE).0;
        self.legs == 0
            || self
                .bandwidth
                .map_or(self.legs < DEFAULT_BATCH_SIZE, |left| left >= needed)
    }

    pub(crate) fn take(&mut self, leg: &ObservedLeg) {
        let needed = leg.bitrate.unwrap_or(DEFAULT_BITRATE).0;
        self.legs += 1;
        self.bandwidth = self.bandwidth.map(|left| left.saturating_sub(needed));
    }
}

fn disconnect_the_rest(drain: &mut Drain, seen: &Observation, actions: &mut Vec<Action>) -> Step {
    for leg in &seen.legs {
        if let Some(progress) = drain.legs.get_mut(&leg.leg) {
            progress.end = LegEnd::Disconnected;
        }
    }

    disconnect_some(
        drain,
        seen.now,
        seen.legs.iter().map(|leg| leg.session.clone()),
        actions,
    );
    disconnect_readers(drain, seen, actions);

    let left = seen.legs.len() + seen.readers.len();
    if left == 0 {
        Step::Done
    } else {
        Step::Wait(vec![Blocker::Connections { left }])
    }
}

pub(crate) fn disconnect_readers(drain: &mut Drain, seen: &Observation, actions: &mut Vec<Action>) {
    let sessions = seen.readers.iter().map(|reader| reader.session.clone());
    drain.readers_disconnected += disconnect_some(drain, seen.now, sessions, actions);
}

/// Disconnects as many sessions as the rate limit allows now. Returns the number of sessions that
/// were disconnected for the first time, which excludes retries.
pub(crate) fn disconnect_some(
    drain: &mut Drain,
    now: Mono,
    sessions: impl Iterator<Item = String>,
    actions: &mut Vec<Action>,
) -> u32 {
    let pace = drain.settings.pace();
    let window = pace_window(pace);
    let lately = drain
        .live
        .disconnecting
        .values()
        .filter(|asked| now.since(**asked) < window)
        .count();
    let mut budget = (pace.max(1.0) as usize).saturating_sub(lately);
    let mut first_time = 0;

    // Retries go last, so that a session that refuses to close cannot starve the others.
    let (again, never): (Vec<String>, Vec<String>) =
        sessions.partition(|session| drain.live.disconnecting.contains_key(session));
    for session in never.into_iter().chain(again) {
        if budget == 0 {
            break;
        }
        let asked = drain.live.disconnecting.get(&session).copied();
        if asked.is_some_and(|asked| now.since(asked) < DISCONNECT_RETRY_DELAY) {
            continue;
        }

        budget -= 1;
        first_time += u32::from(asked.is_none());
        drain.live.disconnecting.insert(session.clone(), now);
        actions.push(Action::Disconnect { session });
    }

    first_time
}

/// The time window over which the disconnect rate is limited: one second, or longer for rates below
/// one disconnect per second.
fn pace_window(pace: f64) -> Duration {
    Duration::from_secs_f64((1.0 / pace).max(1.0))
}

/// Forgets closed sessions once they no longer count against the rate limit.
pub(crate) fn forget_disconnected(drain: &mut Drain, seen: &Observation) {
    let window = pace_window(drain.settings.pace());
    let listed: BTreeSet<&String> = seen.sessions().collect();
    drain
        .live
        .disconnecting
        .retain(|session, at| seen.now.since(*at) < window || listed.contains(session));
}
