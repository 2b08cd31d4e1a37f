//! For tests only: the real programs beside which an agent runs, on addresses of their own, gone with the test.

pub mod memory;
pub mod real_server;
pub mod redis;
pub mod storage;
