//! Fuzzes the parsing of RTSP messages that a reader sends to the relay.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::relay(bytes));
