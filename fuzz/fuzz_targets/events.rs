//! Fuzzes the worker library's parsing of fleet events.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::events(bytes));
