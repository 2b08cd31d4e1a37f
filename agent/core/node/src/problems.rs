//! The fleet's health summary: which problems exist, whom they affect and how to fix them.
//!
//! ```text
//!  own: locally detected problems --> load report -----+
//!                                                      v
//!  gossip: reports of other nodes -------------> detect::all --> open problems --> HealthView, events
//! ```
//! The summary is computed only here. `/v1/health`, `mtxfleet status`, the status page and the
//! metrics all present it.

pub mod detect;
mod intent;
pub mod kinds;
mod kubectl;
pub mod names;
pub mod own;
mod recordings;
pub(crate) mod supervisor;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kinds::Kind;
pub use kubectl::Release;
use mtxfleet_leader::Member;
use mtxfleet_wire::{
    EventKind, HealthView, Mono, NodeFacts, NodeId, NodeState, Problem, ProblemReport, Role,
    SCHEMA, Severity, StreamName, Subject, UnixMillis, counted,
};
pub use supervisor::Supervisor;

use super::View;
use super::outbox::Outbox;
use super::publishing::Parts;
use super::tracking::is_due;
use crate::stable_names::StableNames;

const UPDATE_INTERVAL: Duration = Duration::from_millis(900);
/// A problem counts as resolved only after it has not been detected for this long, because a node's
/// gossip report may arrive late.
const RESOLVE_AFTER: Duration = Duration::from_secs(3);
/// No problems are reported for this long after startup, because the agent does not know all nodes
/// yet.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct ProblemTracker {
    updated_at: Option<Mono>,
    /// The problems that this node's I/O code has detected and reported to the state machine.
    pub diagnostics: Vec<ProblemReport>,
    pub names: StableNames,
    /// The problems to include in this node's next load report.
    pub own: Vec<ProblemReport>,
    /// Cameras in MediaMTX's own configuration file that deliver nothing, with the time at which
    /// each stopped.
    silent_paths: BTreeMap<StreamName, Mono>,
    /// Whether all other known nodes have left service. If so, having no peers is expected and is
    /// not reported as a problem.
    is_last: bool,
    /// The open problems, keyed by problem ID and subject name.
    known: BTreeMap<(&'static str, String), OpenProblem>,
}

#[derive(Debug)]
struct OpenProblem {
    kind: &'static Kind,
    subject: Subject,
    remedy: Cow<'static, str>,
    since: (Mono, UnixMillis),
    seen: Mono,
    reported: bool,
}

impl ProblemTracker {
    /// Whether it is time to recompute the fleet's problems. Returns true at most once per
    /// `UPDATE_INTERVAL`.
    pub fn is_due(&mut self, now: Mono) -> bool {
        is_due(&mut self.updated_at, now, UPDATE_INTERVAL)
    }

    /// Updates the open problems, and announces those that are new or resolved. Only one node
    /// announces each change. Called about once per second.
    pub fn update(&mut self, view: View<'_>, of: Parts<'_>, out: &mut Outbox) {
        let now = view.now;
        for (key, (kind, subject, remedy)) in detect::all(view, of, &recordings::problems(view)) {
            let known = self.known.remove(&key);
            let (since, reported) = known.map_or(((now.mono, now.wall), false), |known| {
                (known.since, known.reported)
            });
            self.known.insert(
                key,
                OpenProblem {
                    kind,
                    subject,
                    remedy,
                    since,
                    seen: now.mono,
                    reported,
                },
            );
        }

        let over = self
            .known
            .extract_if(.., |_, known| now.mono.since(known.seen) >= RESOLVE_AFTER);
        let over: Vec<OpenProblem> = over.map(|(_, known)| known).collect();
        let mut new = Vec::new();
        for known in self.known.values_mut().filter(|known| !known.reported) {
            known.reported = known.seen.since(known.since.0) >= known.kind.lasts
                && view.uptime() >= SETTLED_AFTER;
            if known.reported {
                new.push(&*known);
            }
        }

        let new = new.into_iter().filter(|_| view.fleet.is_first_live_node());
        for problem in problems(new, view) {
            out.announce(EventKind::ProblemFound(problem));
        }

        // Leave the announcement to a live node with a lower ID, unless that node restarted so
        // recently that it does not know about the problem.
        let is_known_before = |known: &OpenProblem| {
            let least = SETTLED_AFTER + known.kind.lasts + now.mono.since(known.seen);
            view.fleet.others().any(|other| {
                let started = other.peer.facts.as_ref().map(|facts| facts.started);
                other.is_alive()
                    && other.peer.node < view.settings.id
                    && started.is_none_or(|started| {
                        started <= known.since.1 || now.wall.since(started) >= least
                    })
            })
        };

        for problem in problems(
            over.iter()
                .filter(|known| known.reported && !is_known_before(known)),
            view,
        ) {
            out.announce(EventKind::ProblemSolved(problem));
        }
    }

    pub fn view(&self, view: View<'_>, cluster: &str) -> HealthView {
        let problems = problems(self.known.values().filter(|known| known.reported), view);
        let is_fine = problems
            .iter()
            .all(|problem| problem.severity == Severity::Note);
        // A restart resets each problem's delay, which must not make a broken fleet healthy.
        let may_predate_start = self.known.values().any(|known| {
            known.kind.severity == Severity::Critical
                && known.since.0.since(view.started) < SETTLED_AFTER
                && Some(known.seen) == self.updated_at
        });
        let is_settled = !(is_fine && may_predate_start)
            && self
                .updated_at
                .is_some_and(|updated_at| updated_at.since(view.started) >= SETTLED_AFTER);

        // While MediaMTX is starting, for up to a minute, no problem is reported, but the fleet
        // does not count as healthy yet either.
        let health = view.fleet.me().health();
        let has_reached_server =
            view.state == NodeState::Offline || !health.is_some_and(|health| health.starting);
        let well = is_settled && is_fine && has_reached_server;
        HealthView {
            schema: SCHEMA,
            cluster: cluster.to_owned(),
            seen_by: view.settings.id.clone(),
            at: view.now.wall,
            healthy: well,
            summary: match (is_settled, is_fine, has_reached_server) {
                (false, ..) => {
                    "This agent has just started. Try again in a few seconds.".to_owned()
                }
                (true, false, _) => problem_counts(&problems),
                (true, true, false) => {
                    "This agent has just started and has not reached MediaMTX yet.".to_owned()
                }
                (true, true, true) => healthy_summary(view),
            },
            problems,
        }
    }
}

/// Groups the open problems by kind, most severe first.
fn problems<'a>(known: impl Iterator<Item = &'a OpenProblem>, view: View<'_>) -> Vec<Problem> {
    let mut of_kind: BTreeMap<&str, (&Kind, Vec<&OpenProblem>)> = BTreeMap::new();
    known.for_each(|known| {
        of_kind
            .entry(known.kind.id)
            .or_insert((known.kind, Vec::new()))
            .1
            .push(known)
    });

    let mut problems: Vec<Problem> = kinds::ALL
        .iter()
        .filter_map(|kind| of_kind.remove(kind.id))
        .map(|(kind, of)| problem(kind, &of, view))
        .collect();
    problems.sort_by_key(|problem| std::cmp::Reverse(problem.severity));
    problems
}

fn problem(kind: &Kind, of: &[&OpenProblem], view: View<'_>) -> Problem {
    let concerns: Vec<Subject> = of
        .iter()
        .map(|known| known.subject.clone())
        .take(Problem::MAX_SUBJECTS)
        .collect();
    let first = concerns.first().map_or("", |first| &first.name);
    let remedy = of
        .first()
        .map_or(kind.remedy, |known| known.remedy.as_ref());

    // If the problem concerns something other than a node, such as a camera, adapt the remedy to
    // this agent's own installation.
    let facts = NodeId::new(first)
        .ok()
        .and_then(|node| view.fleet.get(&node)?.peer.facts.as_ref());

    // Nodes do not gossip whether they run under systemd or in containers, so assume that they all
    // run the same way as this node.
    let remedy = view
        .settings
        .supervisor
        .translate(remedy)
        .unwrap_or_else(|| adapt_remedy(remedy, facts.unwrap_or(&view.settings.facts)));
    Problem {
        problem: kind.id.to_owned(),
        severity: kind.severity,
        more: (of.len() - concerns.len()) as u32,
        explanation: kind.means.to_owned(),
        remedy: remedy.replace("NAME", first),
        since: of
            .iter()
            .map(|known| known.since.1)
            .min()
            .unwrap_or_default(),
        concerns,
    }
}

/// Adapts the commands in a remedy to a node's installation. If a machine runs two nodes, the
/// second has its own systemd unit names and directory. Any node may have a custom configuration
/// path.
fn adapt_remedy(remedy: &str, NodeFacts { unit, config, .. }: &NodeFacts) -> String {
    let directory = if unit.is_empty() {
        "/etc/mtxfleet/".to_owned()
    } else {
        format!("/etc/mtxfleet/{unit}/")
    };
    let mut remedy = remedy.replace("/etc/mtxfleet/", &directory);
    if !unit.is_empty() {
        for verb in ["restart", "status", "--unit"] {
            for program in ["mediamtx", "mtxfleet"] {
                let command = format!("{verb} {program}");
                remedy = remedy.replace(&command, &format!("{command}@{unit}"));
                // Undo the renaming for the balancer's systemd units, because a machine has only
                // one set of them.
                remedy = remedy.replace(&format!("{command}@{unit}-"), &format!("{command}-"));
            }
        }
    }

    if config.is_empty() {
        remedy
    } else {
        remedy.replace(&format!("{directory}agent.toml"), config)
    }
}

fn healthy_summary(view: View<'_>) -> String {
    let serving = |role| {
        view.fleet
            .everyone()
            .filter(|member| member.serves(role))
            .count()
    };
    let owned = view
        .fleet
        .everyone()
        .flat_map(Member::streams)
        .filter(|stream| stream.owned);
    let ingestion = serving(Role::Ingestion);
    let distribution = serving(Role::Distribution);
    // Two nodes have a camera while it moves.
    let cameras = BTreeSet::from_iter(
        owned
            .filter(|stream| stream.ready)
            .map(|stream| &stream.name),
    )
    .len();

    format!(
        "Healthy: {} and {} in service, {} streaming.",
        counted(ingestion, "ingestion node"),
        counted(distribution, "distribution node"),
        counted(cameras, "camera")
    )
}

fn problem_counts(problems: &[Problem]) -> String {
    let of = |severity| {
        problems
            .iter()
            .filter(|problem| problem.severity == severity)
            .count()
    };
    let counts = [
        (of(Severity::Critical), "critical problem"),
        (of(Severity::Warning), "warning"),
    ];
    let parts = counts
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, what)| counted(count, what));

    format!(
        "Needs attention: {}.",
        parts.collect::<Vec<_>>().join(" and ")
    )
}

/// Returns the `/v1/health` response for an agent that has not processed any event yet.
pub fn starting(cluster: &str, node: &NodeId, at: UnixMillis) -> HealthView {
    HealthView {
        schema: SCHEMA,
        cluster: cluster.to_owned(),
        seen_by: node.clone(),
        at,
        healthy: false,
        summary: "This agent is starting.".to_owned(),
        problems: Vec::new(),
    }
}

#[cfg(test)]
mod tests;
