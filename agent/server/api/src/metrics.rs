//! Renders `/metrics` in the Prometheus text format from the current snapshot.
//! `docs/ref/metrics.md` lists all metrics.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use mtxfleet_leader::rebalance::Usage;
use mtxfleet_node::problems::kinds;
use mtxfleet_sys::clock::Clock;
use mtxfleet_sys::metrics;
pub use mtxfleet_sys::metrics::{Collector, Metric, Sample};
use mtxfleet_wire::{
    Amounts, AvailabilitySubject, Bitrate, ElectionStatusView, HealthFault, Liveness, NodeState,
    Problem, Resource, Role, ServerHealth,
};
use prometheus::proto::{Counter, Gauge, LabelPair, Metric as Point, MetricFamily, MetricType};
use prometheus::{Encoder, TextEncoder};

use super::{Snapshot, amplification, auth, drains, former_metrics, serve};

/// The source of `/metrics`. It combines the snapshot's metrics with those of registered
/// collectors.
#[derive(Default)]
pub struct Metrics {
    collectors: Mutex<Vec<Collector>>,
}

impl std::fmt::Debug for Metrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Metrics")
    }
}

impl Metrics {
    /// Adds a collector's samples to `/metrics`. Every new metric must be listed in
    /// `docs/ref/metrics.md`.
    pub fn register_collector(&self, collector: Collector) {
        self.collectors
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(collector);
    }

    /// Returns the body of a `/metrics` response.
    pub fn render(&self, snapshot: &Snapshot) -> String {
        let mut samples = of_snapshot(snapshot);
        for collector in self
            .collectors
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .iter()
        {
            samples.extend(collector());
        }

        let former: Vec<Sample> = samples.iter().filter_map(former_metrics::copy).collect();
        samples.extend(former);
        let mut families = families(samples);
        families.push(drains::phases(&snapshot.drained));

        let mut text = Vec::new();
        if let Err(error) = TextEncoder::new().encode(&families, &mut text) {
            tracing::error!(%error, "cannot encode metrics");
        }
        String::from_utf8(text).unwrap_or_default()
    }
}

fn families(samples: Vec<Sample>) -> Vec<MetricFamily> {
    let mut families: BTreeMap<&'static str, MetricFamily> = BTreeMap::new();
    for sample in samples {
        let metric = sample.metric;
        let kind = if metric.is_counter {
            MetricType::COUNTER
        } else {
            MetricType::GAUGE
        };
        let family = families
            .entry(metric.name)
            .or_insert_with(|| family(metric.name, metric.help, kind));
        let mut point = Point::from_label(sample.labels.into_iter().map(label).collect());
        if metric.is_counter {
            let mut counter = Counter::default();
            counter.set_value(sample.value);
            point.set_counter(counter);
        } else {
            let mut gauge = Gauge::default();
            gauge.set_value(sample.value);
            point.set_gauge(gauge);
        }

        family.mut_metric().push(point);
    }

    families.into_values().collect()
}

pub(super) fn family(name: &str, help: &str, kind: MetricType) -> MetricFamily {
    let mut family = MetricFamily::default();
    family.set_name(name.to_owned());
    family.set_help(help.to_owned());
    family.set_field_type(kind);
    family
}

pub(super) fn label((name, value): (&str, String)) -> LabelPair {
    let mut label = LabelPair::default();
    label.set_name(name.to_owned());
    label.set_value(value);
    label
}

metrics! {
    METRICS;
    gauge BUILD = "mtxfleet_build_info", "Always 1. Labels: `version`.";
    gauge NODE = "mtxfleet_node_info", "Always 1. Labels: `node`, `cluster`, `role`, `zone`.";
    gauge STARTED = "mtxfleet_start_time_seconds", "Start time of the agent, as a Unix timestamp.";
    gauge STATE = "mtxfleet_node_state",
        "1 for the current state of this node. Labels: `state` (`active`, `draining`, `offline`).";
    gauge READY = "mtxfleet_node_ready", "1 if this node accepts new sessions (`/readyz`).";
    gauge PHASE = "mtxfleet_drain_phase", "Phase of the current drain, from 1 to 5, or 0 if the node is not draining.";
    gauge PHASE_AGE = "mtxfleet_drain_phase_seconds", "Time spent in the current drain phase.";
    gauge CAMERAS = "mtxfleet_cameras",
        "Number of cameras on this node, counting its ready streams and the pulled cameras that \
         are not responding.";
    gauge WORKERS = "mtxfleet_workers", "Distinct AI workers reading from this node. Load balancers are not included.";
    gauge VIEWERS = "mtxfleet_viewers",
        "Number of viewer connections to this node. A load balancer counts once for each stream \
         that it shares among its viewers.";
    gauge INBOUND = "mtxfleet_inbound_bytes_per_second",
        "Traffic received by MediaMTX, excluding cameras that another node has taken over.";
    gauge OUTBOUND = "mtxfleet_outbound_bytes_per_second", "Traffic sent by MediaMTX.";
    gauge CAPACITY = "mtxfleet_capacity_bytes_per_second",
        "Configured maximum outbound traffic of this node.";
    gauge USED_CAPACITY = "mtxfleet_used_capacity_ratio",
        "Load of this node as a fraction of its capacity. Labels: `resource` (`clients`, \
         `inbound`, `outbound`, `cpu`).";
    gauge CPU = "mtxfleet_cpu_ratio", "CPU utilization across all cores.";
    gauge MEMORY = "mtxfleet_memory_ratio", "Fraction of memory in use.";
    gauge DISK = "mtxfleet_disk_free_bytes", "Free space on the recordings disk.";
    gauge SERVER = "mtxfleet_mediamtx_up", "1 if MediaMTX is responding normally.";
    gauge SAMPLE_AGE = "mtxfleet_sample_age_seconds",
        "Age of the latest MediaMTX and machine metrics. They are ignored once older than 10 s.";
    gauge HEALTH_FAULT = "mtxfleet_node_health_check_failing",
        "1 for each health check that is failing on this node. Labels: `check` (`server`, \
         `api`, `rtsp`, `streams`, `disk`).";
    gauge RESTARTS = "mtxfleet_mediamtx_restarts",
        "Number of times that the agent has restarted MediaMTX since the node became unhealthy.";
    gauge NEEDS_REPLACEMENT = "mtxfleet_node_needs_replacement", "1 if this node has asked to be replaced.";
    gauge UNREACHABLE = "mtxfleet_peers_unreachable", "Number of live nodes whose RTSP port this node cannot reach.";
    gauge AVAILABILITY = "mtxfleet_availability_ratio",
        "Fraction of the observed time in which this node or a cluster was available. Labels: \
         `of` (`node`, `cluster`), `name`, `window` (`day`, `week`, `month`).";
    gauge PROBLEMS = "mtxfleet_problems",
        "Number of nodes, streams or other subjects affected by each problem, across the fleet \
         as this agent sees it. Labels: `problem` (a heading in the runbook), `severity` \
         (`note`, `warning`, `critical`).";
    gauge REGISTRY = "mtxfleet_registry_reachable",
        "1 if Redis is reachable and accepts writes. Absent if Redis is not configured.";
    gauge MEMBERS = "mtxfleet_members",
        "Known nodes, including this one. Labels: `role`, `liveness` (`alive`, `suspect`, `dead`).";
    gauge MEMBER_STATES = "mtxfleet_member_states",
        "Number of nodes in each state, excluding dead nodes. Labels: `role`, `state`.";
    gauge REPORT_AGE = "mtxfleet_member_report_age_seconds",
        "Age of each live node's report, by this node's clock. A value below -1 or above 5 \
         indicates clock skew. Labels: `node`.";
    gauge STREAMS = "mtxfleet_streams", "Streams on this node. Labels: `owned` (`true`, `false`).";
    gauge LISTED = "mtxfleet_inventory_cameras", "Cameras in the inventory that is in effect on this node.";
    gauge INVENTORY_OK = "mtxfleet_inventory_ok",
        "1 if the latest camera inventory is in effect, or 0 if it cannot be read or has \
         invalid entries.";
    gauge INVENTORIES = "mtxfleet_inventories",
        "Number of different camera inventories in effect on live nodes. More than 1 indicates \
         a misconfiguration.";
    gauge PULLED = "mtxfleet_cameras_pulled",
        "Cameras assigned to this node for pulling. Labels: `state` (`sound` if healthy, \
         `unreachable`, `in_the_way` for a path name conflict, `refused`).";
    gauge FLOWING = "mtxfleet_streams_flowing", "Streams on this node that are receiving data.";
    gauge PROTECTED = "mtxfleet_node_protected", "1 if this node is protected from being drained by autoscaling.";
    gauge ACTING = "mtxfleet_orchestrator_acting",
        "1 if this agent is the orchestrator for the role. A fleet has at most one per role. \
         Labels: `role`.";
    gauge DRY_RUN = "mtxfleet_orchestrator_dry_run",
        "1 if the role's orchestrator records its decisions without executing them. Labels: \
         `role`.";
    gauge PAUSED = "mtxfleet_orchestrator_paused", "1 while autoscaling is paused for the role. Labels: `role`.";
    gauge EPOCH = "mtxfleet_orchestrator_epoch", "Election term of the role's orchestrator. Labels: `role`.";
    gauge PLAN_EPOCH = "mtxfleet_plan_epoch",
        "Orchestrator election term in which the current autoscaling plan was made. Labels: \
         `role`.";
    gauge PLAN_SIZE = "mtxfleet_plan_nodes",
        "Number of nodes that should be serving or launching according to the current \
         autoscaling plan. Labels: `role`.";
    gauge PLAN_DRAINS = "mtxfleet_plan_drains",
        "Number of nodes that the current autoscaling plan drains. Labels: `role`.";
    gauge WANTED = "mtxfleet_wanted_nodes",
        "Number of nodes that the load required at the last autoscaling decision, limited to \
         the configured range. If this stays above \
         `mtxfleet_counted_nodes{condition=\"serving\"}`, new nodes are failing to start. \
         Labels: `role`.";
    gauge COUNTED = "mtxfleet_counted_nodes",
        "Number of nodes in each condition at the last autoscaling decision. Labels: `role`, \
         `condition` (`serving`, `launching`, `draining`, `unhealthy`).";
    counter DISCARDED = "mtxfleet_discarded_packets_total",
        "Packets that MediaMTX discarded because a reader was too slow.";
    counter DECISIONS = "mtxfleet_decisions_total",
        "Number of autoscaling decisions that this agent has made. It makes about two per \
         second while it is the orchestrator. Labels: `rule`, `outcome` (`nothing`, `grow`, \
         `shrink`).";
}

/// Returns all metrics that this crate defines, for the generated reference.
pub fn metric_definitions() -> impl Iterator<Item = &'static Metric> {
    let lists = [
        METRICS,
        amplification::METRICS,
        auth::METRICS,
        drains::METRICS,
        serve::METRICS,
    ];
    lists
        .into_iter()
        .flatten()
        .copied()
        .chain(former_metrics::definitions())
}

fn of_snapshot(snapshot: &Snapshot) -> Vec<Sample> {
    let mut samples = vec![
        BUILD.labelled(&[("version", env!("CARGO_PKG_VERSION"))], 1.0),
        READY.sample(flag(snapshot.ready.is_ok())),
        PHASE.sample(running(snapshot).map_or(0.0, |(phase, _)| phase)),
        PHASE_AGE.sample(running(snapshot).map_or(0.0, |(_, seconds)| seconds)),
    ];
    problems(snapshot, &mut samples);
    this_node(snapshot, &mut samples);
    cameras(snapshot, &mut samples);
    members(snapshot, &mut samples);
    availability(snapshot, &mut samples);
    orchestrators(snapshot, &mut samples);
    samples.extend(amplification::sample(snapshot));
    samples.extend(drains::samples(&snapshot.drained));

    let here = || {
        snapshot
            .streams
            .iter()
            .filter(|(node, _)| *node == snapshot.node.node)
            .flat_map(|(_, here)| &**here)
    };
    for owned in [true, false] {
        let count = here().filter(|stream| stream.owned == owned).count();
        samples.push(STREAMS.labelled(
            &[("owned", if owned { "true" } else { "false" })],
            count as f64,
        ));
    }

    samples.push(FLOWING.sample(here().filter(|stream| stream.flowing).count() as f64));
    samples
}

fn running(snapshot: &Snapshot) -> Option<(f64, f64)> {
    let drain = snapshot.drain.as_ref()?;
    Some((f64::from(drain.phase?.number()), drain.seconds_in_phase))
}

/// Emits a sample for every kind of problem, even when it is 0, so that alerts can resolve.
fn problems(snapshot: &Snapshot, samples: &mut Vec<Sample>) {
    for kind in kinds::ALL {
        let found = snapshot
            .health
            .problems
            .iter()
            .find(|problem| problem.problem == kind.id);
        let labels = [("problem", kind.id), ("severity", kind.severity.as_str())];
        samples.push(PROBLEMS.labelled(&labels, found.map_or(0, Problem::count) as f64));
    }
}

/// Emits this node's metrics. Unknown values are omitted rather than reported as 0.
fn this_node(snapshot: &Snapshot, samples: &mut Vec<Sample>) {
    let node = &snapshot.node;
    if let Some(facts) = &node.facts {
        let labels = [
            ("node", node.node.as_str()),
            ("cluster", &snapshot.fleet.cluster),
            ("role", facts.role.as_str()),
            ("zone", &facts.zone),
        ];
        samples.push(NODE.labelled(&labels, 1.0));
        samples.push(STARTED.sample(facts.started.0 as f64 / 1e3));
    }

    let Some(load) = &node.load else { return };
    for state in [NodeState::Active, NodeState::Draining, NodeState::Offline] {
        samples.push(STATE.labelled(&[("state", state.as_str())], flag(load.state == state)));
    }

    let bytes = |rate: Bitrate| rate.0 as f64 / 8.0;
    let known = [
        (&CAMERAS, load.cameras.map(f64::from)),
        (&WORKERS, load.workers.map(f64::from)),
        (&VIEWERS, load.viewers.map(f64::from)),
        (&INBOUND, load.inbound.map(bytes)),
        (&OUTBOUND, load.outbound.map(bytes)),
        (&CAPACITY, Some(bytes(load.capacity))),
        (&CPU, load.cpu.map(f64::from)),
        (&MEMORY, load.memory.map(f64::from)),
        (&DISK, load.disk_free.map(|bytes| bytes as f64)),
        (&SERVER, Some(flag(load.server == ServerHealth::Up))),
        (
            &SAMPLE_AGE,
            Some(Clock::wall().since(load.sampled).as_secs_f64()),
        ),
        (&REGISTRY, load.redis.map(flag)),
        (&PROTECTED, Some(flag(load.protected))),
        (&DISCARDED, Some(load.discarded_packets as f64)),
    ];

    let role = node.facts.as_ref().map(|facts| facts.role);
    if let Some(usage) =
        role.and_then(|role| Usage::from_report(&node.node, role, load, Amounts::default()))
    {
        for resource in Resource::ALL
            .into_iter()
            .filter(|&it| usage.capacity[it] > 0.0)
        {
            samples.push(
                USED_CAPACITY.labelled(&[("resource", resource.as_str())], usage.share(resource)),
            );
        }
    }

    if let Some(health) = &load.health {
        for fault in HealthFault::ALL {
            samples.push(HEALTH_FAULT.labelled(
                &[("check", fault.as_str())],
                flag(health.faults.contains(&fault)),
            ));
        }
        samples.push(RESTARTS.sample(f64::from(health.restarts)));
        samples.push(NEEDS_REPLACEMENT.sample(flag(health.needs_replacement)));
        samples.push(UNREACHABLE.sample(health.unreachable.len() as f64));
    }

    samples.extend(
        known
            .into_iter()
            .filter_map(|(metric, value)| Some(metric.sample(value?))),
    );
}

fn cameras(snapshot: &Snapshot, samples: &mut Vec<Sample>) {
    let Some(report) = &snapshot.node.cameras else {
        return;
    };
    samples.push(LISTED.sample(f64::from(report.listed)));
    samples.push(INVENTORY_OK.sample(flag(report.inventory.is_some() && report.problem.is_none())));

    let wrong = [
        ("unreachable", report.unreachable.count),
        ("in_the_way", report.conflicting.count),
        ("refused", report.refused.count),
    ];
    let healthy = report
        .pulled
        .saturating_sub(wrong.iter().map(|(_, count)| count).sum());
    for (state, count) in [("sound", healthy)].into_iter().chain(wrong) {
        samples.push(PULLED.labelled(&[("state", state)], f64::from(count)));
    }

    let alive = snapshot
        .fleet
        .members
        .iter()
        .filter(|member| member.liveness == Liveness::Alive);
    let inventories: std::collections::BTreeSet<&String> = alive
        .filter_map(|member| member.cameras.as_ref()?.inventory.as_ref())
        .collect();
    samples.push(INVENTORIES.sample(inventories.len() as f64));
}

fn members(snapshot: &Snapshot, samples: &mut Vec<Sample>) {
    for member in snapshot
        .fleet
        .members
        .iter()
        .filter(|member| member.liveness == Liveness::Alive)
    {
        if let Some(load) = &member.load {
            let age = snapshot.fleet.at.0 as f64 - load.sampled.0 as f64;
            samples.push(REPORT_AGE.labelled(&[("node", member.node.as_str())], age / 1e3));
        }
    }

    let of = |role: Role| {
        let has = move |facts: &Option<mtxfleet_wire::NodeFacts>| {
            facts.as_ref().is_some_and(|facts| facts.role == role)
        };
        snapshot
            .fleet
            .members
            .iter()
            .filter(move |member| has(&member.facts))
    };
    for role in [Role::Ingestion, Role::Distribution] {
        for (liveness, name) in [
            (Liveness::Alive, "alive"),
            (Liveness::Suspect, "suspect"),
            (Liveness::Dead, "dead"),
        ] {
            let count = of(role)
                .filter(|member| member.liveness == liveness)
                .count();
            samples.push(
                MEMBERS.labelled(&[("role", role.as_str()), ("liveness", name)], count as f64),
            );
        }

        for state in [NodeState::Active, NodeState::Draining, NodeState::Offline] {
            let here = of(role).filter(|member| member.liveness != Liveness::Dead);
            let count = here
                .filter(|member| member.load.as_ref().is_some_and(|load| load.state == state))
                .count();
            samples.push(MEMBER_STATES.labelled(
                &[("role", role.as_str()), ("state", state.as_str())],
                count as f64,
            ));
        }
    }
}

/// Emits the availability of this node and of the clusters. Values for all nodes and streams are at
/// `/v1/availability`.
fn availability(snapshot: &Snapshot, samples: &mut Vec<Sample>) {
    for line in &snapshot.availability.lines {
        let (of, name) = match &line.of {
            AvailabilitySubject::Cluster(role) => ("cluster", role.as_str()),
            AvailabilitySubject::Node(name) if *name == snapshot.node.node.as_str() => {
                ("node", name.as_str())
            }
            AvailabilitySubject::Node(_) | AvailabilitySubject::Stream(_) => continue,
        };
        for (window, seconds) in [
            ("day", line.day),
            ("week", line.week),
            ("month", line.month),
        ] {
            if let Some(ratio) = seconds.ratio() {
                samples.push(
                    AVAILABILITY.labelled(&[("of", of), ("name", name), ("window", window)], ratio),
                );
            }
        }
    }
}

fn orchestrators(snapshot: &Snapshot, samples: &mut Vec<Sample>) {
    for view in &snapshot.orchestrators {
        let role = [("role", view.role.as_str())];
        samples.push(ACTING.labelled(&role, flag(view.standing == ElectionStatusView::Acting)));
        samples.push(PAUSED.labelled(&role, flag(view.paused.is_some())));
        samples.push(DRY_RUN.labelled(&role, flag(view.dry_run)));
        samples.extend(view.epoch.map(|epoch| EPOCH.labelled(&role, epoch as f64)));
        if let Some(plan) = &view.plan {
            samples.push(PLAN_EPOCH.labelled(&role, plan.id.epoch as f64));
            samples.push(PLAN_SIZE.labelled(&role, f64::from(plan.size)));
            samples.push(PLAN_DRAINS.labelled(&role, plan.drains.len() as f64));
        }

        let Some(last) = view.decisions.last() else {
            continue;
        };
        samples.push(WANTED.labelled(&role, f64::from(last.wanted)));

        let seen = &last.inputs;
        for (condition, count) in [
            ("serving", seen.serving),
            ("launching", seen.launching),
            ("draining", seen.draining),
            ("unhealthy", seen.unhealthy),
        ] {
            samples.push(COUNTED.labelled(&[role[0], ("condition", condition)], f64::from(count)));
        }
    }

    for (rule, outcome, count) in &snapshot.decided {
        samples.push(DECISIONS.labelled(&[("rule", rule), ("outcome", outcome)], *count as f64));
    }
}

fn flag(is: bool) -> f64 {
    f64::from(u8::from(is))
}
