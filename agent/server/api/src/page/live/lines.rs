//! Converts a snapshot into the status page's data: one keyed JSON value, called a line, per
//! displayed item. Numbers are rounded so that the values rarely change.

use std::collections::{BTreeMap, BTreeSet};

use mtxfleet_node::problems::kinds::FRAMES_LOST;
use mtxfleet_wire::{
    BalancerClients, BalancerRecord, BalancerView, CameraFault, DecisionView, DrainReport,
    HealthView, LoadReport, MemberView, MetricView, NodeId, OrchestratorView, Problem, StreamName,
    StreamView, UnixMillis, WorkerRecord,
};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};

use super::WorkersResult;
use super::day::Days;
use super::moves::Moves;
use crate::Snapshot;

/// Streams and workers are all sent to the page as long as there are no more than this many. In a
/// longer list, healthy ones are sent only when the page asks for all of them.
const MAX_ALWAYS_SENT: usize = 200;

/// The maximum number of names listed, both for the streams in a drain and for the nodes that serve
/// a stream.
const MAX_NAMES: usize = 5;

/// The age in milliseconds from which a node's report is shown as stale. Nodes report every second.
/// The displayed age is rounded down to a multiple of this value.
const STALE_REPORT_MS: u64 = 5_000;
/// Workers publish a record every 3 s. A worker whose record is older than this is shown as not
/// responding.
const STALE_WORKER_MS: u64 = 10_000;

#[derive(Debug)]
pub struct Line {
    pub json: Box<RawValue>,
    /// Whether this is a healthy item in a long list, which is sent only on request.
    pub is_detail: bool,
}

/// Builds the status page's data as one JSON value per displayed item, by key.
pub fn build(
    now: &Snapshot,
    found: &WorkersResult,
    states: &[BalancerView],
    days: &Days,
    moves: &mut Moves,
) -> BTreeMap<String, Line> {
    let mut lines = Lines::default();
    let problems = &now.health.problems;
    let fleet = &now.fleet;
    let loads = fleet
        .members
        .iter()
        .filter_map(|member| member.load.as_ref());

    // The URL prefix at which streams can be watched, or empty if there is none.
    let watch = loads
        .map(|load| load.watch.as_str())
        .max()
        .unwrap_or_default();

    // The page reloads itself when the agent's version changes.
    let agent = env!("CARGO_PKG_VERSION");
    lines.add("fleet", &json!({ "cluster": fleet.cluster, "seen_by": fleet.seen_by, "agent": agent, "watch": watch }));
    for view in &now.orchestrators {
        // Leave the scaling decisions out here, because the loop below adds each one under its own
        // key.
        lines.add(
            &format!("role/{}", view.role),
            &OrchestratorView {
                decisions: Vec::new(),
                ..view.clone()
            },
        );

        for view in &view.decisions {
            let key = format!(
                "decision/{}/{:020}.{}",
                view.role, view.first.0, view.number
            );
            lines.add(&key, &decision(view, fleet.at));
        }
    }

    days.lock()
        .iter()
        .for_each(|(role, day)| lines.add(&format!("day/{role}"), day));
    lines.add("drains", &*days.drains.lock());

    for member in &fleet.members {
        lines.add(
            &format!("node/{}", member.node),
            &node(member, fleet.machine_of(member), fleet.at),
        );
        lines.add(
            &format!("figures/{}", member.node),
            &member.load.as_ref().map(metrics),
        );
    }

    for (address, holders) in BalancerView::holders(states) {
        lines.add(&format!("address/{address}"), &holders);
    }
    let balancers = found
        .as_ref()
        .and_then(|found| found.as_ref().ok())
        .map_or(&[][..], |found| &found.balancers);
    let BalancerClients { viewers, cameras } = BalancerClients::new(balancers, None);
    for (balancer, viewers) in viewers {
        lines.add(
            &format!("balancer/{balancer}"),
            &(cameras.get(balancer), viewers),
        );
    }

    let stalled = lines.add_streams(now.streams_with_silent(true), balancers, moves);
    lines.add("health", &health(&now.health, stalled));
    lines.add_workers(found, balancers, fleet.at, problems);
    lines.0
}

#[derive(Default)]
struct Lines(BTreeMap<String, Line>);

impl Lines {
    fn add(&mut self, key: &str, what: &impl Serialize) {
        self.add_item(key, what, false);
    }

    fn add_item(&mut self, key: &str, what: &impl Serialize, is_detail: bool) {
        if let Ok(json) = to_raw_value(what) {
            self.0.insert(key.to_owned(), Line { json, is_detail });
        }
    }

    /// Returns the number of streams that are not flowing.
    fn add_streams(
        &mut self,
        views: Vec<StreamView>,
        balancers: &[BalancerRecord],
        moves: &mut Moves,
    ) -> usize {
        let mut by_name: BTreeMap<&StreamName, Vec<&StreamView>> = BTreeMap::new();
        views
            .iter()
            .for_each(|view| by_name.entry(&view.stream.name).or_default().push(view));

        let streams: Vec<(&StreamName, Stream<'_>)> = by_name
            .into_iter()
            .map(|(name, views)| (name, Stream::from_views(name, &views, balancers)))
            .collect();

        // A node that is still trying to connect to a camera does not count as its owner.
        let ready_streams = streams.iter().filter(|(_, stream)| stream.ready);
        moves.observe(
            ready_streams
                .filter_map(|(name, stream)| Some((*name, stream.owner?, stream.owned_since))),
        );
        self.add("moves", moves.last());

        let stalled = streams.iter().filter(|(_, stream)| !stream.flowing).count();
        self.add(
            "streams",
            &Counts {
                count: streams.len(),
                ailing: stalled,
                few: MAX_ALWAYS_SENT,
                why: "",
            },
        );

        let viewers = streams
            .iter()
            .map(|(_, stream)| stream.readers)
            .fold(0, u32::saturating_add);
        let workers: usize = streams.iter().map(|(_, stream)| stream.workers).sum();
        self.add("totals", &json!({ "viewers": viewers, "workers": workers }));

        for (name, stream) in &streams {
            self.add_item(
                &format!("stream/{name}"),
                stream,
                streams.len() > MAX_ALWAYS_SENT && stream.flowing,
            );
        }
        stalled
    }

    /// Adds the workers, or nothing if their records have not been read yet.
    fn add_workers(
        &mut self,
        found: &WorkersResult,
        balancers: &[BalancerRecord],
        at: UnixMillis,
        problems: &[Problem],
    ) {
        let (records, left_out, why): (&[WorkerRecord], usize, &str) = match found {
            Some(Ok(found)) => (&found.records, found.left_out, ""),
            Some(Err(why)) => (&[], 0, why),
            None => return,
        };
        let lost = || {
            problems
                .iter()
                .filter(|problem| problem.problem == FRAMES_LOST.id)
        };
        let named: BTreeSet<&str> = lost()
            .flat_map(|problem| &problem.concerns)
            .map(|subject| subject.name.as_str())
            .collect();

        // The health summary names only the first few workers that lose frames. If its list is
        // truncated, any worker that has ever lost frames may be among the omitted ones.
        let has_more = lost().any(|problem| problem.more > 0);
        let to_entry = |record: &WorkerRecord| {
            let name = record.worker.reading(&record.stream);
            let mut worker = Worker::from_record(record, at);
            worker.loses = named.contains(&*name) || has_more && worker.lost + worker.missed > 0;
            (name, worker)
        };
        let workers: Vec<(String, Worker)> = records
            .iter()
            .filter(|record| record.worker.balancer_among(balancers).is_none())
            .map(to_entry)
            .collect();
        let ailing = workers
            .iter()
            .filter(|(_, worker)| worker.is_unhealthy())
            .count();

        self.add(
            "workers",
            &Counts {
                count: workers.len() + left_out,
                ailing,
                few: MAX_ALWAYS_SENT,
                why,
            },
        );

        for (name, worker) in &workers {
            let is_detail = workers.len() > MAX_ALWAYS_SENT && !worker.is_unhealthy();
            self.add_item(&format!("worker/{name}"), worker, is_detail);
        }
    }
}

#[derive(Serialize)]
struct Counts<'a> {
    count: usize,
    ailing: usize,
    /// The largest list that is always sent in full. If `count` exceeds it, healthy items are sent
    /// only when the page asks for them.
    few: usize,
    /// The error that currently prevents the worker records from being read, for display on the
    /// status page. It is empty if there is none.
    #[serde(skip_serializing_if = "str::is_empty")]
    why: &'a str,
}

/// A camera becomes a problem only after a grace period, but its row shows it as offline
/// immediately. The summary must not contradict that row.
fn health(health: &HealthView, stalled: usize) -> Value {
    let summary = match stalled {
        1 if health.healthy => "1 camera is not streaming.".to_owned(),
        2.. if health.healthy => format!("{stalled} cameras are not streaming."),
        _ => health.summary.clone(),
    };
    json!({ "well": health.healthy && stalled == 0, "summary": summary, "problems": health.problems })
}

fn decision(view: &DecisionView, at: UnixMillis) -> Value {
    let load = |load: &MetricView| json!([load.metric, rounded(load.known as u64), load.missing]);
    json!({
        "first": view.first,
        // `null` means that the decision is still current.
        "last": (at.since(view.last).as_millis() as u64 > 2 * STALE_REPORT_MS).then_some(view.last),
        "effect": view.effect,
        "outcome": view.outcome,
        "reasons": view.reasons,
        "victims": view.victims,
        "serving": view.inputs.serving,
        "launching": view.inputs.launching,
        "draining": view.inputs.draining,
        "unhealthy": view.inputs.unhealthy,
        "loads": view.inputs.loads.iter().map(load).collect::<Value>(),
    })
}

fn node(member: &MemberView, machine: &str, at: UnixMillis) -> Value {
    let facts = member.facts.as_ref();
    let rebalanced = member
        .load
        .iter()
        .flat_map(|load| &load.rebalancing)
        .flat_map(|it| &it.history);
    json!({
        "rebalanced": rebalanced.map(|entry| json!([entry.at, entry.to_string()])).collect::<Value>(),
        "machine": machine,
        "liveness": member.liveness,
        "role": facts.map(|facts| facts.role),
        "zone": facts.map_or("", |facts| &facts.zone),
        "version": facts.map_or("", |facts| &facts.version),
        "started": facts.map(|facts| facts.started),
        "load": member.load.as_ref().map(|report| load(report, at)),
        "cameras": member.cameras,
        "drain": member.drain.as_ref().map(drain),
        "moves": member.moves.as_ref().map(drain),
    })
}

fn load(load: &LoadReport, at: UnixMillis) -> Value {
    let old = at.since(load.sampled).as_millis() as u64 / STALE_REPORT_MS * STALE_REPORT_MS;
    json!({
        "state": load.state,
        "server": load.server,
        "mediamtx": load.mediamtx_version,
        "capacity": load.capacity.0,
        "redis": load.redis,
        "protected": load.protected,
        "declines": load.declines,
        "anybody_publishes": load.anybody_publishes == Some(true),
        "notes": load.notes,
        "health": load.health,
        // The age of the report in milliseconds, if it is stale.
        "old": (old > 0).then_some(old),
    })
}

/// Returns the node's metrics that change every second. They are sent to the status page under
/// their own key, so that the node's other data is not sent again.
///
/// The order is: cameras, workers, viewers, inbound bit/s, outbound bit/s, CPU percent, memory
/// percent, free disk bytes, discarded packets.
fn metrics(load: &LoadReport) -> [Option<u64>; 9] {
    let percent = |share: f32| (share * 100.0).round() as u64;
    [
        load.cameras.map(u64::from),
        load.workers.map(u64::from),
        load.viewers.map(u64::from),
        load.inbound.map(|bits| rounded(bits.0)),
        load.outbound.map(|bits| rounded(bits.0)),
        load.cpu.map(percent),
        load.memory.map(percent),
        load.disk_free.map(rounded),
        Some(rounded(load.discarded_packets)),
    ]
}

fn drain(report: &DrainReport) -> Value {
    let first = |order: &[u8]| report.nodes.get(usize::from(*order.first()?));
    // List the first few streams that the drain moves, each with its preferred target node.
    let streams: Vec<_> = report
        .streams
        .iter()
        .take(MAX_NAMES)
        .map(|(name, order)| (name, first(order)))
        .collect();
    json!({
        "id": report.id,
        "phase": report.phase,
        "started": report.started,
        "deadline": report.deadline,
        "waiting_for": report.waiting_for,
        "waiting_more": report.waiting_more,
        "streams": streams,
        "more": report.streams.len() - streams.len(),
    })
}

#[derive(Serialize)]
struct Stream<'a> {
    /// The ingestion node that receives the stream from its camera.
    owner: Option<&'a NodeId>,
    #[serde(skip)]
    owned_since: UnixMillis,
    since: UnixMillis,
    ready: bool,
    flowing: bool,
    pushed: bool,
    why: Option<CameraFault>,
    bitrate: Option<u64>,
    workers: usize,
    readers: u32,
    /// The first few distribution nodes that serve the stream.
    at: Vec<&'a NodeId>,
    more: usize,
    #[serde(skip_serializing_if = "String::is_empty")]
    through: String,
}

impl<'a> Stream<'a> {
    /// Merges all nodes' reports on one stream.
    fn from_views(
        name: &StreamName,
        views: &[&'a StreamView],
        balancers: &[BalancerRecord],
    ) -> Self {
        let through = BalancerClients::new(balancers, Some(name));
        let rank =
            |view: &&&StreamView| (view.stream.flowing, view.stream.ready, view.stream.claim);
        let owner = views
            .iter()
            .filter(|view| view.stream.owned)
            .max_by_key(rank);

        // If the stream has no owner, use the best report from a distribution node.
        let best = owner
            .or_else(|| views.iter().max_by_key(rank))
            .map(|view| &view.stream);
        let read_at: Vec<&NodeId> = views
            .iter()
            .filter(|view| !view.stream.owned)
            .map(|view| &view.node)
            .collect();
        let at: Vec<&NodeId> = read_at.iter().copied().take(MAX_NAMES).collect();
        let readers = views.iter().map(|view| view.stream.readers);

        // Count distinct workers, because one worker may have legs on two nodes.
        let legs = views
            .iter()
            .flat_map(|view| &view.stream.legs)
            .map(|leg| &leg.worker);
        let workers: BTreeSet<_> = legs
            .clone()
            .filter(|worker| worker.balancer_among(balancers).is_none())
            .collect();

        // Find the balancers that read the stream but send no records of their clients. Each has at
        // least one viewer, because a balancer reads a stream only while a viewer watches it.
        let unreported: BTreeSet<_> = legs
            .filter_map(|worker| worker.balancer())
            .filter(|name| balancers.iter().all(|record| record.balancer != *name))
            .collect();
        Self {
            owner: owner.map(|view| &view.node),
            owned_since: best.map_or(UnixMillis(0), |stream| stream.since),
            since: best.map_or(UnixMillis(0), |stream| stream.live_since()),
            ready: best.is_some_and(|stream| stream.ready),
            flowing: owner.is_some() && best.is_some_and(|stream| stream.ready && stream.flowing),
            pushed: best.is_some_and(|stream| stream.pushed),
            why: views.iter().find_map(|view| view.why),
            bitrate: best
                .and_then(|stream| stream.bitrate)
                .map(|bits| rounded(bits.0)),
            workers: workers.len(),
            readers: readers
                .chain(through.viewers.values().copied())
                .fold(unreported.len() as u32, u32::saturating_add),
            through: through.to_string(),
            more: read_at.len() - at.len(),
            at,
        }
    }
}

#[derive(Serialize)]
struct Worker {
    legs: usize,
    handovers: u64,
    unproven: u64,
    pause_ms: Option<u64>,
    lost: u64,
    missed: u64,
    replayed: u64,
    behind_ms: Option<u64>,
    /// The time in milliseconds since the worker's last record, if that record is stale.
    silent: Option<u64>,
    /// True if the health summary lists this worker as losing frames, or may have omitted it from a
    /// truncated list. The worker's lifetime loss counters alone do not indicate a current problem.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    loses: bool,
}

impl Worker {
    fn from_record(record: &WorkerRecord, at: UnixMillis) -> Self {
        let silent =
            at.since(record.updated).as_millis() as u64 / STALE_WORKER_MS * STALE_WORKER_MS;
        let counters = &record.counters;
        Self {
            legs: record.legs,
            handovers: counters.handovers,
            unproven: counters.unproven_handovers,
            pause_ms: record.last_pause_ms,
            lost: counters.lost_packets,
            missed: counters.missed_frames,
            replayed: rounded(counters.replayed),
            behind_ms: record.backlog_ms.map(rounded),
            silent: (silent > 0).then_some(silent),
            loses: false,
        }
    }

    const fn is_unhealthy(&self) -> bool {
        self.legs == 0 || self.silent.is_some() || self.behind_ms.is_some() || self.loses
    }
}

/// Rounds down to two significant digits.
fn rounded(value: u64) -> u64 {
    let mut unit = 1;
    while value / unit >= 100 {
        unit *= 10;
    }
    value / unit * unit
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_is_not_healthy_above_an_offline_camera() {
        let mut view =
            Snapshot::starting("fleet", &NodeId::new("m1").expect("valid"), UnixMillis(1)).health;
        view.healthy = true;
        view.summary = "Healthy".to_owned();
        assert_eq!(health(&view, 0)["summary"], "Healthy");
        assert_eq!(health(&view, 1)["summary"], "1 camera is not streaming.");
        assert_eq!(health(&view, 1)["well"], false);
    }
}
