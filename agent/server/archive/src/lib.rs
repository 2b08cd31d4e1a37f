//! Recordings in object storage, where they outlive their machine.

#[cfg(feature = "aws")]
mod archive;
#[cfg(not(feature = "aws"))]
#[path = "no_archive.rs"]
mod archive;
pub mod settings;

pub use archive::{Archive, Signer};
