//! Test infrastructure for mtxfleet, the demo, and the end-to-end tests.
//!
//! The main parts are:
//!
//! - [`cluster`] runs a whole fleet on one machine.
//! - [`mock_server`] replaces MediaMTX where the real server is not available.
//! - [`aws_cloud`] models the AWS services that the agent uses.
//! - [`demo`] is the program behind `make demo`.

pub mod aws_cloud;
pub mod cluster;
pub mod compare;
pub mod delay_line;
pub mod demo;
pub mod handovers;
pub mod manual;
pub mod mock_server;
pub mod plain_reader;
pub mod publisher;
pub mod quirky_camera;
pub mod scripted_agent;
pub mod scripted_server;
pub mod server_binary;
pub mod stamped;
pub mod zone;

pub use mtxfleet_test_support::notes;

/// End-to-end tests that run whole fleets.
#[cfg(test)]
#[path = "../tests/main.rs"]
mod fleet;

#[cfg(test)]
extern crate self as mtxfleet_tests;
