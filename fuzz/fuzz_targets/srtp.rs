//! Fuzzes the MIKEY parser and the decryption of SRTP.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| mtxfleet::fuzzing::srtp(bytes));
