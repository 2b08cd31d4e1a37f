//! `/metrics` in Prometheus's text format, made from the snapshot at each scrape. `docs/ref/metrics.md` has them all.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use mtxfleet_node::verdict::kinds;
use mtxfleet_sys::clock::Clock;
use mtxfleet_sys::figures;
pub use mtxfleet_sys::figures::{Collector, Metric, Sample};
use mtxfleet_wire::{Bitrate, Ill, Liveness, NodeState, Problem, Role, ServerHealth, StandingView, Subject};
use prometheus::proto::{Counter, Gauge, LabelPair, Metric as Point, MetricFamily, MetricType};
use prometheus::{Encoder, TextEncoder};

use super::{Snapshot, amplification, auth, drains, serve};

/// All that `/metrics` shows: the snapshot's figures and those of the edges that registered.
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
    /// From now on `/metrics` shows what `collector` gives. Each new name goes on `docs/ref/metrics.md`.
    pub fn register_collector(&self, collector: Collector) {
        self.collectors.lock().unwrap_or_else(PoisonError::into_inner).push(collector);
    }

    /// The text of `/metrics`.
    pub fn render(&self, snapshot: &Snapshot) -> String {
        let mut samples = of_snapshot(snapshot);
        for collector in self.collectors.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            samples.extend(collector());
        }
        let mut families = families(samples);
        families.push(drains::phases(&snapshot.drained));
        let mut text = Vec::new();
        if let Err(error) = TextEncoder::new().encode(&families, &mut text) {
            tracing::error!(%error, "metrics cannot be written");
        }
        String::from_utf8(text).unwrap_or_default()
    }
}

fn families(samples: Vec<Sample>) -> Vec<MetricFamily> {
    let mut families: BTreeMap<&'static str, MetricFamily> = BTreeMap::new();
    for sample in samples {
        let metric = sample.metric;
        let kind = if metric.counts { MetricType::COUNTER } else { MetricType::GAUGE };
        let family = families.entry(metric.name).or_insert_with(|| family(metric.name, metric.help, kind));
        let mut point = Point::from_label(sample.labels.into_iter().map(label).collect());
        if metric.counts {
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

figures! {
    FIGURES;
    gauge BUILD = "mtxfleet_build_info", "Always 1. Labels: `version`.";
    gauge NODE = "mtxfleet_node_info", "Always 1. Labels: `node`, `cluster`, `role`, `zone`.";
    gauge STARTED = "mtxfleet_start_time_seconds", "When the agent started, since 1970.";
    gauge STATE = "mtxfleet_node_state",
        "1 for the state this node is in. Labels: `state`: `active`, `draining`, `offline`.";
    gauge READY = "mtxfleet_node_ready", "1 when this node can take new sessions (`/readyz`).";
    gauge PHASE = "mtxfleet_drain_phase", "Phase of the drain under way, 1 to 5; 0 when there is none.";
    gauge PHASE_AGE = "mtxfleet_drain_phase_seconds", "Time in that phase of the drain under way.";
    gauge CAMERAS = "mtxfleet_cameras",
        "Streams owned here that are ready, and cameras pulled here that do not answer.";
    gauge WORKERS = "mtxfleet_workers", "AI workers that read here, each once.";
    gauge VIEWERS = "mtxfleet_viewers", "Other readers here, members' own pulls not counted.";
    gauge INBOUND = "mtxfleet_inbound_bytes_per_second",
        "What MediaMTX receives, without cameras that another node has taken over.";
    gauge OUTBOUND = "mtxfleet_outbound_bytes_per_second", "What MediaMTX sends.";
    gauge CAPACITY = "mtxfleet_capacity_bytes_per_second",
        "What this node is meant to send at most, by configuration.";
    gauge CPU = "mtxfleet_cpu_ratio", "Share of all cores in use.";
    gauge MEMORY = "mtxfleet_memory_ratio", "Share of memory in use.";
    gauge DISK = "mtxfleet_disk_free_bytes", "Free where recordings go.";
    gauge SERVER = "mtxfleet_mediamtx_up", "1 when MediaMTX answers as it should.";
    gauge SAMPLE_AGE = "mtxfleet_sample_age_seconds",
        "Age of the figures of MediaMTX and of the machine; above 10 s they count no more.";
    gauge ILL = "mtxfleet_node_ill",
        "1 for what ails this node. Labels: `ill`: `server`, `api`, `rtsp`, `streams`, `disk`.";
    gauge RESTARTS = "mtxfleet_mediamtx_restarts", "Times that the agent started MediaMTX again in this illness.";
    gauge HOPELESS = "mtxfleet_node_hopeless", "1 when this node asks to be replaced.";
    gauge UNREACHABLE = "mtxfleet_peers_unreachable", "Live nodes whose RTSP port did not answer this one.";
    gauge AVAILABILITY = "mtxfleet_availability_ratio",
        "Share of the time watched in which this node, or a cluster, was available. Labels: `of`: `node`, \
         `cluster`; `name`; `window`: `day`, `week`, `month`.";
    gauge PROBLEMS = "mtxfleet_problems",
        "Whom each problem of the verdict concerns, in the whole fleet as this agent sees it; 0 where there is \
         none. Labels: `problem`: a heading of the runbook; `severity`: `note`, `warning`, `critical`.";
    gauge REGISTRY = "mtxfleet_registry_reachable",
        "1 when Redis answers and takes writes; not there where none is configured.";
    gauge MEMBERS = "mtxfleet_members",
        "Nodes, itself included. Labels: `role`, `liveness`: `alive`, `suspect`, `dead`.";
    gauge MEMBER_STATES = "mtxfleet_member_states", "Nodes that are not dead. Labels: `role`, `state`.";
    gauge REPORT_AGE = "mtxfleet_member_report_age_seconds",
        "Age of a live node's report by this node's clock; below -1 or above 5, that node's clock is off. Labels: \
         `node`.";
    gauge STREAMS = "mtxfleet_streams", "Streams on this node. Labels: `owned`: `true`, `false`.";
    gauge LISTED = "mtxfleet_inventory_cameras", "Cameras in the inventory in force here.";
    gauge INVENTORY_OK = "mtxfleet_inventory_ok",
        "1 when the newest inventory is in force; 0 when it cannot be read, or some of its entries are left out.";
    gauge INVENTORIES = "mtxfleet_inventories",
        "Different inventories in force on live nodes; more than 1 is a mistake.";
    gauge PULLED = "mtxfleet_cameras_pulled",
        "Cameras that this node is to pull. Labels: `state`: `sound`, `unreachable`, `in_the_way`, `refused`.";
    gauge FLOWING = "mtxfleet_streams_flowing", "Streams on this node whose bytes are growing.";
    gauge PROTECTED = "mtxfleet_node_protected", "1 when no plan may drain this node.";
    gauge ACTING = "mtxfleet_orchestrator_acting",
        "1 when this agent orchestrates the role; over a fleet at most one a role. Labels: `role`.";
    gauge DRY_RUN = "mtxfleet_orchestrator_dry_run",
        "1 when the role's orchestrator only decides and records. Labels: `role`.";
    gauge PAUSED = "mtxfleet_orchestrator_paused", "1 while the role is paused. Labels: `role`.";
    gauge EPOCH = "mtxfleet_orchestrator_epoch", "Number of the term of the role's orchestrator. Labels: `role`.";
    gauge PLAN_EPOCH = "mtxfleet_plan_epoch", "Term in which the plan that holds was made. Labels: `role`.";
    gauge PLAN_SIZE = "mtxfleet_plan_nodes",
        "Nodes that are to serve or to launch, by the plan that holds. Labels: `role`.";
    gauge PLAN_DRAINS = "mtxfleet_plan_drains", "Nodes that the plan wants drained. Labels: `role`.";
    gauge WANTED = "mtxfleet_wanted_nodes",
        "Nodes that the load asked for at the last decision, within the range; above \
         `mtxfleet_counted_nodes{condition=\"serving\"}` for long: nodes do not come. Labels: `role`.";
    gauge COUNTED = "mtxfleet_counted_nodes",
        "Nodes as the last decision counted them. Labels: `role`, `condition`: `serving`, `launching`, \
         `draining`, `unhealthy`.";
    counter DISCARDED = "mtxfleet_discarded_packets_total",
        "Packets that MediaMTX threw away since a reader was too slow.";
    counter DECISIONS = "mtxfleet_decisions_total",
        "Decisions of this agent, for its own role; some two a second while it acts. Labels: `rule`, `outcome`: \
         `nothing`, `grow`, `shrink`.";
}

/// All that this crate tells, for the reference.
pub fn figures() -> impl Iterator<Item = &'static Metric> {
    let lists = [FIGURES, amplification::FIGURES, auth::FIGURES, drains::FIGURES, serve::FIGURES];
    lists.into_iter().flatten().copied()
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

    let here = || snapshot.streams.iter().filter(|(node, _)| *node == snapshot.node.node).flat_map(|(_, here)| &**here);
    for owned in [true, false] {
        let count = here().filter(|stream| stream.owned == owned).count();
        samples.push(STREAMS.labelled(&[("owned", if owned { "true" } else { "false" })], count as f64));
    }
    samples.push(FLOWING.sample(here().filter(|stream| stream.flowing).count() as f64));
    samples
}

fn running(snapshot: &Snapshot) -> Option<(f64, f64)> {
    let drain = snapshot.drain.as_ref()?;
    Some((f64::from(drain.phase?.number()), drain.seconds_in_phase))
}

/// All that there is a name for, so that an alert sees one end.
fn problems(snapshot: &Snapshot, samples: &mut Vec<Sample>) {
    for kind in kinds::ALL {
        let found = snapshot.health.problems.iter().find(|problem| problem.problem == kind.id);
        let labels = [("problem", kind.id), ("severity", kind.severity.as_str())];
        samples.push(PROBLEMS.labelled(&labels, found.map_or(0, Problem::count) as f64));
    }
}

/// What is unknown is left out, not 0.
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
        (&SAMPLE_AGE, Some(Clock::wall().since(load.sampled).as_secs_f64())),
        (&REGISTRY, load.redis.map(flag)),
        (&PROTECTED, Some(flag(load.protected))),
        (&DISCARDED, Some(load.discarded_packets as f64)),
    ];
    if let Some(health) = &load.health {
        for ill in Ill::ALL {
            samples.push(ILL.labelled(&[("ill", ill.as_str())], flag(health.ills.contains(&ill))));
        }
        samples.push(RESTARTS.sample(f64::from(health.restarts)));
        samples.push(HOPELESS.sample(flag(health.hopeless)));
        samples.push(UNREACHABLE.sample(health.unreachable.len() as f64));
    }
    samples.extend(known.into_iter().filter_map(|(metric, value)| Some(metric.sample(value?))));
}

fn cameras(snapshot: &Snapshot, samples: &mut Vec<Sample>) {
    let Some(report) = &snapshot.node.cameras else { return };
    samples.push(LISTED.sample(f64::from(report.listed)));
    samples.push(INVENTORY_OK.sample(flag(report.inventory.is_some() && report.problem.is_none())));
    let wrong = [
        ("unreachable", report.unreachable.count),
        ("in_the_way", report.in_the_way.count),
        ("refused", report.refused.count),
    ];
    let sound = report.pulled.saturating_sub(wrong.iter().map(|(_, count)| count).sum());
    for (state, count) in [("sound", sound)].into_iter().chain(wrong) {
        samples.push(PULLED.labelled(&[("state", state)], f64::from(count)));
    }
    let alive = snapshot.fleet.members.iter().filter(|member| member.liveness == Liveness::Alive);
    let inventories: std::collections::BTreeSet<&String> =
        alive.filter_map(|member| member.cameras.as_ref()?.inventory.as_ref()).collect();
    samples.push(INVENTORIES.sample(inventories.len() as f64));
}

fn members(snapshot: &Snapshot, samples: &mut Vec<Sample>) {
    for member in snapshot.fleet.members.iter().filter(|member| member.liveness == Liveness::Alive) {
        if let Some(load) = &member.load {
            let age = snapshot.fleet.at.0 as f64 - load.sampled.0 as f64;
            samples.push(REPORT_AGE.labelled(&[("node", member.node.as_str())], age / 1e3));
        }
    }
    let of = |role: Role| {
        let has =
            move |facts: &Option<mtxfleet_wire::NodeFacts>| facts.as_ref().is_some_and(|facts| facts.role == role);
        snapshot.fleet.members.iter().filter(move |member| has(&member.facts))
    };
    for role in [Role::Ingestion, Role::Distribution] {
        for (liveness, name) in [(Liveness::Alive, "alive"), (Liveness::Suspect, "suspect"), (Liveness::Dead, "dead")] {
            let count = of(role).filter(|member| member.liveness == liveness).count();
            samples.push(MEMBERS.labelled(&[("role", role.as_str()), ("liveness", name)], count as f64));
        }
        for state in [NodeState::Active, NodeState::Draining, NodeState::Offline] {
            let here = of(role).filter(|member| member.liveness != Liveness::Dead);
            let count = here.filter(|member| member.load.as_ref().is_some_and(|load| load.state == state)).count();
            samples.push(MEMBER_STATES.labelled(&[("role", role.as_str()), ("state", state.as_str())], count as f64));
        }
    }
}

/// Of this node and of the clusters. Every agent has those of all nodes and streams, at `/v1/availability`.
fn availability(snapshot: &Snapshot, samples: &mut Vec<Sample>) {
    for line in &snapshot.availability.lines {
        let (of, name) = match &line.of {
            Subject::Cluster(role) => ("cluster", role.as_str()),
            Subject::Node(name) if *name == snapshot.node.node.as_str() => ("node", name.as_str()),
            Subject::Node(_) | Subject::Stream(_) => continue,
        };
        for (window, seconds) in [("day", line.day), ("week", line.week), ("month", line.month)] {
            if let Some(ratio) = seconds.ratio() {
                samples.push(AVAILABILITY.labelled(&[("of", of), ("name", name), ("window", window)], ratio));
            }
        }
    }
}

fn orchestrators(snapshot: &Snapshot, samples: &mut Vec<Sample>) {
    for view in &snapshot.orchestrators {
        let role = [("role", view.role.as_str())];
        samples.push(ACTING.labelled(&role, flag(view.standing == StandingView::Acting)));
        samples.push(PAUSED.labelled(&role, flag(view.paused.is_some())));
        samples.push(DRY_RUN.labelled(&role, flag(view.dry_run)));
        samples.extend(view.epoch.map(|epoch| EPOCH.labelled(&role, epoch as f64)));
        if let Some(plan) = &view.plan {
            samples.push(PLAN_EPOCH.labelled(&role, plan.id.epoch as f64));
            samples.push(PLAN_SIZE.labelled(&role, f64::from(plan.size)));
            samples.push(PLAN_DRAINS.labelled(&role, plan.drains.len() as f64));
        }
        let Some(last) = view.decisions.last() else { continue };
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
