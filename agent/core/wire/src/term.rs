//! Election terms of orchestrators, which determine whose scaling plans a node accepts for each
//! role.
//!
//! Every plan carries the fencing [`Token`] of the orchestrator that made it. The number of a term
//! (its epoch) comes from a counter in Redis, which can lose its last writes and issue the same
//! number twice. The token therefore also contains a random ID of the agent process that received
//! the number.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{NodeId, Role};

/// The highest valid number of an orchestrator's election term. Larger ones are treated as corrupt
/// and ignored.
///
/// Redis scripts compute with doubles, which are exact only up to 2^53.
pub const MAX_EPOCH: u64 = 1 << 52;

/// Identifies one run of an agent process. It is chosen at random on each start, and is serialized
/// as 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RunId(pub u64);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("run ID {0:?} is not valid: expected 16 hexadecimal digits")]
pub struct InvalidRunId(String);

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for RunId {
    type Err = InvalidRunId;
    fn from_str(text: &str) -> Result<Self, InvalidRunId> {
        let digits = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = u64::from_str_radix(text, 16).ok().filter(|_| digits);
        number
            .map(Self)
            .ok_or_else(|| InvalidRunId(text.to_owned()))
    }
}

impl TryFrom<String> for RunId {
    type Error = InvalidRunId;
    fn try_from(text: String) -> Result<Self, InvalidRunId> {
        text.parse()
    }
}

impl From<RunId> for String {
    fn from(run: RunId) -> Self {
        run.to_string()
    }
}

/// An orchestrator's fencing token, which identifies its election. Nodes accept a scaling plan only
/// if it carries the latest token that they know.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Token {
    /// The number of the orchestrator's election term, from 1 to [`MAX_EPOCH`]. Nodes follow the
    /// orchestrator with the highest number that they know.
    pub epoch: u64,
    /// The agent process that won the election. If two processes received the same term number
    /// (`epoch`), a node follows only the one that it saw first.
    pub run: RunId,
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of run {}", self.epoch, self.run)
    }
}

/// The fencing token of the latest known orchestrator of each role. It is stored on disk and
/// gossiped as part of [`TermsReport`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Terms {
    pub ingestion: Option<Token>,
    pub distribution: Option<Token>,
}

impl Terms {
    pub const fn for_role(&self, role: Role) -> Option<Token> {
        match role {
            Role::Ingestion => self.ingestion,
            Role::Distribution => self.distribution,
        }
    }

    /// Stores `token` if it is from a later election than the role's known token, and returns
    /// whether it did.
    ///
    /// A token with the same `epoch` from a different agent process is ignored.
    pub fn observe(&mut self, role: Role, token: Token) -> bool {
        if token.epoch == 0 || token.epoch > MAX_EPOCH {
            return false;
        }
        let known = match role {
            Role::Ingestion => &mut self.ingestion,
            Role::Distribution => &mut self.distribution,
        };
        let is_later = known.is_none_or(|known| token.epoch > known.epoch);
        if is_later {
            *known = Some(token);
        }
        is_later
    }

    /// Whether `token` is exactly that of the latest known orchestrator of `role`. A token from a
    /// later election is accepted only after it has been passed to [`Terms::observe`].
    pub fn accepts(&self, role: Role, token: Token) -> bool {
        self.for_role(role) == Some(token)
    }
}

/// The node that holds an unexpired orchestrator lease in Redis.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseHolder {
    pub node: NodeId,
    pub token: Token,
}

/// A node's view of the orchestrator elections, published under the gossip key `terms` whenever it
/// changes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TermsReport {
    /// The fencing tokens of the latest orchestrators that the node knows. It accepts only scaling
    /// plans with these tokens.
    pub known: Terms,
    /// The unexpired orchestrator lease that the node sees in Redis for its own role, whichever
    /// node holds it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseHolder>,
    /// Whether the node is unable to launch nodes while Redis is unreachable. Other nodes then do
    /// not leave that task to it.
    ///
    /// That is the case if it cannot be elected orchestrator, or has not read the registry since it
    /// started.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cannot_grow: bool,
    /// Whether the node may become its role's orchestrator. Older agents omit this field, and are
    /// assumed to be eligible unless `cannot_grow` is set.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub candidate: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(epoch: u64, run: u64) -> Token {
        Token {
            epoch,
            run: RunId(run),
        }
    }

    #[test]
    fn older_terms_and_other_runs_of_the_same_term_are_rejected() {
        let mut terms = Terms::default();
        let role = Role::Distribution;
        assert!(
            !terms.accepts(role, token(1, 1)),
            "the token has not been observed yet"
        );
        assert!(terms.observe(role, token(5, 1)));
        assert!(!terms.observe(role, token(5, 2)) && !terms.observe(role, token(4, 1)));
        assert!(terms.accepts(role, token(5, 1)));
        assert!(!terms.accepts(role, token(5, 2)) && !terms.accepts(role, token(4, 1)));
        assert!(
            !terms.accepts(Role::Ingestion, token(5, 1)),
            "each role has its own terms"
        );
        assert!(terms.observe(role, token(6, 2)));
        assert!(!terms.accepts(role, token(5, 1)));
    }

    #[test]
    fn out_of_range_epochs_are_ignored() {
        let mut terms = Terms::default();
        assert!(
            !terms.observe(Role::Ingestion, token(u64::MAX, 1))
                && !terms.observe(Role::Ingestion, token(0, 1))
        );
        assert_eq!(terms, Terms::default());
    }

    #[test]
    fn run_ids_round_trip_as_sixteen_hex_digits() {
        let text = r#"{"epoch":7,"run":"00000000000000ff"}"#;
        assert_eq!(
            serde_json::from_str::<Token>(text).expect("valid"),
            token(7, 255)
        );
        assert_eq!(serde_json::to_string(&token(7, 255)).expect("JSON"), text);

        for wrong in [
            "",
            "ff",
            "+0000000000000ff",
            "00000000000000fg",
            "000000000000000ff",
        ] {
            assert!(wrong.parse::<RunId>().is_err(), "{wrong}");
        }
    }
}
