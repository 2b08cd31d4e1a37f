//! Runs the scaling engine and competing autoscalers over a load trace in virtual time.
//! `mtxfleet simulate` and the benchmarks use it to compare policies.
//!
//! The model is simple and identical for every autoscaler. Each node has a fixed capacity for
//! readers, and for bandwidth and CPU if the trace has them. New readers go to nodes with
//! room, but those that arrived at a full cluster stay where they are until they leave or are
//! moved. A launched node is paid for immediately and serves after the lead time. A draining node is
//! paid for until its drain ends, but provides no capacity. Metrics are delayed by the lag.

pub mod chart;
pub mod clairvoyant;
pub mod csv;
pub mod frontier;
pub mod rules;
pub mod spread;
pub mod trace;

use std::time::Duration;

use mtxfleet_wire::{Mono, UnixMillis};

use frontier::Frontier;
pub use trace::Trace;

/// The properties of the simulated cluster, which do not depend on the autoscaler.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct World {
    /// The time from a node's launch until its first reader.
    pub lead: Duration,
    /// The age of a metric when the autoscaler sees it.
    pub lag: Duration,
    /// The time from a drain request until the node terminates.
    pub drain: Duration,
    /// One node's capacity in readers or cameras.
    pub per_node: f64,
    /// One node's capacity in bits per second. It is used only if the trace has bandwidth.
    pub bandwidth_per_node: f64,
    /// The mean time for which a client stays, if clients cannot be moved.
    pub viewing_time: Option<Duration>,
    pub min: u32,
    pub max: u32,
}

impl World {
    /// Returns the number of nodes needed for a load that is given in nodes, limited to
    /// `min..=max`.
    pub fn nodes_for(&self, load_in_nodes: f64) -> u32 {
        (load_in_nodes.ceil() as u32).clamp(self.min, self.max)
    }

    /// Converts the metrics of one simulation step to the number of nodes that they would fill. The
    /// known metric that needs the most nodes determines the result.
    fn load_in_nodes(&self, readers: Option<f64>, bandwidth: Option<f64>, cpu: Option<f64>) -> f64 {
        let readers = readers.map(|readers| readers / self.per_node);
        let bandwidth = bandwidth.map(|bandwidth| bandwidth / self.bandwidth_per_node);
        [readers, bandwidth, cpu]
            .into_iter()
            .flatten()
            .fold(0.0, f64::max)
    }

    /// Returns the true load in nodes at each step of `trace`, including steps where metrics were
    /// not reported.
    pub fn needed(&self, trace: &Trace) -> Vec<f64> {
        let at = |series: &Option<trace::Series>, at: usize| {
            series.as_ref().map(|series| series.values[at])
        };
        let readers = trace.readers.values.iter().enumerate();
        readers
            .map(|(step, readers)| {
                self.load_in_nodes(
                    Some(*readers),
                    at(&trace.bandwidth, step),
                    at(&trace.cpu, step),
                )
            })
            .collect()
    }
}

/// What an autoscaler observes at one step. A metric is `None` if it was not reported.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Sample {
    pub wall: UnixMillis,
    pub readers: Option<f64>,
    pub bandwidth: Option<f64>,
    /// The total CPU usage, in units of one node.
    pub cpu: Option<f64>,
    /// The load as a number of fully used nodes, according to the reported metric that needs the
    /// most.
    pub load_in_nodes: f64,
    /// Whether one of the load trace's metrics is missing at this simulation step.
    pub incomplete: bool,
    pub serving: u32,
    pub launching: u32,
    pub draining: u32,
}

/// The change that an autoscaler requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Resize {
    /// The number of drains to cancel.
    pub cancel: u32,
    pub launch: u32,
    /// The number of nodes to remove. Launching nodes are terminated first, without a drain.
    pub drain: u32,
}

/// An autoscaler that can be simulated.
pub trait Rule {
    fn decide(&mut self, now: Mono, seen: Sample) -> Resize;
}

/// The result of one simulation run.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Outcome {
    pub node_hours: f64,
    pub viewer_seconds: f64,
    /// The total viewing time, in seconds summed over all viewers, that exceeded the capacity of
    /// the serving nodes.
    pub over_viewer_seconds: f64,
    /// The number of seconds during which the cluster was over capacity.
    pub over_seconds: f64,
    pub launches: u32,
    pub drains: u32,
    pub cancelled: u32,
    /// The number of readers moved by drains.
    pub moved: f64,
    /// The number of nodes paid for at each step of the trace.
    pub paid: Vec<u32>,
    /// The number of serving nodes at each step of the trace.
    pub serving: Vec<u32>,
}

impl Outcome {
    /// Returns the fraction of all viewing time that exceeded the cluster's capacity.
    pub fn over_share(&self) -> f64 {
        if self.viewer_seconds > 0.0 {
            self.over_viewer_seconds / self.viewer_seconds
        } else {
            0.0
        }
    }

    /// Accounts for one step of length `seconds`. `needed` is the load in nodes, and the part that
    /// exceeds `serving` counts as over capacity.
    fn serve(&mut self, readers: f64, needed: f64, serving: f64, seconds: f64) {
        let over = if needed > 0.0 {
            readers * (1.0 - serving / needed).max(0.0)
        } else {
            0.0
        };
        self.viewer_seconds += readers * seconds;
        self.over_viewer_seconds += over * seconds;
        self.over_seconds += if over > 0.0 { seconds } else { 0.0 };
    }
}

/// The results of all autoscalers on one trace, for tables and the chart.
#[derive(Debug)]
pub struct Comparison<'a> {
    pub trace: &'a Trace,
    pub world: &'a World,
    /// The results in display order: mtxfleet's policy, the competing autoscalers, a cluster of
    /// fixed size, and an ideal autoscaler that knows the future load.
    pub rows: &'a [(String, Outcome)],
    pub frontiers: &'a [Frontier],
    /// A description of the trace.
    pub what: &'a str,
    /// The unit of the load: `readers` or `cameras`.
    pub unit: &'a str,
}

impl Comparison<'_> {
    /// Returns the result of the autoscaler whose name starts with `named`.
    pub fn outcome(&self, named: &str) -> Option<&Outcome> {
        self.rows
            .iter()
            .find(|(name, _)| name.starts_with(named))
            .map(|(_, outcome)| outcome)
    }
}

/// Runs `rule` over `trace`, starting with a cluster that fits the first step.
pub fn run(trace: &Trace, world: &World, rule: &mut dyn Rule) -> Outcome {
    let first = world.needed(trace).first().copied().unwrap_or_default();
    run_from(world.nodes_for(first), trace, world, rule)
}

/// Runs `rule` over `trace`, starting with `start` nodes.
pub fn run_from(start: u32, trace: &Trace, world: &World, rule: &mut dyn Rule) -> Outcome {
    let step = trace.step.as_secs_f64();
    let lag = (world.lag.as_secs_f64() / step).round() as usize;
    let mut serving = start;

    // The times at which launches and drains complete, earliest first.
    let mut launching = Vec::<Mono>::new();
    let mut draining = Vec::<Mono>::new();
    let needed = world.needed(trace);
    let reported = |series: &Option<trace::Series>| series.as_ref().map(trace::Series::reported);
    let readers_reported = trace.readers.reported();
    let bandwidth = reported(&trace.bandwidth);
    let cpu = reported(&trace.cpu);
    let mut outcome = Outcome::default();
    let mut overload = spread::Overload::default();
    for (at, readers) in trace.readers.values.iter().copied().enumerate() {
        let since = trace.step * u32::try_from(at).unwrap_or(u32::MAX);
        let now = Mono(since);
        let ready = launching.partition_point(|ready| *ready <= now);
        serving += launching.drain(..ready).len() as u32;
        draining.retain(|over| *over > now);

        let then = at.saturating_sub(lag);
        let value = |reported: &Option<Vec<Option<f64>>>| {
            reported.as_ref().and_then(|reported| reported[then])
        };
        let is_missing = |reported: &Option<Vec<Option<f64>>>| {
            reported
                .as_ref()
                .is_some_and(|reported| reported[then].is_none())
        };
        let seen = Sample {
            wall: UnixMillis(trace.start.0 + since.as_millis() as u64),
            readers: readers_reported[then],
            bandwidth: value(&bandwidth),
            cpu: value(&cpu),
            load_in_nodes: world.load_in_nodes(
                readers_reported[then],
                value(&bandwidth),
                value(&cpu),
            ),
            incomplete: readers_reported[then].is_none()
                || is_missing(&bandwidth)
                || is_missing(&cpu),
            serving,
            launching: launching.len() as u32,
            draining: draining.len() as u32,
        };

        let resize = rule.decide(now, seen);
        let cancel = resize.cancel.min(seen.draining);
        draining.truncate(draining.len() - cancel as usize);
        serving += cancel;
        outcome.cancelled += cancel;

        let below_max = world.max.saturating_sub(serving + launching.len() as u32);
        let launch = resize.launch.min(below_max);
        launching.extend((0..launch).map(|_| now + world.lead));
        outcome.launches += launch;

        let stop = resize.drain.min(launching.len() as u32);
        launching.truncate(launching.len() - stop as usize);
        let drain = (resize.drain - stop).min(serving.saturating_sub(world.min));
        outcome.moved += readers / f64::from(serving.max(1)) * f64::from(drain);
        serving -= drain;
        draining.extend((0..drain).map(|_| now + world.drain));
        outcome.drains += drain;

        let paid = serving + (launching.len() + draining.len()) as u32;
        outcome.node_hours += f64::from(paid) * step / 3_600.0;
        let excess = overload.advance(world, needed[at], serving, trace.step);
        outcome.serve(readers, needed[at], needed[at] - excess, step);
        outcome.paid.push(paid);
        outcome.serving.push(serving);
    }

    outcome
}

#[cfg(test)]
mod tests;
