//! Fuzzes the parsing of Redis records, events and worker reports.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::registry(bytes));
