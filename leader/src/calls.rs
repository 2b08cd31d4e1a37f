//! The one way to a cloud's machines: every call that lists, launches or ends any goes through here, whoever wants it made. What
//! a node answers its own group's hook changes no group, needs nobody's leave, and stands in [`lifecycle`](crate::lifecycle).
//!
//! Four ask, each with a permission of its own ([`Asker`]). A call is answered once: by the cloud, or as timed out when it
//! says nothing. What comes later than that, or after whoever asked has begun anew, reaches nobody.

use std::time::Duration;

use mtxfleet_wire::{Mono, Role};

use crate::cloud::{CloudAsk, CloudCall};

/// After the last sign of a call, which is beyond the usual limit of one; then its answer is not waited for.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// Who asks, and what allows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Asker {
    /// An orchestrator lists its group and lets it grow: while its lease outlasts the call, and once the registry has said
    /// that its term is the latest. Without Redis, the one node that may.
    Growing,
    /// An orchestrator ends a machine that another is to take the place of: on the same terms, and never without Redis.
    Replacing,
    /// A drained node ends its own instance: it needs nobody's leave, and no Redis.
    OwnEnd,
    /// Whoever sees to the machines of a role that has no node left: within the lease of that role, while its term is the latest.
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
    /// When it was made, or was last said to go on.
    alive: Mono,
}

impl Calls {
    /// Of a call, or of a question that comes before one.
    pub(crate) fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// `until`: the end of the lease that allows it; `None` for what needs none.
    pub fn make(&mut self, now: Mono, by: Asker, role: Role, call: CloudCall, until: Option<Mono>) -> CloudAsk {
        let number = self.number();
        self.under_way.push(Call { number, by, call: call.clone(), alive: now });
        CloudAsk { number, role, call, not_after: until }
    }

    /// Whether the group is being listed for this one.
    pub fn lists(&self, by: Asker) -> bool {
        self.under_way.iter().any(|call| call.by == by && call.call == CloudCall::Describe)
    }

    /// Whether something is being done for this one.
    pub fn acts(&self, by: Asker) -> bool {
        self.under_way.iter().any(|call| call.by == by && call.call != CloudCall::Describe)
    }

    /// A provider's own tools take their time.
    pub fn goes_on(&mut self, now: Mono, number: u64) {
        let call = self.under_way.iter_mut().find(|call| call.number == number);
        call.into_iter().for_each(|call| call.alive = now);
    }

    /// Whose call it was that the cloud has answered; `None`: nobody's any more.
    pub fn answered(&mut self, number: u64) -> Option<(Asker, CloudCall)> {
        let at = self.under_way.iter().position(|call| call.number == number)?;
        let Call { by, call, .. } = self.under_way.remove(at);
        Some((by, call))
    }

    /// A call whose answer is not waited for any more. To be taken until there is none.
    pub fn overdue(&mut self, now: Mono) -> Option<(Asker, CloudCall)> {
        let late = self.under_way.iter().find(|call| now.since(call.alive) > ANSWER_WITHIN)?.number;
        self.answered(late)
    }

    /// Who asked has begun anew.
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
        assert_eq!((calls.overdue(at(6)), calls.answered(first)), (None, None), "too late");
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
