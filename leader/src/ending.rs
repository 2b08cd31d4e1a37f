//! Lets a drained node terminate its own instance. The call normally decrements the group's size, so that no
//! replacement is launched.
//!
//! Failed calls are retried with exponential backoff. This is safe because terminating an instance that is already
//! terminating or gone has no effect. If the cloud refuses, the node returns to service and reports the reason, or
//! stays drained if an operator requested the drain.

use std::time::Duration;

use mtxfleet_wire::{InstanceId, Mono, Role};

use crate::calls::{Asker, Calls};
use crate::cloud::{CloudAnswer, CloudAsk, CloudCall, CloudError};
use crate::memory::back_off;

const FIRST_PAUSE: Duration = Duration::from_secs(2);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// If the node is still running this long after the cloud accepted the termination, the request is repeated.
const STILL_HERE: Duration = Duration::from_secs(60);

/// What happens to a node's machine after the drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WhenDrained {
    Stays,
    /// Terminate the instance and shrink its group by one.
    Ends,
    /// Terminate the instance and let its group launch a replacement.
    IsReplaced,
}

#[derive(Debug)]
pub struct Ending {
    instance: InstanceId,
    role: Role,
    accepted: bool,
    next: Mono,
    failures: u32,
}

impl Ending {
    pub const fn new(role: Role, instance: InstanceId) -> Self {
        Self { instance, role, accepted: false, next: Mono(Duration::ZERO), failures: 0 }
    }

    /// Whether termination has been requested and not refused, so that the machine may shut down at any moment.
    pub fn is_under_way(&self, calls: &Calls) -> bool {
        self.accepted || calls.acts(Asker::OwnEnd)
    }

    /// Returns the termination request if one is due. `drained` is true once the node has left service. Changing `then`
    /// does not revoke a request that was already sent.
    pub fn pass_time(&mut self, now: Mono, drained: bool, then: WhenDrained, calls: &mut Calls) -> Option<CloudAsk> {
        if !drained {
            calls.forget(Asker::OwnEnd);
            (self.accepted, self.next, self.failures) = (false, Mono::default(), 0);
            return None;
        }
        if calls.acts(Asker::OwnEnd) || now < self.next || then == WhenDrained::Stays {
            return None;
        }
        let call = CloudCall::End { instance: self.instance.clone(), decrement: then == WhenDrained::Ends };
        Some(calls.make(now, Asker::OwnEnd, self.role, call, None))
    }

    /// Handles the cloud's response. Returns the reason if the cloud refused. Any other failure schedules a retry.
    pub fn answered(&mut self, now: Mono, answer: Result<CloudAnswer, CloudError>) -> Option<String> {
        let Err(error) = answer else {
            (self.accepted, self.next) = (true, now + STILL_HERE);
            return None;
        };
        self.next = now + back_off(FIRST_PAUSE, LONGEST_PAUSE, self.failures);
        self.failures = self.failures.saturating_add(1);
        let CloudError::Refused(why) = error else { return None };
        self.accepted = false;
        Some(why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Mono {
        Mono(Duration::from_secs(seconds))
    }

    #[test]
    fn a_drained_node_asks_until_it_is_heard_and_never_twice_at_once() {
        let mut calls = Calls::default();
        let mut ending = Ending::new(Role::Distribution, InstanceId::new("i-1").expect("valid"));
        assert_eq!(ending.pass_time(at(0), false, WhenDrained::Ends, &mut calls), None);
        let ask = ending.pass_time(at(1), true, WhenDrained::Ends, &mut calls).expect("the first request is immediate");
        assert_eq!(ask.call, CloudCall::End { instance: ending.instance.clone(), decrement: true });
        assert_eq!(ending.pass_time(at(2), true, WhenDrained::Ends, &mut calls), None);
        assert!(ending.is_under_way(&calls));
        calls.answered(ask.number).expect("the call is in flight");
        assert_eq!(ending.answered(at(2), Err(CloudError::TimedOut)), None);
        assert_eq!(ending.pass_time(at(3), true, WhenDrained::Ends, &mut calls), None, "backing off");
        let second = ending.pass_time(at(4), true, WhenDrained::Ends, &mut calls).expect("retry after the backoff");
        calls.answered(second.number).expect("the call is in flight");
        ending.answered(at(5), Err(CloudError::Throttled("slow".into())));
        assert_eq!(ending.pass_time(at(8), true, WhenDrained::Ends, &mut calls), None, "the backoff doubles");
        let third = ending.pass_time(at(9), true, WhenDrained::Ends, &mut calls).expect("retry after the backoff");
        calls.answered(third.number).expect("the call is in flight");
        assert_eq!(ending.answered(at(15), Ok(CloudAnswer::Done)), None);
        assert_eq!(ending.pass_time(at(40), true, WhenDrained::Ends, &mut calls), None);
        assert!(ending.pass_time(at(80), true, WhenDrained::Ends, &mut calls).is_some(), "repeated because the node is still running");
        assert_eq!(ending.answered(at(81), Err(CloudError::Refused("at least".into()))), Some("at least".into()));
    }
}
