//! A log of this node's decisions as orchestrator, which lets operators see why it did or did not
//! scale.
//!
//! Most decisions repeat the previous one. Consecutive identical decisions are stored as one entry
//! with a count, the first and last times, and the latest metrics.

use std::collections::{BTreeMap, VecDeque};
use std::mem::Discriminant;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_leader::engine::{Decision, MetricRule, Reason, Rule};
use mtxfleet_leader::{Evaluation, Note};
use mtxfleet_wire::{
    DecisionEffect, DecisionView, DecisionsReport, InputsView, MetricView, Mono, NodeId,
    OutcomeView, PlannedDrain, Role, Token, UnixMillis, counted,
};

/// The maximum number of entries in the log of scaling decisions. That typically covers several
/// hours.
const MAX_ENTRIES: usize = 200;

/// The maximum number of scaling decisions in the gossiped report. A typical report is about 8 kB.
const MAX_REPORTED_ENTRIES: usize = 10;
const MAX_REPORT_BYTES: usize = 24_000;

/// How often the report of recent scaling decisions is gossiped while each decision only repeats
/// the previous one.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The circumstances in which a decision was made.
#[derive(Debug)]
pub struct DecisionContext<'a> {
    pub role: Role,
    pub by: &'a NodeId,
    /// The fencing token of this node's term as orchestrator. `None` if the node has not been
    /// elected.
    pub token: Option<Token>,
    pub at: UnixMillis,
    pub effect: DecisionEffect,
    pub metrics: &'a [MetricRule],
    /// Explanations to log with the decision, in addition to the scaling engine's own reasons.
    pub notes: Vec<Note>,
}

impl DecisionContext<'_> {
    fn epoch(&self) -> Option<u64> {
        self.token.map(|token| token.epoch)
    }

    fn reasons(&self, decision: &Decision) -> Vec<String> {
        decision
            .reasons
            .iter()
            .map(ToString::to_string)
            .chain(self.notes.iter().map(ToString::to_string))
            .collect()
    }
}

#[derive(Debug, Default)]
pub struct DecisionLog {
    entries: VecDeque<Entry>,
    number: u64,
    totals: BTreeMap<(String, &'static str), u64>,
    /// Whether the log has a scaling decision that has not been gossiped yet.
    fresh: bool,
    reported: Option<Mono>,
}

#[derive(Debug)]
struct Entry {
    view: Arc<DecisionView>,
    kind: Kind,
}

/// The fields that two consecutive decisions must share to be merged into one entry.
#[derive(Debug, PartialEq)]
struct Kind {
    epoch: Option<u64>,
    effect: DecisionEffect,
    outcome: OutcomeView,
    rule: Rule,
    reasons: Vec<Discriminant<Reason>>,
    notes: Vec<(Discriminant<Note>, String)>,
    counted: [u32; 4],
    victims: Vec<NodeId>,
}

impl DecisionLog {
    /// Records a decision. Returns the new entry, or `None` if the decision repeats the previous
    /// one.
    pub fn record(
        &mut self,
        context: &DecisionContext<'_>,
        steered: &Evaluation,
    ) -> Option<&DecisionView> {
        let decision = &steered.decision;
        let outcome = decision.outcome;
        *self
            .totals
            .entry((decision.rule.to_string(), outcome.name()))
            .or_default() += 1;

        let seen = &decision.inputs;
        let kind = Kind {
            epoch: context.epoch(),
            effect: context.effect,
            outcome: decision.outcome,
            rule: decision.rule,
            reasons: decision
                .reasons
                .iter()
                .map(std::mem::discriminant)
                .collect(),
            notes: context.notes.iter().map(Note::key).collect(),
            counted: [seen.serving, seen.launching, seen.draining, seen.unhealthy],
            victims: steered
                .victims
                .iter()
                .map(|(node, _)| node.clone())
                .collect(),
        };

        if let Some(last) = self.entries.back_mut().filter(|last| last.kind == kind) {
            let view = Arc::make_mut(&mut last.view);
            view.last = context.at;
            view.count += 1;
            view.wanted = decision.wanted;
            view.inputs = inputs_view(decision, context.metrics);
            view.reasons = context.reasons(decision);
            return None;
        }

        self.number += 1;
        let view = DecisionView {
            role: context.role,
            by: context.by.clone(),
            epoch: context.epoch(),
            number: self.number,
            first: context.at,
            last: context.at,
            count: 1,
            effect: context.effect,
            outcome,
            rule: decision.rule.to_string(),
            wanted: decision.wanted,
            inputs: inputs_view(decision, context.metrics),
            reasons: context.reasons(decision),
            victims: steered
                .victims
                .iter()
                .map(|(node, why)| PlannedDrain {
                    node: node.clone(),
                    why: why.to_string(),
                })
                .collect(),
        };

        if self.entries.len() == MAX_ENTRIES {
            self.entries.pop_front();
        }
        self.entries.push_back(Entry {
            view: Arc::new(view),
            kind,
        });
        self.fresh = true;
        self.entries.back().map(|entry| &*entry.view)
    }

    /// Returns the entries, oldest first.
    pub fn views(&self) -> impl Iterator<Item = &Arc<DecisionView>> {
        self.entries.iter().map(|entry| &entry.view)
    }

    /// Returns the decision counts by rule and outcome since the agent started.
    pub fn totals(&self) -> Vec<(String, &'static str, u64)> {
        self.totals
            .iter()
            .map(|((rule, outcome), count)| (rule.clone(), *outcome, *count))
            .collect()
    }

    /// Returns the report of recent scaling decisions if it is time to gossip it.
    pub fn report(&mut self, now: Mono, context: &DecisionContext<'_>) -> Option<DecisionsReport> {
        let due = self.fresh
            || self
                .reported
                .is_none_or(|at| now.since(at) >= REPORT_INTERVAL);
        if !due || self.entries.is_empty() {
            return None;
        }

        self.fresh = false;
        self.reported = Some(now);
        let mut bytes = 0;
        let newest = self.entries.iter().rev().take(MAX_REPORTED_ENTRIES);
        let fits = newest.take_while(|entry| {
            bytes +=
                serde_json::to_string(&*entry.view).map_or(MAX_REPORT_BYTES, |text| text.len());
            bytes <= MAX_REPORT_BYTES
        });
        let mut decisions: Vec<DecisionView> = fits.map(|entry| (*entry.view).clone()).collect();
        decisions.reverse();

        let dry_run = context.effect == DecisionEffect::DryRun;
        Some(DecisionsReport {
            role: context.role,
            epoch: context.epoch(),
            dry_run,
            decisions,
        })
    }
}

/// Writes a log line for a decision that differs from the previous one.
pub fn log(decision: &DecisionView) {
    let DecisionView {
        role,
        number,
        rule,
        wanted,
        ..
    } = decision;
    let what = match decision.outcome {
        OutcomeView::Nothing => "to do nothing".to_owned(),
        OutcomeView::Grow { cancel, launch } => {
            format!(
                "to launch {} and return {cancel} to service",
                counted(launch, "node")
            )
        }
        OutcomeView::Shrink { drain } => format!("to drain {}", counted(drain, "node")),
    };

    let only = if decision.effect == DecisionEffect::Live {
        ""
    } else {
        " (not applied as decided)"
    };
    let victims = decision
        .victims
        .iter()
        .map(|victim| format!("draining {} because {}", victim.node, victim.why));
    let why: Vec<String> = decision.reasons.iter().cloned().chain(victims).collect();
    tracing::info!(%role, number, rule, wanted, effect = ?decision.effect, "decided {what}{only}: {}", why.join("; "));
}

fn inputs_view(decision: &Decision, metrics: &[MetricRule]) -> InputsView {
    let seen = &decision.inputs;
    let loads = metrics.iter().filter_map(|rule| {
        let load = seen.loads.get(&rule.metric)?;
        let metric = rule.metric.as_str().to_owned();
        let per_node = rule.per_node;
        Some(MetricView {
            metric,
            known: load.known,
            missing: load.missing,
            per_node,
        })
    });

    InputsView {
        serving: seen.serving,
        launching: seen.launching,
        draining: seen.draining,
        cancellable: seen.cancellable,
        unhealthy: seen.unhealthy,
        loads: loads.collect(),
        cpu: seen.cpu,
        lead_seconds: seen.lead.map(|lead| lead.as_secs_f64()),
    }
}
