//! Detects the problems that only this node can see, and adds them to its gossiped load report.
//! They concern its adapters, load balancers, MediaMTX configuration and workers, and the cloud if
//! this node is the orchestrator.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_drain::Archived;
use mtxfleet_leader::{Member, Note};
use mtxfleet_wire::{
    DrainView, HealthReport, LegEnd, LegOutcome, Mono, NodeState, Phase, ProblemReport, Role,
    ServerHealth, StreamName, WorkerId,
};

use super::{ProblemTracker, kinds, names};
use crate::View;
use crate::cameras::UNREACHABLE_AFTER;
use crate::publishing::Parts;
use crate::publishing::balancers::Balancers;
use crate::server::version::{Support, Version};
use crate::tracking::present_since;

/// If a worker did not acknowledge a drain notice, it is reported as a problem for this long after
/// the drain. A time limit is needed because only the next drain shows whether the worker was
/// fixed.
const UNRESPONSIVE_REPORTED_FOR: Duration = Duration::from_secs(3_600);

/// The maximum length of a problem's explanation, which may quote external text such as a cloud
/// error. An oversized report would not be gossiped.
const MAX_REASON_BYTES: usize = 400;

impl ProblemTracker {
    /// Collects this node's own problems for the next load report.
    pub(crate) fn find_own(
        &mut self,
        view: View<'_>,
        of: Parts<'_>,
        balancers: &Balancers,
        archived: Option<&Archived>,
        missing_machines: Vec<ProblemReport>,
    ) {
        let me = &view.settings.id;
        let now = view.now.mono;
        self.is_last = is_last(view, self.is_last);
        self.silent_paths = silent_paths(view, &self.silent_paths, |stream| {
            of.cameras.manages(stream)
        });

        let has_no_peers = view.fleet.others().next().is_none();
        let is_isolated = if has_no_peers {
            view.settings.expected.others && !self.is_last
        } else {
            view.is_cut_off()
        };
        let mut found = Vec::from_iter(is_isolated.then(|| kinds::HEARS_NOBODY.found(me, "")));

        // If two reports have the same kind and subject, the first one is used.
        found.extend(balancers.problems(now));
        found.extend(missing_machines);
        let silent = balancers.missing(view);
        if !silent.is_empty() {
            found.push(
                kinds::BALANCER_SILENT.found(me, format!("no polls from {}", silent.join(", "))),
            );
        }

        found.extend(names::misdirected(view, &self.names));
        found.extend(names::hiding_clients(view, &self.names));
        found.extend(self.diagnostics.iter().cloned());
        found.extend(names::unpolled(view, &self.names));

        // Report a node that has seeds on other machines but has seen only nodes on its own
        // machine. A node that knows no peers at all reports the problem `hears_nobody` instead.
        let is_apart = view.settings.expected.elsewhere
            && !of.health.probing.has_seen_other_host
            && !has_no_peers
            // The seeds may be on machines that the operator has removed.
            && view.fleet.me().peer.load.iter().all(|load| load.forgotten.is_empty());
        found.extend(is_apart.then(|| kinds::SEEDS_SILENT.found(me, "")));
        found.extend(archived.and_then(|it| super::recordings::uploads(me, it)));
        found.extend(of.rebalancing.problem.clone());
        found.extend(super::recordings::temporary(view));
        found.extend(disk(view, &of.health.report));
        found.extend(
            view.server
                .disk_shortage(view.settings)
                .map(|why| kinds::RETENTION_TOO_LONG.found(me, why)),
        );

        let untested = Version::parse(&view.server.own_file.version)
            .filter(|it| it.support() == Support::Untested);
        found.extend(
            untested
                .and_then(Version::problem)
                .map(|why| kinds::MEDIAMTX_UNTESTED.found(me, why)),
        );
        found.extend(
            of.sizing
                .cloud
                .iter()
                .filter_map(|cloud| refused_by_cloud(view.role(), cloud.growing.notes(now))),
        );
        found.extend(silent_path_reports(view, &self.silent_paths));

        let is_there = |name: &str| {
            let mut streams = view.fleet.everyone().flat_map(Member::streams);
            streams.any(|stream| stream.owned && stream.ready && stream.name.as_str() == name)
        };
        let is_balancer = |host: &str| {
            balancers.has_own_kind()
                && host
                    .trim_matches(['[', ']'])
                    .parse()
                    .is_ok_and(|ip| self.names.pollers.contains(&ip))
        };
        found.extend(view.server.refused.reports(me, is_there, is_balancer));

        let cameras_publish = of.health.availability.knows_publishers();
        found.extend(other_file(view, cameras_publish).map(|why| kinds::OTHER_FILE.found(me, why)));
        let drain = of.drain.view(now);
        let unresponsive_workers = drain
            .iter()
            .flat_map(|drain| unresponsive_workers(drain, view));
        found.extend(
            unresponsive_workers
                .map(|worker| kinds::WORKER_DEAF.found(worker, format!("connected to {me}"))),
        );

        // Sort by severity, so that truncation drops the least severe problems.
        found.sort_by_key(|report| {
            std::cmp::Reverse(kinds::Kind::with_id(&report.problem).map(|kind| kind.severity))
        });
        found.truncate(ProblemReport::MAX_PER_NODE);

        for ProblemReport { subject, .. } in &mut found {
            subject
                .why
                .truncate(subject.why.floor_char_boundary(MAX_REASON_BYTES));
        }
        self.own = found;
    }
}

/// Reports a full disk with its directory and free space. Other nodes know only that the disk check
/// failed.
fn disk(view: View<'_>, health: &HealthReport) -> Option<ProblemReport> {
    let is_reported = view.state != NodeState::Offline;
    let why = view.full_disk().filter(|_| is_reported)?;
    let asks = if health.needs_replacement {
        "; the node has asked for its machine to be replaced"
    } else {
        ""
    };
    Some(kinds::DISK_FULL.found(&view.settings.id, why + asks))
}

/// Reports the cloud's failures for the role that this node orchestrates.
fn refused_by_cloud(role: Role, notes: Vec<Note>) -> Option<ProblemReport> {
    let is_of_cloud = |note: &Note| {
        matches!(
            note,
            Note::CloudFailed(_)
                | Note::GroupAtMax { .. }
                | Note::LaunchesNone { .. }
                | Note::NotTerminated { .. }
        )
    };
    let notes = notes.into_iter().filter(is_of_cloud);
    kinds::CLOUD_FAILS.found_for(role, notes.map(|note| note.to_string()))
}

/// Returns the cameras in MediaMTX's own configuration file that no node delivers, with the time at
/// which each stopped.
///
/// Cameras for which `manages` returns true are in the fleet's inventory, and the `cameras` module
/// reports them instead.
fn silent_paths(
    view: View<'_>,
    before: &BTreeMap<StreamName, Mono>,
    manages: impl Fn(&StreamName) -> bool,
) -> BTreeMap<StreamName, Mono> {
    if view.role() != Role::Ingestion || view.state != NodeState::Active {
        return BTreeMap::new();
    }
    let delivers = |stream: &StreamName| {
        let mut others = view.fleet.others().flat_map(Member::streams);
        others.any(|report| report.owned && report.flowing && report.name == *stream)
    };
    let silent = view
        .server
        .paths
        .iter()
        .filter(|path| path.is_pulled() && !path.available);
    let silent = silent.filter(|path| !view.server.is_on_demand(&path.name));
    let silent = silent.filter_map(|path| StreamName::new(path.name.as_str()).ok());

    present_since(
        before,
        view.now.mono,
        silent.filter(|stream| !manages(stream) && !delivers(stream)),
    )
}

/// Reports the cameras in MediaMTX's own configuration file that send no data. They may use only
/// half of the problem entries in the load report, to leave room for other problems.
fn silent_path_reports(
    view: View<'_>,
    silent: &BTreeMap<StreamName, Mono>,
) -> impl Iterator<Item = ProblemReport> {
    let lasts = silent
        .iter()
        .filter(move |(_, since)| view.now.mono.since(**since) >= UNREACHABLE_AFTER);
    let unit = match view.settings.facts.unit.as_str() {
        "" => "mediamtx".to_owned(),
        unit => format!("mediamtx@{unit}"),
    };
    let reason = match view.settings.supervisor {
        super::Supervisor::Systemd => {
            format!("run `journalctl -u {unit}` on that node for the reason")
        }
        _ => "see the log of that node's mediamtx container for the reason".to_owned(),
    };
    let why = format!(
        "pulled by MediaMTX itself on {node}; {reason}",
        node = view.settings.id
    );

    lasts
        .take(ProblemReport::MAX_PER_NODE / 2)
        .map(move |(stream, _)| kinds::CAMERA_SILENT.found(stream, why.as_str()))
}

/// Returns the evidence that a running MediaMTX uses the wrong configuration file.
/// `cameras_publish` means that the fleet has publishing cameras.
fn other_file(view: View<'_>, cameras_publish: bool) -> Option<String> {
    if view.server.health != ServerHealth::Up {
        return None;
    }
    let is_foreign = view.settings.expected.writes_file && view.server.own_file.lacks_fleet;
    let missing_user = is_foreign
        .then(|| "MediaMTX lacks the user account that mtxfleet uses internally".to_owned());

    // A pending change of `authMethod` is reported as a pending setting, with its own remedy.
    let unexpected_anonymous_access =
        unexpected_anonymous_access(view).filter(|_| !view.server.waits_for("authMethod"));
    let signals = [
        unexpected_anonymous_access,
        missing_path(view, cameras_publish),
        missing_user,
    ];
    let signals: Vec<String> = signals.into_iter().flatten().collect();
    (!signals.is_empty()).then(|| signals.join("; "))
}

/// Describes any anonymous access that MediaMTX allows and `[access]` forbids.
fn unexpected_anonymous_access(view: View<'_>) -> Option<String> {
    let (seen, wanted) = view.server.own_file.open.zip(view.settings.expected.open)?;
    let does = match (seen.publish && !wanted.publish, seen.watch && !wanted.watch) {
        (false, false) => return None,
        (true, false) => "publish",
        (false, true) => "read",
        (true, true) => "publish and read",
    };
    Some(format!(
        "MediaMTX lets anyone {does} without credentials, although the [access] settings forbid \
         that"
    ))
}

/// Describes the path that MediaMTX's configuration lacks for this node's role, if any.
fn missing_path(view: View<'_>, cameras_publish: bool) -> Option<String> {
    let takes = view.server.own_file.accepts.as_ref()?;
    let resolver = view.settings.expected.resolver;
    match view.role() {
        Role::Distribution if !takes.resolver_ports.contains(&resolver.port()) => Some(format!(
            "no path in mediamtx.yml has the agent's RTSP address {resolver} as its source, so \
             MediaMTX cannot ask the agent for the fleet's streams"
        )),
        Role::Ingestion
            if !takes.publishers && (cameras_publish || view.settings.cameras.is_none()) =>
        {
            Some("no path in mediamtx.yml accepts publishing cameras".to_owned())
        }
        Role::Distribution | Role::Ingestion => None,
    }
}

/// Whether all other nodes have left service. Once gossip has forgotten those nodes, this returns
/// the previous result, `before`.
fn is_last(view: View<'_>, before: bool) -> bool {
    let mut others = view.fleet.others().peekable();
    if others.peek().is_none() {
        return before;
    }
    // A drained node announces that it is leaving, and gossip then forgets it immediately.
    others.all(|member| member.has_left())
}

/// Returns the workers that did not acknowledge the drain notice although they had the whole first
/// phase to do so.
fn unresponsive_workers<'a>(drain: &'a DrainView, view: View<'_>) -> BTreeSet<&'a WorkerId> {
    // A finished drain that lists only one phase was cancelled during phase 1, so its workers may
    // not have had time to acknowledge.
    let had_time = drain.phase.map_or(drain.phases.len() > 1, |phase| {
        phase > Phase::PreNotification
    });
    let is_of_now = drain
        .record
        .as_ref()
        .is_none_or(|record| view.now.wall.since(record.ended) < UNRESPONSIVE_REPORTED_FOR);
    let stayed = |leg: &&LegOutcome| {
        matches!(leg.how, LegEnd::Here | LegEnd::Disconnected) && !leg.acknowledged
    };

    drain
        .legs
        .iter()
        .filter(|_| had_time && is_of_now)
        .filter(stayed)
        .map(|leg| &leg.worker)
        .filter(|worker| worker.balancer().is_none())
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mtxfleet_leader::Peer;

    use super::*;
    use crate::event::Event;
    use crate::server::sample::{MachineSample, OwnFile, PathSample, ServerSample};
    use crate::tests::{World, peer, stream};

    /// Runs `see` once per second, then returns the subjects of `problem`.
    fn reported(
        world: &mut World,
        problem: &kinds::Kind,
        seconds: u64,
        see: &dyn Fn(&mut World),
    ) -> Vec<String> {
        for _ in 0..seconds {
            see(world.after(1_000));
            world.apply(Event::Tick);
        }

        let problems = world
            .node
            .health_view(world.now, "main")
            .problems
            .into_iter();
        let reported = problems
            .filter(|reported| reported.problem == problem.id)
            .flat_map(|reported| reported.concerns);
        reported.map(|subject| subject.to_string()).collect()
    }

    #[test]
    fn dead_static_camera_is_reported_unless_delivered_elsewhere_or_on_demand() {
        let path = |name: &str, available| PathSample {
            name: name.to_owned(),
            available,
            source: "rtspSource".to_owned(),
            ..PathSample::default()
        };
        let own_file = Arc::new(OwnFile {
            on_demand: vec!["seldom".to_owned()],
            ..OwnFile::default()
        });
        let see = |world: &mut World| {
            let elsewhere = Peer {
                streams: [stream("twice", true, &[])].into(),
                ..peer("b", Role::Ingestion)
            };
            world.apply(Event::Peers(vec![elsewhere]));

            let paths = vec![
                path("dead", false),
                path("seldom", false),
                path("twice", false),
                path("well", true),
            ];
            let at = world.now.mono;
            let own_file = Arc::clone(&own_file);
            world.apply(Event::Server(Ok(ServerSample {
                at,
                paths,
                own_file,
                ..ServerSample::default()
            })));
        };

        let mut world = World::serving(Role::Ingestion);
        assert_eq!(
            reported(&mut world, &kinds::CAMERA_SILENT, 12, &see),
            [] as [&str; 0]
        );

        let dead = |unit| {
            format!(
                "dead (pulled by MediaMTX itself on me; run `journalctl -u {unit}` on that node \
                 for the reason)"
            )
        };
        assert_eq!(
            reported(&mut world, &kinds::CAMERA_SILENT, 5, &see),
            [dead("mediamtx")]
        );

        world.node.settings.facts.unit = "second".to_owned();
        assert_eq!(
            reported(&mut world, &kinds::CAMERA_SILENT, 3, &see),
            [dead("mediamtx@second")]
        );
    }

    #[test]
    fn full_disk_report_names_directory_and_free_space() {
        let mut world = World::serving(Role::Ingestion);
        world.node.settings.min_disk_free = 5 << 30;
        let disk_free = Some(1 << 30);
        let see = |world: &mut World| {
            drop(world.apply(Event::Machine(MachineSample {
                disk_free,
                ..MachineSample::default()
            })));
        };
        let found = reported(&mut world, &kinds::DISK_FULL, 60, &see);
        assert_eq!(
            found,
            ["me (1.0 GiB free at /recordings, 5.0 GiB required)"]
        );
    }

    #[test]
    fn backlog_of_uploads_is_reported_without_an_error() {
        let waits = |minutes| {
            let archived = Archived {
                left: 90,
                longest_wait: Duration::from_mins(minutes),
                ..Archived::default()
            };
            move |world: &mut World| drop(world.apply(Event::Archived(archived.clone())))
        };
        let mut world = World::serving(Role::Ingestion);
        let mut after = |seconds, minutes| {
            reported(&mut world, &kinds::ARCHIVE_BEHIND, seconds, &waits(minutes))
        };
        assert_eq!(after(400, 9), [] as [&str; 0]);
        // A restarted agent counts every file until it has compared it with the archive.
        assert_eq!(after(200, 9_000), [] as [&str; 0]);
        assert_eq!(
            after(200, 45),
            ["me (90 files to upload, the oldest from 45 minutes ago)"]
        );
        assert_eq!(after(10, 0), [] as [&str; 0]);
    }

    #[test]
    fn archive_error_is_reported_and_truncated() {
        let why = "s3:PutObject: the storage answers 403 ".to_owned() + &"\u{e4}".repeat(60_000);
        let sees = |why: Option<&String>| {
            let archived = Archived {
                left: 1,
                why: why.cloned(),
                ..Archived::default()
            };
            move |world: &mut World| drop(world.apply(Event::Archived(archived.clone())))
        };
        let mut world = World::serving(Role::Ingestion);
        let found = reported(&mut world, &kinds::ARCHIVE_FAILS, 40, &sees(Some(&why)));
        assert!(
            found[0].starts_with("me (s3:PutObject: ") && found[0].len() < 2 * MAX_REASON_BYTES,
            "{found:?}"
        );
        assert_eq!(
            reported(&mut world, &kinds::ARCHIVE_FAILS, 10, &sees(None)),
            [] as [&str; 0]
        );
    }
}
