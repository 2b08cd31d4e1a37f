//! Utilities that the agent's adapters share: the clock, disk space, TLS setup and HTTP clients for
//! other agents. It also defines the types with which adapters report metrics and problems.

pub mod agent_credentials;
pub mod clock;
pub mod disk;
pub mod last_error;
pub mod metrics;
pub mod network;
pub mod program;
pub mod reserved_file;
pub mod rfc3339;
pub mod tls;
