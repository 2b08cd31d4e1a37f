//! Controls replays. A replay fills a gap in the live stream with frames from a recording. This
//! module starts reading the recording, tracks progress, and gives up if the recording does not
//! deliver in time.

use std::time::Duration;

use crate::ReplayStatus;
use crate::assembly::Assembly;
use crate::catch_up::CatchUp;
use crate::config::CheckedConfig;
use crate::playback::{Event, Reading, Wanted};

/// The speed of a replay from a recording is reported only after the replay has run this long.
const RATE_AFTER: Duration = Duration::from_millis(200);

/// A replay from a recording is abandoned this long before its timeout, so that the live frames
/// that were held back reach the application within the timeout.
const DELIVERY_MARGIN: Duration = Duration::from_millis(100);

/// If the camera has sent nothing for this long, the timeout for reading a recording is suspended,
/// because nothing is being recorded either.
const SILENT_AFTER: Duration = Duration::from_secs(1);

/// The maximum time for which the timeout for reading a recording is suspended for a slow camera.
///
/// The time is derived from frame timestamps, which can have any value, so it needs a limit.
const MAX_SILENCE: Duration = Duration::from_secs(120);

/// The shortened timeout for reading a recording. It applies if the previous attempt to fill a gap
/// found no recording.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long `SHORT_TIMEOUT` stays in effect after an attempt to fill a gap found no recording.
const SHORT_TIMEOUT_PERIOD: Duration = Duration::from_secs(600);

/// How long to keep retrying busy agents before giving up on the frames. Recordings are kept for
/// several minutes.
const MAX_BUSY_WAIT: Duration = Duration::from_secs(120);

pub(crate) struct Replay {
    settings: CheckedConfig,
    http: reqwest::Client,
    reading: Option<Reading>,
    /// The time at which reading of the recording began, and how far the worker was behind the
    /// camera at that time.
    began: Option<(Duration, Duration)>,
    /// The start of the current timeout: the last time the replay made progress, or the time live
    /// frames began to wait.
    progress: Duration,
    /// True once the recording has been read to its end. From then on, the held-back live frames
    /// either match the recorded frames soon or never will.
    at_end: bool,
    /// The time since which the agents have been busy.
    busy_since: Option<Duration>,
    catch_up: CatchUp,
    /// True if no agent knows of any recording.
    unknown: bool,
    /// The last time a replay was abandoned because there was no recording.
    found_none: Option<Duration>,
    waited: bool,
    /// The number of live frames that are held back until the gap is filled, and the time at which
    /// that number last changed.
    held: (usize, Duration),
    /// How long the timeout has been suspended because the camera was silent.
    silence: Duration,
    frames: u64,
    now: Duration,
    /// The last error, kept to avoid logging it repeatedly.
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
            catch_up: CatchUp::default(),
            unknown: false,
            found_none: None,
            waited: false,
            held: (0, Duration::ZERO),
            silence: Duration::ZERO,
            frames: 0,
            now: Duration::ZERO,
            last_error: None,
        }
    }

    /// Returns the next playback event, or `None` if no recording is being read. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<Event> {
        self.reading.as_mut()?.next().await
    }

    pub(crate) fn apply(&mut self, now: Duration, event: Event, assembly: &mut Assembly) {
        self.unknown = matches!(event, Event::Unknown(_) | Event::Nothing(_));
        if !self.unknown {
            self.found_none = None;
        }

        match event {
            Event::Begin(entry) => {
                assembly.splice.begin(entry);
                self.at_end = false;
                self.progress = now;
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
                if now.saturating_sub(*self.busy_since.get_or_insert(now)) < MAX_BUSY_WAIT {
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
            reading.request(assembly.splice.need());
        }
    }

    /// Starts and stops reading as needed, and abandons a replay that takes too long.
    pub(crate) fn update(&mut self, now: Duration, assembly: &mut Assembly) {
        let passed = now.saturating_sub(std::mem::replace(&mut self.now, now));
        if !assembly.splice.wants_recording() {
            if self.reading.take().is_some() {
                tracing::debug!(
                    frames = assembly.splice.replayed - self.frames,
                    "stopped reading the recording"
                );
            }

            self.began = None;
            self.busy_since = None;
            self.waited = false;
            self.last_error = None;
            return;
        }

        let Some(wanted) = assembly.wanted() else {
            return assembly.abandon();
        };
        let waits = assembly.splice.waits_for_recording();

        // If the application has unread items, the application is causing the delay and not the
        // recording. Restart the timeout.
        if assembly.waiting() > 0 {
            self.progress = now;
        }
        if waits != self.waited || self.began.is_none() || self.at_end || self.busy_since.is_some()
        {
            self.catch_up
                .begin(now, assembly.backlog(), assembly.splice.replayed);
        }
        if waits != self.waited || self.began.is_none() {
            self.waited = waits;
            self.progress = now;
            self.silence = Duration::ZERO;
        }
        if assembly.splice.held() != self.held.0 {
            self.held = (assembly.splice.held(), now);
        }

        let found_none = self
            .found_none
            .is_some_and(|at| now.saturating_sub(at) < SHORT_TIMEOUT_PERIOD);
        let silent = self.held.0 > 0 && now.saturating_sub(self.held.1) >= SILENT_AFTER;

        // MediaMTX writes a frame to the recording only after two more frames have arrived, and
        // some cameras send only three frames per minute.
        let longest_silence = || {
            self.settings
                .given
                .recording_timeout
                .max((assembly.interval() * 5).min(MAX_SILENCE))
        };
        if silent && !found_none && self.silence < longest_silence() {
            self.silence += passed;
            self.progress += passed;
        }
        if self.reading.is_none()
            && let Some(need) = assembly.splice.need()
        {
            tracing::info!("frames are missing; reading the recording");
            self.frames = assembly.splice.replayed;
            self.began = Some((now, assembly.backlog()));
            self.at_end = false;
            self.unknown = false;

            let wanted = Wanted {
                found_none_before: found_none,
                ..wanted
            };
            self.reading = Some(Reading::start(
                &self.settings,
                self.http.clone(),
                wanted,
                need,
            ));
        }

        if let Some(reading) = &self.reading {
            reading.set_live_waiting(waits);
        }
        self.catch_up.update(
            now,
            passed,
            assembly.backlog(),
            self.frames,
            assembly.waiting() > 0,
        );

        if waits && self.catch_up.is_too_slow() {
            self.note_error("the recording arrives more slowly than the live stream".to_owned());
            return self.give_up(assembly);
        }

        let timeout = self.settings.given.recording_timeout.min(if found_none {
            SHORT_TIMEOUT
        } else {
            Duration::MAX
        });
        if waits && now.saturating_sub(self.progress) >= timeout.saturating_sub(DELIVERY_MARGIN) {
            self.give_up(assembly);
        }
    }

    /// Returns whether the replay is catching up with the live stream.
    pub(crate) const fn gains(&self) -> bool {
        !self.catch_up.is_falling_behind()
    }

    pub(crate) fn status(&self, assembly: Option<&Assembly>) -> Option<ReplayStatus> {
        let (began, at_first) = self.began?;
        let assembly = assembly?;
        let backlog = assembly.backlog();
        let passed = self.now.saturating_sub(began);

        // The amount of video replayed is the elapsed time plus the amount by which the worker's
        // lag behind the camera has shrunk.
        let covered = passed.as_secs_f64() + at_first.as_secs_f64() - backlog.as_secs_f64();
        let rate = (passed >= RATE_AFTER).then(|| (covered / passed.as_secs_f64()).max(0.0));
        let round = |seconds: f64| (seconds * 10.0).round() / 10.0;
        Some(ReplayStatus {
            backlog: Duration::from_secs_f64(round(backlog.as_secs_f64())),
            rate: rate.map(round),
        })
    }

    fn note_progress(&mut self, now: Duration, assembly: &mut Assembly) {
        let frames = assembly.splice.replayed;
        if frames > self.frames {
            self.frames = frames;
            self.busy_since = None;
            // The replay may have fallen far behind since it last reached the end of the recording.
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
            tracing::warn!(why, "cannot read the recording");
            self.last_error = Some(why);
        }
    }

    fn give_up(&mut self, assembly: &mut Assembly) {
        let why = match &self.last_error {
            Some(error) => error,
            None if self.at_end => "no recording contains the frames",
            None => "the recording did not arrive in time",
        };
        tracing::warn!(
            why,
            "frames are lost: they could not be read from the recording"
        );
        assembly.abandon();
        self.reading = None;
        self.began = None;
        self.busy_since = None;
        self.waited = false;

        if std::mem::take(&mut self.unknown) {
            self.found_none = Some(self.now);
        }
    }
}
