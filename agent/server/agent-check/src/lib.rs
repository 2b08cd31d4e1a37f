//! Tells load balancers whether this node should receive new connections, using HAProxy's
//! agent-check protocol. The same port also serves the web player script and tells players when the
//! node is draining.

#[doc(hidden)]
pub mod fuzzing;
mod haproxy;
mod players;
pub mod settings;

pub use haproxy::{AgentCheck, AgentCheckCounters, AgentCheckError, AgentCheckSettings, Poll};
pub use players::AnnouncedPage;
