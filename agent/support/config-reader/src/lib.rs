//! How settings are read: a TOML file key by key, all of its errors at once, each with its line and what to write; and what
//! stands in such files: quantities with a unit, secrets, the cluster key.

pub mod addresses;
pub mod cluster_key;
mod credentials;
pub mod errors;
pub mod reference;
pub mod secret;
pub mod section;
pub mod units;
mod values;

pub use cluster_key::{ClusterKey, FLEET_USER};
pub use credentials::Credentials;
pub use errors::{ConfigError, ConfigErrors};
pub use secret::Secret;
pub use values::Values;
