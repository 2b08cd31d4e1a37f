//! A camera that delivers nothing is asked why, by this agent in MediaMTX's place:
//!
//! ```text
//!  tried by MediaMTX --3 s--> spared: MediaMTX has no path of it --> asked --+--> it answers, or is away: tried by MediaMTX again
//!                               ^                                            |
//!                               +------ for 1, 4, 16, 16, ... minutes -------+--> it refuses the login
//! ```
//! MediaMTX alone would log in with a wrong password every 5 s, until the camera locks everybody out. So one that wants a login is
//! asked before MediaMTX has its path for the first time, and of all behind one login one after the other.
//!
//! MediaMTX also waits 5 s before it connects again to a camera that has just hung up. Such a one is asked at once, and again within
//! moments while it starts: as soon as it answers, its path is put back, and MediaMTX connects without a wait. One that hangs up
//! again and again is left to MediaMTX.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{CameraFault, Mono, StreamName};

/// MediaMTX tries again after 5 s: by then a password is known to be wrong.
const ASKED_AFTER: Duration = Duration::from_secs(3);
/// MediaMTX takes longer for each change of its paths the more it has, and all cameras of a site may be away.
pub const AT_ONCE: usize = 8;

/// One that has just hung up may be back at any moment for so long ...
const STARTS_FOR: Duration = Duration::from_secs(4);
/// ... and is asked as often, or later by half of the time that it has been away.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// One that hangs up sooner than this has not been back.
const STEADY: Duration = Duration::from_secs(2);

/// Until a camera is asked for the second time. Cameras lock their users out after 5 to 7 wrong logins within minutes.
pub const AGAIN_AFTER: Duration = Duration::from_secs(60);
const LATER_BY: u32 = 4;
const LONGEST_PAUSE: Duration = Duration::from_secs(16 * 60);

/// A refusal comes sooner, and others behind the same login need not wait for one that says nothing.
const REFUSES_WITHIN: Duration = Duration::from_secs(2);
const HEARD_AGAIN_AFTER: Duration = Duration::from_secs(5);
/// What another node hears a device say counts for so long.
const HEEDED_FOR: Duration = Duration::from_secs(120);
/// An answer takes 16 s at most.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(30);
/// MediaMTX says that a path is gone a moment before it hangs up on the camera.
const HANGS_UP_WITHIN: Duration = Duration::from_millis(300);

/// By name, what the inventory says of each camera by its hash.
#[derive(Debug, Default)]
pub struct Asking(BTreeMap<StreamName, SilentCamera>);

#[derive(Debug)]
struct SilentCamera {
    hash: String,
    state: Stage,
    why: Option<CameraFault>,
    since: Mono,
    /// It delivered until then.
    hung_up: bool,
    /// Since when it delivers again.
    back: Option<Mono>,
    /// MediaMTX may still be connected to it.
    is_connected: bool,
    /// In a row that took a longer pause each: refusals, or answers after which MediaMTX got nothing.
    in_vain: u32,
    /// The refusal is another node's.
    is_heard: bool,
    /// Until when it is known to have been away.
    away: Mono,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Tried { since: Mono, until: Mono },
    Spared { until: Mono },
    Asked { since: Mono },
}

/// What is known of a camera that is pulled here, or will be.
#[derive(Debug, Clone, Copy)]
pub struct CameraState<'a> {
    pub stream: &'a StreamName,
    pub hash: &'a str,
    /// `None` where MediaMTX lists no such path.
    pub available: Option<bool>,
    /// No other node is to have it.
    pub stays: bool,
}

impl CameraState<'_> {
    fn is_silent(&self) -> bool {
        self.stays && self.available == Some(false)
    }
}

impl Asking {
    /// What MediaMTX was seen to have at `looked`. `delivered` says whether a camera did at the look before, `in_mediamtx` which paths
    /// MediaMTX has by now.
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
                // MediaMTX may have much to do before it tries.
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

    /// A camera that MediaMTX has not had yet with this login is asked first, after so many times in vain; not now where another was
    /// refused that logs in as it does.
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

    /// Cameras whose login is tried in MediaMTX's place, or was refused.
    pub fn held(&self) -> impl Iterator<Item = &StreamName> {
        let is_held = |camera: &SilentCamera| camera.is_held() && camera.why != Some(CameraFault::Forbidden);
        self.0.iter().filter(move |(_, camera)| is_held(camera)).map(|(stream, _)| stream)
    }

    /// Cameras that have taken their login, and have not delivered for long.
    pub fn let_in(&self) -> impl Iterator<Item = &StreamName> {
        let is_let_in = |camera: &SilentCamera| camera.why == Some(CameraFault::SendsNothing);
        self.0.iter().filter(move |(_, camera)| is_let_in(camera)).map(|(stream, _)| stream)
    }

    /// Whether it has just taken its login: it may deliver in a moment.
    pub fn was_let_in(&self, now: Mono, stream: &StreamName) -> bool {
        let is_new = |state| matches!(state, Stage::Tried { since, .. } if now.since(since) < AGAIN_AFTER);
        self.0.get(stream).is_some_and(|camera| camera.why == Some(CameraFault::SendsNothing) && is_new(camera.state))
    }

    /// Whether MediaMTX must not try this camera now.
    pub fn holds(&self, stream: &StreamName) -> bool {
        self.0.get(stream).is_some_and(SilentCamera::is_held)
    }

    /// Whether one that has just hung up may be back at any moment.
    pub fn awaits(&self, now: Mono) -> bool {
        self.0.values().any(|camera| camera.starts(now))
    }

    /// Those to be asked now, or after a moment, each once. Their paths are gone from MediaMTX, and nobody else is asked who has
    /// the same login. `may_ask` is told for how long each may have been there.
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
                // Channels without a camera keep those from nothing that delivered until now.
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

    /// True: the camera answers as it should, and MediaMTX is to try it anew.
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
            // MediaMTX may understand it all the same, and goes on should this agent not.
            _ => {
                camera.in_vain += 1;
                camera.is_tried(now, pause(camera.in_vain));
            }
        }
        answer.is_ok()
    }

    /// These `others` log in as `refused` does: one of all is asked at each further try, in turn, since the right to see one camera is no
    /// right to see another. `at_once`: another one without a pause, and those behind it while it says nothing.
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
            // The login of these was taken.
            let is_let_in = |why| matches!(why, Some(CameraFault::SendsNothing | CameraFault::NoSuchStream));
            let waits = |camera: &SilentCamera| !matches!(camera.state, Stage::Asked { .. }) && !is_let_in(camera.why);
            self.0.get(*stream).is_some_and(waits)
        };
        let others: BTreeSet<StreamName> = others.filter(waits).cloned().collect();
        let untried: Vec<&StreamName> = others.iter().filter(|other| !self.is_refused(other)).collect();
        // Channels that a user may not see are often in a row.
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

    /// The login of these was taken: MediaMTX tries them. Those that were refused only where one that was refused itself is let in now.
    pub fn try_again<'a>(&mut self, now: Mono, streams: impl Iterator<Item = &'a StreamName>, with_refused: bool) {
        for stream in streams {
            let is_meant = |camera: &&mut SilentCamera| {
                matches!(camera.state, Stage::Spared { .. }) && (with_refused || !camera.is_refused())
            };
            self.0.get_mut(stream).filter(is_meant).into_iter().for_each(|camera| camera.is_tried(now, ASKED_AFTER));
        }
    }

    /// Those that are to be asked now.
    pub fn due(&self, now: Mono) -> Vec<StreamName> {
        let is_due = |camera: &SilentCamera| matches!(camera.state, Stage::Spared { until } if until <= now);
        self.0.iter().filter(|(_, camera)| is_due(camera)).map(|(stream, _)| stream.clone()).collect()
    }

    /// Another node's agent says that this camera's login is refused. Not heeded for ever: that may be about one of its own cameras.
    pub fn hear_refusal(&mut self, now: Mono, stream: &StreamName) {
        if let Some(camera) = self.0.get_mut(stream).filter(|camera| now.since(camera.since) < HEEDED_FOR) {
            // The other node may be about to hear that this was about one camera.
            let until = now + if camera.is_heard { FORGOTTEN_AFTER } else { HEARD_AGAIN_AFTER };
            camera.state = Stage::Spared { until };
            (camera.why, camera.is_heard, camera.in_vain) = (Some(CameraFault::Password), true, 2);
        }
    }

    /// No login was tried: the camera was away. MediaMTX is not to try one that nobody has seen working.
    pub fn ask_again(&mut self, now: Mono, stream: &StreamName) {
        if let Some(camera) = self.0.get_mut(stream).filter(|camera| !camera.is_held()) {
            camera.state = Stage::Spared { until: now + ASKED_AFTER };
            (camera.in_vain, camera.away) = (camera.in_vain.saturating_sub(1), now);
        }
    }

    /// Cameras whose device has refused this agent, or another of its cameras.
    pub fn refused_here(&self) -> impl Iterator<Item = &StreamName> {
        let is_refused = |camera: &SilentCamera| camera.why == Some(CameraFault::Password) && !camera.is_heard;
        self.0.iter().filter(move |(_, camera)| is_refused(camera)).map(|(stream, _)| stream)
    }

    /// False where nothing was known.
    pub fn forget(&mut self, stream: &StreamName) -> bool {
        self.0.remove(stream).is_some()
    }

    pub fn is_refused(&self, stream: &StreamName) -> bool {
        self.0.get(stream).is_some_and(SilentCamera::is_refused)
    }

    pub fn has_answered(&self, stream: &StreamName) -> bool {
        self.0.get(stream).is_some_and(|camera| camera.why.is_some())
    }

    /// Others of its login were let in when it was refused.
    pub fn is_forbidden(&self, stream: &StreamName) -> bool {
        self.0.get(stream).is_some_and(|camera| camera.why == Some(CameraFault::Forbidden))
    }

    /// `None` also for a moment after it has answered as it should: MediaMTX is about to get something.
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

    /// MediaMTX is to have no path of it.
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

    /// Whether it has delivered for a while. A look may be older than MediaMTX's last order.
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

/// After so many tries in vain.
fn pause(in_vain: u32) -> Duration {
    AGAIN_AFTER.saturating_mul(LATER_BY.saturating_pow(in_vain.saturating_sub(1))).min(LONGEST_PAUSE)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(count: usize) -> Vec<StreamName> {
        (0..count).map(|n| StreamName::new(format!("cam{n:02}")).expect("valid")).collect()
    }

    /// Cameras that deliver nothing, in front of a MediaMTX that has a path of each, ten looks a second.
    struct Site {
        asking: Asking,
        cameras: Vec<StreamName>,
        /// Behind one login, or each behind its own.
        alike: bool,
        /// They delivered until now.
        hang_up: bool,
        answer: Result<(), CameraFault>,
        tenth: u64,
    }

    impl Site {
        fn new(count: usize, answer: Result<(), CameraFault>) -> Self {
            Self { asking: Asking::default(), cameras: names(count), alike: false, hang_up: false, answer, tenth: 0 }
        }

        /// In tenths of a second, when which was asked, and how often MediaMTX tried one.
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
        assert_eq!(times(&asked), [30, 630, 3_030, 12_630, 22_230, 31_830], "three logins in the first ten minutes");
        assert_eq!(tries, 30, "MediaMTX has it for three seconds");
    }

    #[test]
    fn a_camera_that_is_away_or_that_only_mediamtx_may_understand_is_left_to_it_once_it_is_known_why() {
        for fault in [CameraFault::Refused, CameraFault::Other] {
            let mut site = Site::new(1, Err(fault));
            assert_eq!(times(&site.pass(4_000).0), [30, 630, 3_030]);
            assert_eq!(site.asking.why(Mono(Duration::from_secs(400)), &site.cameras[0]), Some(fault));
            assert!(!site.asking.holds(&site.cameras[0]), "it goes on without this agent");
        }
    }

    #[test]
    fn a_camera_that_hangs_up_as_soon_as_it_is_back_is_left_to_mediamtx() {
        let (mut asking, names, mut asked) = (Asking::default(), names(1), 0);
        let there = BTreeSet::from([names[0].clone()]);
        for tenth in 0..300 {
            // Half a second each.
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
        assert_eq!(due, [], "MediaMTX may be connected to it");
        let due = asking.take_due(Mono(Duration::ZERO), &BTreeSet::new(), |_, _| false, |_, _| true);
        assert_eq!(due, [(names[0].clone(), Duration::ZERO)]);
        assert!(!asking.answered(Mono(Duration::ZERO), &names[0], "0", Ok(())), "of an entry that is no more");
        let seen = CameraState { stream: &names[0], hash: "2", available: None, stays: true };
        asking.look(Mono(Duration::ZERO), Mono(Duration::ZERO), [seen].into_iter(), |_| false, &BTreeSet::new());
        assert!(!asking.knows(&names[0]), "its password is another now");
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
        assert_eq!(due(&mut asking), [], "a recorder locks its users out after five wrong logins");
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
