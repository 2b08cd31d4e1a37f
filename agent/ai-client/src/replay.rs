//! When a recording is read, how far that is, and when it is given up.

use std::time::Duration;

use crate::ReplayStatus;
use crate::assembly::Assembly;
use crate::config::CheckedConfig;
use crate::playback::{Event, Reading, Wanted};
use crate::race::Race;

/// A rate is told once this much time has passed.
const RATE_AFTER: Duration = Duration::from_millis(200);

/// Live frames that waited in vain are with the application by the end of that time.
const HANDED_OVER_WITHIN: Duration = Duration::from_millis(100);

/// A camera that sends nothing for so long has nothing recorded meanwhile either, so that no live frame waits in vain.
const SILENT_AFTER: Duration = Duration::from_secs(1);

/// Times between two pictures, which may say anything, count up to this.
const LONGEST_SILENCE: Duration = Duration::from_secs(120);

/// Where nothing was recorded the last time, whoever may say otherwise now has so long.
const BRIEFLY: Duration = Duration::from_secs(1);

/// For so long that is remembered.
const REMEMBERED: Duration = Duration::from_secs(600);

/// Agents may say for so long that others are served first, before frames are given up. Recordings reach back some minutes.
const LONGEST_BUSY: Duration = Duration::from_secs(120);

pub(crate) struct Replay {
    settings: CheckedConfig,
    http: reqwest::Client,
    reading: Option<Reading>,
    /// When reading began, and how far behind the camera it was then.
    began: Option<(Duration, Duration)>,
    /// When a frame of it last came that was not just being recorded, or live frames began to wait for one.
    progress: Duration,
    /// It has given all that there was: live frames that wait now are found in it soon, or never.
    at_end: bool,
    /// Since when agents have been busy with others.
    busy_since: Option<Duration>,
    race: Race,
    /// No agent knows of any recording.
    unknown: bool,
    /// When frames were last given up for that.
    in_vain: Option<Duration>,
    waited: bool,
    /// Live frames that waited last, and since when they are as many.
    held: (usize, Duration),
    /// For how long silence was waited out.
    silence: Duration,
    frames: u64,
    now: Duration,
    /// What went wrong last, for the log.
    last_error: Option<String>,
}

impl Replay {
    pub(crate) fn new(settings: &CheckedConfig, http: reqwest::Client) -> Self {
        Self {
            settings: settings.clone(),
            http,
            reading: None,
            began: None,
            progress: Duration::ZERO,
            at_end: false,
            busy_since: None,
            race: Race::default(),
            unknown: false,
            in_vain: None,
            waited: false,
            held: (0, Duration::ZERO),
            silence: Duration::ZERO,
            frames: 0,
            now: Duration::ZERO,
            last_error: None,
        }
    }

    /// The next of the recording; `None` while none is read. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<Event> {
        self.reading.as_mut()?.next().await
    }

    pub(crate) fn apply(&mut self, now: Duration, event: Event, assembly: &mut Assembly) {
        self.unknown = matches!(event, Event::Unknown(_) | Event::Nothing(_));
        if !self.unknown {
            self.in_vain = None;
        }
        match event {
            Event::Begin(entry) => {
                assembly.splice.begin(entry);
                (self.at_end, self.progress) = (false, now);
                return;
            }
            Event::Unit(unit) => {
                assembly.recorded(unit);
                self.note_progress(now, assembly);
                return;
            }
            Event::End => {
                assembly.caught_up();
                self.at_end = true;
            }
            Event::BrokeOff(why) | Event::Failed(why) | Event::Unknown(why) => {
                assembly.splice.hold_live();
                self.note_error(why);
            }
            Event::Busy(why) => {
                assembly.splice.promise();
                if now.saturating_sub(*self.busy_since.get_or_insert(now)) < LONGEST_BUSY {
                    self.progress = now;
                }
                self.note_error(why);
            }
            Event::Nothing(why) => {
                self.note_error(why);
                if assembly.splice.waits_for_recording() {
                    self.give_up(assembly);
                }
            }
        }
        if let Some(reading) = &self.reading {
            reading.go_on(assembly.splice.need());
        }
    }

    /// Begins and ends reading as it is needed, and gives up what takes too long.
    pub(crate) fn tend(&mut self, now: Duration, assembly: &mut Assembly) {
        let passed = now.saturating_sub(std::mem::replace(&mut self.now, now));
        if !assembly.splice.wants_recording() {
            if self.reading.take().is_some() {
                tracing::debug!(frames = assembly.splice.replayed - self.frames, "the recording is read no more");
            }
            (self.began, self.busy_since, self.waited, self.last_error) = (None, None, false, None);
            return;
        }
        let Some(wanted) = assembly.wanted() else {
            return assembly.abandon();
        };
        let waits = assembly.splice.waits_for_recording();
        // An application that is behind makes the recording wait, and not the other way round.
        if assembly.waiting() > 0 {
            self.progress = now;
        }
        if waits != self.waited || self.began.is_none() || self.at_end || self.busy_since.is_some() {
            self.race.begin(now, assembly.backlog(), assembly.splice.replayed);
        }
        if waits != self.waited || self.began.is_none() {
            (self.waited, self.progress, self.silence) = (waits, now, Duration::ZERO);
        }
        if assembly.splice.held() != self.held.0 {
            self.held = (assembly.splice.held(), now);
        }
        let in_vain = self.in_vain.is_some_and(|at| now.saturating_sub(at) < REMEMBERED);
        let silent = self.held.0 > 0 && now.saturating_sub(self.held.1) >= SILENT_AFTER;
        // MediaMTX writes a frame two pictures later, and some cameras send three a minute.
        let longest_silence =
            || self.settings.given.recording_timeout.max((assembly.interval() * 5).min(LONGEST_SILENCE));
        if silent && !in_vain && self.silence < longest_silence() {
            self.silence += passed;
            self.progress += passed;
        }
        if self.reading.is_none()
            && let Some(need) = assembly.splice.need()
        {
            tracing::info!("frames are missing; the recording is read");
            self.frames = assembly.splice.replayed;
            self.began = Some((now, assembly.backlog()));
            (self.at_end, self.unknown) = (false, false);
            let wanted = Wanted { in_vain, ..wanted };
            self.reading = Some(Reading::start(&self.settings, self.http.clone(), wanted, need));
        }
        if let Some(reading) = &self.reading {
            reading.hurry(waits);
        }
        self.race.look(now, passed, assembly.backlog(), self.frames, assembly.waiting() > 0);
        if waits && self.race.is_hopeless() {
            self.note_error("it comes more slowly than the camera goes on".to_owned());
            return self.give_up(assembly);
        }
        let patience = self.settings.given.recording_timeout.min(if in_vain { BRIEFLY } else { Duration::MAX });
        if waits && now.saturating_sub(self.progress) >= patience.saturating_sub(HANDED_OVER_WITHIN) {
            self.give_up(assembly);
        }
    }

    /// While frames come from a recording: the application gets nearer to the camera.
    pub(crate) const fn gains(&self) -> bool {
        !self.race.is_lost()
    }

    pub(crate) fn status(&self, assembly: Option<&Assembly>) -> Option<ReplayStatus> {
        let ((began, at_first), assembly) = (self.began?, assembly?);
        let backlog = assembly.backlog();
        let passed = self.now.saturating_sub(began);
        // What was handed over is what has passed, and what the backlog has shrunk by.
        let covered = passed.as_secs_f64() + at_first.as_secs_f64() - backlog.as_secs_f64();
        let rate = (passed >= RATE_AFTER).then(|| (covered / passed.as_secs_f64()).max(0.0));
        let round = |seconds: f64| (seconds * 10.0).round() / 10.0;
        Some(ReplayStatus { backlog: Duration::from_secs_f64(round(backlog.as_secs_f64())), rate: rate.map(round) })
    }

    fn note_progress(&mut self, now: Duration, assembly: &mut Assembly) {
        let frames = assembly.splice.replayed;
        if frames > self.frames {
            (self.frames, self.busy_since) = (frames, None);
            // It may have fallen far behind the camera since it was read to its end.
            let is_behind = assembly.backlog() > self.settings.given.recording_timeout;
            if is_behind {
                assembly.splice.promise();
            }
            if !self.at_end || is_behind {
                self.progress = now;
            }
        }
    }

    fn note_error(&mut self, why: String) {
        if self.last_error.as_ref() != Some(&why) {
            tracing::warn!(why, "the recording cannot be read");
            self.last_error = Some(why);
        }
    }

    fn give_up(&mut self, assembly: &mut Assembly) {
        let why = self.last_error.as_deref().unwrap_or("no recording holds it");
        tracing::warn!(why, "frames are lost: the recording did not give them");
        assembly.abandon();
        self.reading = None;
        (self.began, self.busy_since, self.waited) = (None, None, false);
        if std::mem::take(&mut self.unknown) {
            self.in_vain = Some(self.now);
        }
    }
}
