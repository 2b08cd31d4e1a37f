//! Makes HAProxy follow the fleet, as any agent tells it.
//!
//! ```text
//!   agents --GET /v1/fleet--> Fleet --> Haproxy (its file, and a command for each server)
//!                               |             |
//!                               v             v
//!                            Following::step(now, fleet, wanted, what HAProxy has) --> commands --> HAProxy's stats socket
//! ```
//!
//! HAProxy asks the agents itself whether their nodes take anybody, twice a second. So it needs this program only where nodes come
//! or go for good, and where it missed an agent's word: a program that is away, or hears nobody, cuts no one off.
//!
//! The file and the state of servers are on disk whenever they change, so that whoever starts HAProxy starts it as it was, and with
//! no drained node in service. HAProxy is reloaded only where something else than its servers changed: its description says
//! which settings it runs with.
//!
//! **Architecture invariant:** what HAProxy is given is made of the fleet and of this balancer's settings alone, in the order of the
//! nodes' names. Two balancers agree on names, cookies and places in the hash without knowing each other.
//!
//! The module tree in reading order: `balancer` is the loop; `fleet`, `settings`, `live` and `following` are pure; `agents`, `opener` and
//! `program` are the sockets, `files` and `certificate` the disk.

mod balancer;

mod settings;

mod certificate;

mod live;

mod following;

mod opener;

mod program;

mod files;

pub use balancer::{Balancer, Config, Error};
pub use settings::Frontends;

#[cfg(test)]
mod tests;
