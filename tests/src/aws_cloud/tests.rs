//! Tests of the AWS model itself, and of the agent's AWS driver running against it.

mod balancing;
mod driver;
mod forwarding;
mod groups;
mod metadata;
mod properties;
mod wire;
