//! The fleet's health summary: which problems exist, whom they affect and how to fix them.
//!
//! ```text
//!  own: locally detected problems --> load report -----+
//!                                                      v
//!  gossip: reports of other nodes -------------> detect::all --> open problems --> HealthView, events
//! ```
//! The summary is computed only here. `/v1/health`, `mtxfleet status`, the status page and the metrics all present it.

pub mod finds;
pub mod kinds;
pub mod names;
pub mod own;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_leader::Member;
use mtxfleet_wire::{
    Concerned, EventKind, Finding, HealthView, Mono, NodeFacts, NodeId, NodeState, Problem, Role, SCHEMA, Severity,
    StreamName, UnixMillis,
};

use super::View;
use super::memory::is_due;
use super::outbox::Outbox;
use super::publishing::Parts;
use kinds::Kind;
use names::StableNames;

const LOOK_EVERY: Duration = Duration::from_millis(900);
/// A problem is resolved only after it has been absent for this long, because a report may be late.
const LINGERS: Duration = Duration::from_secs(3);
/// No problems are reported for this long after startup, because the agent does not know all nodes yet.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct Verdict {
    looked: Option<Mono>,
    /// The problems that this node's adapters have detected.
    pub diagnostics: Vec<Finding>,
    pub names: StableNames,
    /// The problems to include in this node's next load report.
    pub own: Vec<Finding>,
    /// Cameras in MediaMTX's own configuration file that deliver nothing, with the time at which each stopped.
    silent_paths: BTreeMap<StreamName, Mono>,
    /// Whether all other known nodes were drained, so that having no peers is not a problem.
    is_last: bool,
    /// The open problems, keyed by problem ID and subject name.
    known: BTreeMap<(&'static str, String), OpenProblem>,
}

#[derive(Debug)]
struct OpenProblem {
    kind: &'static Kind,
    concerned: Concerned,
    helps: Cow<'static, str>,
    since: (Mono, UnixMillis),
    seen: Mono,
    told: bool,
}

impl Verdict {
    /// Whether it is time for the next update. Returns true at most once per interval.
    pub fn is_due(&mut self, now: Mono) -> bool {
        is_due(&mut self.looked, now, LOOK_EVERY)
    }

    /// Updates the open problems, and announces those that are new or resolved. Only one node announces each change.
    /// Called about once per second.
    pub fn judge(&mut self, view: View<'_>, of: Parts<'_>, out: &mut Outbox) {
        let now = view.now;
        for (key, (kind, concerned, helps)) in finds::all(view, of) {
            let known = self.known.remove(&key);
            let (since, told) = known.map_or(((now.mono, now.wall), false), |known| (known.since, known.told));
            self.known.insert(key, OpenProblem { kind, concerned, helps, since, seen: now.mono, told });
        }
        let over = self.known.extract_if(.., |_, known| now.mono.since(known.seen) >= LINGERS);
        let over: Vec<OpenProblem> = over.map(|(_, known)| known).collect();
        let mut new = Vec::new();
        for known in self.known.values_mut().filter(|known| !known.told) {
            known.told = known.seen.since(known.since.0) >= known.kind.lasts && view.uptime() >= SETTLED_AFTER;
            if known.told {
                new.push(&*known);
            }
        }
        let new = new.into_iter().filter(|_| view.fleet.speaks_for_the_dead());
        for problem in problems(new, view) {
            out.announce(EventKind::ProblemFound(problem));
        }
        // Leave the announcement to a live node with a lower ID, unless that node restarted too recently to know the
        // problem.
        let is_known_before = |known: &OpenProblem| {
            let least = SETTLED_AFTER + known.kind.lasts + now.mono.since(known.seen);
            view.fleet.others().any(|other| {
                let started = other.peer.facts.as_ref().map(|facts| facts.started);
                other.is_alive()
                    && other.peer.node < view.settings.id
                    && started.is_none_or(|started| started <= known.since.1 || now.wall.since(started) >= least)
            })
        };
        for problem in problems(over.iter().filter(|known| known.told && !is_known_before(known)), view) {
            out.announce(EventKind::ProblemSolved(problem));
        }
    }

    pub fn view(&self, view: View<'_>, cluster: &str) -> HealthView {
        let problems = problems(self.known.values().filter(|known| known.told), view);
        let is_settled = self.looked.is_some_and(|looked| looked.since(view.started) >= SETTLED_AFTER);
        let is_fine = problems.iter().all(|problem| problem.severity == Severity::Note);
        // MediaMTX gets a minute to start before its absence is a problem.
        let health = view.fleet.me().health();
        let is_heard = view.state == NodeState::Offline || !health.is_some_and(|health| health.starting);
        let well = is_settled && is_fine && is_heard;
        HealthView {
            schema: SCHEMA,
            cluster: cluster.to_owned(),
            seen_by: view.settings.id.clone(),
            at: view.now.wall,
            well,
            summary: match (is_settled, is_fine, is_heard) {
                (false, ..) => "This agent has just started. Try again in a few seconds.".to_owned(),
                (true, false, _) => how_many(&problems),
                (true, true, false) => "This agent has just started and has not reached MediaMTX yet.".to_owned(),
                (true, true, true) => all_well(view),
            },
            problems,
        }
    }
}

/// Groups the open problems by kind, most severe first.
fn problems<'a>(known: impl Iterator<Item = &'a OpenProblem>, view: View<'_>) -> Vec<Problem> {
    let mut of_kind: BTreeMap<&str, (&Kind, Vec<&OpenProblem>)> = BTreeMap::new();
    known.for_each(|known| of_kind.entry(known.kind.id).or_insert((known.kind, Vec::new())).1.push(known));
    let mut problems: Vec<Problem> = kinds::ALL
        .iter()
        .filter_map(|kind| of_kind.remove(kind.id))
        .map(|(kind, of)| problem(kind, &of, view))
        .collect();
    problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
    problems
}

fn problem(kind: &Kind, of: &[&OpenProblem], view: View<'_>) -> Problem {
    let concerns: Vec<Concerned> =
        of.iter().map(|known| known.concerned.clone()).take(Problem::CONCERNED_SAID).collect();
    let first = concerns.first().map_or("", |first| &first.name);
    let helps = of.first().map_or(kind.helps, |known| known.helps.as_ref());
    // If the subject is not a node, adapt the remedy to this agent's own installation.
    let facts = NodeId::new(first).ok().and_then(|node| view.fleet.get(&node)?.peer.facts.as_ref());
    let helps = fit(helps, facts.unwrap_or(&view.settings.facts));
    Problem {
        problem: kind.id.to_owned(),
        severity: kind.severity,
        more: (of.len() - concerns.len()) as u32,
        means: kind.means.to_owned(),
        helps: helps.replace("NAME", first),
        since: of.iter().map(|known| known.since.1).min().unwrap_or_default(),
        concerns,
    }
}

/// Adapts a remedy to a node's installation. A machine's second node has its own unit names and directory, and any node
/// may have a custom configuration path.
fn fit(helps: &str, NodeFacts { unit, config, .. }: &NodeFacts) -> String {
    let folder = if unit.is_empty() { "/etc/mtxfleet/".to_owned() } else { format!("/etc/mtxfleet/{unit}/") };
    let mut helps = helps.replace("/etc/mtxfleet/", &folder);
    if !unit.is_empty() {
        for verb in ["restart", "status", "--unit"] {
            for program in ["mediamtx", "mtxfleet"] {
                let command = format!("{verb} {program}");
                helps = helps.replace(&command, &format!("{command}@{unit}"));
                // Undo that for the balancer's units, of which each machine has only one.
                helps = helps.replace(&format!("{command}@{unit}-"), &format!("{command}-"));
            }
        }
    }
    if config.is_empty() { helps } else { helps.replace(&format!("{folder}agent.toml"), config) }
}

fn all_well(view: View<'_>) -> String {
    let serving = |role| view.fleet.everyone().filter(|member| member.serves(role)).count();
    let owned = view.fleet.everyone().flat_map(Member::streams).filter(|stream| stream.owned);
    let (ingestion, distribution) = (serving(Role::Ingestion), serving(Role::Distribution));
    let cameras = owned.filter(|stream| stream.ready).count();
    format!(
        "All well: {ingestion} ingestion and {distribution} distribution node(s) in service, {cameras} \
         camera(s) streaming."
    )
}

fn how_many(problems: &[Problem]) -> String {
    let of = |severity| problems.iter().filter(|problem| problem.severity == severity).count();
    let counts = [(of(Severity::Critical), "critical"), (of(Severity::Warning), "warning(s)")];
    let said = counts.into_iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}"));
    format!("Problems found: {}.", said.collect::<Vec<_>>().join(", "))
}

/// Returns the `/v1/health` response for an agent that has not processed any event yet.
pub fn starting(cluster: &str, node: &NodeId, at: UnixMillis) -> HealthView {
    HealthView {
        schema: SCHEMA,
        cluster: cluster.to_owned(),
        seen_by: node.clone(),
        at,
        well: false,
        summary: "This agent is starting.".to_owned(),
        problems: Vec::new(),
    }
}

/// Whether the member is configured as a candidate for orchestrator. By default, that is the case if it has a `[cloud]`
/// section, which may be true for only one role.
pub(crate) fn stands(view: View<'_>, member: &Member) -> bool {
    if view.is_me(member) {
        return view.settings.leadership.candidate;
    }
    member.peer.terms.as_ref().is_some_and(|terms| terms.candidate || !terms.cannot_grow)
}

#[cfg(test)]
mod tests;
