//! A drained node ends its own instance: with decrement, so that the group keeps one less and starts none in its place.
//!
//! Asked for again after a failure, with a growing pause: an instance that ends already, or is gone, makes the call a
//! success that changes nothing. A refusal is final: the node goes back into service and says why, or stays drained where an
//! operator ordered its drain.

use std::time::Duration;

use mtxfleet_wire::{InstanceId, Mono, Role};

use crate::calls::{Asker, Calls};
use crate::cloud::{CloudAnswer, CloudAsk, CloudCall, CloudError};
use crate::memory::back_off;

const FIRST_PAUSE: Duration = Duration::from_secs(2);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// The cloud said yes; if this node still runs after so long, it is asked again.
const STILL_HERE: Duration = Duration::from_secs(60);

/// What becomes of a drained node's machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WhenDrained {
    Stays,
    /// Its group keeps one less.
    Ends,
    /// Its group launches another.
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

    /// The cloud was told, and has not refused: this machine may be gone any moment.
    pub fn is_under_way(&self, calls: &Calls) -> bool {
        self.accepted || calls.acts(Asker::OwnEnd)
    }

    /// `drained`: this node has left service. What the cloud was told stays told, whatever `then` is later.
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

    /// Why the instance stays, if the cloud refuses. After any other failure it is asked for again.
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
        let ask = ending.pass_time(at(1), true, WhenDrained::Ends, &mut calls).expect("at once");
        assert_eq!(ask.call, CloudCall::End { instance: ending.instance.clone(), decrement: true });
        assert_eq!(ending.pass_time(at(2), true, WhenDrained::Ends, &mut calls), None);
        assert!(ending.is_under_way(&calls));
        calls.answered(ask.number).expect("waited for");
        assert_eq!(ending.answered(at(2), Err(CloudError::TimedOut)), None);
        assert_eq!(ending.pass_time(at(3), true, WhenDrained::Ends, &mut calls), None, "a pause");
        let second = ending.pass_time(at(4), true, WhenDrained::Ends, &mut calls).expect("after it");
        calls.answered(second.number).expect("waited for");
        ending.answered(at(5), Err(CloudError::Throttled("slow".into())));
        assert_eq!(ending.pass_time(at(8), true, WhenDrained::Ends, &mut calls), None, "a longer pause");
        let third = ending.pass_time(at(9), true, WhenDrained::Ends, &mut calls).expect("after it");
        calls.answered(third.number).expect("waited for");
        assert_eq!(ending.answered(at(15), Ok(CloudAnswer::Done)), None);
        assert_eq!(ending.pass_time(at(40), true, WhenDrained::Ends, &mut calls), None);
        assert!(ending.pass_time(at(80), true, WhenDrained::Ends, &mut calls).is_some(), "still here");
        assert_eq!(ending.answered(at(81), Err(CloudError::Refused("at least".into()))), Some("at least".into()));
    }
}
