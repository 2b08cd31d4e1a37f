//! The entry point for the `fuzz/` target of this crate.

use crate::haproxy::Greeting;

/// Parses the bytes that an unauthenticated client sends to the agent-check port.
pub fn balancer(bytes: &[u8]) {
    let _ = Greeting::parse(bytes);
}
