//! Fuzzes the parsing of an operator's settings, camera lists and backups.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::settings(bytes));
