//! Fuzzes the parsing of what a load balancer sends to the agent-check port.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::balancer(bytes));
