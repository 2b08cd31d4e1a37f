//! Formats effects for the transcript, and decides which effects are recorded only when they
//! change.

use std::collections::BTreeMap;

use mtxfleet_leader::OwnReport;
use mtxfleet_leader::cloud::CloudCall;
use mtxfleet_leader::election::LeaseOperation;
use mtxfleet_leader::plan::Plan;
use mtxfleet_wire::{
    CamerasReport, Control, DecisionView, DecisionsReport, DrainReport, LoadReport, NodeId,
    NodeRecord, OutcomeView, ServerHealth, StreamName, StreamReport, Terms, TermsReport, Token,
};

use super::events::event;
use crate::effect::{BackendState, DesiredPulls, Effect, Projection};
use crate::saved::Saved;

pub(super) enum Entry {
    /// The effect is written to the transcript every time, as this line.
    Line(String),
    /// The effect is written to the transcript as `line`, but only when `key` differs from its
    /// previous value.
    OnChange { key: String, line: String },
    /// The effect is written to the transcript as a line that lists only the streams that changed.
    Streams(Streams),
    /// The effect is counted, but never written to the transcript as a line.
    CountOnly,
}

/// For each stream, the text that is compared to detect a change, and extra text that is only
/// displayed.
pub(super) type Streams = BTreeMap<StreamName, (String, String)>;

fn on_change(line: String) -> Entry {
    Entry::OnChange {
        key: line.clone(),
        line,
    }
}

/// Returns the effect's name and its transcript entry.
pub(super) fn words(effect: &Effect) -> (&'static str, Entry) {
    use Entry::{CountOnly, Line};
    let line = |text: &str| Line(text.to_owned());
    match effect {
        Effect::Publish(OwnReport::Facts(facts)) => {
            ("PublishFacts", on_change(format!("{:?}", facts.tls)))
        }
        Effect::Publish(OwnReport::Load(report)) => ("PublishLoad", load(report)),
        Effect::Publish(OwnReport::Streams(reports)) => {
            ("PublishStreams", Entry::Streams(streams(reports)))
        }
        Effect::Publish(OwnReport::Drain(report)) => (
            "PublishDrain",
            on_change(report.as_ref().map_or("none".to_owned(), drain)),
        ),
        Effect::Publish(OwnReport::Moves(report)) => (
            "PublishMoves",
            on_change(report.as_ref().map_or("none".to_owned(), drain)),
        ),
        Effect::Publish(OwnReport::Plan(wanted)) => ("PublishPlan", Line(plan(wanted))),
        Effect::Publish(OwnReport::Obeyed(wanted)) => (
            "PassPlanOn",
            Line(wanted.as_deref().map_or("none".to_owned(), plan)),
        ),
        Effect::Publish(OwnReport::Decisions(report)) => ("PublishDecisions", decisions(report)),
        Effect::PersistControls(saved) => {
            let protected = if saved.protected { ", protected" } else { "" };
            (
                "PersistControls",
                Line(controls(&saved.controls) + protected),
            )
        }
        Effect::Publish(OwnReport::Controls(said)) => ("PublishControls", Line(controls(said))),
        Effect::Publish(OwnReport::Settings(_)) => ("PublishSettings", CountOnly),
        Effect::Project(projection) => ("Project", on_change(project(projection))),
        Effect::Announce(said) => ("Announce", Line(event(said))),
        Effect::Echo(said) => ("Echo", Line(event(said))),
        Effect::Admit {
            serving,
            minimum,
            plan,
            ..
        } => {
            let by = plan.map_or("an operator".to_owned(), |plan| {
                format!("term {}", plan.epoch)
            });
            (
                "Admit",
                Line(format!("for {by}: {} serve, {minimum} must", list(serving))),
            )
        }
        Effect::ReleaseAdmission { .. } => ("ReleaseAdmission", line("")),
        Effect::Persist(saved) => ("Persist", on_change(persisted(saved.as_ref()))),
        Effect::Lease(order) => match order.operation {
            LeaseOperation::Take { floor } => (
                "Lease take",
                on_change(format!("{} above {floor}", order.role)),
            ),
            LeaseOperation::Renew { .. } => ("Lease renew", CountOnly),
            LeaseOperation::Release { epoch } => {
                ("Lease release", Line(format!("{} {epoch}", order.role)))
            }
        },
        Effect::WriteFenced(writes) => {
            let said = if writes.decision.is_some() {
                "append decisions"
            } else {
                ""
            };
            (
                "WriteFenced",
                Line(format!("{} {}: {said}", writes.role, writes.token.epoch)),
            )
        }
        Effect::Cloud(ask) => match &ask.call {
            CloudCall::Describe => ("Cloud describe", CountOnly),
            CloudCall::SetDesired { desired } => {
                ("Cloud desire", Line(format!("{desired} {}", ask.role)))
            }
            CloudCall::End {
                instance,
                decrement,
            } => {
                let next = if *decrement {
                    "one less"
                } else {
                    "another in its place"
                };
                ("Cloud end", Line(format!("{instance}, {next}")))
            }
        },
        Effect::AnswerHook(ask) => (
            "AnswerHook",
            Line(format!("{:?}: {:?}", ask.hook, ask.action).to_lowercase()),
        ),
        Effect::SaveTerms(saved) => ("SaveTerms", Line(terms(saved))),
        Effect::Publish(OwnReport::Terms(report)) => ("PublishTerms", Line(terms_report(report))),
        Effect::BackendState(word) => ("BalancerWord", Line(backend_state(*word))),
        Effect::MovePlayers(players) => ("MovePlayers", Line(players.len().to_string())),
        Effect::ServedZones(zones) => {
            ("ServedZones", Line(list(&zones.iter().collect::<Vec<_>>())))
        }
        Effect::Owners(owners) => {
            let mut of: BTreeMap<&NodeId, Vec<&StreamName>> = BTreeMap::new();
            owners
                .iter()
                .for_each(|(stream, owner)| of.entry(&owner.node).or_default().push(stream));

            let of: Vec<String> = of
                .iter()
                .map(|(owner, streams)| format!("{owner} has {}", list(streams)))
                .collect();
            (
                "Owners",
                Line(if of.is_empty() {
                    "nobody has any".to_owned()
                } else {
                    of.join("; ")
                }),
            )
        }
        Effect::KeepWarm(streams) => ("KeepWarm", Line(list(streams))),
        Effect::RemovePaths(streams) => ("LetGo", Line(list(streams))),
        Effect::CheckRemovedPaths => ("CheckLetGo", line("")),
        Effect::Pull(orders) => ("Pull", Line(pulls(orders))),
        Effect::CheckPulls => ("CheckPulls", line("")),
        Effect::ProbeCamera { camera, .. } => ("AskCamera", line(&camera.name.to_string())),
        Effect::Publish(OwnReport::Cameras(report)) => ("PublishCameras", Line(cameras(report))),
        Effect::Disconnect {
            protocol, session, ..
        } => ("Disconnect", Line(format!("{protocol} {session}"))),
        Effect::Check(check) if check.silent.is_empty() => ("Check", CountOnly),
        Effect::Check(check) => (
            "Check silent",
            on_change(list(
                &check
                    .silent
                    .iter()
                    .map(|(node, _)| node)
                    .collect::<Vec<_>>(),
            )),
        ),
        Effect::RestartServer => ("RestartServer", line("")),
        Effect::PersistRoster(_) => ("PersistRoster", CountOnly),
        Effect::SaveAvailability => ("KeepAvailability", CountOnly),
        Effect::ForwardReport { http, .. } => ("ForwardReport", Line(format!("to {http}"))),
        Effect::Answer { answer, .. } => {
            let said = match answer {
                Ok(view) => view
                    .phase
                    .map_or("done".to_owned(), |phase| format!("in {phase}")),
                Err(refusal) => format!("refused: {}", without_ids(&refusal.to_string())),
            };
            ("Answer", Line(said))
        }
        Effect::SetPace(pace) => ("SetPace", Line(format!("{pace:?}").to_lowercase())),
        Effect::Exit => ("Exit", line("")),
    }
}

pub(super) fn list<T: std::fmt::Display>(all: &[T]) -> String {
    if all.is_empty() {
        return "nothing".to_owned();
    }
    all.iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(" ")
}

pub(super) fn any_of<T: Into<String>>(all: impl Iterator<Item = T>) -> String {
    let all: Vec<String> = all.map(Into::into).collect();
    if all.is_empty() {
        "nobody yet".to_owned()
    } else {
        all.join(" or ")
    }
}

/// Removes drain IDs from the text.
fn without_ids(text: &str) -> String {
    let is_id = |word: &&str| {
        word.rsplit_once('.')
            .is_some_and(|(_, end)| end.parse::<u64>().is_ok())
    };
    text.split(' ')
        .filter(|word| !is_id(word))
        .collect::<Vec<_>>()
        .join(" ")
}

/// Formats a load report. Bitrates are shown, but a change in bitrate alone does not produce a
/// line.
fn load(load: &LoadReport) -> Entry {
    let count = |count: Option<u32>| count.map_or("?".to_owned(), |count| count.to_string());
    let server = match &load.server {
        ServerHealth::Unknown => "server unknown",
        ServerHealth::Up => "server up",
        ServerHealth::Unreachable(_) => "server away",
        ServerHealth::UnexpectedResponse(_) => "server odd",
    };
    let cameras = count(load.cameras);
    let workers = count(load.workers);
    let viewers = count(load.viewers);
    let mut of = format!(
        "{}, {server}, {cameras} cameras, {workers} workers, {viewers} viewers",
        load.state
    );
    let health = load.health.iter();

    for health in health.filter(|health| {
        !health.faults.is_empty() || health.needs_replacement || !health.unreachable.is_empty()
    }) {
        let hopeless = if health.needs_replacement {
            ", hopeless"
        } else {
            ""
        };
        let ills = list(&health.faults);
        let unreachable = list(&health.unreachable);
        of += &format!(
            ", ills: {ills}{hopeless}, restarts {}, unreachable: {unreachable}",
            health.restarts
        );
    }

    if !load.suspects.is_empty() {
        of += &format!(", suspects {}", list(&load.suspects));
    }
    of += if load.redis == Some(false) {
        ", no Redis"
    } else {
        ""
    };
    of += if load.protected { ", protected" } else { "" };
    of += &load
        .declines
        .iter()
        .map(|why| format!(", declines: {why}"))
        .collect::<String>();

    let megabits =
        |rate: Option<mtxfleet_wire::Bitrate>| rate.map_or("?".to_owned(), |rate| rate.to_string());
    let line = format!(
        "{of}, in {}, out {}",
        megabits(load.inbound),
        megabits(load.outbound)
    );
    Entry::OnChange { key: of, line }
}

fn streams(reports: &[StreamReport]) -> Streams {
    let words = |report: &StreamReport| {
        let mut words = if report.owned {
            format!("owned, claim {}", report.claim)
        } else {
            "read".to_owned()
        };
        words += if report.ready { "" } else { ", not ready" };
        words += if report.flowing { ", flows" } else { "" };

        let legs: Vec<&str> = report.legs.iter().map(|leg| leg.leg.as_str()).collect();
        words += &format!(", legs {}, {} others", list(&legs), report.readers);
        let rate = report
            .bitrate
            .map(|rate| format!(", {rate}"))
            .unwrap_or_default();
        (report.name.clone(), (words, rate))
    };

    reports.iter().map(words).collect()
}

fn drain(report: &DrainReport) -> String {
    let node = |at: &u8| {
        report
            .nodes
            .get(usize::from(*at))
            .map_or("?", NodeId::as_str)
    };
    let stream = |(stream, order): (&StreamName, &Vec<u8>)| {
        format!("{stream} to {}", any_of(order.iter().map(node)))
    };
    let streams: Vec<String> = report.streams.iter().map(stream).collect();
    let mut text = report.phase.to_string();
    let mut add = |what: &str, all: String| {
        text += &if all.is_empty() {
            all
        } else {
            format!("; {what}{all}")
        }
    };

    add("", streams.join(", "));
    add(
        "moving ",
        report
            .moving
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" "),
    );
    add(
        "pushed ",
        report
            .pushed
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(" "),
    );

    add("waits: ", report.waiting_for.join(", "));
    text
}

fn plan(plan: &Plan) -> String {
    let drains = plan
        .drains
        .iter()
        .map(|(node, why)| format!(", drains {node} since {why}"))
        .collect::<String>();
    let reasons: Vec<String> = plan.reasons.iter().map(ToString::to_string).collect();
    format!(
        "{} {}: size {}{drains} ({}: {})",
        plan.role,
        plan.id,
        plan.size,
        plan.rule,
        reasons.join("; ")
    )
}

fn decisions(report: &DecisionsReport) -> Entry {
    let Some(last) = report.decisions.last() else {
        return Entry::CountOnly;
    };
    Entry::OnChange {
        key: last.number.to_string(),
        line: decision(last),
    }
}

fn decision(view: &DecisionView) -> String {
    let outcome = match view.outcome {
        OutcomeView::Nothing => "nothing".to_owned(),
        OutcomeView::Grow { cancel, launch } => format!("grow by {launch} new, {cancel} back"),
        OutcomeView::Shrink { drain } => format!("shrink by {drain}"),
    };
    let seen = &view.inputs;
    let counted = [
        ("serve", seen.serving),
        ("launch", seen.launching),
        ("drain", seen.draining),
        ("ill", seen.unhealthy),
    ];
    let counted = counted
        .iter()
        .filter(|(_, count)| *count > 0)
        .map(|(what, count)| format!("{count} {what}"));
    let counted = counted.collect::<Vec<_>>().join(", ");

    format!(
        "{:?} {outcome} by {} where {counted}: {}",
        view.effect,
        view.rule,
        view.reasons.join("; ")
    )
}

fn controls(controls: &[Control]) -> String {
    let words = |control: &Control| {
        let paused = if control.paused { "paused" } else { "goes on" };
        format!("{} {paused} by {}", control.role, control.by)
    };
    list(&controls.iter().map(words).collect::<Vec<_>>())
}

fn project(projection: &Projection) -> String {
    let Projection {
        node: NodeRecord { state, .. },
        streams,
        legs,
        offline,
    } = projection;
    let offline: Vec<&NodeId> = offline.iter().map(|record| &record.node).collect();
    format!(
        "{state}, {} streams, {} legs, offline: {}",
        streams.len(),
        legs.len(),
        list(&offline)
    )
}

fn persisted(saved: Option<&Saved>) -> String {
    match saved {
        None => "in service".to_owned(),
        Some(Saved::Draining(drain)) => format!("draining, {}", drain.phase()),
        Some(Saved::Offline(_)) => "drained".to_owned(),
    }
}

fn terms(terms: &Terms) -> String {
    let epoch =
        |token: Option<Token>| token.map_or("none".to_owned(), |token| token.epoch.to_string());
    format!(
        "ingestion {}, distribution {}",
        epoch(terms.ingestion),
        epoch(terms.distribution)
    )
}

fn terms_report(report: &TermsReport) -> String {
    let lease = report
        .lease
        .as_ref()
        .map_or("nobody".to_owned(), |lease| lease.node.to_string());
    let grows = if report.cannot_grow {
        ", cannot grow"
    } else {
        ""
    };
    format!("{}, {lease} leads{grows}", terms(&report.known))
}

fn backend_state(word: BackendState) -> String {
    match word {
        BackendState::Up { weight } => format!("up {weight}%"),
        BackendState::Ready { weight } => format!("ready up {weight}%"),
        BackendState::Drain => "drain".to_owned(),
        BackendState::Down => "down".to_owned(),
    }
}

fn pulls(orders: &DesiredPulls) -> String {
    let names: Vec<&StreamName> = orders.pull.iter().map(|camera| &camera.name).collect();
    let keep: Vec<&StreamName> = orders.keep.iter().collect();
    let asked: Vec<&StreamName> = orders.probing.iter().collect();
    let mut text = list(&names);
    for (what, names) in [("keep", keep), ("asked", asked)]
        .into_iter()
        .filter(|(_, names)| !names.is_empty())
    {
        text += &format!(", {what} {}", list(&names));
    }
    text
}

fn cameras(report: &CamerasReport) -> String {
    let inventory = if report.inventory.is_some() {
        "an inventory"
    } else {
        "no inventory"
    };
    let mut text = format!(
        "{inventory}, {} listed, {} pulled",
        report.listed, report.pulled
    );
    let kinds = [
        ("unreachable", &report.unreachable),
        ("in the way", &report.conflicting),
        ("refused", &report.refused),
        ("wrong", &report.wrong),
    ];

    for (kind, named) in kinds.into_iter().filter(|(_, named)| !named.is_empty()) {
        text += &format!(", {kind}: {named}");
    }
    text + &report
        .problem
        .iter()
        .map(|problem| format!(", {problem}"))
        .collect::<String>()
}
