//! The `mtxfleet` binary: the sidecar agent that runs alongside each MediaMTX server, and the
//! commands that operate a fleet. See `ARCHITECTURE.md` for an overview.
//!
//! [`node`] makes every decision and performs no I/O. `adapter` contains the I/O code, and
//! `event_loop` passes events and effects between the two.

mod adapter;
mod command;
pub mod command_line;
mod config;
mod event_loop;
#[doc(hidden)]
pub mod fuzzing;
mod import;
mod policy;
#[cfg(test)]
mod reference;
mod terminal;
mod url_secrets;

pub use mtxfleet_node as node;
