//! Fuzzes the worker library's parsing of recordings.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::playback(bytes));
