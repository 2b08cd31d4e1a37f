//! Tracks every in-flight cloud call that lists, launches or terminates instances. Responses to
//! lifecycle hooks do not change a group and need no authorization, so
//! [`lifecycle`](crate::lifecycle) handles them separately.
//!
//! There are four kinds of [`Caller`], each with its own authorization rule. Each call completes
//! exactly once, with either the cloud's response or a timeout. A response is dropped if it arrives
//! after the timeout or after its caller has been reset.

use std::time::Duration;

use mtxfleet_wire::{Mono, Role};

use crate::cloud::{CloudCall, CloudRequest};

/// A cloud call is abandoned if it shows no progress for this long. This is longer than
/// `CALL_TIMEOUT`, the normal limit for one call.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The component that makes a cloud call. It determines how the call is authorized.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// An orchestrator lists or grows its cloud group.
    ///
    /// Its leader lease must outlast the call, and the registry must have confirmed that no later
    /// orchestrator has been elected. While Redis is unreachable, only the one node that is chosen
    /// to grow the cluster (`GrowOnly`) may make this call.
    ScaleUp,
    /// An orchestrator terminates an instance in order to replace it.
    ///
    /// Its leader lease must outlast the call, and the registry must have confirmed that no later
    /// orchestrator has been elected. This call is never made without Redis.
    Replacing,
    /// A drained node terminates its own instance. This needs neither a lease nor Redis.
    SelfTermination,
    /// A node manages the instances of the other role (ingestion or distribution), because that
    /// role has no nodes left. The node must hold that role's latest leader lease.
    OtherRole,
}

#[derive(Debug, Default)]
pub struct Calls {
    numbers: u64,
    in_flight: Vec<Call>,
}

#[derive(Debug)]
struct Call {
    number: u64,
    by: Caller,
    call: CloudCall,
    /// When the call was made or last reported progress.
    last_progress: Mono,
}

impl Calls {
    /// Returns a new request number. It identifies a cloud call, or the preceding registry query
    /// that confirms that this node is still the orchestrator.
    pub(crate) fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// Registers a new call. `until` is the expiry of the lease that authorizes it, or `None` if it
    /// needs no lease.
    pub fn make(
        &mut self,
        now: Mono,
        by: Caller,
        role: Role,
        call: CloudCall,
        until: Option<Mono>,
    ) -> CloudRequest {
        let number = self.number();
        self.in_flight.push(Call {
            number,
            by,
            call: call.clone(),
            last_progress: now,
        });
        CloudRequest {
            number,
            role,
            call,
            not_after: until,
        }
    }

    /// Whether this caller has a request to list the group in flight.
    pub fn is_listing(&self, by: Caller) -> bool {
        self.in_flight
            .iter()
            .any(|call| call.by == by && call.call == CloudCall::Describe)
    }

    /// Whether this caller has a request that changes the group in flight.
    pub fn is_modifying(&self, by: Caller) -> bool {
        self.in_flight
            .iter()
            .any(|call| call.by == by && call.call != CloudCall::Describe)
    }

    /// Restarts the timeout of a call that is still running. A cloud provider's command-line tools
    /// can be slow.
    pub fn keep_alive(&mut self, now: Mono, number: u64) {
        let call = self.in_flight.iter_mut().find(|call| call.number == number);
        call.into_iter().for_each(|call| call.last_progress = now);
    }

    /// Completes a call and returns its caller, or `None` if the call has timed out or been
    /// forgotten.
    pub fn answered(&mut self, number: u64) -> Option<(Caller, CloudCall)> {
        let at = self
            .in_flight
            .iter()
            .position(|call| call.number == number)?;
        let Call { by, call, .. } = self.in_flight.remove(at);
        Some((by, call))
    }

    /// Removes and returns one call that has timed out. Call this repeatedly until it returns
    /// `None`.
    pub fn overdue(&mut self, now: Mono) -> Option<(Caller, CloudCall)> {
        let late = self
            .in_flight
            .iter()
            .find(|call| now.since(call.last_progress) > RESPONSE_TIMEOUT)?
            .number;
        self.answered(late)
    }

    /// Forgets all in-flight cloud calls of the caller `by`, so that their responses are ignored.
    /// Call this when that caller's state is reset.
    pub fn forget(&mut self, by: Caller) {
        self.in_flight.retain(|call| call.by != by);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_call_completes_once_for_its_caller() {
        let mut calls = Calls::default();
        let at = |seconds| Mono(Duration::from_secs(seconds));
        let mut list = |now, by| {
            calls
                .make(now, by, Role::Distribution, CloudCall::Describe, None)
                .number
        };
        let first = list(at(0), Caller::ScaleUp);
        let second = list(at(3), Caller::OtherRole);
        let third = list(at(3), Caller::ScaleUp);
        assert!(
            calls.is_listing(Caller::ScaleUp)
                && !calls.is_modifying(Caller::ScaleUp)
                && !calls.is_listing(Caller::SelfTermination)
        );
        assert_eq!(calls.overdue(at(5)), None);
        assert_eq!(
            calls.overdue(at(6)),
            Some((Caller::ScaleUp, CloudCall::Describe))
        );
        assert_eq!(
            (calls.overdue(at(6)), calls.answered(first)),
            (None, None),
            "the call has already timed out"
        );
        assert_eq!(
            calls.answered(second),
            Some((Caller::OtherRole, CloudCall::Describe))
        );
        assert_eq!(calls.answered(second), None);

        calls.forget(Caller::ScaleUp);
        assert_eq!(calls.answered(third), None);
        let slow = calls
            .make(
                at(10),
                Caller::SelfTermination,
                Role::Distribution,
                CloudCall::Describe,
                None,
            )
            .number;
        calls.keep_alive(at(14), slow);

        assert_eq!(calls.overdue(at(19)), None);
        assert!(calls.overdue(at(20)).is_some());
    }
}
