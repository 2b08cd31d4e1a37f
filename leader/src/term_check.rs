//! Whether a term is the latest, asked of the registry before each call that only an orchestrator in office may make. A lease by
//! itself does not say so: its holder may have been held up, and Redis may have lost it.

use std::time::Duration;

use mtxfleet_wire::Mono;

use crate::calls::Calls;

/// The registry has so long to answer, and its word is good for a call made within so long.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
const GOOD_FOR: Duration = Duration::from_secs(1);

/// After it could not be asked.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// The registry's answer to writes that count only while their term is the latest. The question is such a write, of nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FencedAnswer {
    Written,
    /// Nothing was written: the latest term has this number, and is not the writer's. (0: Redis has lost it.)
    Superseded {
        epoch: u64,
    },
    /// No answer in time; whether it was written is not known.
    Unreachable(String),
}

/// What stands before a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clearance {
    /// Nothing: it may be made now.
    Given,
    /// The question with this number, to be answered by [`TermCheck::answered`].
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
    /// Before a call. Each needs a clearance of its own.
    pub fn clear(&mut self, now: Mono, calls: &mut Calls) -> Clearance {
        match *self {
            Self::Passed { at } if now.since(at) <= GOOD_FOR => {
                *self = Self::default();
                Clearance::Given
            }
            Self::Asked { at, .. } if now.since(at) <= ANSWER_WITHIN => Clearance::NotYet,
            Self::Due { from } if now < from => Clearance::NotYet,
            _ => {
                let number = calls.number();
                *self = Self::Asked { number, at: now };
                Clearance::Ask(number)
            }
        }
    }

    /// False for an answer that nobody waits for.
    pub fn answered(&mut self, now: Mono, number: u64, answer: &FencedAnswer) -> bool {
        let is_awaited = matches!(self, Self::Asked { number: asked, .. } if *asked == number);
        if is_awaited {
            *self = match answer {
                FencedAnswer::Written => Self::Passed { at: now },
                FencedAnswer::Superseded { .. } => Self::default(),
                FencedAnswer::Unreachable(_) => Self::Due { from: now + ASK_AGAIN },
            };
        }
        is_awaited
    }
}
