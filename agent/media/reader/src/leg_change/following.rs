//! Extends the leg state machine to follow a stream's owner.

use std::collections::VecDeque;
use std::time::Duration;

use super::{Action, Input, LegChange, Stage, Target};

/// The delay before retrying an owner at which a leg could not be opened.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The owner that the stream should be read from.
#[derive(Debug)]
pub(crate) struct Goal {
    pub(super) target: Target,
    /// The earliest time for the next attempt to move a working leg to `target`.
    pub(super) not_before: Duration,
}

impl LegChange {
    /// Sets the owner to read from. A working leg stays open until the stitch has aligned the new
    /// leg with it. An attempt to open a leg at another target is cancelled, and so is any
    /// back-off.
    pub(crate) fn follow(&mut self, now: Duration, target: Target) {
        if self.goal.as_ref().is_some_and(|goal| goal.target == target) {
            return;
        }
        self.homes = VecDeque::from([target.clone()]);
        if let Some(attempt) = self
            .attempt
            .take_if(|attempt| attempt.target != target || attempt.stage == Stage::Waiting)
        {
            if attempt.stage != Stage::Waiting {
                self.actions.push(Action::Close { leg: attempt.leg });
            }
            if self.current.is_none() {
                self.open_home(now, attempt.errors);
            }
        }

        self.goal = Some(Goal {
            target,
            not_before: now,
        });
        self.move_to_owner(now);
    }

    /// Starts a move to the owner if the current leg is elsewhere and no attempt is in progress.
    pub(super) fn move_to_owner(&mut self, now: Duration) {
        let Some(goal) = &mut self.goal else { return };
        let elsewhere = self.current.is_some() && self.reads_at.as_ref() != Some(&goal.target);
        if elsewhere && self.attempt.is_none() && goal.not_before <= now {
            goal.not_before = now.saturating_add(RETRY_INTERVAL);
            let there = VecDeque::from([goal.target.clone()]);
            self.apply(now, Input::Elsewhere(there));
        }
    }
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{LegId, NodeId};

    use super::super::Limits;
    use super::*;
    use crate::config::Via;

    const SECOND: Duration = Duration::from_secs(1);

    fn target(name: &str) -> Target {
        Target::Node {
            node: NodeId::new(name).expect("valid"),
            rtsp: format!("{name}:8554"),
        }
    }

    fn following(name: &str) -> LegChange {
        let mut count = 0;
        let fresh = move || {
            count += 1;
            LegId::new(format!("leg-{count}")).expect("valid")
        };
        let limits = Limits {
            via: Via::Direct,
            leg_timeout: 3 * SECOND,
            cover_timeout: 3 * SECOND,
        };
        let mut change = LegChange::at(
            Duration::ZERO,
            limits,
            Box::new(fresh),
            VecDeque::from([target(name)]),
        );

        change.follow(Duration::ZERO, target(name));
        change
    }

    /// Returns the ID and target of the only `Open` action that is pending.
    fn opened(change: &mut LegChange) -> (LegId, Target) {
        let mut opened = change
            .actions()
            .into_iter()
            .filter_map(|action| match action {
                Action::Open { leg, target } => Some((leg, target)),
                _ => None,
            });
        let one = opened.next().expect("a leg is opened");
        assert_eq!(opened.next(), None);
        one
    }

    fn plays(change: &mut LegChange, now: Duration, leg: &LegId) {
        change.apply(now, Input::Opened(leg));
        change.apply(now, Input::Packets(leg));
    }

    #[test]
    fn old_leg_stays_until_the_new_owner_covers() {
        let mut change = following("i1");
        let (first, at) = opened(&mut change);
        assert_eq!(at, target("i1"));

        plays(&mut change, SECOND, &first);
        change.follow(2 * SECOND, target("i1"));
        assert_eq!(change.actions(), [], "nothing new");

        change.follow(2 * SECOND, target("i2"));
        let (second, at) = opened(&mut change);
        assert_eq!(at, target("i2"));

        plays(&mut change, 2 * SECOND, &second);
        assert_eq!(change.actions(), [], "the old leg stays open");
        change.apply(2 * SECOND, Input::Covered(&second));
        assert_eq!(change.actions(), [Action::Close { leg: first }]);
        change.apply(60 * SECOND, Input::Tick);
        assert_eq!(change.actions(), [], "the leg is already at the owner");
    }

    #[test]
    fn refusing_owner_is_retried_while_the_old_leg_continues() {
        let mut change = following("i1");
        let (first, _) = opened(&mut change);
        plays(&mut change, SECOND, &first);
        change.follow(2 * SECOND, target("i2"));

        let (second, _) = opened(&mut change);
        change.apply(2 * SECOND, Input::Refused(&second, "404".into()));
        change.apply(2 * SECOND, Input::Tick);
        assert_eq!(
            change.actions(),
            [Action::Close { leg: second }],
            "the retry is delayed"
        );

        change.apply(3 * SECOND, Input::Tick);
        assert_eq!(opened(&mut change).1, target("i2"));
        assert_eq!(change.current(), Some(&first));
    }

    #[test]
    fn reverted_owner_change_keeps_the_current_leg() {
        let mut change = following("i1");
        let (first, _) = opened(&mut change);
        plays(&mut change, SECOND, &first);
        change.follow(2 * SECOND, target("i2"));
        let (second, _) = opened(&mut change);
        change.follow(2 * SECOND, target("i1"));
        assert_eq!(change.actions(), [Action::Close { leg: second }]);
        assert_eq!(change.current(), Some(&first));
    }

    #[test]
    fn new_owner_cancels_the_backoff() {
        let mut change = following("i1");
        let (first, _) = opened(&mut change);
        plays(&mut change, SECOND, &first);
        change.apply(SECOND, Input::Ended(&first, "killed".into()));

        let mut now = SECOND;
        // Build up a back-off with failed attempts at the dead owner.
        for _ in 0..4 {
            now += SECOND;
            change.apply(now, Input::Tick);
            for action in change.actions() {
                if let Action::Open { leg, target: at } = action {
                    assert_eq!(at, target("i1"));
                    change.apply(now, Input::Refused(&leg, "refused".into()));
                }
            }
        }

        change.follow(now, target("i2"));
        assert_eq!(opened(&mut change).1, target("i2"));
    }
}
