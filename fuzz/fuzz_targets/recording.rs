//! Fuzzes the parsing of MediaMTX recordings.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::recording(bytes));
