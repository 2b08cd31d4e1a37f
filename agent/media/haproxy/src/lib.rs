//! Supervises HAProxy for `mtxfleet balancer` and keeps its servers in sync with the fleet, which
//! it learns from any agent.
//!
//! ```text
//!   agents --GET /v1/fleet--> Fleet --> Haproxy (its file, and a command for each server)
//!                               |             |
//!                               v             v
//!                            Reconciler::step(now, fleet, wanted, live servers) --> commands --> HAProxy's stats socket
//! ```
//!
//! HAProxy polls each agent directly twice a second to learn whether its node accepts connections.
//! It needs this program only when nodes join or leave permanently, or when it has missed an
//! agent's response. No client is disconnected if this program stops or cannot reach any agent.
//!
//! The configuration and the server states are written to disk on every change, so that HAProxy
//! always restarts in the same state and with drained nodes still closed. HAProxy is reloaded only
//! if something other than its servers changes. Its `description` setting identifies the
//! configuration that it is running.
//!
//! **Architecture invariant:** HAProxy's configuration depends only on the fleet and on this
//! balancer's settings, and lists nodes in name order. Two balancers therefore agree on server
//! names, cookies and hash positions without communicating.
//!
//! `balancer` has the main loop. `settings`, `live` and `reconcile` do no I/O.

mod balancer;

mod settings;

mod live;

mod reconcile;

mod warmer;

mod program;

mod files;

pub use balancer::{Balancer, Config, Error};
pub use settings::Frontends;

#[cfg(test)]
mod tests;
