//! Decides which failed instances to replace while this node is the orchestrator.
//!
//! The rules are in `leader::health::replacement`. An instance is terminated without reducing the
//! group's size, so the cloud launches its replacement. A node that is listed for replacement and
//! still serves clients drains itself first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_leader::cloud::Group;
use mtxfleet_leader::health::replacement::{
    Postponed, ReplaceReason, ReplaceSettings, Replacements, Replacer,
};
use mtxfleet_leader::{AssessedMember, Fleet};
use mtxfleet_wire::{EventKind, InstanceId, Mono, Role};

use crate::View;
use crate::outbox::Outbox;
use crate::tracking::is_due;

const EVALUATE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Replacing {
    pub replacer: Replacer,
    evaluated_at: Option<Mono>,
    pub replacements: Replacements,
}

impl Replacing {
    pub fn new(settings: ReplaceSettings) -> Self {
        Self {
            replacer: Replacer::new(settings),
            evaluated_at: None,
            replacements: Replacements::default(),
        }
    }

    /// Records the replacements that other orchestrators ordered, and the nodes that operators have
    /// protected. Every node does this, because any node may become the orchestrator.
    pub fn update_from_peers(&mut self, now: Mono, role: Role, fleet: &Fleet) {
        let of_role = fleet.others().filter(|member| member.has_role(role));
        let reported = of_role
            .filter_map(|member| Some((member.sampled_at, member.health()?.replaced.as_slice())));
        self.replacer.record_peer_requests(now, reported);
        self.replacer.record_protected(fleet.others());
    }

    /// Stops replacing instances. Returns true if this node was evaluating replacements until now.
    pub fn stop(&mut self) -> bool {
        self.replacements = Replacements::default();
        self.evaluated_at.take().is_some()
    }

    /// Returns all instances to terminate now, or `None` if it is too soon to evaluate again.
    pub fn evaluate<'a>(
        &mut self,
        view: View<'a>,
        seen: impl FnOnce() -> Vec<AssessedMember<'a>>,
        group: Option<&Group>,
        out: &mut Outbox,
    ) -> Option<BTreeSet<InstanceId>> {
        let now = view.now.mono;
        if !is_due(&mut self.evaluated_at, now, EVALUATE_INTERVAL) {
            return None;
        }

        let replacements = self.replacer.evaluate(now, view.role(), &seen(), group);
        for (instance, why) in replacements
            .replace
            .iter()
            .filter(|(new, _)| !self.replacements.replace.contains_key(*new))
        {
            announce_replacement(view, instance, why, out);
        }

        log_postponed(&self.replacements.held, &replacements.held);
        for stray in replacements.strays.difference(&self.replacements.strays) {
            tracing::warn!(node = %stray, "the node's instance is not in the cloud's scaling group; it serves clients but \
                 will never be terminated automatically");
        }
        self.replacements = replacements;
        Some(self.replacements.to_terminate())
    }
}

pub fn announce_replacement(
    view: View<'_>,
    instance: &InstanceId,
    why: &ReplaceReason,
    out: &mut Outbox,
) {
    let about = match why {
        ReplaceReason::Dead { node } | ReplaceReason::NeedsReplacement { node, .. } => node.clone(),
        ReplaceReason::NeverJoined { .. } => view.settings.id.clone(),
    };
    out.announce_of(
        about,
        EventKind::NodeReplaced {
            instance: instance.clone(),
            why: why.to_string(),
        },
    );
}

/// Logs why a replacement is postponed, once for each kind of reason. Numbers in the reason are
/// ignored in that comparison, because they keep changing.
fn log_postponed(
    before: &BTreeMap<String, (ReplaceReason, Postponed)>,
    now: &BTreeMap<String, (ReplaceReason, Postponed)>,
) {
    for (name, (reason, held)) in now {
        let kind = |held: &Postponed| std::mem::discriminant(held);
        if before
            .get(name)
            .is_none_or(|(_, reported)| kind(reported) != kind(held))
        {
            tracing::warn!(name, "replacement postponed ({reason}): {held}");
        }
    }
}
