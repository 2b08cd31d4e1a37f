//! Reads a TOML configuration key by key and collects all errors, each with its line and a
//! suggested fix. Every component uses this crate to read and document its own section.
//!
//! The crate also defines common value types: quantities with units, addresses, secrets and the
//! cluster key.

pub mod addresses;
pub mod cluster_key;
mod credentials;
pub mod errors;
pub mod file;
pub mod reference;
pub mod renamed;
pub mod secret;
pub mod section;
pub mod units;
mod values;

pub use cluster_key::{ClusterKey, FLEET_USER};
pub use credentials::Credentials;
pub use errors::{ConfigError, ConfigErrors};
pub use secret::Secret;
pub use values::Values;
