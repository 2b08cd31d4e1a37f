//! The crate against a mock on loopback. Nothing here names another address.

mod calls;
mod cloud;
mod metadata;
mod rights;
mod storage;
