//! Fuzzes the HTTP tunnel.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::tunnel(bytes));
