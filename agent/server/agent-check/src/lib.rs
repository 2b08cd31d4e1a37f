//! Load balancers: HAProxy's agent-check, and what players ask through HAProxy.

#[doc(hidden)]
pub mod fuzzing;
mod haproxy;
mod kind;
mod players;
pub mod settings;

pub use haproxy::{AgentCheck, AgentCheckCounters, AgentCheckError, AgentCheckSettings, Poll};
pub use kind::LoadBalancer;
pub use players::Shown;
