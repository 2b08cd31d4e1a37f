//! Probes cameras that deliver nothing, to find out why. The agent removes the camera's path from
//! MediaMTX and connects to the camera itself:
//!
//! ```text
//!  MediaMTX tries -----3 s--> waiting: path removed -------------> probing --+--> camera answers or is down: MediaMTX tries again
//!                               ^                                            |
//!                               +------ for 1, 4, 16, 16, ... minutes -------+--> camera rejects the credentials
//! ```
//! MediaMTX would retry a wrong password every 5 s until the camera locks the account. A camera
//! that needs credentials is therefore probed before MediaMTX first gets its path, and cameras that
//! share credentials are probed one at a time.
//!
//! MediaMTX also waits 5 s before it reconnects to a camera that has just disconnected. The agent
//! probes such a camera immediately, and repeatedly while the camera restarts. As soon as the
//! camera answers, its path is restored and MediaMTX connects without delay. A camera that keeps
//! disconnecting is left to MediaMTX.
//!
//! Every removal makes MediaMTX rebuild all of its paths. If very many cameras are down, they are
//! therefore probed in place, and a path is removed only after the camera has rejected its
//! credentials.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{Backoff, CameraFault, Mono, StreamName};

/// How long a camera may send no video before the agent connects to it to find out why.
///
/// This is shorter than MediaMTX's 5 s retry interval, so a wrong password is detected before the
/// retry.
const PROBE_AFTER: Duration = Duration::from_secs(3);
/// The maximum number of camera paths that are removed from MediaMTX for probing at one time. Each
/// path change takes MediaMTX longer the more paths it has, and all cameras of a site may fail
/// together.
pub const MAX_CONCURRENT_REMOVALS: usize = 8;
/// If more cameras than this send no video, the agent probes them without first removing their
/// paths from MediaMTX, because each removal makes MediaMTX rebuild all paths.
const PROBE_IN_PLACE_ABOVE: usize = 100;

/// For this long after a disconnect, the camera is assumed to be restarting and is probed
/// frequently.
const RESTART_WINDOW: Duration = Duration::from_secs(4);
/// The minimum delay between probes of a restarting camera. The delay grows to half of the time
/// that the camera has been down.
const MIN_RESTART_PROBE_DELAY: Duration = Duration::from_millis(250);
/// A camera must deliver for this long to count as recovered.
const RECOVERED_AFTER: Duration = Duration::from_secs(2);

/// The delay before a camera's second probe. Cameras lock an account after 5 to 7 failed
/// authentications within minutes.
pub const INITIAL_BACKOFF: Duration = Duration::from_secs(60);
const BACKOFF_FACTOR: u32 = 4;
const MAX_BACKOFF: Duration = Duration::from_secs(16 * 60);

/// A camera that rejects credentials does so within this time. If a probe takes longer, the other
/// cameras with the same credentials stop waiting for its result.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(2);
const PEER_REJECTION_RECHECK: Duration = Duration::from_secs(5);
/// For this long after a camera stops sending video, this node postpones probing it if another node
/// reports its credentials as rejected.
const PEER_REJECTION_TTL: Duration = Duration::from_secs(120);
/// A probe without a result is abandoned after this long. Probes take at most 16 s.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// MediaMTX may stay connected to a camera for up to this long after it has reported the camera's
/// path as removed.
const DISCONNECT_DELAY: Duration = Duration::from_millis(300);

/// The probe state of each camera that delivers nothing, by stream name.
#[derive(Debug, Default)]
pub struct CameraProbes(BTreeMap<StreamName, SilentCamera>);

#[derive(Debug)]
struct SilentCamera {
    hash: String,
    state: Stage,
    why: Option<CameraFault>,
    since: Mono,
    /// Whether the camera was delivering until it disconnected at `since`.
    disconnected: bool,
    /// When the camera started to deliver again.
    recovered_at: Option<Mono>,
    /// Whether MediaMTX may still be connected to the camera.
    is_connected: bool,
    /// The number of consecutive failures, which determines the back-off. A failure is a rejected
    /// probe, or a probe after which MediaMTX still received nothing.
    failures: u32,
    /// Whether the camera's credentials are considered rejected because another node reported that,
    /// and not because of a probe on this node.
    reported_by_peer: bool,
    /// The last time at which the camera was known to be down.
    last_down: Mono,
    /// Whether the pending probe runs while the camera's path stays in MediaMTX. Normally the path
    /// is removed first.
    in_place: bool,
    /// Whether the camera had no free connection while another node was pulling it.
    awaits_release: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    MediaMtxTrying { since: Mono, until: Mono },
    Waiting { until: Mono },
    Probing { since: Mono },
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

impl CameraProbes {
    /// Updates the probe states from the MediaMTX sample taken at `sampled_at`. `delivered` tells
    /// whether a camera was delivering in the previous sample. `in_mediamtx` holds the paths that
    /// MediaMTX has now.
    pub fn update<'a>(
        &mut self,
        now: Mono,
        sampled_at: Mono,
        cameras: impl Iterator<Item = CameraState<'a>>,
        delivered: impl Fn(&StreamName) -> bool,
        in_mediamtx: &BTreeSet<StreamName>,
    ) {
        let cameras: BTreeMap<&StreamName, CameraState<'a>> =
            cameras.map(|seen| (seen.stream, seen)).collect();
        self.0.retain(|stream, camera| {
            match cameras.get(stream).filter(|seen| seen.hash == camera.hash) {
                None => false,
                Some(seen) => !camera.has_recovered(now, sampled_at, seen.available == Some(true)),
            }
        });

        for seen in cameras.values().filter(|seen| seen.is_silent()) {
            let disconnected = delivered(seen.stream);
            let until = if disconnected {
                sampled_at
            } else {
                now + PROBE_AFTER
            };
            let new = || SilentCamera {
                disconnected,
                ..SilentCamera::new(now, seen.hash, Stage::MediaMtxTrying { since: now, until })
            };
            self.0.entry(seen.stream.clone()).or_insert_with(new);
        }

        let leaves = |(stream, camera): &(&StreamName, &SilentCamera)| {
            camera.is_held() && in_mediamtx.contains(*stream)
        };
        let mut slots =
            MAX_CONCURRENT_REMOVALS.saturating_sub(self.0.iter().filter(leaves).count());
        let are_many = self.0.len() > PROBE_IN_PLACE_ABOVE;
        for (stream, camera) in &mut self.0 {
            let is_silent = || cameras.get(stream).is_some_and(CameraState::is_silent);
            match camera.state {
                // MediaMTX has not listed the path yet, and may be too busy to have tried it.
                Stage::MediaMtxTrying { since, until }
                    if cameras
                        .get(stream)
                        .is_some_and(|seen| seen.available.is_none()) =>
                {
                    camera.state = Stage::MediaMtxTrying {
                        since,
                        until: until.max(now + PROBE_AFTER),
                    };
                }
                // If very many cameras are down, probe them without removing their paths. The path
                // of a restarting camera is still removed (below), because that makes MediaMTX
                // reconnect sooner.
                Stage::MediaMtxTrying { until, .. }
                    if until <= sampled_at
                        && are_many
                        && !camera.is_restarting(now)
                        && is_silent() =>
                {
                    camera.state = Stage::Waiting { until: now };
                    camera.in_place = true;
                }
                Stage::Waiting { .. } if camera.in_place && !is_silent() => {
                    camera.hand_to_mediamtx(now, PROBE_AFTER)
                }
                Stage::MediaMtxTrying { until, .. }
                    if until <= sampled_at && slots > 0 && is_silent() =>
                {
                    slots -= 1;
                    camera.state = Stage::Waiting { until: now };
                    camera.is_connected = !camera.is_restarting(now);
                }
                Stage::Probing { since } if now.since(since) >= PROBE_TIMEOUT => {
                    camera.hand_to_mediamtx(now, INITIAL_BACKOFF)
                }
                _ => {}
            }
        }
    }

    /// Schedules a probe for a camera before MediaMTX uses its credentials for the first time.
    /// `failures` is the initial failure count. The probe is delayed if the same credentials were
    /// rejected for another camera.
    pub fn begin(
        &mut self,
        from: Mono,
        failures: u32,
        stream: &StreamName,
        hash: &str,
        shares_credentials: impl Fn(&StreamName) -> bool,
    ) {
        let is_refused = |camera: &SilentCamera| camera.why == Some(CameraFault::Password);
        let refused = self
            .0
            .iter()
            .find(|(other, camera)| is_refused(camera) && shares_credentials(other));
        let mut new = SilentCamera {
            failures,
            ..SilentCamera::new(from, hash, Stage::Waiting { until: from })
        };
        if let Some((
            _,
            SilentCamera {
                state: Stage::Waiting { until },
                failures,
                why,
                ..
            },
        )) = refused
        {
            let until = (*until + PROBE_TIMEOUT).min(from + INITIAL_BACKOFF);
            new.state = Stage::Waiting { until };
            new.failures = *failures;
            new.why = *why;
        }

        self.0.insert(stream.clone(), new);
    }

    /// Reconnects to a camera at its connection limit as soon as the other node has released it.
    /// MediaMTX would wait for up to 5 s.
    pub fn retry_released(
        &mut self,
        now: Mono,
        has_one_connection: impl Fn(&StreamName) -> bool,
        is_pulled_elsewhere: impl Fn(&StreamName) -> bool,
    ) {
        for (stream, camera) in &mut self.0 {
            let is_limited = camera.why.map_or_else(
                || has_one_connection(stream),
                |why| why == CameraFault::Busy,
            );
            let is_busy = is_limited && !camera.is_held() && camera.recovered_at.is_none();
            let was_waiting = std::mem::replace(
                &mut camera.awaits_release,
                is_busy && is_pulled_elsewhere(stream),
            );
            // The other node may have released the camera just after the first attempt here.
            let came_early = has_one_connection(stream)
                && !camera.disconnected
                && now.since(camera.since) >= DISCONNECT_DELAY;
            if (was_waiting || came_early) && is_busy && !camera.awaits_release {
                *camera = SilentCamera {
                    disconnected: true,
                    ..SilentCamera::new(
                        now,
                        &camera.hash,
                        Stage::MediaMtxTrying {
                            since: now,
                            until: now,
                        },
                    )
                };
            }
        }
    }

    pub fn knows(&self, stream: &StreamName) -> bool {
        self.0.contains_key(stream)
    }

    /// Returns the cameras whose paths are kept out of MediaMTX, because their credentials are
    /// being probed or were rejected.
    pub fn held(&self) -> impl Iterator<Item = &StreamName> {
        let is_held =
            |camera: &SilentCamera| camera.is_held() && camera.why != Some(CameraFault::Forbidden);
        self.0
            .iter()
            .filter(move |(_, camera)| is_held(camera))
            .map(|(stream, _)| stream)
    }

    /// Returns the cameras that accepted their credentials but are not delivering steadily yet.
    pub fn authenticated(&self) -> impl Iterator<Item = &StreamName> {
        let is_authenticated =
            |camera: &SilentCamera| camera.why == Some(CameraFault::SendsNothing);
        self.0
            .iter()
            .filter(move |(_, camera)| is_authenticated(camera))
            .map(|(stream, _)| stream)
    }

    /// Whether the camera has just accepted its credentials and may start to deliver shortly.
    pub fn just_authenticated(&self, now: Mono, stream: &StreamName) -> bool {
        let is_new = |state| matches!(state, Stage::MediaMtxTrying { since, .. } if now.since(since) < INITIAL_BACKOFF);
        self.0.get(stream).is_some_and(|camera| {
            camera.why == Some(CameraFault::SendsNothing) && is_new(camera.state)
        })
    }

    /// Whether the camera's path must currently be kept out of MediaMTX.
    pub fn is_withheld(&self, stream: &StreamName) -> bool {
        self.0.get(stream).is_some_and(SilentCamera::is_held)
    }

    /// Whether a camera that has just disconnected may return at any moment.
    pub fn expects_reconnect(&self, now: Mono) -> bool {
        self.0.values().any(|camera| camera.is_restarting(now))
    }

    /// Marks the cameras that are due for a probe as being probed, and returns each with the delay
    /// before its probe.
    ///
    /// A camera is due once its path is gone from MediaMTX and no other probe uses the same
    /// credentials. The callback `may_probe` can veto a probe. It receives the time since the
    /// camera was last known to be down.
    pub fn take_due<'a>(
        &mut self,
        now: Mono,
        in_mediamtx: &BTreeSet<StreamName>,
        credentials_of: impl Fn(&StreamName) -> Option<&'a str>,
        may_probe: impl Fn(&StreamName, Duration) -> bool,
    ) -> Vec<(StreamName, Duration)> {
        let mut asked = BTreeSet::new();
        let mut due = Vec::new();
        for (stream, camera) in &self.0 {
            match camera.state {
                // Only one probe runs at a time per set of credentials, but cameras that have just
                // disconnected are counted separately. Probes of a video recorder's unused channels
                // then do not delay the probes of cameras that were sending video until now.
                Stage::Probing { since } if now.since(since) < REJECTION_TIMEOUT => {
                    asked.extend(
                        credentials_of(stream)
                            .map(|credentials| (credentials, camera.disconnected)),
                    );
                }
                Stage::Waiting { until }
                    if until <= now
                        && (camera.in_place || !in_mediamtx.contains(stream))
                        && may_probe(stream, now.since(camera.last_down)) =>
                {
                    due.push((until, stream.clone()));
                }
                _ => {}
            }
        }

        due.sort_unstable();
        let mut taken = Vec::new();
        for (_, stream) in due {
            let Some(camera) = self.0.get_mut(&stream) else {
                continue;
            };
            if credentials_of(&stream)
                .is_none_or(|credentials| asked.insert((credentials, camera.disconnected)))
            {
                camera.state = Stage::Probing { since: now };
                let was_connected = std::mem::take(&mut camera.is_connected);
                taken.push((
                    stream,
                    if was_connected {
                        DISCONNECT_DELAY
                    } else {
                        Duration::ZERO
                    },
                ));
            }
        }

        taken
    }

    /// Records the result of a probe. Returns true if the camera answered correctly and MediaMTX
    /// should try it again.
    pub fn answered(
        &mut self,
        now: Mono,
        stream: &StreamName,
        hash: &str,
        answer: Result<(), CameraFault>,
    ) -> bool {
        let is_asked = |camera: &&mut SilentCamera| {
            camera.hash == hash && matches!(camera.state, Stage::Probing { .. })
        };
        let Some(camera) = self.0.get_mut(stream).filter(is_asked) else {
            return false;
        };

        camera.why = Some(answer.err().unwrap_or(CameraFault::SendsNothing));
        camera.reported_by_peer = false;
        match answer {
            Err(fault) if fault.is_auth_failure() => {
                camera.failures += 1;
                camera.state = Stage::Waiting {
                    until: now + backoff(camera.failures),
                };
                camera.in_place = false;
            }
            Err(_) if camera.is_restarting(now) => {
                let pause = MIN_RESTART_PROBE_DELAY.max(now.since(camera.since) / 2);
                camera.state = Stage::Waiting { until: now + pause };
            }
            // Restore the camera's path in MediaMTX. MediaMTX may succeed where the probe failed,
            // and it keeps retrying even if this agent stops.
            _ => {
                camera.failures += 1;
                camera.hand_to_mediamtx(now, backoff(camera.failures));
            }
        }

        answer.is_ok()
    }

    /// Applies the authentication failure of the camera `refused` to the cameras in `others`, which
    /// use the same credentials. Each later attempt probes a different camera, because an account
    /// may have access to some cameras and not to others.
    ///
    /// If `immediately` is set, a second camera is probed without delay. Further cameras follow if
    /// the second one does not respond.
    pub fn share_refusal<'a>(
        &mut self,
        now: Mono,
        refused: &StreamName,
        others: impl Iterator<Item = &'a StreamName>,
        immediately: bool,
    ) {
        let Some(SilentCamera {
            state: Stage::Waiting { until },
            failures,
            ..
        }) = self.0.get(refused)
        else {
            return;
        };

        let until = *until;
        let failures = *failures;
        let waits = |stream: &&StreamName| {
            // These two faults mean that the camera accepted the credentials, so another camera's
            // rejection does not apply to it.
            let is_authenticated = |why| {
                matches!(
                    why,
                    Some(CameraFault::SendsNothing | CameraFault::NoSuchStream)
                )
            };
            let waits = |camera: &SilentCamera| {
                !matches!(camera.state, Stage::Probing { .. }) && !is_authenticated(camera.why)
            };
            self.0.get(*stream).is_some_and(waits)
        };

        let others: BTreeSet<StreamName> = others.filter(waits).cloned().collect();
        // MediaMTX must stop trying the rejected credentials on these cameras too.
        self.0
            .iter_mut()
            .filter(|(stream, _)| others.contains(*stream))
            .for_each(|(_, camera)| camera.in_place = false);

        let untried: Vec<&StreamName> = others
            .iter()
            .filter(|other| !self.is_refused(other))
            .collect();

        // Choose the next cameras to probe. The channels of a video recorder that an account may
        // not read are often adjacent, so try the last channel and the middle one.
        let last = untried.last().copied();
        let middle = untried.get(untried.len() / 2).copied();
        if immediately && last.is_some() {
            for stream in &others {
                let before = [last, middle]
                    .iter()
                    .take_while(|first| **first != Some(stream))
                    .count() as u32;
                let state = Stage::Waiting {
                    until: now + REJECTION_TIMEOUT * before,
                };
                self.0
                    .get_mut(stream)
                    .into_iter()
                    .for_each(|camera| (camera.state, camera.failures) = (state, failures));
            }

            return;
        }

        let in_turn = || {
            others
                .iter()
                .find(|other| *other > refused)
                .or(others.first())
        };
        let Some(next) = middle.or_else(in_turn).cloned() else {
            return;
        };

        for stream in others.iter().chain([refused]) {
            if let Some(camera) = self.0.get_mut(stream) {
                let until = if *stream == next {
                    until
                } else {
                    until + PROBE_TIMEOUT
                };
                camera.state = Stage::Waiting { until };
                camera.failures = failures;
                camera.why = Some(CameraFault::Password);
            }
        }
    }

    /// Lets MediaMTX pull `streams` again, because their credentials were accepted. Cameras that
    /// rejected the credentials earlier are included only if `with_refused` is set.
    pub fn try_again<'a>(
        &mut self,
        now: Mono,
        streams: impl Iterator<Item = &'a StreamName>,
        with_refused: bool,
    ) {
        for stream in streams {
            let is_meant = |camera: &&mut SilentCamera| {
                matches!(camera.state, Stage::Waiting { .. })
                    && (with_refused || !camera.is_refused())
            };
            self.0
                .get_mut(stream)
                .filter(is_meant)
                .into_iter()
                .for_each(|camera| camera.hand_to_mediamtx(now, PROBE_AFTER));
        }
    }

    /// Returns the cameras whose next probe is due.
    pub fn due(&self, now: Mono) -> Vec<StreamName> {
        let is_due = |camera: &SilentCamera| matches!(camera.state, Stage::Waiting { until } if until <= now);
        self.0
            .iter()
            .filter(|(_, camera)| is_due(camera))
            .map(|(stream, _)| stream.clone())
            .collect()
    }

    /// Records that another node reports this camera's credentials as rejected. The report is
    /// honoured only for a limited time, because it may apply to just one of that node's cameras.
    pub fn record_peer_rejection(&mut self, now: Mono, stream: &StreamName) {
        if let Some(camera) = self
            .0
            .get_mut(stream)
            .filter(|camera| now.since(camera.since) < PEER_REJECTION_TTL)
        {
            // Check again soon, because the other node may be about to learn that only one camera
            // was affected.
            let until = now
                + if camera.reported_by_peer {
                    PROBE_TIMEOUT
                } else {
                    PEER_REJECTION_RECHECK
                };
            camera.state = Stage::Waiting { until };
            camera.in_place = false;
            camera.why = Some(CameraFault::Password);
            camera.reported_by_peer = true;
            camera.failures = 2;
        }
    }

    /// Schedules another probe because the camera was down and the credentials were not tested.
    /// MediaMTX must not use credentials that are unverified.
    pub fn probe_again(&mut self, now: Mono, stream: &StreamName) {
        if let Some(camera) = self.0.get_mut(stream).filter(|camera| !camera.is_held()) {
            camera.state = Stage::Waiting {
                until: now + PROBE_AFTER,
            };
            camera.failures = camera.failures.saturating_sub(1);
            camera.last_down = now;
        }
    }

    /// Returns the cameras whose credentials were rejected in a probe by this agent. The probe was
    /// either of the camera itself, or of another camera on the same video recorder.
    pub fn refused_here(&self) -> impl Iterator<Item = &StreamName> {
        let is_refused = |camera: &SilentCamera| {
            camera.why == Some(CameraFault::Password) && !camera.reported_by_peer
        };
        self.0
            .iter()
            .filter(move |(_, camera)| is_refused(camera))
            .map(|(stream, _)| stream)
    }

    /// Discards the camera's probe state. Returns false if there was none.
    pub fn forget(&mut self, stream: &StreamName) -> bool {
        self.0.remove(stream).is_some()
    }

    pub fn is_refused(&self, stream: &StreamName) -> bool {
        self.0.get(stream).is_some_and(SilentCamera::is_refused)
    }

    pub fn has_answered(&self, stream: &StreamName) -> bool {
        self.0
            .get(stream)
            .is_some_and(|camera| camera.why.is_some())
    }

    /// Whether the camera rejected credentials that other cameras on the same video recorder
    /// accept.
    pub fn is_forbidden(&self, stream: &StreamName) -> bool {
        self.0
            .get(stream)
            .is_some_and(|camera| camera.why == Some(CameraFault::Forbidden))
    }

    /// Returns why the camera delivers nothing. Returns `None` for a moment after a successful
    /// probe, because MediaMTX is about to receive data.
    pub fn why(&self, now: Mono, stream: &StreamName) -> Option<CameraFault> {
        let camera = self.0.get(stream)?;
        let is_new = matches!(camera.state, Stage::MediaMtxTrying { since, .. } if now.since(since) < PROBE_AFTER);
        camera
            .why
            .filter(|why| !(is_new && *why == CameraFault::SendsNothing))
    }

    pub fn forget_all(&mut self) {
        self.0.clear();
    }
}

impl SilentCamera {
    fn new(now: Mono, hash: &str, state: Stage) -> Self {
        let (why, disconnected, recovered_at, is_connected, failures, reported_by_peer) =
            Default::default();
        Self {
            hash: hash.to_owned(),
            state,
            why,
            since: now,
            last_down: now,
            in_place: false,
            awaits_release: false,
            disconnected,
            recovered_at,
            is_connected,
            failures,
            reported_by_peer,
        }
    }

    /// Whether the camera's path must be kept out of MediaMTX.
    const fn is_held(&self) -> bool {
        !self.in_place && !matches!(self.state, Stage::MediaMtxTrying { .. })
    }

    fn hand_to_mediamtx(&mut self, now: Mono, pause: Duration) {
        self.state = Stage::MediaMtxTrying {
            since: now,
            until: now + pause,
        };
        self.in_place = false;
    }

    fn is_refused(&self) -> bool {
        self.why.is_some_and(CameraFault::is_auth_failure)
    }

    fn is_restarting(&self, now: Mono) -> bool {
        self.disconnected && self.recovered_at.is_none() && now.since(self.since) < RESTART_WINDOW
    }

    /// Whether the camera has delivered steadily. Samples taken before its path was restored are
    /// ignored.
    fn has_recovered(&mut self, now: Mono, sampled_at: Mono, delivers: bool) -> bool {
        match self.state {
            Stage::MediaMtxTrying { since, .. } if since < sampled_at && delivers => {
                now.since(*self.recovered_at.get_or_insert(now)) >= RECOVERED_AFTER
            }
            _ => {
                self.recovered_at = None;
                false
            }
        }
    }
}

/// Returns the back-off delay after the given number of consecutive failures.
fn backoff(failures: u32) -> Duration {
    Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF)
        .with_factor(BACKOFF_FACTOR)
        .after(failures.saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(count: usize) -> Vec<StreamName> {
        (0..count)
            .map(|n| StreamName::new(format!("cam{n:02}")).expect("valid"))
            .collect()
    }

    /// A simulated site whose cameras deliver nothing. MediaMTX has a path for each and is sampled
    /// ten times per second.
    struct Site {
        probes: CameraProbes,
        cameras: Vec<StreamName>,
        /// Whether all cameras share the same credentials.
        same_credentials: bool,
        /// Whether the cameras were delivering until the simulation started.
        just_disconnected: bool,
        answer: Result<(), CameraFault>,
        tenth: u64,
    }

    impl Site {
        fn new(count: usize, answer: Result<(), CameraFault>) -> Self {
            Self {
                probes: CameraProbes::default(),
                cameras: names(count),
                same_credentials: false,
                just_disconnected: false,
                answer,
                tenth: 0,
            }
        }

        /// Runs for `tenths` tenths of a second. Returns the time and camera of each probe, and the
        /// number of samples in which MediaMTX had a camera's path.
        fn advance(&mut self, tenths: u64) -> (Vec<(u64, StreamName)>, usize) {
            let mut asked = Vec::new();
            let mut tries = 0;
            for tenth in self.tenth..self.tenth + tenths {
                let now = Mono(Duration::from_millis(100 * tenth));
                let there: BTreeSet<StreamName> = self
                    .cameras
                    .iter()
                    .filter(|name| !self.probes.is_withheld(name))
                    .cloned()
                    .collect();
                let is_there = |stream: &StreamName| there.contains(stream).then_some(false);
                let seen = |stream| CameraState {
                    stream,
                    hash: "1",
                    available: is_there(stream),
                    stays: true,
                };
                let just_disconnected = self.just_disconnected && tenth == 0;

                self.probes.update(
                    now,
                    now,
                    self.cameras.iter().map(seen),
                    |_| just_disconnected,
                    &there,
                );

                let there = self
                    .cameras
                    .iter()
                    .filter(|name| !self.probes.is_withheld(name))
                    .cloned()
                    .collect();
                for (stream, _) in self.probes.take_due(
                    now,
                    &there,
                    |_| self.same_credentials.then_some("shared"),
                    |_, _| true,
                ) {
                    self.probes.answered(now, &stream, "1", self.answer);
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
    fn rejected_credentials_back_off_and_stay_out_of_mediamtx() {
        let mut site = Site::new(1, Err(CameraFault::Password));
        let (asked, tries) = site.advance(36_000);
        assert_eq!(
            times(&asked),
            [30, 630, 3_030, 12_630, 22_230, 31_830],
            "three attempts in the first ten minutes"
        );
        assert_eq!(tries, 30, "MediaMTX has the path for three seconds");
    }

    #[test]
    fn other_faults_hand_the_camera_back_to_mediamtx() {
        for fault in [CameraFault::Refused, CameraFault::Other] {
            let mut site = Site::new(1, Err(fault));
            assert_eq!(times(&site.advance(4_000).0), [30, 630, 3_030]);
            assert_eq!(
                site.probes
                    .why(Mono(Duration::from_secs(400)), &site.cameras[0]),
                Some(fault)
            );
            assert!(
                !site.probes.is_withheld(&site.cameras[0]),
                "MediaMTX keeps retrying without the agent"
            );
        }
    }

    #[test]
    fn flapping_camera_is_left_to_mediamtx() {
        let mut probes = CameraProbes::default();
        let names = names(1);
        let mut asked = 0;
        let there = BTreeSet::from([names[0].clone()]);
        for tenth in 0..300 {
            // The camera alternates between up and down every half second.
            let now = Mono(Duration::from_millis(100 * tenth));
            let delivers = tenth / 5 % 2 == 0;
            let seen = CameraState {
                stream: &names[0],
                hash: "1",
                available: Some(delivers),
                stays: true,
            };
            probes.update(
                now,
                now,
                [seen].into_iter(),
                |_| tenth / 5 % 2 == 1 && tenth % 5 == 0,
                &there,
            );

            for (stream, _) in probes.take_due(now, &BTreeSet::new(), |_| None, |_, _| true) {
                probes.answered(now, &stream, "1", Ok(()));
                asked += 1;
            }
        }

        assert_eq!(asked, 1);
    }

    #[test]
    fn probe_result_applies_only_to_the_probed_entry() {
        let mut probes = CameraProbes::default();
        let names = names(1);
        probes.begin(Mono(Duration::ZERO), 0, &names[0], "1", |_| false);
        let due = probes.take_due(
            Mono(Duration::ZERO),
            &BTreeSet::from([names[0].clone()]),
            |_| None,
            |_, _| true,
        );
        assert_eq!(due, [], "MediaMTX may still be connected to the camera");

        let due = probes.take_due(
            Mono(Duration::ZERO),
            &BTreeSet::new(),
            |_| None,
            |_, _| true,
        );
        assert_eq!(due, [(names[0].clone(), Duration::ZERO)]);
        assert!(
            !probes.answered(Mono(Duration::ZERO), &names[0], "0", Ok(())),
            "the result is for an outdated inventory entry"
        );

        let seen = CameraState {
            stream: &names[0],
            hash: "2",
            available: None,
            stays: true,
        };
        probes.update(
            Mono(Duration::ZERO),
            Mono(Duration::ZERO),
            [seen].into_iter(),
            |_| false,
            &BTreeSet::new(),
        );

        assert!(
            !probes.knows(&names[0]),
            "the camera's password has changed"
        );
    }

    #[test]
    fn disconnected_camera_is_probed_rapidly_unless_it_rejects_credentials() {
        for (answer, expected) in [
            (Err(CameraFault::Refused), vec![0, 3, 6, 9, 14, 21, 32, 48]),
            (Err(CameraFault::Password), vec![0, 600]),
        ] {
            let mut site = Site {
                just_disconnected: true,
                ..Site::new(1, answer)
            };
            let asked = times(&site.advance(1_000).0);
            assert_eq!(asked[..expected.len()], expected, "{asked:?}");
        }
    }

    #[test]
    fn shared_credentials_are_probed_on_one_camera_at_a_time() {
        let mut probes = CameraProbes::default();
        let names = names(16);
        names
            .iter()
            .for_each(|name| probes.begin(Mono(Duration::ZERO), 0, name, "1", |_| true));

        let due = |probes: &mut CameraProbes| {
            probes.take_due(
                Mono(Duration::ZERO),
                &BTreeSet::new(),
                |_| Some("shared"),
                |_, _| true,
            )
        };
        assert_eq!(due(&mut probes), [(names[0].clone(), Duration::ZERO)]);
        assert_eq!(
            due(&mut probes),
            [],
            "a recorder locks the account after five failed attempts"
        );
        assert!(probes.answered(Mono(Duration::ZERO), &names[0], "1", Ok(())));

        probes.try_again(Mono(Duration::ZERO), names[1..].iter(), false);
        assert!(!names.iter().any(|name| probes.is_withheld(name)));
    }

    #[test]
    fn site_outage_probes_all_cameras_in_small_batches() {
        let mut site = Site::new(40, Err(CameraFault::Unreachable));
        let (asked, _) = site.advance(80);
        let firsts: BTreeMap<&StreamName, u64> = asked
            .iter()
            .rev()
            .map(|(tenth, stream)| (stream, *tenth))
            .collect();
        let mut by_tenth = BTreeMap::<u64, usize>::new();
        firsts
            .values()
            .for_each(|tenth| *by_tenth.entry(*tenth).or_default() += 1);
        assert_eq!(
            (firsts.len(), by_tenth.values().copied().max()),
            (40, Some(MAX_CONCURRENT_REMOVALS)),
            "{by_tenth:?}"
        );
    }

    #[test]
    fn many_unreachable_cameras_keep_their_paths_unless_they_reject_their_credentials() {
        let cameras = names(500);
        let mut probes = CameraProbes::default();
        let in_mediamtx: BTreeSet<StreamName> = cameras.iter().cloned().collect();
        let now = Mono(PROBE_AFTER);
        for at in [Mono(Duration::ZERO), now] {
            let silent = cameras.iter().map(|stream| CameraState {
                stream,
                hash: "h",
                available: Some(false),
                stays: true,
            });
            probes.update(at, at, silent, |_| false, &in_mediamtx);
        }

        assert_eq!(
            probes
                .take_due(now, &in_mediamtx, |_| None, |_, _| true)
                .len(),
            cameras.len()
        );
        assert_eq!(probes.held().count(), 0);

        probes.answered(now, &cameras[0], "h", Err(CameraFault::Password));
        probes.answered(now, &cameras[1], "h", Err(CameraFault::Refused));
        assert_eq!(probes.held().collect::<Vec<_>>(), [&cameras[0]]);
    }
}
