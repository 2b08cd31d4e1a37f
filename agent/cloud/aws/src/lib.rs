//! AWS as an agent needs it.
//!
//! | part | what a reader finds there |
//! |---|---|
//! | [`endpoints`] | where AWS is asked, and why no test ever asks the real one |
//! | [`metadata`] | the instance's metadata service, version 2 |
//! | [`machine`] | who this machine is, by that service |
//! | [`outlook`] | what is to become of it, by the same |
//! | [`aws`] | what all calls share: credentials, clients |
//! | [`groups`] | Auto Scaling as a fleet's cloud: the calls of [`mtxfleet_leader::cloud`] |
//! | [`hooks`] | the group's hooks that wait for this machine |
//! | [`targets`] | its place in target groups of load balancers |
//! | [`services`] | how services without a crate of the SDK are asked |
//! | [`logs`] | where logs outlive their machine |
//! | [`secrets`] | what a machine's first boot needs, and user data must not hold |
//! | [`storage`] | objects by S3's protocol, anybody's |
//! | [`errors`] | what an error of AWS means |
//!
//! No call is repeated here, and none lasts longer than [`mtxfleet_leader::cloud::CALL_WITHIN`]: whoever asks asks again.

pub mod aws;
pub mod endpoints;
pub mod errors;
pub mod groups;
pub mod hooks;
pub mod logs;
pub mod machine;
pub mod metadata;
pub mod outlook;
pub mod secrets;
mod services;
mod signing;
pub mod storage;
pub mod targets;

pub use aws::{Aws, AwsSettings};
pub use endpoints::Endpoints;
pub use machine::Machine;
pub use metadata::{Metadata, MetadataError};
pub use outlook::{Heard, Outlook};
pub use storage::{Keys, Storage, StorageError};
pub use targets::{Registration, TargetGroup};
