//! Fuzzes the worker library's handling of RTP packets.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::rtp(bytes));
