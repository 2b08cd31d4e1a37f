//! `[orchestrator]`: whether this fleet sizes itself.

use mtxfleet_leader::Orchestrator;
use mtxfleet_leader::engine::Policy;
use mtxfleet_wire::Role;

use super::section::Section;

/// `[orchestrator]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrchestratorSection {
    pub enabled: bool,
    pub dry_run: bool,
}

/// How each cluster is sized.
#[derive(Debug, Clone, PartialEq)]
pub struct Policies {
    pub ingestion: Policy,
    pub distribution: Policy,
}

impl Policies {
    pub const fn of(&self, role: Role) -> &Policy {
        match role {
            Role::Ingestion => &self.ingestion,
            Role::Distribution => &self.distribution,
        }
    }

    /// # Panics
    /// Never: the policies were checked when they were read.
    pub fn orchestrator(&self, role: Role) -> Orchestrator {
        Orchestrator::new(role, self.of(role).clone()).expect("the policy was checked when it was read")
    }

    pub(super) const fn set_dry_run(&mut self, dry_run: bool) {
        self.ingestion.dry_run = dry_run;
        self.distribution.dry_run = dry_run;
    }
}

/// `has_cloud`: the default of `enabled`. `has_registry`: leases live there.
pub(super) fn orchestrator(section: &Section<'_>, has_cloud: bool, has_registry: bool) -> OrchestratorSection {
    section.about("Whether the fleet [sizes itself](../guide/sizing.md). Alike on every node.");
    let enabled = section
        .key("enabled", "Nodes stand for election, and the elected ones plan. Needs `registry.url`.")
        .otherwise("true with a `[cloud]`")
        .flag(has_cloud);
    let dry_run = section
        .key(
            "dry_run",
            "Decide and record, and do nothing: nothing is launched, drained or replaced, and no drained instance \
             ends.",
        )
        .flag(false);
    if enabled && !has_registry && section.are_good(&["enabled"]) {
        let because = if section.has("enabled") { "an" } else { "with a [cloud] the fleet sizes itself, and its" };
        let problem = "orchestrator is elected through Redis; set registry.url, or orchestrator.enabled = false";
        section.refuse("enabled", format!("{because} {problem}"));
    }
    OrchestratorSection { enabled, dry_run }
}
