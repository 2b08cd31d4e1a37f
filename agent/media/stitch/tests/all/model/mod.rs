//! Simulates a camera, its relays and a worker for testing the stitch.
//!
//! A [`Source`] holds every access unit of every track, both as NAL units and as packets. A [`Leg`]
//! delivers those packets with a delay, and may renumber, repacketize or lose them. [`run`] acts as
//! the worker: it opens legs, closes old legs once they are covered, and records the output.
//! [`check`] verifies that output.

// Each test file uses only part of the model.
#![allow(dead_code, unused_imports)]

pub mod checks;
pub mod source;
pub mod worker;

pub use checks::{check, expected_content};
pub use source::{Kind, Source, SourceConfig};
pub use worker::{Leg, Loss, Numbering, Run, run};

/// Configures a property test to run `usual` cases, unless `PROPTEST_CASES` is set. 2,000 cases
/// take about a minute in a release build.
pub fn cases(usual: u32) -> proptest::prelude::ProptestConfig {
    let cases = std::env::var("PROPTEST_CASES")
        .ok()
        .and_then(|cases| cases.parse().ok())
        .unwrap_or(usual);
    proptest::prelude::ProptestConfig {
        cases,
        failure_persistence: None,
        ..Default::default()
    }
}
