//! Confirms with the registry that an orchestrator's term is still the latest, before each cloud call that changes a
//! group. The lease alone is not proof, because the holder may have stalled or Redis may have lost the lease.

use std::time::Duration;

use mtxfleet_wire::Mono;

use crate::calls::Calls;

/// How long to wait for the registry's response. A confirmation is then valid for `CONFIRMATION_TTL`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const CONFIRMATION_TTL: Duration = Duration::from_secs(1);

/// The retry delay after the registry was unreachable.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The result of a fenced write, which succeeds only if its term is the latest. A term check is a fenced write with no
/// data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FencedResponse {
    Written,
    /// Nothing was written, because the latest term has this epoch and is not the writer's. The epoch is 0 if Redis has
    /// lost the term.
    Superseded {
        epoch: u64,
    },
    /// The registry did not respond in time. The write may or may not have happened.
    Unreachable(String),
}

/// Whether a cloud call may proceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clearance {
    /// The term is confirmed, and the call may be made now.
    Given,
    /// Send a term check with this number first, and pass the response to [`TermCheck::answered`].
    Ask(u64),
    NotYet,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TermCheck {
    Due { from: Mono },
    Asked { number: u64, at: Mono },
    Passed { at: Mono },
}

impl Default for TermCheck {
    fn default() -> Self {
        Self::Due { from: Mono::default() }
    }
}

impl TermCheck {
    /// Requests clearance for one cloud call. Each confirmation authorizes only one call.
    pub fn clear(&mut self, now: Mono, calls: &mut Calls) -> Clearance {
        match *self {
            Self::Passed { at } if now.since(at) <= CONFIRMATION_TTL => {
                *self = Self::default();
                Clearance::Given
            }
            Self::Asked { at, .. } if now.since(at) <= RESPONSE_TIMEOUT => Clearance::NotYet,
            Self::Due { from } if now < from => Clearance::NotYet,
            _ => {
                let number = calls.number();
                *self = Self::Asked { number, at: now };
                Clearance::Ask(number)
            }
        }
    }

    /// Handles the registry's response. Returns false if it belongs to an abandoned check.
    pub fn answered(&mut self, now: Mono, number: u64, answer: &FencedResponse) -> bool {
        let is_awaited = matches!(self, Self::Asked { number: asked, .. } if *asked == number);
        if is_awaited {
            *self = match answer {
                FencedResponse::Written => Self::Passed { at: now },
                FencedResponse::Superseded { .. } => Self::default(),
                FencedResponse::Unreachable(_) => Self::Due { from: now + RETRY_DELAY },
            };
        }
        is_awaited
    }
}
