//! Probes cameras that deliver nothing, to find out why. The agent removes the camera's path from MediaMTX and connects
//! to the camera itself:
//!
//! ```text
//!  MediaMTX tries -----3 s--> waiting: path removed -------------> probing --+--> camera answers or is down: MediaMTX tries again
//!                               ^                                            |
//!                               +------ for 1, 4, 16, 16, ... minutes -------+--> camera rejects the credentials
//! ```
//! MediaMTX would retry a wrong password every 5 s until the camera locks the account. A camera that needs credentials
//! is therefore probed before MediaMTX first gets its path, and cameras that share credentials are probed one at a
//! time.
//!
//! MediaMTX also waits 5 s before it reconnects to a camera that has just disconnected. The agent probes such a camera
//! immediately, and repeatedly while the camera restarts. As soon as the camera answers, its path is restored and
//! MediaMTX connects without delay. A camera that keeps disconnecting is left to MediaMTX.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{CameraFault, Mono, StreamName};

/// How long a camera may deliver nothing before it is probed. This is shorter than MediaMTX's 5 s retry interval, so a
/// wrong password is detected before the retry.
const ASKED_AFTER: Duration = Duration::from_secs(3);
/// The maximum number of paths removed at a time. Each path change takes MediaMTX longer the more paths it has, and all
/// cameras of a site may fail together.
pub const AT_ONCE: usize = 8;

/// For this long after a disconnect, the camera is assumed to be restarting and is probed frequently.
const STARTS_FOR: Duration = Duration::from_secs(4);
/// The minimum delay between probes of a restarting camera. The delay grows to half of the time that the camera has
/// been down.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// A camera must deliver for this long to count as recovered.
const STEADY: Duration = Duration::from_secs(2);

/// The delay before a camera's second probe. Cameras lock an account after 5 to 7 failed authentications within
/// minutes.
pub const AGAIN_AFTER: Duration = Duration::from_secs(60);
const LATER_BY: u32 = 4;
const LONGEST_PAUSE: Duration = Duration::from_secs(16 * 60);

/// A camera that rejects credentials does so within this time. After it, other cameras with the same credentials stop
/// waiting for the probe.
const REFUSES_WITHIN: Duration = Duration::from_secs(2);
const HEARD_AGAIN_AFTER: Duration = Duration::from_secs(5);
/// Authentication failures reported by other nodes are honoured only for this long after a camera stops delivering.
const HEEDED_FOR: Duration = Duration::from_secs(120);
/// A probe without a result is abandoned after this long. Probes take at most 16 s.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(30);
/// MediaMTX reports a path as removed up to this long before it disconnects from the camera.
const HANGS_UP_WITHIN: Duration = Duration::from_millis(300);

/// The probe state of each camera that delivers nothing, by stream name.
#[derive(Debug, Default)]
pub struct Asking(BTreeMap<StreamName, SilentCamera>);

#[derive(Debug)]
struct SilentCamera {
    hash: String,
    state: Stage,
    why: Option<CameraFault>,
    since: Mono,
    /// Whether the camera was delivering until it disconnected at `since`.
    hung_up: bool,
    /// When the camera started to deliver again.
    back: Option<Mono>,
    /// Whether MediaMTX may still be connected to the camera.
    is_connected: bool,
    /// The number of consecutive failures, which determines the back-off. A failure is a rejected probe, or a probe
    /// after which MediaMTX still received nothing.
    in_vain: u32,
    /// Whether the authentication failure was reported by another node.
    is_heard: bool,
    /// The last time at which the camera was known to be down.
    away: Mono,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Tried { since: Mono, until: Mono },
    Spared { until: Mono },
    Asked { since: Mono },
}

/// The current state of a camera that this node pulls or is about to pull.
#[derive(Debug, Clone, Copy)]
pub struct CameraState<'a> {
    pub stream: &'a StreamName,
    pub hash: &'a str,
    /// Whether the camera's path is available. `None` if MediaMTX has no such path.
    pub available: Option<bool>,
    /// Whether the camera stays on this node, rather than moving to another.
    pub stays: bool,
}

impl CameraState<'_> {
    fn is_silent(&self) -> bool {
        self.stays && self.available == Some(false)
    }
}

impl Asking {
    /// Updates the probe states from the MediaMTX sample taken at `sampled_at`. `delivered` tells whether a camera was
    /// delivering in the previous sample. `in_mediamtx` holds the paths that MediaMTX has now.
    pub fn look<'a>(
        &mut self,
        now: Mono,
        looked: Mono,
        cameras: impl Iterator<Item = CameraState<'a>>,
        delivered: impl Fn(&StreamName) -> bool,
        in_mediamtx: &BTreeSet<StreamName>,
    ) {
        let cameras: BTreeMap<&StreamName, CameraState<'a>> = cameras.map(|seen| (seen.stream, seen)).collect();
        self.0.retain(|stream, camera| match cameras.get(stream).filter(|seen| seen.hash == camera.hash) {
            None => false,
            Some(seen) => !camera.is_back(now, looked, seen.available == Some(true)),
        });
        for seen in cameras.values().filter(|seen| seen.is_silent()) {
            let hung_up = delivered(seen.stream);
            let until = if hung_up { looked } else { now + ASKED_AFTER };
            let new =
                || SilentCamera { hung_up, ..SilentCamera::new(now, seen.hash, Stage::Tried { since: now, until }) };
            self.0.entry(seen.stream.clone()).or_insert_with(new);
        }
        let leaves =
            |(stream, camera): &(&StreamName, &SilentCamera)| camera.is_held() && in_mediamtx.contains(*stream);
        let mut slots = AT_ONCE.saturating_sub(self.0.iter().filter(leaves).count());
        for (stream, camera) in &mut self.0 {
            match camera.state {
                // MediaMTX has not listed the path yet, and may be too busy to have tried it.
                Stage::Tried { since, until } if cameras.get(stream).is_some_and(|seen| seen.available.is_none()) => {
                    camera.state = Stage::Tried { since, until: until.max(now + ASKED_AFTER) };
                }
                Stage::Tried { until, .. }
                    if until <= looked && slots > 0 && cameras.get(stream).is_some_and(CameraState::is_silent) =>
                {
                    slots -= 1;
                    camera.state = Stage::Spared { until: now };
                    camera.is_connected = !camera.starts(now);
                }
                Stage::Asked { since } if now.since(since) >= FORGOTTEN_AFTER => camera.is_tried(now, AGAIN_AFTER),
                _ => {}
            }
        }
    }

    /// Schedules a probe for a camera before MediaMTX uses its credentials for the first time. `failures` is the
    /// initial failure count. The probe is delayed if the same credentials were rejected for another camera.
    pub fn begin(
        &mut self,
        from: Mono,
        in_vain: u32,
        stream: &StreamName,
        hash: &str,
        logs_in_like: impl Fn(&StreamName) -> bool,
    ) {
        let is_refused = |camera: &SilentCamera| camera.why == Some(CameraFault::Password);
        let refused = self.0.iter().find(|(other, camera)| is_refused(camera) && logs_in_like(other));
        let mut new = SilentCamera { in_vain, ..SilentCamera::new(from, hash, Stage::Spared { until: from }) };
        if let Some((_, SilentCamera { state: Stage::Spared { until }, in_vain, why, .. })) = refused {
            let until = (*until + FORGOTTEN_AFTER).min(from + AGAIN_AFTER);
            (new.state, new.in_vain, new.why) = (Stage::Spared { until }, *in_vain, *why);
        }
        self.0.insert(stream.clone(), new);
    }

    pub fn knows(&self, stream: &StreamName) -> bool {
        self.0.contains_key(stream)
    }

    /// Returns the cameras that are withheld from MediaMTX because their credentials are being probed or were rejected.
    pub fn held(&self) -> impl Iterator<Item = &StreamName> {
        let is_held = |camera: &SilentCamera| camera.is_held() && camera.why != Some(CameraFault::Forbidden);
        self.0.iter().filter(move |(_, camera)| is_held(camera)).map(|(stream, _)| stream)
    }

    /// Returns the cameras that accepted their credentials but are not delivering steadily yet.
    pub fn let_in(&self) -> impl Iterator<Item = &StreamName> {
        let is_let_in = |camera: &SilentCamera| camera.why == Some(CameraFault::SendsNothing);
        self.0.iter().filter(move |(_, camera)| is_let_in(camera)).map(|(stream, _)| stream)
    }

    /// Whether the camera has just accepted its credentials and may start to deliver shortly.
    pub fn was_let_in(&self, now: Mono, stream: &StreamName) -> bool {
        let is_new = |state| matches!(state, Stage::Tried { since, .. } if now.since(since) < AGAIN_AFTER);
        self.0.get(stream).is_some_and(|camera| camera.why == Some(CameraFault::SendsNothing) && is_new(camera.state))
    }

    /// Whether the camera's path must currently be kept out of MediaMTX.
    pub fn holds(&self, stream: &StreamName) -> bool {
        self.0.get(stream).is_some_and(SilentCamera::is_held)
    }

    /// Whether a camera that has just disconnected may return at any moment.
    pub fn awaits(&self, now: Mono) -> bool {
        self.0.values().any(|camera| camera.starts(now))
    }

    /// Marks the cameras that are due as being probed, and returns each with the delay before its probe. A camera is
    /// due once its path is gone from MediaMTX and no other probe uses the same credentials. `may_probe` receives the
    /// time since the camera was last known to be down.
    pub fn take_due(
        &mut self,
        now: Mono,
        in_mediamtx: &BTreeSet<StreamName>,
        log_in_alike: impl Fn(&StreamName, &StreamName) -> bool,
        may_ask: impl Fn(&StreamName, Duration) -> bool,
    ) -> Vec<(StreamName, Duration)> {
        let (mut asked, mut due) = (Vec::new(), Vec::new());
        for (stream, camera) in &self.0 {
            match camera.state {
                // Record `disconnected`, so that a recorder's empty channels do not delay cameras that were delivering
                // until now.
                Stage::Asked { since } if now.since(since) < REFUSES_WITHIN => {
                    asked.push((stream.clone(), camera.hung_up));
                }
                Stage::Spared { until }
                    if until <= now && !in_mediamtx.contains(stream) && may_ask(stream, now.since(camera.away)) =>
                {
                    due.push((until, stream.clone()));
                }
                _ => {}
            }
        }
        due.sort_unstable();
        let mut taken = Vec::new();
        for (_, stream) in due {
            let Some(camera) = self.0.get_mut(&stream) else { continue };
            if !asked.iter().any(|(other, hung_up)| *hung_up == camera.hung_up && log_in_alike(&stream, other)) {
                camera.state = Stage::Asked { since: now };
                let was_connected = std::mem::take(&mut camera.is_connected);
                asked.push((stream.clone(), camera.hung_up));
                taken.push((stream, if was_connected { HANGS_UP_WITHIN } else { Duration::ZERO }));
            }
        }
        taken
    }

    /// Records the result of a probe. Returns true if the camera answered correctly and MediaMTX should try it again.
    pub fn answered(&mut self, now: Mono, stream: &StreamName, hash: &str, answer: Result<(), CameraFault>) -> bool {
        let is_asked = |camera: &&mut SilentCamera| camera.hash == hash && matches!(camera.state, Stage::Asked { .. });
        let Some(camera) = self.0.get_mut(stream).filter(is_asked) else { return false };
        (camera.why, camera.is_heard) = (Some(answer.err().unwrap_or(CameraFault::SendsNothing)), false);
        match answer {
            Err(fault) if fault.is_about_login() => {
                camera.in_vain += 1;
                camera.state = Stage::Spared { until: now + pause(camera.in_vain) };
            }
            Err(_) if camera.starts(now) => {
                let pause = FIRST_PAUSE.max(now.since(camera.since) / 2);
                camera.state = Stage::Spared { until: now + pause };
            }
            // Hand the camera back. MediaMTX may succeed where the probe failed, and keeps retrying if this agent
            // stops.
            _ => {
                camera.in_vain += 1;
                camera.is_tried(now, pause(camera.in_vain));
            }
        }
        answer.is_ok()
    }

    /// Applies the authentication failure of `refused` to `others`, which use the same credentials. Each later attempt
    /// probes a different camera, because a user may have access to some cameras and not to others.
    ///
    /// If `immediately` is set, a second camera is probed without delay, and further cameras follow if it does not
    /// respond.
    pub fn share_refusal<'a>(
        &mut self,
        now: Mono,
        refused: &StreamName,
        others: impl Iterator<Item = &'a StreamName>,
        at_once: bool,
    ) {
        let Some(SilentCamera { state: Stage::Spared { until }, in_vain, .. }) = self.0.get(refused) else { return };
        let (until, in_vain) = (*until, *in_vain);
        let waits = |stream: &&StreamName| {
            // These cameras accepted the credentials.
            let is_let_in = |why| matches!(why, Some(CameraFault::SendsNothing | CameraFault::NoSuchStream));
            let waits = |camera: &SilentCamera| !matches!(camera.state, Stage::Asked { .. }) && !is_let_in(camera.why);
            self.0.get(*stream).is_some_and(waits)
        };
        let others: BTreeSet<StreamName> = others.filter(waits).cloned().collect();
        let untried: Vec<&StreamName> = others.iter().filter(|other| !self.is_refused(other)).collect();
        // Forbidden channels are often adjacent, so try the last and the middle one.
        let (last, middle) = (untried.last().copied(), untried.get(untried.len() / 2).copied());
        if at_once && last.is_some() {
            for stream in &others {
                let before = [last, middle].iter().take_while(|first| **first != Some(stream)).count() as u32;
                let state = Stage::Spared { until: now + REFUSES_WITHIN * before };
                self.0.get_mut(stream).into_iter().for_each(|camera| (camera.state, camera.in_vain) = (state, in_vain));
            }
            return;
        }
        let in_turn = || others.iter().find(|other| *other > refused).or(others.first());
        let Some(next) = middle.or_else(in_turn).cloned() else { return };
        for stream in others.iter().chain([refused]) {
            if let Some(camera) = self.0.get_mut(stream) {
                let until = if *stream == next { until } else { until + FORGOTTEN_AFTER };
                (camera.state, camera.in_vain, camera.why) =
                    (Stage::Spared { until }, in_vain, Some(CameraFault::Password));
            }
        }
    }

    /// Hands `streams` back to MediaMTX because their credentials were accepted. Cameras that rejected the credentials
    /// earlier are included only if `with_refused` is set.
    pub fn try_again<'a>(&mut self, now: Mono, streams: impl Iterator<Item = &'a StreamName>, with_refused: bool) {
        for stream in streams {
            let is_meant = |camera: &&mut SilentCamera| {
                matches!(camera.state, Stage::Spared { .. }) && (with_refused || !camera.is_refused())
            };
            self.0.get_mut(stream).filter(is_meant).into_iter().for_each(|camera| camera.is_tried(now, ASKED_AFTER));
        }
    }

    /// Returns the cameras whose next probe is due.
    pub fn due(&self, now: Mono) -> Vec<StreamName> {
        let is_due = |camera: &SilentCamera| matches!(camera.state, Stage::Spared { until } if until <= now);
        self.0.iter().filter(|(_, camera)| is_due(camera)).map(|(stream, _)| stream.clone()).collect()
    }

    /// Records that another node reports this camera's credentials as rejected. The report is honoured only for a
    /// limited time, because it may apply to just one of that node's cameras.
    pub fn hear_refusal(&mut self, now: Mono, stream: &StreamName) {
        if let Some(camera) = self.0.get_mut(stream).filter(|camera| now.since(camera.since) < HEEDED_FOR) {
            // Check again soon, because the other node may be about to learn that only one camera was affected.
            let until = now + if camera.is_heard { FORGOTTEN_AFTER } else { HEARD_AGAIN_AFTER };
            camera.state = Stage::Spared { until };
            (camera.why, camera.is_heard, camera.in_vain) = (Some(CameraFault::Password), true, 2);
        }
    }

    /// Schedules another probe because the camera was down and the credentials were not tested. MediaMTX must not use
    /// credentials that are unverified.
    pub fn ask_again(&mut self, now: Mono, stream: &StreamName) {
        if let Some(camera) = self.0.get_mut(stream).filter(|camera| !camera.is_held()) {
            camera.state = Stage::Spared { until: now + ASKED_AFTER };
            (camera.in_vain, camera.away) = (camera.in_vain.saturating_sub(1), now);
        }
    }

    /// Returns the cameras whose credentials were rejected in a probe by this agent, either of that camera or of
    /// another on the same device.
    pub fn refused_here(&self) -> impl Iterator<Item = &StreamName> {
        let is_refused = |camera: &SilentCamera| camera.why == Some(CameraFault::Password) && !camera.is_heard;
        self.0.iter().filter(move |(_, camera)| is_refused(camera)).map(|(stream, _)| stream)
    }

    /// Discards the camera's probe state. Returns false if there was none.
    pub fn forget(&mut self, stream: &StreamName) -> bool {
        self.0.remove(stream).is_some()
    }

    pub fn is_refused(&self, stream: &StreamName) -> bool {
        self.0.get(stream).is_some_and(SilentCamera::is_refused)
    }

    pub fn has_answered(&self, stream: &StreamName) -> bool {
        self.0.get(stream).is_some_and(|camera| camera.why.is_some())
    }

    /// Whether the camera rejected credentials that other cameras on the device accept.
    pub fn is_forbidden(&self, stream: &StreamName) -> bool {
        self.0.get(stream).is_some_and(|camera| camera.why == Some(CameraFault::Forbidden))
    }

    /// Returns why the camera delivers nothing. Returns `None` for a moment after a successful probe, because MediaMTX
    /// is about to receive data.
    pub fn why(&self, now: Mono, stream: &StreamName) -> Option<CameraFault> {
        let camera = self.0.get(stream)?;
        let is_new = matches!(camera.state, Stage::Tried { since, .. } if now.since(since) < ASKED_AFTER);
        camera.why.filter(|why| !(is_new && *why == CameraFault::SendsNothing))
    }

    pub fn forget_all(&mut self) {
        self.0.clear();
    }
}

impl SilentCamera {
    fn new(now: Mono, hash: &str, state: Stage) -> Self {
        let (why, hung_up, back, is_connected, in_vain, is_heard) = Default::default();
        Self {
            hash: hash.to_owned(),
            state,
            why,
            since: now,
            away: now,
            hung_up,
            back,
            is_connected,
            in_vain,
            is_heard,
        }
    }

    /// Whether the camera's path must be kept out of MediaMTX.
    const fn is_held(&self) -> bool {
        !matches!(self.state, Stage::Tried { .. })
    }

    fn is_tried(&mut self, now: Mono, pause: Duration) {
        self.state = Stage::Tried { since: now, until: now + pause };
    }

    fn is_refused(&self) -> bool {
        self.why.is_some_and(CameraFault::is_about_login)
    }

    fn starts(&self, now: Mono) -> bool {
        self.hung_up && self.back.is_none() && now.since(self.since) < STARTS_FOR
    }

    /// Whether the camera has delivered steadily. Samples taken before its path was restored are ignored.
    fn is_back(&mut self, now: Mono, looked: Mono, delivers: bool) -> bool {
        match self.state {
            Stage::Tried { since, .. } if since < looked && delivers => {
                now.since(*self.back.get_or_insert(now)) >= STEADY
            }
            _ => {
                self.back = None;
                false
            }
        }
    }
}

/// Returns the back-off delay after the given number of consecutive failures.
fn pause(in_vain: u32) -> Duration {
    AGAIN_AFTER.saturating_mul(LATER_BY.saturating_pow(in_vain.saturating_sub(1))).min(LONGEST_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(count: usize) -> Vec<StreamName> {
        (0..count).map(|n| StreamName::new(format!("cam{n:02}")).expect("valid")).collect()
    }

    /// A simulated site whose cameras deliver nothing. MediaMTX has a path for each and is sampled ten times per
    /// second.
    struct Site {
        asking: Asking,
        cameras: Vec<StreamName>,
        /// Whether all cameras share the same credentials.
        alike: bool,
        /// Whether the cameras were delivering until the simulation started.
        hang_up: bool,
        answer: Result<(), CameraFault>,
        tenth: u64,
    }

    impl Site {
        fn new(count: usize, answer: Result<(), CameraFault>) -> Self {
            Self { asking: Asking::default(), cameras: names(count), alike: false, hang_up: false, answer, tenth: 0 }
        }

        /// Runs for `tenths` tenths of a second. Returns the time and camera of each probe, and the number of samples
        /// in which MediaMTX had a camera's path.
        fn pass(&mut self, tenths: u64) -> (Vec<(u64, StreamName)>, usize) {
            let (mut asked, mut tries) = (Vec::new(), 0);
            for tenth in self.tenth..self.tenth + tenths {
                let now = Mono(Duration::from_millis(100 * tenth));
                let there: BTreeSet<StreamName> =
                    self.cameras.iter().filter(|name| !self.asking.holds(name)).cloned().collect();
                let is_there = |stream: &StreamName| there.contains(stream).then_some(false);
                let seen = |stream| CameraState { stream, hash: "1", available: is_there(stream), stays: true };
                let hang_up = self.hang_up && tenth == 0;
                self.asking.look(now, now, self.cameras.iter().map(seen), |_| hang_up, &there);
                let there = self.cameras.iter().filter(|name| !self.asking.holds(name)).cloned().collect();
                for (stream, _) in self.asking.take_due(now, &there, |_, _| self.alike, |_, _| true) {
                    self.asking.answered(now, &stream, "1", self.answer);
                    asked.push((tenth, stream));
                }
                tries += there.len();
            }
            self.tenth += tenths;
            (asked, tries)
        }
    }

    fn times(asked: &[(u64, StreamName)]) -> Vec<u64> {
        asked.iter().map(|(tenth, _)| *tenth).collect()
    }

    #[test]
    fn a_camera_that_refuses_the_login_is_asked_ever_more_seldom_and_tried_by_nobody_meanwhile() {
        let mut site = Site::new(1, Err(CameraFault::Password));
        let (asked, tries) = site.pass(36_000);
        assert_eq!(times(&asked), [30, 630, 3_030, 12_630, 22_230, 31_830], "three attempts in the first ten minutes");
        assert_eq!(tries, 30, "MediaMTX has the path for three seconds");
    }

    #[test]
    fn a_camera_that_is_away_or_that_only_mediamtx_may_understand_is_left_to_it_once_it_is_known_why() {
        for fault in [CameraFault::Refused, CameraFault::Other] {
            let mut site = Site::new(1, Err(fault));
            assert_eq!(times(&site.pass(4_000).0), [30, 630, 3_030]);
            assert_eq!(site.asking.why(Mono(Duration::from_secs(400)), &site.cameras[0]), Some(fault));
            assert!(!site.asking.holds(&site.cameras[0]), "MediaMTX keeps retrying without the agent");
        }
    }

    #[test]
    fn a_camera_that_hangs_up_as_soon_as_it_is_back_is_left_to_mediamtx() {
        let (mut asking, names, mut asked) = (Asking::default(), names(1), 0);
        let there = BTreeSet::from([names[0].clone()]);
        for tenth in 0..300 {
            // The camera alternates between up and down every half second.
            let (now, delivers) = (Mono(Duration::from_millis(100 * tenth)), tenth / 5 % 2 == 0);
            let seen = CameraState { stream: &names[0], hash: "1", available: Some(delivers), stays: true };
            asking.look(now, now, [seen].into_iter(), |_| tenth / 5 % 2 == 1 && tenth % 5 == 0, &there);
            for (stream, _) in asking.take_due(now, &BTreeSet::new(), |_, _| false, |_, _| true) {
                asking.answered(now, &stream, "1", Ok(()));
                asked += 1;
            }
        }
        assert_eq!(asked, 1);
    }

    #[test]
    fn an_answer_counts_for_the_entry_that_was_asked_for_alone() {
        let (mut asking, names) = (Asking::default(), names(1));
        asking.begin(Mono(Duration::ZERO), 0, &names[0], "1", |_| false);
        let due = asking.take_due(Mono(Duration::ZERO), &BTreeSet::from([names[0].clone()]), |_, _| false, |_, _| true);
        assert_eq!(due, [], "MediaMTX may still be connected to the camera");
        let due = asking.take_due(Mono(Duration::ZERO), &BTreeSet::new(), |_, _| false, |_, _| true);
        assert_eq!(due, [(names[0].clone(), Duration::ZERO)]);
        assert!(!asking.answered(Mono(Duration::ZERO), &names[0], "0", Ok(())), "the result is for an outdated inventory entry");
        let seen = CameraState { stream: &names[0], hash: "2", available: None, stays: true };
        asking.look(Mono(Duration::ZERO), Mono(Duration::ZERO), [seen].into_iter(), |_| false, &BTreeSet::new());
        assert!(!asking.knows(&names[0]), "the camera's password has changed");
    }

    #[test]
    fn a_camera_that_hung_up_is_asked_at_once_and_often_for_a_moment_unless_it_refuses_the_login() {
        for (answer, expected) in
            [(Err(CameraFault::Refused), vec![0, 3, 6, 9, 14, 21, 32, 48]), (Err(CameraFault::Password), vec![0, 600])]
        {
            let mut site = Site { hang_up: true, ..Site::new(1, answer) };
            let asked = times(&site.pass(1_000).0);
            assert_eq!(asked[..expected.len()], expected, "{asked:?}");
        }
    }

    #[test]
    fn of_cameras_behind_one_login_one_is_asked_at_a_time_and_all_are_tried_once_it_is_taken() {
        let mut asking = Asking::default();
        let names = names(16);
        names.iter().for_each(|name| asking.begin(Mono(Duration::ZERO), 0, name, "1", |_| true));
        let due =
            |asking: &mut Asking| asking.take_due(Mono(Duration::ZERO), &BTreeSet::new(), |_, _| true, |_, _| true);
        assert_eq!(due(&mut asking), [(names[0].clone(), Duration::ZERO)]);
        assert_eq!(due(&mut asking), [], "a recorder locks the account after five failed attempts");
        assert!(asking.answered(Mono(Duration::ZERO), &names[0], "1", Ok(())));
        asking.try_again(Mono(Duration::ZERO), names[1..].iter(), false);
        assert!(!names.iter().any(|name| asking.holds(name)));
    }

    #[test]
    fn of_a_site_without_power_mediamtx_loses_a_few_paths_at_a_time_and_all_are_asked() {
        let mut site = Site::new(40, Err(CameraFault::Unreachable));
        let (asked, _) = site.pass(80);
        let firsts: BTreeMap<&StreamName, u64> = asked.iter().rev().map(|(tenth, stream)| (stream, *tenth)).collect();
        let mut by_tenth = BTreeMap::<u64, usize>::new();
        firsts.values().for_each(|tenth| *by_tenth.entry(*tenth).or_default() += 1);
        assert_eq!((firsts.len(), by_tenth.values().copied().max()), (40, Some(AT_ONCE)), "{by_tenth:?}");
    }
}
