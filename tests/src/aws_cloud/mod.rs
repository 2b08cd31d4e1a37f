//! A model of the AWS services that a fleet uses: Auto Scaling groups with lifecycle hooks, target
//! groups, and the instance metadata service.
//!
//! ```text
//!  agents, tests --Query protocol, XML--> Server --> Cloud: groups, target groups, credentials, faults
//!                --metadata, one port each--^          |
//!                                                      v actions: start or stop a machine
//!                                              cluster::aws: a media server and an agent
//! ```
//! [`Cloud`] holds the state and a clock that the caller advances. [`Server`] exposes it on
//! loopback. The behaviour follows the AWS documentation and recordings of real sessions. Anything
//! that neither specifies is a switch in [`UndocumentedBehavior`].
//!
//! **Tests never contact the real metadata address.** Code that needs the metadata service is given
//! the address of this model.

pub mod activity;
pub mod balancer;
pub mod calls;
pub mod client;
pub mod cloud;
pub mod credentials;
pub mod faults;
pub mod group;
pub mod hooks;
pub mod instance;
pub mod metadata;
pub mod refusal;
pub mod server;
pub mod signature;
pub mod targets;
pub mod template;
pub mod wire;

#[cfg(test)]
mod tests;

pub use cloud::{Cloud, MachineAction, Timings, UndocumentedBehavior};
pub use faults::{Fault, MetadataFault};
pub use group::Group;
pub use server::Server;

pub const REGION: &str = "eu-central-1";
pub const ACCOUNT: &str = "123456789012";
