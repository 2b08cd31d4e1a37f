//! Fault injection for the AWS model. Faults are either scripted by a test or drawn from a seeded
//! random generator.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use mtxfleet_leader::random::Random;

use super::refusal::AwsError;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The call is rejected because of rate limiting, and is not executed.
    Throttling,
    /// Another change to the group is in progress. AWS responds with status 500.
    ResourceContention,
    InternalFailure,
    /// The call is executed, but its response is lost.
    LostAnswer,
}

impl Fault {
    /// Returns the error response for this fault, or `None` if the call is executed anyway.
    #[must_use]
    pub fn refusal(self) -> Option<AwsError> {
        let (status, code, message) = match self {
            Self::Throttling => (400, "Throttling", "Rate exceeded"),
            Self::ResourceContention => (
                500,
                "ResourceContention",
                "You already have a pending update to an Amazon EC2 Auto Scaling resource.",
            ),
            Self::InternalFailure => (
                500,
                "InternalFailure",
                "We encountered an internal error. Please try again.",
            ),
            Self::LostAnswer => return None,
        };

        Some(AwsError::new(status, code, message))
    }
}

/// A way in which the instance metadata service misbehaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetadataFault {
    /// The service is disabled for the instance and responds with 403.
    Off,
    /// The service does not support session tokens, like IMDSv1 or a non-AWS service.
    VersionOne,
    /// The service rejects every token with 401.
    Unauthorized,
    Slow(Duration),
}

#[derive(Debug)]
pub struct Faults {
    random: Random,
    /// Random faults, each with the number of calls per thousand that it affects.
    pub per_thousand: Vec<(Fault, u64)>,
    /// Faults for the next calls of the named actions, consumed in order.
    pub scripted: VecDeque<(String, Fault)>,
    /// How far the results of `Describe` calls lag behind the real state.
    pub lists_lag: Duration,
    /// Actions that the instance role has no permission for.
    pub denied: BTreeSet<String>,
    pub metadata: Option<MetadataFault>,
}

impl Faults {
    #[must_use]
    pub const fn new(random: Random) -> Self {
        Self {
            random,
            per_thousand: Vec::new(),
            scripted: VecDeque::new(),
            lists_lag: Duration::ZERO,
            denied: BTreeSet::new(),
            metadata: None,
        }
    }

    /// Makes the next call of `action` fail with `fault`. Repeated calls queue further faults.
    pub fn fail_next(&mut self, action: &str, fault: Fault) {
        self.scripted.push_back((action.to_owned(), fault));
    }

    pub(super) fn take_fault(&mut self, action: &str) -> Option<Fault> {
        if let Some(at) = self.scripted.iter().position(|(meant, _)| meant == action) {
            return self.scripted.remove(at).map(|(_, fault)| fault);
        }
        let mut drawn = if self.per_thousand.is_empty() {
            return None;
        } else {
            self.random.below(1_000)
        };
        for (fault, share) in &self.per_thousand {
            if drawn < *share {
                return Some(*fault);
            }
            drawn -= share;
        }

        None
    }
}
