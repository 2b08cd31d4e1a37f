//! The log of API calls that the AWS model has received, with their outcomes.

use std::collections::BTreeMap;

use mtxfleet_wire::Mono;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Done,
    /// The call was executed, but the caller received no response.
    AnswerLost,
    /// The call was rejected with this AWS error code.
    Refused(&'static str),
}

#[derive(Debug, Clone)]
pub struct Call {
    pub at: Mono,
    pub action: String,
    /// The instance that signed the call, or `None` if the test user did.
    pub caller: Option<String>,
    pub parameters: BTreeMap<String, String>,
    pub outcome: Outcome,
}

impl Call {
    /// Returns whether the call was executed, even if its response was lost.
    #[must_use]
    pub const fn was_done(&self) -> bool {
        !matches!(self.outcome, Outcome::Refused(_))
    }

    /// Returns whether any parameter of the call names this instance.
    #[must_use]
    pub fn concerns(&self, instance: &str) -> bool {
        self.parameters.values().any(|value| value == instance)
    }
}
