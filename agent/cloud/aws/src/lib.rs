//! The AWS client that the agent's cloud driver and recording archive use.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`endpoints`] | Chooses the endpoint URLs, and keeps tests from contacting real AWS |
//! | [`metadata`] | Client for the instance metadata service (IMDSv2) |
//! | [`machine`] | This instance's identity, from its metadata |
//! | [`instance_lifecycle`] | Termination, spot and maintenance notices, from its metadata |
//! | [`aws`] | Credentials and SDK clients shared by all calls |
//! | [`groups`] | Implements the calls of [`mtxfleet_leader::cloud`] with Auto Scaling |
//! | [`hooks`] | Responds to the group's lifecycle hooks |
//! | [`targets`] | Registers this instance in load balancer target groups |
//! | [`services`] | Calls services for which no SDK crate is linked |
//! | [`logs`] | Writes to CloudWatch Logs |
//! | [`secrets`] | Reads secrets from Secrets Manager at first boot |
//! | [`storage`] | Client for S3 and S3-compatible object stores |
//! | [`errors`] | Classifies AWS errors |
//!
//! Except for object storage, calls are not retried here and time out after
//! [`mtxfleet_leader::cloud::CALL_TIMEOUT`]. The caller decides whether to retry.

pub mod aws;
pub mod endpoints;
pub mod errors;
pub mod groups;
pub mod hooks;
pub mod instance_lifecycle;
pub mod logs;
pub mod machine;
pub mod metadata;
pub mod pod_identity;
mod secrets;
mod services;
mod signing;
pub mod storage;
pub mod targets;

pub use aws::{Aws, AwsSettings};
pub use endpoints::Endpoints;
pub use instance_lifecycle::{InstanceLifecycle, LifecyclePoller};
pub use machine::Machine;
pub use metadata::{Metadata, MetadataError};
pub use pod_identity::PodIdentity;
pub use storage::{Keys, Storage, StorageError};
pub use targets::{Registration, TargetGroup};
