//! Fuzzes the parsing of gossip messages.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::gossip(bytes));
