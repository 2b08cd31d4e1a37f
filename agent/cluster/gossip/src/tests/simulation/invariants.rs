//! The invariants that must hold in every simulated fault schedule. The checker knows the true
//! state: which nodes run, which are stopped and which are partitioned.

use mtxfleet_wire::Liveness;

use super::schedule::{Conditions, MS, Micros, SECOND};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Invariant {
    /// Every running node suspects a crashed, stopped or partitioned node, and keeps suspecting it.
    SilenceIsSuspectedByAll,
    /// Every running node soon declares a crashed, stopped or partitioned node dead, if another
    /// node can confirm the failure.
    SilenceIsConfirmedByAll,
    /// If a node is running and reachable, every other node soon sees it as alive again.
    LifeIsSeenByAll,
    /// A node is declared dead only if it really was unreachable for at least three seconds, and
    /// that outage is ongoing or ended very recently.
    NoFalseDeaths,
    /// An isolated node declares no other node dead.
    IsolatedNodeDeclaresNoDeaths,
    /// No node sees more than half of the fleet as dead unless that many nodes really were
    /// unreachable.
    HalfIsNeverDeadByMistake,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub at: Micros,
    pub invariant: Invariant,
    pub what: String,
}

/// The time limits for suspecting a node, confirming its death and seeing it alive again.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    pub suspected: Micros,
    pub confirmed: Micros,
    pub cleared: Micros,
}

/// The extra time allowed when more than a quarter of the fleet is unresponsive, because the
/// detector then slows down.
const STRAINED: Micros = 4 * SECOND;
/// The extra time allowed for a node that was never seen alive.
const NEVER_SEEN: Micros = 35 * SECOND;
/// A gap between two outages that is shorter than this is too brief to be noticed.
const UNNOTICED: Micros = SECOND;
/// A node that is unreachable for less than this must not be declared dead. The value covers a
/// one-second stall plus the delays that preceded it.
pub const STALL: Micros = 3 * SECOND;

impl Bounds {
    pub const fn new(conditions: Conditions, is_strained: bool, never_seen: bool) -> Self {
        let (suspected, confirmed, cleared) = match conditions {
            // A node's last heartbeat is relayed, so it can arrive up to a second after the crash.
            // It then restarts the probing, which takes 0.9 s.
            Conditions::Calm => (2 * SECOND, 6 * SECOND, 2 * SECOND),
            Conditions::Lossy => (3 * SECOND, 7_500 * MS, 4 * SECOND),
            Conditions::Starved => (25 * SECOND, 29_500 * MS, 15 * SECOND),
        };
        let strain = if is_strained { STRAINED } else { 0 };

        Self {
            suspected: suspected + strain,
            confirmed: confirmed + strain + if never_seen { NEVER_SEEN } else { 0 },
            cleared,
        }
    }
}

/// Whether one node can really reach another, and since when.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Truth {
    Reached { since: Micros },
    Silent { since: Micros },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pair {
    pub truth: Truth,
    /// The start and end of the last completed outage.
    pub last_silence: Option<(Micros, Micros)>,
    /// When the node was last suspected although it was reachable.
    pub falsely_suspected: Micros,
}

impl Pair {
    pub const fn new(now: Micros) -> Self {
        Self {
            truth: Truth::Reached { since: now },
            last_silence: None,
            falsely_suspected: 0,
        }
    }

    pub fn update(&mut self, now: Micros, is_silent: bool) {
        self.truth = match (self.truth, is_silent) {
            (Truth::Reached { .. }, true) => {
                let goes_on = self.last_silence.filter(|(_, to)| now < to + UNNOTICED);
                Truth::Silent {
                    since: goes_on.map_or(now, |(from, _)| from),
                }
            }
            (Truth::Silent { since }, false) => {
                self.last_silence = Some((since, now));
                Truth::Reached { since: now }
            }
            (same, _) => same,
        };
    }

    /// Whether it could be correct to consider the node dead now.
    pub fn may_be_dead(&self, now: Micros, bounds: Bounds) -> bool {
        let is_silent = matches!(self.truth, Truth::Silent { since } if now >= since + STALL);
        is_silent
            || self
                .last_silence
                .is_some_and(|(from, to)| to >= from + STALL && now <= to + bounds.cleared)
    }

    /// Returns the invariant that `liveness` violates, if any. `calm_since` is the time of the last
    /// change that affected the observer or the observed node.
    pub fn check(
        &self,
        now: Micros,
        calm_since: Micros,
        liveness: Option<Liveness>,
        bounds: Bounds,
    ) -> Option<Invariant> {
        let for_long = |since: Micros, bound: Micros| now > since.max(calm_since) + bound;
        match (self.truth, liveness) {
            (Truth::Silent { since }, Some(Liveness::Alive))
                if for_long(since, bounds.suspected) =>
            {
                Some(Invariant::SilenceIsSuspectedByAll)
            }
            (Truth::Silent { since }, Some(Liveness::Alive | Liveness::Suspect))
                if for_long(since, bounds.confirmed) =>
            {
                Some(Invariant::SilenceIsConfirmedByAll)
            }
            (Truth::Reached { since }, liveness)
                if liveness != Some(Liveness::Alive) && for_long(since, bounds.cleared) =>
            {
                Some(Invariant::LifeIsSeenByAll)
            }
            _ => None,
        }
    }
}
