//! Fuzzes the SDP parsers.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::sdp(bytes));
