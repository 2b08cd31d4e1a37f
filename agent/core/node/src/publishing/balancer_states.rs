//! Tracks the state that each `mtxfleet balancer` sends with its agent checks, and finds the
//! balancers that are stopped or down. Other pollers, such as a plain HAProxy, send no state and
//! are judged by [`super::balancers`] alone.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_wire::{BalancerState, Mono, ProblemReport, WorkerId};

use crate::problems::kinds;

/// A balancer counts as down after this long without a poll. It normally polls twice per second.
/// Including the delay of the `balancer_down` problem, a dead balancer is reported within 15 s.
const DOWN_AFTER: Duration = Duration::from_secs(6);

/// How long a balancer is remembered after its last poll.
const REMEMBERED_FOR: Duration = Duration::from_secs(86_400);

/// A new balancer counts as the replacement of another only if the other had already been running
/// for this long. Balancers that start at about the same time are meant to run together.
const MIN_AGE_DIFFERENCE: Duration = Duration::from_secs(60);

/// The maximum time for which a balancer and its replacement both run. An operator who replaces a
/// balancer runs both for a few minutes. If they overlap for longer, both are assumed to be needed.
const MAX_OVERLAP: Duration = Duration::from_secs(600);

/// How long a balancer is reported as down if it stopped soon after another was added. The time is
/// short because the new balancer may be its replacement.
const UNCERTAIN_REPORT_DURATION: Duration = Duration::from_secs(600);

/// The maximum number of balancers to remember. A limit is needed because any client that polls the
/// agent can choose its own name.
const MAX_BALANCERS: usize = 64;

#[derive(Debug, Clone, Copy)]
struct Reported {
    state: BalancerState,
    first: Mono,
    last: Mono,
}

impl Reported {
    fn is_polling(&self, now: Mono) -> bool {
        now.since(self.last) < DOWN_AFTER
    }

    fn replaces(&self, old: &Self, now: Mono) -> bool {
        let overlapped =
            self.first >= old.first + MIN_AGE_DIFFERENCE && self.first + MAX_OVERLAP >= old.last;
        let may_have_failed =
            old.state == BalancerState::Serving && now.since(old.last) < UNCERTAIN_REPORT_DURATION;
        self.first > old.last || overlapped && !may_have_failed
    }
}

#[derive(Debug, Default)]
pub struct BalancerStates(BTreeMap<String, Reported>);

impl BalancerStates {
    pub fn record(&mut self, now: Mono, name: &str, state: BalancerState) {
        if let Some(known) = self.0.get_mut(name) {
            known.state = state;
            known.last = now;
            return;
        }

        if self.0.len() >= MAX_BALANCERS {
            let oldest = self
                .0
                .values()
                .filter(|known| !known.is_polling(now))
                .map(|known| known.last)
                .min();
            self.0.retain(|_, known| Some(known.last) != oldest);
        }
        if self.0.len() < MAX_BALANCERS {
            self.0.insert(
                name.to_owned(),
                Reported {
                    state,
                    first: now,
                    last: now,
                },
            );
        }
    }

    /// Whether `name` has stopped polling altogether. It is then either reported as down or known
    /// to have left.
    pub fn is_silent(&self, now: Mono, name: &str) -> bool {
        self.0.get(name).is_some_and(|known| !known.is_polling(now))
    }

    /// Whether `name` is draining or drained. Its HAProxy stops polling, and the whole balancer may
    /// exit.
    pub fn is_leaving(&self, name: &str) -> bool {
        self.0
            .get(name)
            .is_some_and(|known| !known.state.is_in_service())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn forget(&mut self, name: &str) {
        self.0.remove(name);
    }

    pub fn problems(&self, now: Mono) -> Vec<ProblemReport> {
        // Each new balancer counts as the replacement of only one old balancer, so a second failure
        // is still reported.
        let mut replacements: Vec<&Reported> = self
            .0
            .values()
            .filter(|known| known.is_polling(now))
            .collect();
        let mut found = Vec::new();
        for (name, known) in &self.0 {
            if known.is_polling(now) {
                found.extend(
                    (known.state == BalancerState::Stopped)
                        .then(|| kinds::BALANCER_STOPPED.found(name, "")),
                );
            } else if known.state != BalancerState::Drained
                && now.since(known.last) < REMEMBERED_FOR
            {
                match replacements.iter().position(|new| new.replaces(known, now)) {
                    Some(index) => _ = replacements.swap_remove(index),
                    None => found.push(kinds::BALANCER_DOWN.found(name, "")),
                }
            }
        }

        found
    }
}

/// Whether the worker ID belongs to the balancer `name`, which reads streams for its viewers as a
/// worker does. Such IDs start with `NAME-PID`.
pub fn is_stream_of(name: &str, worker: &WorkerId) -> bool {
    let rest = worker
        .as_str()
        .strip_prefix(name)
        .and_then(|rest| rest.strip_prefix('-'));
    rest.and_then(|rest| rest.split_once(['.', '~']))
        .is_some_and(|(pid, _)| pid.parse::<u32>().is_ok())
}

#[cfg(test)]
mod tests {
    use BalancerState::{Drained, Draining, Serving, Stopped};

    use super::*;

    fn at(seconds: u64) -> Mono {
        Mono(Duration::from_secs(seconds))
    }

    fn problems(states: &BalancerStates, seconds: u64) -> Vec<String> {
        states
            .problems(at(seconds))
            .iter()
            .map(|found| format!("{} {}", found.problem, found.subject.name))
            .collect()
    }

    #[test]
    fn only_a_drained_balancer_may_disappear_without_a_problem() {
        let mut states = BalancerStates::default();
        for (name, state) in [
            ("a", Serving),
            ("b", Stopped),
            ("c", Draining),
            ("d", Drained),
        ] {
            states.record(at(0), name, state);
        }

        assert_eq!(problems(&states, 1), ["balancer_stopped b"]);
        assert_eq!(
            problems(&states, 600),
            ["balancer_down a", "balancer_down b", "balancer_down c"]
        );

        states.forget("b");
        states.record(at(600), "c", Serving);
        assert_eq!(problems(&states, 600), ["balancer_down a"]);
    }

    #[test]
    fn each_new_balancer_replaces_one_dead_balancer() {
        let mut states = BalancerStates::default();
        states.record(at(0), "a", Serving);
        states.record(at(0), "b", Serving);
        states.record(at(30), "c", Serving);
        assert_eq!(problems(&states, 30), ["balancer_down b"]);
    }

    #[test]
    fn balancer_that_dies_soon_after_another_was_added_is_reported_for_a_while() {
        for (state, expected) in [(Serving, &["balancer_down old"][..]), (Stopped, &[])] {
            let mut states = BalancerStates::default();
            for (seconds, name, state) in [
                (0, "old", Serving),
                (90, "new", Serving),
                (120, "old", state),
                (130, "new", Serving),
            ] {
                states.record(at(seconds), name, state);
            }

            assert_eq!(problems(&states, 130), expected);
            states.record(at(720), "new", Serving);
            assert!(problems(&states, 720).is_empty());
        }
    }

    #[test]
    fn number_of_balancers_is_bounded() {
        let mut states = BalancerStates::default();
        (0..1_000)
            .for_each(|number| states.record(at(number / 100), &format!("lb-{number}"), Serving));
        assert!(states.0.len() <= MAX_BALANCERS);
    }
}
