//! What only this node can see, and tells the others: what its edges find, its load balancers, its MediaMTX's file, workers that
//! did not hear of its drain, its cloud where it orchestrates.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use mtxfleet_leader::{Member, Note};
use mtxfleet_wire::{
    DrainView, Finding, HealthReport, Ill, LegEnd, LegOutcome, Mono, NodeState, Phase, Role, ServerHealth, StreamName,
    WorkerId,
};

use super::{Verdict, kinds, names};
use crate::View;
use crate::cameras::UNREACHABLE_AFTER;
use crate::memory::since_when;
use crate::publishing::Parts;
use crate::publishing::balancers::Balancers;
use crate::server::sample::Open;

/// Nobody hears whether such a worker was put right, until the next drain.
const DEAF_FOR: Duration = Duration::from_secs(3_600);

/// Of others' words, such as a cloud's: a report that is too long is not gossiped.
const WHY_BYTES: usize = 400;

/// What this node's configuration lets one expect.
#[derive(Debug, Clone, Copy)]
pub struct Expected {
    /// Where MediaMTX is to ask for streams, on a distribution node.
    pub resolver: SocketAddr,
    /// It has seeds beside itself.
    pub others: bool,
    /// Some of them on other machines.
    pub elsewhere: bool,
    /// What `[access]` leaves to anybody (none: there is no such section).
    pub open: Option<Open>,
    /// The agent writes MediaMTX's file.
    pub writes_file: bool,
    /// The cluster key is being replaced: some nodes use the one, some the other.
    pub two_keys: bool,
}

impl Verdict {
    /// For the next load report. `archive_fails`: why the archive takes nothing.
    pub(crate) fn find_own(
        &mut self,
        view: View<'_>,
        of: Parts<'_>,
        balancers: &Balancers,
        archive_fails: Option<&str>,
    ) {
        let (me, now) = (&view.settings.id, view.now.mono);
        self.is_last = is_last(view, self.is_last);
        self.silent_paths = silent_paths(view, &self.silent_paths, |stream| of.cameras.manages(stream));
        let knows_nobody = view.fleet.others().next().is_none();
        let hears_nobody =
            if knows_nobody { view.settings.expected.others && !self.is_last } else { view.is_cut_off() };
        let mut found = Vec::from_iter(hears_nobody.then(|| kinds::HEARS_NOBODY.found(me, "")));
        // Of two findings of one kind the first is told.
        let silent = balancers.missing(view);
        if !silent.is_empty() {
            found.push(kinds::BALANCER_SILENT.found(me, format!("nothing comes from {}", silent.join(", "))));
        }
        found.extend(names::astray(view, &self.names));
        found.extend(names::hiding_clients(view, &self.names));
        found.extend(self.diagnostics.iter().cloned());
        found.extend(names::unasked(view, &self.names));
        // Where it knows nobody at all, that is told.
        let is_apart = view.settings.expected.elsewhere && !of.health.probing.has_met && !knows_nobody;
        found.extend(is_apart.then(|| kinds::SEEDS_SILENT.found(me, "")));
        found.extend(archive_fails.map(|why| kinds::ARCHIVE_FAILS.found(me, why)));
        found.extend(disk(view, &of.health.report));
        found
            .extend(of.sizing.cloud.iter().filter_map(|cloud| refused_by_cloud(view.role(), cloud.growing.notes(now))));
        found.extend(told_of_paths(view, &self.silent_paths));
        let is_there = |name: &str| {
            let mut streams = view.fleet.everyone().flat_map(Member::streams);
            streams.any(|stream| stream.owned && stream.ready && stream.name.as_str() == name)
        };
        found.extend(view.server.refused.findings(me, is_there));
        let cameras_publish = of.health.availability.knows_publishers();
        found.extend(other_file(view, cameras_publish).map(|why| kinds::OTHER_FILE.found(me, why)));
        let drain = of.drain.view(now);
        let deaf = drain.iter().flat_map(|drain| deaf(drain, view));
        found.extend(deaf.map(|worker| kinds::WORKER_DEAF.found(worker, format!("it reads at {me}"))));
        // What is worse is not left out for what is many.
        found.sort_by_key(|finding| std::cmp::Reverse(kinds::Kind::of(&finding.problem).map(|kind| kind.severity)));
        found.truncate(Finding::SAID);
        for Finding { concerned, .. } in &mut found {
            concerned.why.truncate(concerned.why.floor_char_boundary(WHY_BYTES));
        }
        self.own = found;
    }
}

/// Which disk is full, and what it lacks: the others know only that one is.
fn disk(view: View<'_>, health: &HealthReport) -> Option<Finding> {
    let is_told = view.state != NodeState::Offline && health.ills.contains(&Ill::Disk);
    let why = view.full_disk().filter(|_| is_told)?;
    let asks = if health.hopeless { "; it asks to be replaced" } else { "" };
    Some(kinds::DISK_FULL.found(&view.settings.id, why + asks))
}

/// What the cloud does not do for the role that this node orchestrates.
fn refused_by_cloud(role: Role, notes: Vec<Note>) -> Option<Finding> {
    let is_of_cloud = |note: &Note| {
        matches!(
            note,
            Note::CloudFailed(_) | Note::GroupAtMost { .. } | Note::LaunchesNone { .. } | Note::NotEnded { .. }
        )
    };
    let notes = notes.into_iter().filter(is_of_cloud);
    kinds::CLOUD_FAILS.found_for(role, notes.map(|note| note.to_string()))
}

/// Cameras that MediaMTX pulls by its own file and that nobody delivers, and since when. Of those that the fleet `manages` the
/// inventory's own part tells.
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
    let silent = view.server.paths.iter().filter(|path| path.is_pulled() && !path.available);
    let silent = silent.filter(|path| !view.server.is_on_demand(&path.name));
    let silent = silent.filter_map(|path| StreamName::new(path.name.as_str()).ok());
    since_when(before, view.now.mono, silent.filter(|stream| !manages(stream) && !delivers(stream)))
}

/// Not all of very many: what else is wrong has to be told, too.
fn told_of_paths(view: View<'_>, silent: &BTreeMap<StreamName, Mono>) -> impl Iterator<Item = Finding> {
    let lasts = silent.iter().filter(move |(_, since)| view.now.mono.since(**since) >= UNREACHABLE_AFTER);
    let unit = match view.settings.facts.unit.as_str() {
        "" => "mediamtx".to_owned(),
        unit => format!("mediamtx@{unit}"),
    };
    let why = format!("a path of mediamtx.yml at {}; `journalctl -u {unit}` there says why", view.settings.id);
    lasts.take(Finding::SAID / 2).map(move |(stream, _)| kinds::CAMERA_SILENT.found(stream, why.as_str()))
}

/// What shows that a MediaMTX that is up runs with another file. `cameras_publish`: not all are pulled.
fn other_file(view: View<'_>, cameras_publish: bool) -> Option<String> {
    if view.server.health != ServerHealth::Up {
        return None;
    }
    let is_foreign = view.settings.expected.writes_file && view.server.own_file.lacks_fleet;
    let login = is_foreign.then(|| "it does not know the fleet's own login".to_owned());
    // A login that waits until nobody is connected is told with what ends that.
    let lets_in = lets_in(view).filter(|_| !view.server.waits_for("authMethod"));
    let signs = [lets_in, leads_nowhere(view, cameras_publish), login];
    let signs: Vec<String> = signs.into_iter().flatten().collect();
    (!signs.is_empty()).then(|| signs.join("; "))
}

/// Who gets in past `[access]`.
fn lets_in(view: View<'_>) -> Option<String> {
    let (seen, wanted) = view.server.own_file.open.zip(view.settings.expected.open)?;
    let does = match (seen.publish && !wanted.publish, seen.watch && !wanted.watch) {
        (false, false) => return None,
        (true, false) => "publishes",
        (false, true) => "watches",
        (true, true) => "publishes and watches",
    };
    Some(format!("anybody {does} without a login, whatever [access] says"))
}

/// Why cameras or readers find nothing.
fn leads_nowhere(view: View<'_>, cameras_publish: bool) -> Option<String> {
    let takes = view.server.own_file.takes.as_ref()?;
    let resolver = view.settings.expected.resolver;
    match view.role() {
        Role::Distribution if !takes.asks.contains(&resolver.port()) => {
            Some(format!("no path in it leads to this agent, at {resolver}"))
        }
        Role::Ingestion if !takes.publishers && (cameras_publish || view.settings.cameras.is_none()) => {
            Some("no path in it takes a camera that publishes".to_owned())
        }
        Role::Distribution | Role::Ingestion => None,
    }
}

/// Whether all others have left service. Gossip forgets them some time later; `before` is what was so until then.
fn is_last(view: View<'_>, before: bool) -> bool {
    let mut others = view.fleet.others().peekable();
    if others.peek().is_none() {
        return before;
    }
    // One that is drained says that it leaves, and is forgotten at once.
    others.all(|member| member.has_left())
}

/// Of `host:port`.
pub fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Workers that had all the time there is to say that they heard of the drain, and did not.
fn deaf<'a>(drain: &'a DrainView, view: View<'_>) -> BTreeSet<&'a WorkerId> {
    // One that is over was perhaps cancelled in its first phase, which is then the last that it names.
    let had_time = drain.phase.map_or(drain.phases.len() > 1, |phase| phase > Phase::PreNotification);
    let is_of_now = drain.record.as_ref().is_none_or(|record| view.now.wall.since(record.ended) < DEAF_FOR);
    let stayed = |leg: &&LegOutcome| matches!(leg.how, LegEnd::Here | LegEnd::Disconnected) && !leg.acknowledged;
    drain.legs.iter().filter(|_| had_time && is_of_now).filter(stayed).map(|leg| &leg.worker).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use mtxfleet_drain::Archived;
    use mtxfleet_leader::Peer;

    use super::*;
    use crate::event::Event;
    use crate::server::sample::{MachineSample, OwnFile, PathSample, ServerSample};
    use crate::tests::{World, peer, stream};

    /// Whom a problem concerns, after seconds in each of which this is seen.
    fn told(world: &mut World, problem: &kinds::Kind, seconds: u64, see: &dyn Fn(&mut World)) -> Vec<String> {
        for _ in 0..seconds {
            see(world.after(1_000));
            world.apply(Event::Tick);
        }
        let problems = world.node.health_view(world.now, "main").problems.into_iter();
        let told = problems.filter(|told| told.problem == problem.id).flat_map(|told| told.concerns);
        told.map(|concerned| concerned.to_string()).collect()
    }

    #[test]
    fn a_dead_camera_of_mediamtx_own_file_is_told_unless_it_is_there_elsewhere_or_only_on_demand() {
        let path = |name: &str, available| PathSample {
            name: name.to_owned(),
            available,
            source: "rtspSource".to_owned(),
            ..PathSample::default()
        };
        let own_file = Arc::new(OwnFile { on_demand: vec!["seldom".to_owned()], ..OwnFile::default() });
        let see = |world: &mut World| {
            let elsewhere = Peer { streams: [stream("twice", true, &[])].into(), ..peer("b", Role::Ingestion) };
            world.apply(Event::Peers(vec![elsewhere]));
            let paths = vec![path("dead", false), path("seldom", false), path("twice", false), path("well", true)];
            let (at, own_file) = (world.now.mono, Arc::clone(&own_file));
            world.apply(Event::Server(Ok(ServerSample { at, paths, own_file, ..ServerSample::default() })));
        };
        let mut world = World::serving(Role::Ingestion);
        assert_eq!(told(&mut world, &kinds::CAMERA_SILENT, 12, &see), [] as [&str; 0]);
        let dead = |unit| format!("dead (a path of mediamtx.yml at me; `journalctl -u {unit}` there says why)");
        assert_eq!(told(&mut world, &kinds::CAMERA_SILENT, 5, &see), [dead("mediamtx")]);
        world.node.settings.facts.unit = "second".to_owned();
        assert_eq!(told(&mut world, &kinds::CAMERA_SILENT, 3, &see), [dead("mediamtx@second")]);
    }

    #[test]
    fn a_full_disk_is_told_with_its_folder_and_what_it_lacks() {
        let mut world = World::serving(Role::Ingestion);
        world.node.settings.min_disk_free = 5 << 30;
        let disk_free = Some(1 << 30);
        let see = |world: &mut World| {
            drop(world.apply(Event::Machine(MachineSample { disk_free, ..MachineSample::default() })));
        };
        let found = told(&mut world, &kinds::DISK_FULL, 60, &see);
        assert_eq!(found, ["me (1.0 GiB free at /recordings, 5.0 GiB wanted)"]);
    }

    #[test]
    fn an_archive_that_takes_nothing_is_told_in_few_words() {
        let why = "s3:PutObject: the storage answers 403 ".to_owned() + &"\u{e4}".repeat(60_000);
        let sees = |why: Option<&String>| {
            let archived = Archived { left: 1, why: why.cloned(), ..Archived::default() };
            move |world: &mut World| drop(world.apply(Event::Archived(archived.clone())))
        };
        let mut world = World::serving(Role::Ingestion);
        let found = told(&mut world, &kinds::ARCHIVE_FAILS, 40, &sees(Some(&why)));
        assert!(found[0].starts_with("me (s3:PutObject: ") && found[0].len() < 2 * WHY_BYTES, "{found:?}");
        assert_eq!(told(&mut world, &kinds::ARCHIVE_FAILS, 10, &sees(None)), [] as [&str; 0]);
    }
}
