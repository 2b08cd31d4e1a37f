//! Keeps recordings in S3-compatible object storage, so that they outlive the machine that recorded
//! them. Ingestion nodes upload finished segments, and any agent can play them back.

#[cfg(feature = "aws")]
mod archive;
#[cfg(not(feature = "aws"))]
#[path = "no_archive.rs"]
mod archive;
pub mod settings;

pub use archive::{Archive, Signer};
