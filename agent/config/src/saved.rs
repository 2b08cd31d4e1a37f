//! The fleet settings as this machine stores them. `mtxfleet-replication` keeps them up to date.

pub mod closed;
pub mod declared;
pub mod disk;
pub mod missing;
