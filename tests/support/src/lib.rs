//! Test helpers that run the services an agent depends on. Each service listens on its own address
//! and stops when the test ends.

pub mod memory;
pub mod notes;
pub mod real_server;
pub mod redis;
pub mod storage;
