//! Fuzzes the resolver's request parsing.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::resolver(bytes));
