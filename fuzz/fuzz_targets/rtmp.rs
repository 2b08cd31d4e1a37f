//! Fuzzes the RTMP parser.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::rtmp(bytes));
