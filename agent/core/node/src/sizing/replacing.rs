//! Decides which failed instances to replace while this node is the orchestrator.
//!
//! The rules are in `leader::health::replacement`. An instance is terminated without reducing the group's size, so the
//! cloud launches its replacement. A node that is listed for replacement and still serves clients drains itself first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_leader::cloud::Group;
use mtxfleet_leader::health::replacement::{Postponed, ReplaceReason, ReplaceSettings, Replacements, Replacer};
use mtxfleet_leader::{Assessed, Fleet};
use mtxfleet_wire::{EventKind, InstanceId, Mono, Role};

use crate::View;
use crate::memory::is_due;
use crate::outbox::Outbox;

const JUDGE_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Replacing {
    pub replacer: Replacer,
    judged: Option<Mono>,
    pub verdict: Replacements,
}

impl Replacing {
    pub fn new(settings: ReplaceSettings) -> Self {
        Self { replacer: Replacer::new(settings), judged: None, verdict: Replacements::default() }
    }

    /// Records the replacements that other orchestrators ordered and the nodes that operators protect. Every node does
    /// this, since it may become the orchestrator.
    pub fn heed(&mut self, now: Mono, role: Role, fleet: &Fleet) {
        let of_role = fleet.others().filter(|member| member.is_of(role));
        let said = of_role.filter_map(|member| Some((member.sampled_at, member.health()?.replaced.as_slice())));
        self.replacer.heed(now, said);
        self.replacer.note_kept(fleet.others());
    }

    /// Stops replacing instances. Returns true if this node was evaluating replacements until now.
    pub fn rest(&mut self) -> bool {
        self.verdict = Replacements::default();
        self.judged.take().is_some()
    }

    /// Returns all instances to terminate now, or `None` if it is too soon to evaluate again.
    pub fn judge<'a>(
        &mut self,
        view: View<'a>,
        seen: impl FnOnce() -> Vec<Assessed<'a>>,
        group: Option<&Group>,
        out: &mut Outbox,
    ) -> Option<BTreeSet<InstanceId>> {
        let now = view.now.mono;
        if !is_due(&mut self.judged, now, JUDGE_EVERY) {
            return None;
        }
        let verdict = self.replacer.judge(now, view.role(), &seen(), group);
        for (instance, why) in verdict.replace.iter().filter(|(new, _)| !self.verdict.replace.contains_key(*new)) {
            say_replaced(view, instance, why, out);
        }
        log_held(&self.verdict.held, &verdict.held);
        for stray in verdict.strays.difference(&self.verdict.strays) {
            tracing::warn!(node = %stray, "the node's instance is not in the cloud's scaling group; it serves clients but will never be \
             terminated automatically");
        }
        self.verdict = verdict;
        Some(self.verdict.to_end())
    }
}

pub fn say_replaced(view: View<'_>, instance: &InstanceId, why: &ReplaceReason, out: &mut Outbox) {
    let about = match why {
        ReplaceReason::Dead { node } | ReplaceReason::Hopeless { node, .. } => node.clone(),
        ReplaceReason::NeverJoined { .. } => view.settings.id.clone(),
    };
    out.announce_of(about, EventKind::NodeReplaced { instance: instance.clone(), why: why.to_string() });
}

/// Logs each postponed replacement once per kind of reason, ignoring the numbers in the reason, which keep changing.
fn log_held(before: &BTreeMap<String, (ReplaceReason, Postponed)>, now: &BTreeMap<String, (ReplaceReason, Postponed)>) {
    for (name, (reason, held)) in now {
        let kind = |held: &Postponed| std::mem::discriminant(held);
        if before.get(name).is_none_or(|(_, said)| kind(said) != kind(held)) {
            tracing::warn!(name, "replacement postponed ({reason}): {held}");
        }
    }
}
