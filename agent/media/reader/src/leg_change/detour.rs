//! Implements detours. A detour reads a stream directly from its owner while the distribution node
//! delivers no video.
//!
//! When MediaMTX starts pulling a stream, it discards video until it sees an IDR frame or a
//! parameter set, and then cuts off the start of that frame. With a long keyframe interval, the
//! distribution node therefore sends no video for many seconds, and with intra refresh possibly
//! forever. The owner forwards every packet immediately. A detour also bypasses a distribution node
//! that has frozen.
//!
//! During a detour, a second leg waits at a distribution node and takes over as soon as it delivers
//! video. A stream that prefers its owner stays there instead (see `preferred_owner`).

use std::collections::VecDeque;
use std::time::Duration;

use mtxfleet_wire::{Backoff, LegId, MoveReason, NodeId};

use super::{Action, Attempt, LegChange, RETURN_RETRY_INTERVAL, Stage, Target};

/// How long the stream is read directly from its owner before the first attempt to return to a
/// distribution node.
const RETURN_DELAY: Duration = Duration::from_secs(1);

/// How long the leg that returns to a distribution node waits for video. That leg must keep the
/// node's MediaMTX path open for two keyframe intervals.
pub(super) const RETURN_TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout for opening a temporary leg directly to the stream's owner. It is short because the
/// owner already receives the stream.
const OWNER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait after a direct leg to the stream's owner has failed before the same owner is
/// tried again. The first delay is short, because the node may have been asked a moment before the
/// camera arrived there.
const OWNER_BACKOFF: Backoff = Backoff::new(Duration::from_millis(400), Duration::from_secs(30));

/// Why a leg is being opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Regular,
    Detour,
    /// The leg returns to a distribution node, which ends a detour to the owner.
    Return,
}

#[derive(Debug, Default)]
pub(super) struct Detour {
    /// When to open a leg back to a distribution node. This is `Some` only while the stream is
    /// temporarily read directly from its owner (a detour).
    return_at: Option<Duration>,
    /// The owner to which the last direct leg (detour) failed, and the time at which that owner may
    /// be tried again.
    failed: Option<(NodeId, Duration)>,
    /// The number of detours that have failed since a new leg last took over.
    failures: u32,
}

impl Detour {
    pub(super) const fn is_first_failure(&self) -> bool {
        self.failures == 1
    }

    /// Whether `owner` has failed too recently to be tried again.
    pub(super) fn avoids(&self, now: Duration, owner: &NodeId) -> bool {
        self.failed
            .as_ref()
            .is_some_and(|(failed, until)| failed == owner && now < *until)
    }
}

impl LegChange {
    /// Whether a detour (a temporary leg directly to the stream's owner) could replace this leg if
    /// the leg delivered no video.
    pub(crate) fn may_detour(&self, leg: &LegId) -> bool {
        match &self.attempt {
            // While a camera moves to another owner, the drain chooses the targets of legs. The
            // worker must not open its own direct leg to the owner.
            Some(Attempt {
                command: Some(command),
                ..
            }) if command.reason != MoveReason::NodeLeaves => false,
            Some(attempt) if attempt.leg == *leg => attempt.purpose == Purpose::Regular,
            _ => self.current.as_ref() == Some(leg),
        }
    }

    /// Opens a leg at `owner` because `leg` delivers no video. Returns whether it did.
    pub(crate) fn detour(&mut self, now: Duration, leg: &LegId, owner: Target) -> bool {
        let Some(node) = owner.node() else {
            return false;
        };
        let current = self.reads_at.as_ref().filter(|_| self.current.is_some());
        let mut in_use = current
            .into_iter()
            .chain(self.attempt.as_ref().map(|attempt| &attempt.target));
        if !self.may_detour(leg)
            || in_use.any(|target| target.node() == Some(node))
            || self.memory.draining_nodes(now).contains(node)
            || self.detour.avoids(now, node)
        {
            return false;
        }

        if self.current.is_none() {
            // Make the leg that delivers no video the current leg. It then stays open, so nothing
            // is lost if the owner turns out to be unreachable.
            self.promote(now);
        }

        let (command, left) = match self.attempt.take() {
            Some(Attempt {
                leg,
                target,
                command,
                mut left,
                purpose,
                ..
            }) => {
                self.actions.push(Action::Close { leg });
                if purpose == Purpose::Regular {
                    left.push_front(target);
                }
                (command, left)
            }
            None => (None, VecDeque::new()),
        };

        self.open(now, owner, command, left, VecDeque::new());
        self.set_purpose(
            Purpose::Detour,
            now + OWNER_TIMEOUT.min(self.limits.leg_timeout),
        );
        true
    }

    /// Replaces the current leg with a new leg to the same target, so that the stream uses new
    /// credentials.
    pub(crate) fn reopen(&mut self, now: Duration) {
        self.cancel_return(now);
        let (Some(_), None, Some(target)) = (&self.current, &self.attempt, self.reads_at.clone())
        else {
            return;
        };
        self.open(now, target, None, VecDeque::new(), VecDeque::new());
        if self.detour.return_at.is_some() || self.bridge.is_some() {
            self.set_purpose(Purpose::Detour, now + self.limits.leg_timeout);
        }
    }

    pub(super) const fn is_at_owner(&self) -> bool {
        self.detour.return_at.is_some()
    }

    pub(super) fn return_if_due(&mut self, now: Duration) {
        if !self.prefers_owner
            && self.attempt.is_none()
            && self.detour.return_at.is_some_and(|due| due <= now)
        {
            self.open_home(now, VecDeque::new());
            self.set_purpose(Purpose::Return, now + self.limits.leg_timeout);
        }
    }

    /// Closes the leg that is being opened to return from the stream's owner to a distribution
    /// node.
    ///
    /// That leg may wait a minute for video, which must not delay a drain. The next attempt to
    /// return is postponed, because the drain would wait for its leg too.
    pub(super) fn cancel_return(&mut self, now: Duration) {
        if let Some(Attempt { leg, .. }) = self
            .attempt
            .take_if(|attempt| attempt.purpose == Purpose::Return)
        {
            self.commands.retain(|(_, named)| named.leg != leg);
            self.actions.push(Action::Close { leg });
            self.detour.return_at = Some(now + RETURN_RETRY_INTERVAL);
        }
    }

    pub(super) fn attempt_succeeded(&mut self, now: Duration, attempt: &Attempt) {
        let changes_owner = attempt
            .command
            .as_ref()
            .is_some_and(|command| command.reason != MoveReason::NodeLeaves);
        if attempt.purpose == Purpose::Detour || !self.prefers_owner {
            self.detour.failures = 0;
        }
        match attempt.purpose {
            Purpose::Detour => self.detour.return_at = Some(now + RETURN_DELAY),
            Purpose::Regular if !changes_owner && attempt.target.node().is_some() => {}
            Purpose::Regular | Purpose::Return => self.detour.return_at = None,
        }
    }

    pub(super) fn attempt_failed(&mut self, now: Duration, attempt: &Attempt) {
        match (attempt.purpose, attempt.target.node()) {
            (Purpose::Detour, Some(owner)) => {
                self.detour.failed = Some((
                    owner.clone(),
                    now + OWNER_BACKOFF.after(self.detour.failures),
                ));
                self.detour.failures = self.detour.failures.saturating_add(1);
            }
            (Purpose::Return, _) => self.detour.return_at = Some(now + RETURN_RETRY_INTERVAL),
            _ => {}
        }
    }

    /// Stops reading directly from the owner after the current leg was lost. If a leg is already
    /// waiting at a distribution node, it becomes the ordinary replacement for the lost leg.
    pub(super) fn current_leg_ended(&mut self, now: Duration) {
        self.detour.return_at = None;
        if self
            .attempt
            .as_ref()
            .is_some_and(|attempt| attempt.purpose == Purpose::Return)
        {
            self.set_purpose(Purpose::Regular, now + self.limits.leg_timeout);
        }
    }

    pub(super) fn set_purpose(&mut self, purpose: Purpose, deadline: Duration) {
        if let Some(attempt) = self
            .attempt
            .as_mut()
            .filter(|attempt| attempt.stage != Stage::Waiting)
        {
            attempt.purpose = purpose;
            attempt.deadline = deadline;
        }
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{
        Candidate, EventKind, FleetEvent, LegNotice, MoveCommand, SCHEMA, UnixMillis,
    };

    use super::super::{Input, Limits};
    use super::*;
    use crate::config::Via;

    const SECOND: Duration = Duration::from_secs(1);

    fn id<T: std::str::FromStr>(text: &str) -> T {
        text.parse().ok().expect("a valid ID")
    }

    fn node(name: &str) -> Target {
        Target::Node {
            node: id(name),
            rtsp: format!("{name}:8554"),
        }
    }

    fn open(leg: &str, target: Target) -> Action {
        Action::Open {
            leg: id(leg),
            target,
        }
    }

    fn close(leg: &str) -> Action {
        Action::Close { leg: id(leg) }
    }

    /// Returns a state machine whose leg 1 is playing at a distribution node but has delivered
    /// nothing. Later legs are numbered from 2.
    fn silent() -> LegChange {
        let mut numbers = 1..;
        let limits = Limits {
            via: Via::Direct,
            leg_timeout: 10 * SECOND,
            cover_timeout: 20 * SECOND,
        };
        let new_id = move || id(&numbers.next().unwrap_or(0).to_string());
        let mut change = LegChange::new(Duration::ZERO, limits, Box::new(new_id));
        change.apply(Duration::ZERO, Input::Opened(&id("1")));
        change.actions();
        change
    }

    fn take_over(change: &mut LegChange, now: Duration, leg: &str) -> Vec<Action> {
        let leg = id(leg);
        [
            Input::Opened(&leg),
            Input::Packets(&leg),
            Input::Covered(&leg),
        ]
        .into_iter()
        .for_each(|input| change.apply(now, input));
        change.actions()
    }

    /// Returns a state machine whose leg 2 delivers directly from the stream's owner, while leg 3
    /// waits for video at a distribution node.
    fn returning() -> LegChange {
        let mut change = silent();
        assert!(change.detour(SECOND, &id("1"), node("owner")));
        assert_eq!(
            take_over(&mut change, SECOND, "2"),
            [open("2", node("owner")), close("1")]
        );
        change.apply(2 * SECOND, Input::Tick);
        assert_eq!(change.actions(), [open("3", Target::StableUrl)]);
        change.apply(2 * SECOND, Input::Opened(&id("3")));
        change
    }

    fn command_to_move(change: &mut LegChange, leg: &str, to: &str) -> Vec<Action> {
        command(change, leg, to, MoveReason::NodeLeaves)
    }

    fn command(change: &mut LegChange, leg: &str, to: &str, reason: MoveReason) -> Vec<Action> {
        let candidates = vec![Candidate {
            node: id(to),
            rtsp: format!("{to}:8554"),
            warm: true,
        }];
        let legs = vec![LegNotice {
            leg: id(leg),
            worker: id("w"),
            stream: id("cam1"),
            candidates,
            reason,
        }];

        let what = EventKind::DrainMove(MoveCommand {
            drain: id("drain"),
            node: id("leaving"),
            legs,
        });
        let event = FleetEvent {
            schema: SCHEMA,
            id: id("event"),
            at: UnixMillis(0),
            node: id("leaving"),
            what,
        };

        change.apply(3 * SECOND, Input::Event(&event));
        change.actions()
    }

    #[test]
    fn detour_ends_when_the_distribution_node_delivers_after_two_long_keyframe_intervals() {
        let mut change = returning();
        assert!(
            !change.may_detour(&id("3")) && !change.detour(3 * SECOND, &id("2"), node("owner"))
        );
        change.apply(42 * SECOND, Input::Tick);
        assert_eq!(take_over(&mut change, 42 * SECOND, "3"), [close("2")]);
        change.apply(500 * SECOND, Input::Tick);
        assert_eq!(change.actions(), []);
    }

    #[test]
    fn unreachable_owner_leaves_the_silent_leg_open_and_is_not_retried_immediately() {
        let mut change = silent();
        assert!(change.detour(SECOND, &id("1"), node("owner")));
        change.apply(SECOND, Input::Unreachable(&id("2"), "no route".to_owned()));
        assert_eq!(change.actions(), [open("2", node("owner")), close("2")]);
        assert!(!change.detour(SECOND, &id("1"), node("owner")));
        assert!(change.detour(SECOND, &id("1"), node("next-owner")));
    }

    #[test]
    fn owner_that_refuses_is_retried_soon_and_then_less_often() {
        let mut change = silent();
        let mut attempts = Vec::new();
        let mut legs = 2..;
        for now in (10..80).map(|tenths| tenths * SECOND / 10) {
            if change.detour(now, &id("1"), node("owner")) {
                let leg = id(&legs.next().unwrap_or(0).to_string());
                change.apply(now, Input::Refused(&leg, "404".to_owned()));
                attempts.push(now.as_millis());
            }
        }
        assert_eq!(attempts, [1000, 1400, 2200, 3800, 7000]);
    }

    #[test]
    fn returning_leg_does_not_delay_a_drain_of_either_node() {
        assert_eq!(
            command_to_move(&mut returning(), "3", "other"),
            [close("3")]
        );
        assert_eq!(
            command_to_move(&mut returning(), "2", "other"),
            [close("3"), open("4", node("other"))]
        );
    }

    #[test]
    fn command_to_leave_the_owner_fails_immediately_during_a_detour() {
        let mut change = returning();
        let actions = command(&mut change, "2", "silent", MoveReason::OwnerChanged);
        assert!(
            matches!(&actions[..], [Action::Close { .. }, Action::Failed { .. }]),
            "{actions:?}"
        );

        change.apply(3 * SECOND + RETURN_RETRY_INTERVAL, Input::Tick);
        assert_eq!(
            change.actions(),
            [open("4", Target::StableUrl)],
            "the detour still tries to end"
        );
    }

    #[test]
    fn drain_completes_through_the_owner_if_the_candidate_is_silent() {
        let mut change = silent();
        take_over(&mut change, SECOND, "1");
        assert_eq!(
            command_to_move(&mut change, "1", "cold"),
            [open("2", node("cold"))]
        );
        assert!(change.detour(4 * SECOND, &id("2"), node("owner")));

        let moved = Action::Moved {
            drain: id("drain"),
            leg: id("1"),
            new_leg: id("3"),
            to: Some(id("owner")),
        };
        assert_eq!(
            take_over(&mut change, 4 * SECOND, "3"),
            [close("2"), open("3", node("owner")), close("1"), moved]
        );
    }

    /// Returns a state machine that prefers the owner, and is opening leg 3 there.
    fn preferring() -> LegChange {
        let mut change = silent();
        change.prefer_owner(Duration::ZERO);
        change.owner_found(Duration::ZERO, node("owner"));
        assert_eq!(change.actions(), [open("3", node("owner"))]);
        change
    }

    #[test]
    fn owner_that_changes_without_a_drain_is_followed() {
        let mut change = preferring();
        take_over(&mut change, SECOND, "3");

        change.owner_may_have_changed(2 * SECOND, node("owner"));
        change.owner_may_have_changed(2 * SECOND, node("next"));

        assert_eq!(
            take_over(&mut change, 3 * SECOND, "4"),
            [open("4", node("next")), close("3")]
        );
    }

    #[test]
    fn preferred_owner_is_kept_and_followed_through_a_drain() {
        let mut change = preferring();
        take_over(&mut change, SECOND, "3");
        assert_eq!(
            command_to_move(&mut change, "3", "next"),
            [open("4", node("next"))]
        );
        take_over(&mut change, 3 * SECOND, "4");

        change.owner_found(4 * SECOND, node("owner"));
        change.apply(500 * SECOND, Input::Tick);
        assert_eq!(change.actions(), []);
    }

    #[test]
    fn distribution_node_serves_until_the_preferred_owner_is_reachable() {
        let mut change = preferring();
        change.apply(SECOND, Input::Unreachable(&id("3"), "no route".to_owned()));
        change.apply(2 * SECOND, Input::Tick);
        assert_eq!(
            take_over(&mut change, 2 * SECOND, "5"),
            [close("3"), open("5", Target::StableUrl)]
        );

        change.owner_found(40 * SECOND, node("owner"));
        assert_eq!(
            take_over(&mut change, 40 * SECOND, "6"),
            [open("6", node("owner")), close("5")]
        );
        assert!(!change.seeks_owner());
    }
}
