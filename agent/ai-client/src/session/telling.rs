//! What the session tells: the fleet of its moves, and the application of its state.

use std::time::Duration;

use mtxfleet_wire::{NodeId, WorkerReport};

use super::Session;
use crate::Status;
use crate::assembly::Assembly;
use crate::clock::millis;
use crate::leg_change::{Action, State};
use crate::outage::News;

/// A report waits this long for the first frame after the handover, whose lateness belongs to it.
const FRAME_AFTER_MOVE: Duration = Duration::from_secs(1);

/// The same after the camera was away; keyframes may be this far apart.
const FRAME_AFTER_RETURN: Duration = Duration::from_secs(20);

/// A handover that is done but for its first frame.
pub(super) struct Moved {
    /// [`Action::Moved`] or [`Action::Returned`], for a drain that wants to know; [`Action::Replaced`] where a lost leg was.
    how: Action,
    at: Duration,
    frames: u64,
}

impl Session {
    pub(super) fn has_moved(&mut self, how: Action) {
        // A drain that waits to hear of the leg before one that was replaced still hears.
        if how != Action::Replaced || self.moved.is_none() {
            let frames = self.assembly.as_ref().map_or(0, |assembly| assembly.watched_frames);
            self.moved = Some(Moved { how, at: self.now(), frames });
        }
    }

    pub(super) fn report_move(&mut self, now: Duration) {
        let frames = self.assembly.as_ref().map_or(0, |assembly| assembly.watched_frames);
        let filling = self.assembly.as_ref().is_some_and(|assembly| assembly.splice.is_filling());
        let done = |moved: &mut Moved| {
            let (longest, filling) = match moved.how {
                Action::Moved { .. } => (FRAME_AFTER_MOVE, false),
                // It goes on with a keyframe, and a recording may have what came before that.
                Action::Returned { .. } => (FRAME_AFTER_RETURN, filling),
                _ => (Duration::MAX, filling),
            };
            (frames > moved.frames && !filling) || now.saturating_sub(moved.at) >= longest
        };
        let Some(Moved { how, .. }) = self.moved.take_if(done) else { return };
        let Some(assembly) = &mut self.assembly else { return };
        let (missing, interval) = assembly.missing();
        assembly.count_missed();
        let (pause, counters) = (assembly.extra_pause(), assembly.counters());
        self.last_pause = Some(pause);
        let worker = self.settings.worker.clone();
        self.report(match how {
            Action::Moved { drain, leg, new_leg, to } => {
                tracing::info!(%drain, %leg, %new_leg, to = to.as_ref().map(NodeId::as_str), ?pause, "moved");
                WorkerReport::Moved { drain, worker, leg, new_leg, to, extra_pause_ms: millis(pause), counters }
            }
            Action::Returned { drain, leg, new_leg } => {
                tracing::info!(%drain, %leg, %new_leg, ?missing, "the camera publishes elsewhere now");
                let frame_interval_us = u64::try_from(interval.as_micros()).unwrap_or(0);
                let missing_ms = millis(missing);
                WorkerReport::Returned { drain, worker, leg, new_leg, missing_ms, frame_interval_us, counters }
            }
            _ => return tracing::info!(?pause, "another leg has taken the place of the one that was lost"),
        });
    }

    /// One line for an outage, and one when frames come again; at the same level, so that who reads one reads both.
    fn tell_outage(&mut self, now: Duration) {
        let stream = &self.settings.stream;
        match self.outage.look(now, self.away_since, self.longest_pause) {
            Some(News::Begins) => {
                let silent = || "its connection is silent".to_owned();
                let why = self.away_since.map_or_else(silent, |_| self.leg_changes.last_errors());
                tracing::warn!(%stream, why, "no frames come any more; it tries to come back");
            }
            Some(News::Ends { away }) => {
                let away = Duration::from_millis(millis(away));
                tracing::warn!(%stream, ?away, "frames come again");
            }
            None => {}
        }
    }

    pub(super) fn report(&self, report: WorkerReport) {
        if self.reports.try_send(report).is_err() {
            tracing::warn!("a report is dropped: too many wait");
        }
    }

    pub(super) fn publish(&mut self, now: Duration) {
        let state = self.leg_changes.state();
        let delivers = matches!(state, State::Live | State::Moving);
        self.away_since = if delivers { None } else { self.away_since.or(Some(now)) };
        if state != State::Opening {
            self.tell_outage(now);
        }
        let counters = self.assembly.as_ref().map_or_else(|| self.status.borrow().counters, Assembly::counters);
        let replay = self.replay.status(self.assembly.as_ref());
        let last_pause = self.last_pause;
        let (leg, legs) = (self.leg_changes.current(), self.leg_changes.legs());
        self.status.send_if_modified(|old| {
            if old.state == state
                && old.counters == counters
                && old.leg.as_ref() == leg
                && old.legs == legs
                && old.replay == replay
                && old.last_pause == last_pause
            {
                return false;
            }
            *old = Status { state, leg: leg.cloned(), legs, counters, replay, last_pause };
            true
        });
    }
}
