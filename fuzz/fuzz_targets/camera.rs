//! Fuzzes the camera probe's handling of a camera's responses.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::camera(bytes));
