//! Tracks every in-flight cloud call that lists, launches or terminates instances. Responses to lifecycle hooks do not
//! change a group and need no authorization, so [`lifecycle`](crate::lifecycle) handles them separately.
//!
//! There are four kinds of [`Caller`], each with its own authorization rule. Each call completes exactly once, with
//! either the cloud's response or a timeout. A response is dropped if it arrives after the timeout or after its caller
//! has been reset.

use std::time::Duration;

use mtxfleet_wire::{Mono, Role};

use crate::cloud::{CloudAsk, CloudCall};

/// A call is abandoned if it shows no progress for this long. This is longer than the normal limit for one call,
/// `CALL_TIMEOUT`.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// The component that makes a cloud call. It determines how the call is authorized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Asker {
    /// An orchestrator lists or grows its group. Its lease must outlast the call, and the registry must have confirmed
    /// that its term is the latest. Without Redis, only the grow-only node may make this call.
    Growing,
    /// An orchestrator terminates an instance in order to replace it. The rules of `ScaleUp` apply, but Redis is always
    /// required.
    Replacing,
    /// A drained node terminates its own instance. This needs neither a lease nor Redis.
    OwnEnd,
    /// A node manages the instances of the other role, which has no nodes left. It must hold that role's lease with the
    /// latest term.
    OtherRole,
}

#[derive(Debug, Default)]
pub struct Calls {
    numbers: u64,
    under_way: Vec<Call>,
}

#[derive(Debug)]
struct Call {
    number: u64,
    by: Asker,
    call: CloudCall,
    /// When the call was made or last reported progress.
    alive: Mono,
}

impl Calls {
    /// Returns a new request number, for a cloud call or for the term check that precedes one.
    pub(crate) fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// Registers a new call. `until` is the expiry of the lease that authorizes it, or `None` if it needs no lease.
    pub fn make(&mut self, now: Mono, by: Asker, role: Role, call: CloudCall, until: Option<Mono>) -> CloudAsk {
        let number = self.number();
        self.under_way.push(Call { number, by, call: call.clone(), alive: now });
        CloudAsk { number, role, call, not_after: until }
    }

    /// Whether this caller has a request to list the group in flight.
    pub fn lists(&self, by: Asker) -> bool {
        self.under_way.iter().any(|call| call.by == by && call.call == CloudCall::Describe)
    }

    /// Whether this caller has a request that changes the group in flight.
    pub fn acts(&self, by: Asker) -> bool {
        self.under_way.iter().any(|call| call.by == by && call.call != CloudCall::Describe)
    }

    /// Restarts the timeout of a call that is still running. A cloud provider's command-line tools can be slow.
    pub fn goes_on(&mut self, now: Mono, number: u64) {
        let call = self.under_way.iter_mut().find(|call| call.number == number);
        call.into_iter().for_each(|call| call.alive = now);
    }

    /// Completes a call and returns its caller, or `None` if the call has timed out or been forgotten.
    pub fn answered(&mut self, number: u64) -> Option<(Asker, CloudCall)> {
        let at = self.under_way.iter().position(|call| call.number == number)?;
        let Call { by, call, .. } = self.under_way.remove(at);
        Some((by, call))
    }

    /// Removes and returns one call that has timed out. Call this repeatedly until it returns `None`.
    pub fn overdue(&mut self, now: Mono) -> Option<(Asker, CloudCall)> {
        let late = self.under_way.iter().find(|call| now.since(call.alive) > ANSWER_WITHIN)?.number;
        self.answered(late)
    }

    /// Drops all in-flight calls of a caller that has been reset.
    pub fn forget(&mut self, by: Asker) {
        self.under_way.retain(|call| call.by != by);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_answered_once_and_by_whom_it_was_asked() {
        let (mut calls, at) = (Calls::default(), |seconds| Mono(Duration::from_secs(seconds)));
        let mut list = |now, by| calls.make(now, by, Role::Distribution, CloudCall::Describe, None).number;
        let (first, second, third) =
            (list(at(0), Asker::Growing), list(at(3), Asker::OtherRole), list(at(3), Asker::Growing));
        assert!(calls.lists(Asker::Growing) && !calls.acts(Asker::Growing) && !calls.lists(Asker::OwnEnd));
        assert_eq!(calls.overdue(at(5)), None);
        assert_eq!(calls.overdue(at(6)), Some((Asker::Growing, CloudCall::Describe)));
        assert_eq!((calls.overdue(at(6)), calls.answered(first)), (None, None), "the call has already timed out");
        assert_eq!(calls.answered(second), Some((Asker::OtherRole, CloudCall::Describe)));
        assert_eq!(calls.answered(second), None);
        calls.forget(Asker::Growing);
        assert_eq!(calls.answered(third), None);
        let slow = calls.make(at(10), Asker::OwnEnd, Role::Distribution, CloudCall::Describe, None).number;
        calls.goes_on(at(14), slow);
        assert_eq!(calls.overdue(at(19)), None);
        assert!(calls.overdue(at(20)).is_some());
    }
}
