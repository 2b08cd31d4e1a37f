//! What `fuzz/` tries.

use crate::haproxy::Greeting;

/// What anybody may send to the port of load balancers' checks.
pub fn balancer(bytes: &[u8]) {
    let _ = Greeting::of(bytes);
}
