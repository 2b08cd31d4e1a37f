//! The sidecar agent beside every MediaMTX server. `ARCHITECTURE.md` is the map.
//!
//! [`node`] decides and never awaits; `event_loop` awaits and decides nothing; `edge` touches the outside.

mod command;
pub mod command_line;
mod config;
mod edge;
mod event_loop;
#[doc(hidden)]
pub mod fuzzing;
mod policy;
#[cfg(test)]
mod reference;
mod terminal;

pub use mtxfleet_node as node;
