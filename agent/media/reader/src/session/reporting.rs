//! The part of the session that reports moves to the fleet, logs outages and publishes the stream's
//! status.

use std::time::Duration;

use mtxfleet_wire::{NodeId, StitchCounters, WorkerReport};

use super::Session;
use crate::Status;
use crate::assembly::Assembly;
use crate::clock::millis;
use crate::leg_change::{Action, State};
use crate::outage::OutageEvent;

/// How long a report waits for the first frame after a handover, so that it includes that frame's
/// delay.
const FRAME_AFTER_MOVE: Duration = Duration::from_secs(1);

/// How long a report waits after a handover while a recording fills its gap. The drain waits 3 s for
/// the report.
const FILL_AFTER_MOVE: Duration = Duration::from_secs(2);

/// How long a report waits for the first frame after the camera reconnects. Keyframes can be this
/// far apart.
const FRAME_AFTER_RETURN: Duration = Duration::from_secs(20);

/// A completed handover that is waiting for its first frame before it is reported.
pub(super) struct Moved {
    /// How the handover happened. [`Action::Moved`] and [`Action::Returned`] are caused by a drain,
    /// which expects a report. [`Action::Replaced`] follows a lost leg.
    how: Action,
    at: Duration,
    frames: u64,
}

impl Session {
    pub(super) fn has_moved(&mut self, how: Action) {
        // Replacing a lost leg must not overwrite a pending report, because a drain is waiting for
        // that report.
        if how != Action::Replaced || self.moved.is_none() {
            self.report_move_early();
            let frames = self
                .assembly
                .as_ref()
                .map_or(0, |assembly| assembly.watched_frames);
            self.moved = Some(Moved {
                how,
                at: self.now(),
                frames,
            });
        }
    }

    /// Sends the reports that a drain would otherwise miss because the stream closes.
    pub(super) fn report_closing(&mut self) {
        self.report_move_early();
        while let Some(how) = self.leg_changes.closing_report() {
            self.report_handover(how);
        }
    }

    /// Reports a planned move without waiting for the next frame.
    fn report_move_early(&mut self) {
        if let Some(moved) = self
            .moved
            .take_if(|it| matches!(it.how, Action::Moved { .. }))
        {
            self.report_handover(moved.how);
        }
    }

    pub(super) fn report_move(&mut self, now: Duration) {
        let frames = self
            .assembly
            .as_ref()
            .map_or(0, |assembly| assembly.watched_frames);
        let filling = self
            .assembly
            .as_ref()
            .is_some_and(|assembly| assembly.splice.is_filling());
        let has_open_gap = self.assembly.as_ref().is_some_and(Assembly::has_open_gap);
        let done = |moved: &mut Moved| {
            let (longest, filling) = match moved.how {
                Action::Moved { .. } if has_open_gap => (FILL_AFTER_MOVE, true),
                Action::Moved { .. } => (FRAME_AFTER_MOVE, false),
                // The camera resumes at a keyframe, and a recording may still supply the frames
                // before that keyframe. Delay the report until the recording has been read.
                Action::Returned { .. } => (FRAME_AFTER_RETURN, filling),
                _ => (Duration::MAX, filling),
            };
            (frames > moved.frames && !filling) || now.saturating_sub(moved.at) >= longest
        };

        if let Some(moved) = self.moved.take_if(done) {
            self.report_handover(moved.how);
        }
    }

    fn report_handover(&mut self, how: Action) {
        let Some(assembly) = &mut self.assembly else {
            return;
        };

        let (missing, interval) = assembly.missing();
        assembly.count_missed();
        let pause = assembly.extra_pause();
        let counters = match how {
            Action::Moved { .. } => assembly.counters_after_move(),
            _ => assembly.counters(),
        };
        self.last_pause = Some(pause);

        let worker = self.settings.worker.clone();
        self.report(match how {
            Action::Moved { drain, leg, new_leg, to } => {
                tracing::info!(%drain, %leg, %new_leg, to = to.as_ref().map(NodeId::as_str), ?pause, "moved");
                WorkerReport::Moved { drain, worker, leg, new_leg, to, extra_pause_ms: millis(pause), counters }
            }
            Action::Returned { drain, leg, new_leg } => {
                tracing::info!(%drain, %leg, %new_leg, ?missing, "the camera now publishes to another node");
                let frame_interval_us = u64::try_from(interval.as_micros()).unwrap_or(0);
                let missing_ms = millis(missing);
                WorkerReport::Returned { drain, worker, leg, new_leg, missing_ms, frame_interval_us, counters }
            }
            _ => return tracing::info!(?pause, "a new leg has replaced the lost leg"),
        });
    }

    /// Logs the start and end of an outage. Both use the same level, so that no log filter shows
    /// only one.
    fn log_outage(&mut self, now: Duration) {
        let stream = &self.settings.stream;
        match self.outage.poll(now, self.away_since, self.longest_pause) {
            Some(OutageEvent::Begins) => {
                let silent = || "the connection is sending no data".to_owned();
                let why = self
                    .away_since
                    .map_or_else(silent, |_| self.leg_changes.last_errors());
                tracing::warn!(%stream, why, "frames have stopped arriving; trying to recover");
            }
            Some(OutageEvent::Ends { away }) => {
                let away = Duration::from_millis(millis(away));
                tracing::warn!(%stream, ?away, "frames are arriving again");
            }
            None => {}
        }
    }

    pub(super) fn report(&self, report: WorkerReport) {
        if self.reports.try_send(report).is_err() {
            tracing::warn!("dropping a report because the queue is full");
        }
    }

    pub(super) fn counters(&self) -> StitchCounters {
        self.assembly
            .as_ref()
            .map_or_else(|| self.status.borrow().counters, Assembly::counters)
    }

    pub(super) fn publish(&mut self, now: Duration) {
        let state = self.leg_changes.state();
        let delivers = matches!(state, State::Live | State::Moving);
        self.away_since = if delivers {
            None
        } else {
            self.away_since.or(Some(now))
        };
        if state != State::Opening {
            self.log_outage(now);
        }

        let counters = self.counters();
        let replay = self.replay.status(self.assembly.as_ref());
        let last_pause = self.last_pause;
        let leg = self.leg_changes.current();
        let legs = self.leg_changes.legs();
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

            *old = Status {
                state,
                leg: leg.cloned(),
                legs,
                counters,
                replay,
                last_pause,
            };
            true
        });
    }
}
