//! The state machine that decides which node a stream reads from. It reacts to drain notices, move
//! commands and failed legs, and uses no sockets or clock.
//!
//! ```text
//!            Opened      Packets          Covered
//!  Opening ---------> Playing -----> Joining -----> it is the current leg, the old one is closed
//!     ^  \_______________|______________|  fails or takes too long: next target
//!     |                                    none left: back-off and the stable URL when nothing delivers,
//!  Waiting (back-off) <-----------------   else the worker stays where it is and says so
//! ```
//! A leg that delivers frames is never closed before its successor covers it. This module does not
//! handle frames. [`crate::session`] performs the [`Action`]s and reports the results as
//! [`Input`]s.

use std::collections::VecDeque;
use std::time::Duration;

use mtxfleet_wire::{
    Backoff, DrainId, EventKind, FleetEvent, LegId, LegNotice, MoveReason, NodeId, NodeState,
};

use crate::target::{Target, Via};

mod detour;
mod following;
mod memory;
mod preferred_owner;
mod targets;

use detour::{Detour, Purpose, RETURN_TIMEOUT};
use following::Goal;
use memory::{Kind, Memory};

/// The initial reconnect delay. It doubles after each failure, up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// The maximum number of times that the timeout for opening a leg is doubled.
///
/// A server that is too busy to open a leg in time would miss the same timeout on every retry.
/// While no leg delivers frames, the timeout therefore doubles after each miss.
const MAX_TIMEOUT_DOUBLINGS: u32 = 2;

/// If a leg has lasted this long, the reconnect back-off is reset. Such a leg is replaced without
/// delay when it is lost.
const STEADY: Duration = Duration::from_secs(5);

/// The maximum lifetime of a bridge, which is a temporary leg directly to a camera's new owner. The
/// worker then reconnects through its configured URL.
///
/// The worker leaves the bridge sooner if it receives a command to do so, or if the drain ends.
const BRIDGE_FOR: Duration = Duration::from_secs(180);

/// The delay before the worker tries again to leave a bridge (a temporary leg to a camera's new
/// owner) after an attempt has failed.
const RETURN_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The number of errors from failed connection attempts that are kept for the failure message.
const ERRORS_KEPT: usize = 8;

/// An event that the state machine reacts to.
#[derive(Debug, Clone)]
pub(crate) enum Input<'a> {
    Event(&'a FleetEvent),
    /// The server has answered PLAY.
    Opened(&'a LegId),
    /// The leg could not be opened.
    Refused(&'a LegId, String),
    /// The leg's address does not respond at all.
    Unreachable(&'a LegId, String),
    /// The leg delivered its first packet.
    Packets(&'a LegId),
    /// The stitch has aligned all tracks of this leg with the output, so the previous leg is no
    /// longer needed.
    Covered(&'a LegId),
    /// An open leg has ended.
    Ended(&'a LegId, String),
    /// Move to one of these targets without a drain. The current leg stays if all of them fail.
    Elsewhere(VecDeque<Target>),
    /// A timer event. The state machine checks whether its deadline has passed.
    Tick,
}

/// A step for the session to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    Open {
        leg: LegId,
        target: Target,
    },
    /// Close the leg, or cancel opening it.
    Close {
        leg: LegId,
    },
    Acknowledge {
        drain: DrainId,
        leg: LegId,
    },
    Moved {
        drain: DrainId,
        leg: LegId,
        new_leg: LegId,
        to: Option<NodeId>,
    },
    /// A new leg delivers frames again after a drain disconnected the camera. The drain had
    /// announced the disconnection, which ended the previous leg.
    Returned {
        drain: DrainId,
        leg: LegId,
        new_leg: LegId,
    },
    Failed {
        drain: DrainId,
        leg: LegId,
        why: String,
    },
    /// A new leg has replaced a leg that was lost without a drain notice.
    Replaced,
}

/// What the stream is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// Nothing has been delivered yet.
    Opening,
    Live,
    /// Frames are being delivered while a second leg prepares to take over.
    Moving,
    /// No leg is delivering frames, and the stream is reconnecting through its configured URL.
    Reconnecting,
    /// The application closed the stream, or the stream failed permanently.
    Closed,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    pub via: Via,
    pub leg_timeout: Duration,
    pub cover_timeout: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Waiting,
    Opening,
    Playing,
    Joining,
}

/// An attempt to open a leg that will become the current leg.
#[derive(Debug)]
struct Attempt {
    leg: LegId,
    target: Target,
    stage: Stage,
    purpose: Purpose,
    /// The time at which the attempt's current stage times out, or at which the reconnect back-off
    /// ends.
    deadline: Duration,
    /// The command that caused the attempt. `None` at startup and after a lost leg.
    command: Option<MoveCommand>,
    /// The remaining targets to try if this one fails.
    left: VecDeque<Target>,
    errors: VecDeque<String>,
}

/// A drain's command to replace a leg.
#[derive(Debug, Clone)]
struct MoveCommand {
    drain: DrainId,
    leg: LegId,
    reason: MoveReason,
}

/// A temporary leg that reads directly from the camera's new owner.
#[derive(Debug)]
struct Bridge {
    drain: DrainId,
    /// The time at which the worker leaves this temporary leg, even if no move command has arrived.
    until: Duration,
    /// The number of temporary legs to the new owner that were opened for this drain, including
    /// this one.
    moves: u32,
}

pub(crate) struct LegChange {
    limits: Limits,
    new_id: Box<dyn FnMut() -> LegId + Send>,
    /// The targets to try, in order, when a lost leg must be replaced. Normally this is only the
    /// configured URL.
    ///
    /// The list differs for a redundant leg, and for a stream that is read directly from its owner.
    homes: VecDeque<Target>,
    current: Option<LegId>,
    /// The target of the current leg, or of the last leg if there is none.
    reads_at: Option<Target>,
    /// The owner to read from, if the stream follows its owner.
    goal: Option<Goal>,
    /// The time at which the current leg took over.
    since: Duration,
    /// The longest expected pause between the camera's frames. A new leg waits at least this long
    /// for its first packet.
    longest_pause: Duration,
    attempt: Option<Attempt>,
    /// The number of consecutive attempts that failed or produced a short-lived leg.
    failures: u32,
    /// How many times the timeout for opening a leg has been doubled because a server did not
    /// answer in time. The limit is [`MAX_TIMEOUT_DOUBLINGS`].
    timeout_doublings: u32,
    /// Move commands for this stream's legs that cannot be carried out yet.
    commands: VecDeque<(DrainId, LegNotice)>,
    bridge: Option<Bridge>,
    detour: Detour,
    /// Whether a leg at the owner is kept, instead of returning to a distribution node.
    prefers_owner: bool,
    /// Set when a drain has announced that this leg's camera will be disconnected and will publish
    /// to another node.
    camera_leaves: Option<(DrainId, LegId)>,
    /// The last drain notice. That drain expects a report even if the leg moves without its command.
    acknowledged: Option<(DrainId, LegId)>,
    memory: Memory,
    ever_live: bool,
    actions: Vec<Action>,
}

impl LegChange {
    /// Creates the state machine and starts an attempt through the stable URL. `new_id` must return
    /// a unique ID on each call.
    pub(crate) fn new(
        now: Duration,
        limits: Limits,
        new_id: Box<dyn FnMut() -> LegId + Send>,
    ) -> Self {
        Self::at(now, limits, new_id, VecDeque::from([Target::StableUrl]))
    }

    /// Like [`Self::new`], but tries the targets in `homes`, in order, instead of the configured
    /// URL.
    pub(crate) fn at(
        now: Duration,
        limits: Limits,
        new_id: Box<dyn FnMut() -> LegId + Send>,
        homes: VecDeque<Target>,
    ) -> Self {
        let mut new = Self {
            limits,
            new_id,
            homes,
            current: None,
            reads_at: None,
            goal: None,
            since: now,
            longest_pause: Duration::ZERO,
            attempt: None,
            failures: 0,
            timeout_doublings: 0,
            commands: VecDeque::new(),
            bridge: None,
            detour: Detour::default(),
            prefers_owner: false,
            camera_leaves: None,
            acknowledged: None,
            memory: Memory::default(),
            ever_live: false,
            actions: Vec::new(),
        };

        new.reconnect(now, VecDeque::new());
        new
    }

    /// Returns the leg that currently delivers frames.
    pub(crate) const fn current(&self) -> Option<&LegId> {
        self.current.as_ref()
    }

    pub(crate) const fn state(&self) -> State {
        match (&self.current, &self.attempt, self.ever_live) {
            (Some(_), None, _) => State::Live,
            (Some(_), Some(_), _) => State::Moving,
            (None, _, true) => State::Reconnecting,
            (None, _, false) => State::Opening,
        }
    }

    /// When to send [`Input::Tick`].
    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.attempt.as_ref().map(|attempt| attempt.deadline)
    }

    /// Why the last attempts failed, for an error message.
    pub(crate) fn last_errors(&self) -> String {
        match &self.attempt {
            Some(attempt) if attempt.errors.is_empty() => {
                format!("{}: no answer yet", attempt.target)
            }
            Some(attempt) => joined(&attempt.errors),
            None => String::new(),
        }
    }

    /// Returns the report that a drain still expects if the stream closes now.
    pub(crate) fn closing_report(&mut self) -> Option<Action> {
        let (drain, leg) = self.acknowledged.take_if(|(drain, leg)| {
            self.current.as_ref() == Some(leg) && !self.memory.is_over(drain)
        })?;
        Some(Action::Moved {
            drain,
            new_leg: leg.clone(),
            leg,
            to: None,
        })
    }

    /// Takes the actions that were queued since the last call.
    pub(crate) fn actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.actions)
    }

    pub(crate) fn apply(&mut self, now: Duration, input: Input<'_>) {
        match input {
            Input::Event(event) => self.event(now, event),
            Input::Opened(leg) => {
                let first_packet = now.saturating_add(self.longest_pause);
                if let Some(attempt) = self.attempt_of(leg) {
                    attempt.stage = Stage::Playing;
                    attempt.deadline = attempt.deadline.max(first_packet);
                    if attempt.purpose == Purpose::Return {
                        attempt.deadline = now + RETURN_TIMEOUT;
                    }
                }
            }
            Input::Packets(leg) => self.packets(now, leg),
            Input::Covered(leg) => {
                // The stitch also reports a leg as aligned if its tracks are idle, so this event
                // does not show that the leg delivers packets. If there is no current leg, the new
                // leg therefore takes over only when its first packet arrives.
                if self.current.is_some() && self.attempt_of(leg).is_some() {
                    self.promote(now);
                }
            }
            Input::Refused(leg, why) => {
                if self.attempt_of(leg).is_some() {
                    self.next_target(now, why);
                }
            }
            Input::Unreachable(leg, why) => {
                if let Some(attempt) = self.attempt_of(leg) {
                    targets::stable_url_first(&mut attempt.left);
                    self.next_target(now, why);
                }
            }
            Input::Ended(leg, why) => self.ended(now, leg, why),
            Input::Elsewhere(mut left) => {
                if let (Some(_), None, Some(target)) =
                    (&self.current, &self.attempt, left.pop_front())
                {
                    self.open(now, target, None, left, VecDeque::new());
                }
            }
            Input::Tick => self.tick(now),
        }
    }

    fn attempt_of(&mut self, leg: &LegId) -> Option<&mut Attempt> {
        self.attempt
            .as_mut()
            .filter(|attempt| attempt.leg == *leg && attempt.stage != Stage::Waiting)
    }

    /// Returns the entries of a drain event that refer to the current leg or to the leg that is
    /// being opened. There are at most two.
    fn ours(&self, named: &[LegNotice]) -> Vec<LegNotice> {
        let attempt = self.attempt.as_ref().map(|attempt| &attempt.leg);
        let is_ours = |leg: &LegId| self.current.as_ref() == Some(leg) || attempt == Some(leg);
        named
            .iter()
            .filter(|named| is_ours(&named.leg))
            .take(2)
            .cloned()
            .collect()
    }

    fn event(&mut self, now: Duration, event: &FleetEvent) {
        if !self.memory.first_time(&event.id) {
            return;
        }
        match &event.what {
            EventKind::DrainNotice(notice) if !self.memory.is_over(&notice.drain) => {
                self.memory.draining(now, &notice.drain, &notice.node);
                for named in self.ours(&notice.legs) {
                    if named.reason == MoveReason::CameraLeaves {
                        self.camera_leaves = Some((notice.drain.clone(), named.leg.clone()));
                    }
                    if self
                        .memory
                        .first_of(&notice.drain, &named.leg, Kind::Notice)
                    {
                        self.acknowledged = Some((notice.drain.clone(), named.leg.clone()));
                        self.actions.push(Action::Acknowledge {
                            drain: notice.drain.clone(),
                            leg: named.leg,
                        });
                    }
                }
            }
            EventKind::DrainMove(command) if !self.memory.is_over(&command.drain) => {
                self.memory.draining(now, &command.drain, &command.node);
                for named in self.ours(&command.legs) {
                    if self.memory.first_of(&command.drain, &named.leg, Kind::Move) {
                        self.commands.push_back((command.drain.clone(), named));
                    }
                }
                if !self.commands.is_empty() {
                    self.cancel_return(now);
                }
                self.begin_move(now);
            }
            EventKind::DrainCancelled { drain, .. } => {
                // Discard the drain's queued move commands. A move that is already in progress
                // continues, because it loses no frames and aborting it gains nothing.
                self.commands.retain(|(of, _)| of != drain);
                self.camera_leaves.take_if(|(of, _)| of == drain);
                self.over(now, drain);
            }
            EventKind::DrainEnded(record) => self.over(now, &record.drain),
            EventKind::CamerasHandedOver { hand_over, .. } => self.over(now, hand_over),
            EventKind::NodeStateChanged {
                to: NodeState::Active,
                ..
            } => self.memory.back(&event.node),
            _ => {}
        }
    }

    /// Marks a drain as ended. If the worker opened a bridge (a temporary leg to the camera's new
    /// owner) for this drain, the bridge expires immediately, because the command to leave it will
    /// never arrive.
    fn over(&mut self, now: Duration, drain: &DrainId) {
        self.memory.over(drain);
        if let Some(bridge) = self.bridge.as_mut().filter(|bridge| bridge.drain == *drain) {
            bridge.until = now;
        }
    }

    /// Starts the first queued move command for the current leg, unless another leg is already
    /// being opened.
    fn begin_move(&mut self, now: Duration) {
        let (Some(current), None) = (&self.current, &self.attempt) else {
            return;
        };
        let Some(index) = self
            .commands
            .iter()
            .position(|(_, named)| named.leg == *current)
        else {
            return;
        };
        let Some((drain, named)) = self.commands.remove(index) else {
            return;
        };

        // A leg at the owner moves to the next owner, which is in service even if it was last seen
        // draining.
        let mut draining = self.memory.draining_nodes(now);
        draining.retain(|_| !self.is_at_owner());
        let moves = self.moves_for(&drain);
        let mut left = targets::in_order(self.limits.via, &named, &draining, moves);

        // A detour (a temporary leg directly to the stream's owner) ends automatically, but that
        // can take minutes. Report the move as failed, so that the drain does not wait for it.
        let stays_on_detour = named.reason == MoveReason::OwnerChanged && self.is_at_owner();
        let Some(target) = left.pop_front().filter(|_| !stays_on_detour) else {
            self.memory.forget(&drain, &named.leg, Kind::Move);
            let why = match stays_on_detour {
                true => "no distribution node has delivered the stream's video yet",
                false => "the camera's new owner cannot be reached through the stable URL",
            };
            return self.actions.push(Action::Failed {
                drain,
                leg: named.leg,
                why: why.to_owned(),
            });
        };

        let command = MoveCommand {
            drain,
            leg: named.leg,
            reason: named.reason,
        };
        self.open(now, target, Some(command), left, VecDeque::new());
    }

    fn moves_for(&self, drain: &DrainId) -> u32 {
        self.bridge
            .as_ref()
            .filter(|bridge| bridge.drain == *drain)
            .map_or(0, |bridge| bridge.moves)
    }

    fn open(
        &mut self,
        now: Duration,
        target: Target,
        command: Option<MoveCommand>,
        left: VecDeque<Target>,
        errors: VecDeque<String>,
    ) {
        let leg = (self.new_id)();
        self.actions.push(Action::Open {
            leg: leg.clone(),
            target: target.clone(),
        });

        let deadline = now.saturating_add(self.leg_timeout());
        self.attempt = Some(Attempt {
            leg,
            target,
            stage: Stage::Opening,
            purpose: Purpose::Regular,
            deadline,
            command,
            left,
            errors,
        });
    }

    const fn leg_timeout(&self) -> Duration {
        self.limits
            .leg_timeout
            .saturating_mul(1 << self.timeout_doublings)
    }

    fn packets(&mut self, now: Duration, leg: &LegId) {
        let nothing_delivers = self.current.is_none();
        let cover_timeout = self.limits.cover_timeout;
        let Some(attempt) = self.attempt_of(leg) else {
            return;
        };

        attempt.stage = Stage::Joining;
        attempt.deadline = now.saturating_add(if attempt.purpose == Purpose::Return {
            RETURN_TIMEOUT
        } else {
            cover_timeout
        });
        if nothing_delivers {
            self.promote(now);
        }
    }

    /// Makes the attempt's leg the current leg.
    fn promote(&mut self, now: Duration) {
        let Some(attempt) = self.attempt.take() else {
            return;
        };
        self.attempt_succeeded(now, &attempt);

        let old = self.current.replace(attempt.leg.clone());
        self.reads_at = Some(attempt.target.clone());
        let nothing_delivered = old.is_none();
        let acknowledged = self
            .acknowledged
            .take_if(|(drain, leg)| old.as_ref() == Some(leg) && !self.memory.is_over(drain));
        if let Some(old) = old {
            self.actions.push(Action::Close { leg: old });
        }

        self.since = now;
        self.timeout_doublings = 0;
        let was_lost = std::mem::replace(&mut self.ever_live, true) && nothing_delivered;
        let moves = attempt
            .command
            .as_ref()
            .map_or(0, |command| self.moves_for(&command.drain))
            + 1;
        let bridge = self.bridge.take();
        if let Some(MoveCommand { drain, leg, reason }) = attempt.command {
            self.bridge = match reason {
                MoveReason::OwnerChanges => {
                    let until = if self.memory.is_over(&drain) {
                        now
                    } else {
                        now.saturating_add(BRIDGE_FOR)
                    };
                    Some(Bridge {
                        drain: drain.clone(),
                        until,
                        moves,
                    })
                }
                // If the old leg was a temporary leg to the camera's new owner (a bridge), that
                // owner is now handing the camera over again. The new leg is then also a bridge.
                MoveReason::NodeLeaves => bridge,
                MoveReason::OwnerChanged | MoveReason::CameraLeaves => None,
            };

            let to = attempt.target.node().cloned();
            self.actions.push(Action::Moved {
                drain,
                leg,
                new_leg: attempt.leg.clone(),
                to,
            });
        } else if let Some((drain, leg)) = self.camera_leaves.take_if(|_| nothing_delivered) {
            self.actions.push(Action::Returned {
                drain,
                leg,
                new_leg: attempt.leg.clone(),
            });
        } else if let Some((drain, leg)) = acknowledged {
            self.actions.push(Action::Moved {
                drain,
                leg,
                new_leg: attempt.leg.clone(),
                to: attempt.target.node().cloned(),
            });
        } else if was_lost {
            self.actions.push(Action::Replaced);
        }

        self.commands.retain(|(_, named)| named.leg == attempt.leg);
        self.begin_move(now);
    }

    fn ended(&mut self, now: Duration, leg: &LegId, why: String) {
        if self.attempt_of(leg).is_some() {
            self.next_target(now, why);
        } else if self.current.as_ref() == Some(leg) {
            self.current = None;
            self.bridge = None;
            self.current_leg_ended(now);
            self.failures = if now.saturating_sub(self.since) >= STEADY {
                0
            } else {
                self.failures + 1
            };

            match self.attempt.as_ref().map(|attempt| attempt.stage) {
                None => self.reconnect(now, VecDeque::from([why])),
                Some(Stage::Joining) => self.promote(now),
                // The pending leg becomes current when its first packet arrives.
                Some(_) => {}
            }
        }
    }

    /// Handles a failed attempt by trying the next target, or by reporting the failure if none is
    /// left.
    fn next_target(&mut self, now: Duration, why: String) {
        let Some(mut attempt) = self.attempt.take() else {
            return;
        };
        self.attempt_failed(now, &attempt);
        self.actions.push(Action::Close { leg: attempt.leg });

        let message = format!("{}: {why}", attempt.target);
        if attempt.errors.back() != Some(&message) {
            attempt.errors.push_back(message);
        }

        while attempt.errors.len() > ERRORS_KEPT {
            attempt.errors.pop_front();
        }
        if let Some(target) = attempt.left.pop_front() {
            return self.open(now, target, attempt.command, attempt.left, attempt.errors);
        }

        if let Some(bridge) = &mut self.bridge {
            bridge.until = bridge.until.max(now.saturating_add(RETURN_RETRY_INTERVAL));
        }
        if let Some(MoveCommand { drain, leg, .. }) = attempt.command {
            // Forget this move command, so that a later one for the same leg is not ignored as a
            // duplicate. The later command may suggest other nodes.
            self.memory.forget(&drain, &leg, Kind::Move);
            self.actions.push(Action::Failed {
                drain,
                leg,
                why: joined(&attempt.errors),
            });
        }

        if self.current.is_none() {
            // The former owner's refusal is expected after a crash, and must not shorten the wait
            // for the next owner.
            self.failures += u32::from(
                !(self.prefers_owner
                    && attempt.purpose == Purpose::Detour
                    && self.detour.is_first_failure()),
            );
            self.reconnect(now, attempt.errors);
        } else {
            self.begin_move(now);
        }
    }

    pub(crate) fn set_homes(&mut self, homes: VecDeque<Target>) {
        self.homes = homes;
    }

    pub(crate) const fn set_longest_pause(&mut self, pause: Duration) {
        self.longest_pause = pause;
    }

    /// Opens a leg at the first default target (`homes`), which is normally the configured URL.
    fn open_home(&mut self, now: Duration, errors: VecDeque<String>) {
        let mut left = self.homes.clone();
        let target = left.pop_front().unwrap_or(Target::StableUrl);
        self.open(now, target, None, left, errors);
    }

    /// Reconnects after an exponential back-off.
    fn reconnect(&mut self, now: Duration, errors: VecDeque<String>) {
        if self.failures == 0 && !self.prefers_owner {
            return self.open_home(now, errors);
        }
        let wait = match self.failures.checked_sub(1) {
            Some(retries) => Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF).after(retries),
            None => self.time_to_find_owner(),
        };
        let leg = (self.new_id)();
        let target = Target::StableUrl;
        let left = VecDeque::new();
        let stage = Stage::Waiting;
        self.attempt = Some(Attempt {
            leg,
            target,
            stage,
            purpose: Purpose::Regular,
            deadline: now + wait,
            command: None,
            left,
            errors,
        });
    }

    fn tick(&mut self, now: Duration) {
        self.move_to_owner(now);
        self.return_if_due(now);
        if self.attempt.is_none()
            && self
                .bridge
                .as_ref()
                .is_some_and(|bridge| bridge.until <= now)
        {
            return self.open_home(now, VecDeque::new());
        }
        let Some(attempt) = self
            .attempt
            .as_ref()
            .filter(|attempt| attempt.deadline <= now)
        else {
            return;
        };

        match attempt.stage {
            Stage::Waiting => {
                let errors = self
                    .attempt
                    .take()
                    .map_or_else(VecDeque::new, |attempt| attempt.errors);
                self.open_home(now, errors);
            }
            Stage::Opening => {
                let why = format!("no answer in {:?}", self.leg_timeout());
                if self.current.is_none() {
                    self.timeout_doublings =
                        (self.timeout_doublings + 1).min(MAX_TIMEOUT_DOUBLINGS);
                }
                self.next_target(now, why);
            }
            Stage::Playing => {
                let timeout = self.leg_timeout().max(self.longest_pause);
                self.next_target(now, format!("no packet in {timeout:?}"));
            }
            Stage::Joining => {
                self.next_target(
                    now,
                    format!(
                        "the new leg did not align with the old leg in {:?}",
                        self.limits.cover_timeout
                    ),
                );
            }
        }
    }
}

fn joined(errors: &VecDeque<String>) -> String {
    errors
        .iter()
        .map(String::as_str)
        .collect::<Vec<_>>()
        .join("; ")
}

#[cfg(test)]
#[path = "tests/leg_change.rs"]
mod properties;
#[cfg(test)]
mod tests;
