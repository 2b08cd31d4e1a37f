//! The running agent. `mtxfleet-node` makes every decision and performs no I/O. [`adapter`]
//! contains the I/O code, `event_loop` passes events and effects between the two, and `start`
//! creates them.

#![expect(
    missing_debug_implementations,
    reason = "the components hold callbacks and secrets"
)]

pub mod account;
pub mod adapter;
pub mod auth;
mod event_loop;
pub mod process;
pub mod reloader;
mod start;
pub mod stop_order;
pub mod tokens;

pub use start::run;
