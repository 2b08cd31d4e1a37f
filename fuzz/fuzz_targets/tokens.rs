//! Fuzzes the parsing of access tokens.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::tokens(bytes));
