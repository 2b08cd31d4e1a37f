//! Fuzzes the parser of H.264 slice headers.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::slices(bytes));
