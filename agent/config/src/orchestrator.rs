//! Reads the `[orchestrator]` section, which turns autoscaling on or off, and holds the scaling
//! policies of both roles.

use mtxfleet_leader::Orchestrator;
use mtxfleet_leader::engine::Policy;
use mtxfleet_wire::Role;

use super::section::Section;

/// The `[orchestrator]` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrchestratorSection {
    pub enabled: bool,
    pub dry_run: bool,
}

/// The scaling policy of each role.
#[derive(Debug, Clone, PartialEq)]
pub struct Policies {
    pub ingestion: Policy,
    pub distribution: Policy,
}

impl Policies {
    pub const fn for_role(&self, role: Role) -> &Policy {
        match role {
            Role::Ingestion => &self.ingestion,
            Role::Distribution => &self.distribution,
        }
    }

    /// Creates the orchestrator for `role` from that role's scaling policy.
    ///
    /// # Panics
    ///
    /// Panics if the policy is invalid, which cannot happen for a configuration that was loaded
    /// successfully.
    pub fn orchestrator(&self, role: Role) -> Orchestrator {
        Orchestrator::new(role, self.for_role(role).clone())
            .expect("the policy was validated on load")
    }

    pub(super) const fn set_dry_run(&mut self, dry_run: bool) {
        self.ingestion.dry_run = dry_run;
        self.distribution.dry_run = dry_run;
    }
}

/// Reads `[orchestrator]`. `enabled` defaults to `has_cloud`. It requires a registry, because the
/// election uses leases in Redis.
pub(super) fn orchestrator(
    section: &Section<'_>,
    has_cloud: bool,
    has_registry: bool,
) -> OrchestratorSection {
    section.about(
        "Controls [autoscaling](../operate/autoscaling.md). Use the same values on every node.",
    );
    let enabled = section
        .key(
            "enabled",
            "Turn on autoscaling. The nodes of each role elect one agent, the orchestrator, \
             which adds and drains nodes. Requires Redis (`registry.url`).",
        )
        .otherwise("true if `[cloud]` is configured")
        .flag(has_cloud);
    let dry_run = section
        .key(
            "dry_run",
            "Record autoscaling decisions without acting on them. No instance is launched, \
             drained, replaced or terminated.",
        )
        .flag(false);

    if enabled && !has_registry && section.are_valid(&["enabled"]) {
        let cause = if section.has("enabled") {
            "the orchestrator is elected through Redis"
        } else {
            "[cloud] enables autoscaling by default, and autoscaling requires Redis"
        };
        section.refuse(
            "enabled",
            format!("{cause}; set registry.url, or set orchestrator.enabled = false"),
        );
    }
    OrchestratorSection { enabled, dry_run }
}
