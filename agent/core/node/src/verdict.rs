//! The verdict: whether all is well with the fleet, and if not, what is wrong, what it means and what helps.
//!
//! ```text
//!  own: what only this node sees --> its load report --+
//!                                                      v
//!  gossip: what the others say ----------------> finds::all --> kept as long as it lasts --> HealthView, events
//! ```
//! It is worked out here and nowhere else: `/v1/health`, `mtxfleet status`, the status page and the metrics all show it.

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
/// What is not seen for less is not over: a report may be late.
const LINGERS: Duration = Duration::from_secs(3);
/// Who has just started has not heard everybody.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct Verdict {
    looked: Option<Mono>,
    /// What the edges found around this node.
    pub diagnostics: Vec<Finding>,
    pub names: StableNames,
    /// For the next load report.
    pub own: Vec<Finding>,
    /// Cameras of MediaMTX's own file that deliver nothing, and since when.
    silent_paths: BTreeMap<StreamName, Mono>,
    /// All others that were known have left service: this node is the last, and misses nobody.
    is_last: bool,
    /// By kind, then by whom it concerns.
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
    /// False again for a while once it was true.
    pub fn is_due(&mut self, now: Mono) -> bool {
        is_due(&mut self.looked, now, LOOK_EVERY)
    }

    /// Once a second. Takes in what is wrong now, and says what is new and what is over, where no other node does that sees the same.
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
        // An agent that was started since does not know of it.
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
        // For a minute its MediaMTX may be on its way up, and is no problem yet.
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
                (false, ..) => "This agent has just started; ask again in a few seconds.".to_owned(),
                (true, false, _) => how_many(&problems),
                (true, true, false) => "This agent has just started, and has not heard its MediaMTX yet.".to_owned(),
                (true, true, true) => all_well(view),
            },
            problems,
        }
    }
}

/// Those of one kind are one problem.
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
    // What concerns no node is looked at where this agent is.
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

/// The same command for the second node of a machine, whose units and files have names of their own, and for a configuration that is
/// somewhere else.
fn fit(helps: &str, NodeFacts { unit, config, .. }: &NodeFacts) -> String {
    let folder = if unit.is_empty() { "/etc/mtxfleet/".to_owned() } else { format!("/etc/mtxfleet/{unit}/") };
    let mut helps = helps.replace("/etc/mtxfleet/", &folder);
    if !unit.is_empty() {
        for verb in ["restart", "status", "--unit"] {
            for program in ["mediamtx", "mtxfleet"] {
                let command = format!("{verb} {program}");
                helps = helps.replace(&command, &format!("{command}@{unit}"));
                // The balancer's unit is one for the machine.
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
        "All well: {ingestion} ingestion and {distribution} distribution node(s) serve, and {cameras} camera(s) deliver."
    )
}

fn how_many(problems: &[Problem]) -> String {
    let of = |severity| problems.iter().filter(|problem| problem.severity == severity).count();
    let counts = [(of(Severity::Critical), "critical"), (of(Severity::Warning), "warning(s)")];
    let said = counts.into_iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}"));
    format!("Not well: {}.", said.collect::<Vec<_>>().join(", "))
}

/// What `/v1/health` says before the first look.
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

/// Whether its configuration lets it orchestrate its role; by default that is so with a `[cloud]`, which one role may have alone.
pub(crate) fn stands(view: View<'_>, member: &Member) -> bool {
    if view.is_me(member) {
        return view.settings.leadership.candidate;
    }
    member.peer.terms.as_ref().is_some_and(|terms| terms.candidate || !terms.cannot_grow)
}

#[cfg(test)]
mod tests;
