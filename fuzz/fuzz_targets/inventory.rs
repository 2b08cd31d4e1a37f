//! Fuzzes the parsing of a camera in a Redis inventory.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::inventory(bytes));
