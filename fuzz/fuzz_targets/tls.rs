//! Fuzzes the TLS record layer.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::tls(bytes));
