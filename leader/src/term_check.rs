//! Confirms with the registry that an orchestrator's term is still the latest, before each cloud
//! call that changes a group. The lease alone is not proof, because the holder may have stalled or
//! Redis may have lost the lease.

use std::time::Duration;

use mtxfleet_wire::Mono;

use crate::calls::Calls;

/// How long to wait for the registry to confirm that this node is still the orchestrator. A
/// confirmation is then valid for `CONFIRMATION_TTL`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const CONFIRMATION_TTL: Duration = Duration::from_secs(1);

/// The retry delay after the registry was unreachable.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The result of a fenced registry write, which succeeds only if no later orchestrator has been
/// elected. A write with no data serves as a leadership check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FencedResponse {
    Written,
    /// Nothing was written, because the writer is not the most recently elected orchestrator.
    /// `epoch` is the number of the latest election term, or 0 if Redis has lost it.
    Superseded {
        epoch: u64,
    },
    /// The registry did not respond in time. The write may or may not have happened.
    Unreachable(String),
}

/// Whether a cloud call may proceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clearance {
    /// The registry has confirmed that this node is still the orchestrator, so the call may be made
    /// now.
    Given,
    /// First ask the registry, with this request number, whether this node is still the
    /// orchestrator. Pass the response to [`TermCheck::answered`].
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
        Self::Due {
            from: Mono::default(),
        }
    }
}

impl TermCheck {
    /// Returns whether a cloud call may be made now, or the registry must first confirm that this
    /// node is still the orchestrator. Each confirmation authorizes only one call.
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

    /// Handles the registry's answer to whether this node is still the orchestrator. Returns false
    /// if the answer belongs to an abandoned request.
    pub fn answered(&mut self, now: Mono, number: u64, answer: &FencedResponse) -> bool {
        let is_awaited = matches!(self, Self::Asked { number: asked, .. } if *asked == number);
        if is_awaited {
            *self = match answer {
                FencedResponse::Written => Self::Passed { at: now },
                FencedResponse::Superseded { .. } => Self::default(),
                FencedResponse::Unreachable(_) => Self::Due {
                    from: now + RETRY_DELAY,
                },
            };
        }
        is_awaited
    }
}
