//! The adapters: the I/O code around the pure node, with one module per external system. An adapter
//! turns what it observes into an `Event` and carries out `Effect`s. It makes no decisions about
//! the fleet.
//!
//! Larger adapters are separate crates, which this module re-exports.

pub mod certificates;
pub mod cgroup;
pub mod collectors;
pub mod diagnostics;
pub mod forwarder;
pub mod frames_lost;
pub mod inventory;
pub mod revocation;
pub mod server_file;
pub mod server_version;
pub mod settings;
pub mod stable_names;
pub mod system;
pub mod systemd;
pub mod unauthenticated;
pub mod webhook;

pub use mtxfleet_agent_check as load_balancer;
pub use mtxfleet_api as http;
pub use mtxfleet_api::{backfill, workers};
pub use mtxfleet_archive as archive;
pub use mtxfleet_auth as access;
pub use mtxfleet_cloud as cloud;
pub use mtxfleet_gossip as gossip;
pub use mtxfleet_mediamtx as mediamtx;
pub use mtxfleet_mediamtx::checks;
pub use mtxfleet_registry as registry;
pub use mtxfleet_resolver as resolver;
pub use mtxfleet_state_dir::{availability_file, state_dir, state_file};
pub use mtxfleet_sys::{agent_credentials, clock, last_error, tls};

#[cfg(test)]
#[path = "../tests/limits/mod.rs"]
mod limits;
