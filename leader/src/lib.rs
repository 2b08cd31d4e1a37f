//! The fleet as one node sees it, and the two orchestrators' policies over it. Pure.
//!
//! [`fleet_view`] turns gossip into who lives and who owns which stream, [`election`] says who decides for a role. An
//! [`Orchestrator`] counts its cluster with the [`engine`] that both roles share; what it wants is a [`plan`], which
//! [`plan_checker`] judges apart. [`simulation`] runs the same engine over weeks of virtual time.

pub mod fleet_view;

pub mod election;

pub mod distribution_orchestrator;
pub mod ingestion_orchestrator;

pub mod engine;
mod node_view;
mod orchestrator;
pub mod placement;
pub mod plan;
pub mod plan_checker;
mod renewal;
pub mod takers;

pub mod calls;
pub mod cloud;
pub mod ending;
pub mod growing;
pub mod health;
pub mod lifecycle;
mod note;
mod own_report;
pub mod term_check;

pub mod memory;
pub mod random;
pub mod simulation;

#[cfg(test)]
#[path = "tests/fixtures.rs"]
mod fixtures;

pub use fleet_view::{Fleet, Member, Peer};
pub use node_view::{Assessed, full_at};
pub use note::Note;
pub use orchestrator::{Manner, Orchestrator, Steered};
pub use own_report::OwnReport;

/// So many cases of a property; `PROPTEST_CASES` overrides.
#[cfg(test)]
fn cases(usual: u32) -> proptest::prelude::ProptestConfig {
    let cases = std::env::var("PROPTEST_CASES").ok().and_then(|cases| cases.parse().ok()).unwrap_or(usual);
    proptest::prelude::ProptestConfig { cases, ..Default::default() }
}
