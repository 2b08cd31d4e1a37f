//! Tests the crate against a mock of AWS on loopback. No test contacts any other address.

mod calls;
mod cloud;
mod metadata;
mod permissions;
mod storage;
