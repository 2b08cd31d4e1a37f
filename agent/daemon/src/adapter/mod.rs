//! The adapters: the I/O code around the pure node, with one module per external system. An adapter
//! turns what it observes into an `Event` and carries out `Effect`s. It makes no decisions about
//! the fleet.
//!
//! Larger adapters are separate crates.

pub mod address_holder;
pub mod certificates;
pub mod cgroup;
pub mod collectors;
pub mod diagnostics;
pub mod forwarder;
pub mod frames_lost;
pub mod inventory;
pub mod machines;
pub mod new_cameras;
pub mod open_access;
pub mod own_balancer;
pub mod relay_process;
pub mod revocation;
pub mod server_file;
pub mod server_upgrade;
pub mod server_version;
pub mod stable_names;
pub mod system;
pub mod systemd;
pub mod unauthenticated;
pub mod webhook;
