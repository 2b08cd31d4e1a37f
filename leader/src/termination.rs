//! Lets a drained node terminate its own instance. The call normally decrements the group's size,
//! so that no replacement is launched.
//!
//! Failed calls are retried with exponential backoff. This is safe because terminating an instance
//! that is already terminating or gone has no effect. If the cloud refuses, the node returns to
//! service and reports the reason, or stays drained if an operator requested the drain.

use std::time::Duration;

use mtxfleet_wire::{Backoff, InstanceId, Mono, Role};

use crate::calls::{Caller, Calls};
use crate::cloud::{CloudCall, CloudError, CloudRequest, CloudResponse};

const INITIAL_BACKOFF: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// If the node is still running this long after the cloud accepted the termination, the request is
/// repeated.
const REPEAT_AFTER: Duration = Duration::from_secs(60);

/// What happens to a node's machine after the drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WhenDrained {
    Keep,
    /// Terminate the instance and shrink its group by one.
    Terminate,
    /// Terminate the instance and let its group launch a replacement.
    Replace,
}

#[derive(Debug)]
pub struct SelfTermination {
    instance: InstanceId,
    role: Role,
    accepted: bool,
    next: Mono,
    failures: u32,
}

impl SelfTermination {
    pub const fn new(role: Role, instance: InstanceId) -> Self {
        Self {
            instance,
            role,
            accepted: false,
            next: Mono(Duration::ZERO),
            failures: 0,
        }
    }

    /// Whether termination has been requested and not refused, so that the machine may shut down at
    /// any moment.
    pub fn is_in_progress(&self, calls: &Calls) -> bool {
        self.accepted || calls.is_modifying(Caller::SelfTermination)
    }

    /// Returns the request to terminate this node's instance, if one is due. `drained` is true once
    /// the node has left service.
    ///
    /// `then` says whether the machine is kept, terminated or replaced. Changing it does not revoke
    /// a request that was already sent.
    pub fn tick(
        &mut self,
        now: Mono,
        drained: bool,
        then: WhenDrained,
        calls: &mut Calls,
    ) -> Option<CloudRequest> {
        if !drained {
            calls.forget(Caller::SelfTermination);
            self.accepted = false;
            self.next = Mono::default();
            self.failures = 0;
            return None;
        }
        if calls.is_modifying(Caller::SelfTermination)
            || now < self.next
            || then == WhenDrained::Keep
        {
            return None;
        }

        let call = CloudCall::End {
            instance: self.instance.clone(),
            decrement: then == WhenDrained::Terminate,
        };
        Some(calls.make(now, Caller::SelfTermination, self.role, call, None))
    }

    /// Handles the cloud's response. Returns the reason if the cloud refused. Any other failure
    /// schedules a retry.
    pub fn answered(
        &mut self,
        now: Mono,
        answer: Result<CloudResponse, CloudError>,
    ) -> Option<String> {
        let Err(error) = answer else {
            self.accepted = true;
            self.next = now + REPEAT_AFTER;
            return None;
        };

        self.next = now + Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF).after(self.failures);
        self.failures = self.failures.saturating_add(1);
        let CloudError::Refused(why) = error else {
            return None;
        };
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
    fn termination_is_retried_with_one_request_in_flight() {
        let mut calls = Calls::default();
        let mut termination =
            SelfTermination::new(Role::Distribution, InstanceId::new("i-1").expect("valid"));
        assert_eq!(
            termination.tick(at(0), false, WhenDrained::Terminate, &mut calls),
            None
        );

        let request = termination
            .tick(at(1), true, WhenDrained::Terminate, &mut calls)
            .expect("the first request is immediate");
        assert_eq!(
            request.call,
            CloudCall::End {
                instance: termination.instance.clone(),
                decrement: true
            }
        );
        assert_eq!(
            termination.tick(at(2), true, WhenDrained::Terminate, &mut calls),
            None
        );
        assert!(termination.is_in_progress(&calls));

        calls
            .answered(request.number)
            .expect("the call is in flight");
        assert_eq!(termination.answered(at(2), Err(CloudError::TimedOut)), None);
        assert_eq!(
            termination.tick(at(3), true, WhenDrained::Terminate, &mut calls),
            None,
            "backing off"
        );

        let second = termination
            .tick(at(4), true, WhenDrained::Terminate, &mut calls)
            .expect("retry after the backoff");
        calls
            .answered(second.number)
            .expect("the call is in flight");
        termination.answered(at(5), Err(CloudError::Throttled("slow".into())));
        assert_eq!(
            termination.tick(at(8), true, WhenDrained::Terminate, &mut calls),
            None,
            "the backoff doubles"
        );

        let third = termination
            .tick(at(9), true, WhenDrained::Terminate, &mut calls)
            .expect("retry after the backoff");
        calls.answered(third.number).expect("the call is in flight");
        assert_eq!(termination.answered(at(15), Ok(CloudResponse::Done)), None);
        assert_eq!(
            termination.tick(at(40), true, WhenDrained::Terminate, &mut calls),
            None
        );
        assert!(
            termination
                .tick(at(80), true, WhenDrained::Terminate, &mut calls)
                .is_some(),
            "repeated because the node is still running"
        );
        assert_eq!(
            termination.answered(at(81), Err(CloudError::Refused("at least".into()))),
            Some("at least".into())
        );
    }
}
