//! Reads a stream from its owner whenever that is possible, as the balancer does by default.
//!
//! The session looks up the owner while [`LegChange::seeks_owner`] is true. A distribution node is
//! the fallback. Once a leg is at the owner, drains move it to the next owner like any other leg.

use std::collections::VecDeque;
use std::time::Duration;

use super::detour::Purpose;
use super::{Action, LegChange, Stage};
use crate::target::Target;

/// How long a new stream waits for its owner before it uses a distribution node.
const FIRST_LOOKUP: Duration = Duration::from_millis(400);

/// The same after a leg was lost. The camera may first have to reach another node.
const LATER_LOOKUP: Duration = Duration::from_secs(2);

impl LegChange {
    /// Must be called before the first action is performed.
    pub(crate) fn prefer_owner(&mut self, now: Duration) {
        self.prefers_owner = true;
        self.actions.clear();
        self.reconnect(now, VecDeque::new());
    }

    pub(super) const fn time_to_find_owner(&self) -> Duration {
        if self.ever_live {
            LATER_LOOKUP
        } else {
            FIRST_LOOKUP
        }
    }

    /// Whether a leg would be opened at the owner if it were known. A drain's moves are not
    /// interrupted.
    pub(crate) fn seeks_owner(&self) -> bool {
        self.prefers_owner
            && match (&self.current, &self.attempt) {
                (Some(_), None) => !self.is_at_owner() && self.bridge.is_none(),
                (None, Some(attempt)) => {
                    attempt.command.is_none()
                        && attempt.target.node().is_none()
                        && matches!(attempt.stage, Stage::Waiting | Stage::Opening)
                }
                _ => false,
            }
    }

    pub(crate) fn owner_found(&mut self, now: Duration, owner: Target) {
        if self.seeks_owner() {
            self.open_at_owner(now, owner);
        }
    }

    /// Like [`Self::owner_found`], but also leaves a former owner that still delivers the stream.
    pub(crate) fn owner_may_have_changed(&mut self, now: Duration, owner: Target) {
        let has_changed = self.is_at_owner()
            && self.attempt.is_none()
            && self.reads_at.as_ref().and_then(Target::node) != owner.node();
        if has_changed || self.seeks_owner() {
            self.open_at_owner(now, owner);
        }
    }

    fn open_at_owner(&mut self, now: Duration, owner: Target) {
        let Some(node) = owner.node() else { return };
        let is_leaving = self.current.is_some() && self.memory.draining_nodes(now).contains(node);
        if is_leaving || self.detour.avoids(now, node) {
            return;
        }

        let mut errors = VecDeque::new();
        if let Some(attempt) = self.attempt.take() {
            errors = attempt.errors;
            if attempt.stage != Stage::Waiting {
                self.actions.push(Action::Close { leg: attempt.leg });
            }
        }

        self.open(now, owner, None, VecDeque::new(), errors);
        self.set_purpose(Purpose::Detour, now + self.leg_timeout());
    }
}
