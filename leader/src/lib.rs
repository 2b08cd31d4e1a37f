//! Fleet membership, leader election, camera placement and autoscaling for both roles. This crate
//! does no I/O and reads no clock. The `node` crate passes in the time and the observations, and
//! executes the returned requests.
//!
//! - [`fleet_view`] derives from gossip which nodes are alive and which node owns each stream.
//! - [`election`] chooses the orchestrator of each role.
//! - [`Orchestrator`] sizes its cluster with the [`engine`] and publishes the result as a [`plan`].
//! - [`plan_checker`] verifies plans independently.
//! - [`simulation`] runs the same engine over weeks of virtual time.

pub mod fleet_view;

pub mod election;

pub mod distribution_orchestrator;
pub mod ingestion_orchestrator;

pub mod eligible_nodes;
pub mod engine;
mod node_view;
mod orchestrator;
pub mod placement;
pub mod plan;
pub mod plan_checker;
pub mod rebalance;
mod renewal;

pub mod calls;
pub mod cloud;
pub mod health;
pub mod lifecycle;
mod note;
mod own_report;
pub mod scaler;
pub mod term_check;
pub mod termination;

pub mod random;
pub mod simulation;
pub mod tracking;

#[cfg(test)]
#[path = "tests/fixtures.rs"]
mod fixtures;

pub use fleet_view::{Fleet, Member, Peer};
pub use node_view::{AssessedMember, node_capacity};
pub use note::Note;
pub use orchestrator::{Evaluation, Orchestrator, PlanMode};
pub use own_report::OwnReport;

/// Returns a proptest configuration that runs `usual` cases, unless `PROPTEST_CASES` overrides the
/// number.
#[cfg(test)]
fn cases(usual: u32) -> proptest::prelude::ProptestConfig {
    let cases = std::env::var("PROPTEST_CASES")
        .ok()
        .and_then(|cases| cases.parse().ok())
        .unwrap_or(usual);
    proptest::prelude::ProptestConfig {
        cases,
        ..Default::default()
    }
}
