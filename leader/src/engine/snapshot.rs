//! The input of the scaling engine: the node counts and the total load of one cluster at one
//! moment.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_wire::{NodeId, UnixMillis};

use super::policy::{Metric, MetricRule};

/// How the scaling engine classifies a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    Serving,
    /// The node has been launched or returned to service, but is not ready yet.
    Launching,
    /// The node is draining and serves only its existing connections. The drain is `cancellable`
    /// until cleanup begins.
    Draining {
        cancellable: bool,
    },
    /// The node is suspected of being down, or its MediaMTX is not responding correctly. It
    /// provides no capacity and must never be chosen as the least loaded node.
    Unhealthy,
}

/// One node, as the scaling engine sees it.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeView {
    pub node: NodeId,
    pub condition: Condition,
    /// Whether the node is not responding to gossip, so that its metrics are stale.
    pub silent: bool,
    /// The load that the node reports. A missing metric is unknown, not zero.
    pub loads: BTreeMap<Metric, f64>,
    /// The CPU utilization across all cores, from 0.0 to 1.0.
    pub cpu: Option<f64>,
    /// The availability zone or rack, or an empty string if it is unknown.
    pub zone: String,
    /// The software version that the node runs. Nodes with older versions are drained first.
    pub version: String,
    /// Whether an operator or the cloud protects the node from being drained.
    pub protected: bool,
    /// Whether the node currently holds an orchestrator lease.
    pub orchestrating: bool,
    /// Whether an operator has requested that the machine be replaced and has not protected it.
    pub outdated: bool,
}

impl NodeView {
    /// Returns the node's value for `metric`. Negative and non-finite values count as missing.
    fn load(&self, metric: Metric) -> Option<f64> {
        self.loads
            .get(&metric)
            .copied()
            .filter(|value| value.is_finite() && *value >= 0.0)
    }

    /// Returns the number of readers or cameras that a drain would have to move.
    pub fn to_move(&self) -> Option<u32> {
        [Metric::Readers, Metric::Cameras]
            .into_iter()
            .find_map(|metric| self.load(metric))
            .map(|value| value as u32)
    }
}

/// One metric, summed over the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Load {
    /// The sum of the reported values. If nodes are missing, it is a lower bound that can justify
    /// growing but never shrinking.
    pub known: f64,
    /// The number of nodes that may have load but did not report it.
    pub missing: u32,
    /// The part of the reported total (`known`) that comes from the last reports of unresponsive
    /// nodes.
    ///
    /// Their readers may already have reconnected and be counted on other nodes. This load
    /// therefore never makes the cluster grow, but it does prevent shrinking.
    pub uncertain: f64,
    /// The part of the reported total (`known`) that is on draining nodes.
    pub draining: f64,
}

/// The node counts and load of one cluster. Draining and launching nodes are counted separately
/// from serving nodes.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Snapshot {
    pub serving: u32,
    pub launching: u32,
    pub draining: u32,
    /// The number of draining nodes that can still be returned to service.
    pub cancellable: u32,
    pub unhealthy: u32,
    /// The number of nodes that became unhealthy only recently. They still count towards the
    /// cluster's size, and their load is unknown.
    pub recently_unhealthy: u32,
    /// See [`super::victim::count_expendable`].
    pub expendable: u32,
    /// The total load for each metric of the policy. It includes the load of draining nodes,
    /// because other nodes must take it over.
    pub loads: BTreeMap<Metric, Load>,
    /// The mean CPU utilization of the serving nodes, or `None` if any of them did not report it.
    pub cpu: Option<f64>,
    /// The most recently measured time from a node's launch until its first reader.
    pub lead: Option<Duration>,
    /// The wall-clock time, which is used only to evaluate schedules.
    pub wall: UnixMillis,
}

impl Snapshot {
    /// Counts `nodes` and sums the given metrics. The caller sets `wall`, `lead`,
    /// `recently_unhealthy` and `expendable`.
    pub fn from_nodes(nodes: &[NodeView], metrics: &[MetricRule]) -> Self {
        let loads = metrics
            .iter()
            .map(|rule| (rule.metric, Load::default()))
            .collect();
        let mut counted = Self {
            loads,
            ..Self::default()
        };
        let mut cpu = Some(0.0);
        for node in nodes {
            match node.condition {
                Condition::Serving => {
                    counted.serving += 1;
                    cpu = cpu.zip(node.cpu).map(|(sum, cpu)| sum + cpu);
                }
                Condition::Launching => counted.launching += 1,
                Condition::Draining { cancellable } => {
                    counted.draining += 1;
                    counted.cancellable += u32::from(cancellable);
                }
                Condition::Unhealthy => counted.unhealthy += 1,
            }

            for (metric, load) in &mut counted.loads {
                match node.load(*metric) {
                    Some(value) => {
                        load.known += value;
                        match node.condition {
                            _ if node.silent => load.uncertain += value,
                            Condition::Draining { .. } => load.draining += value,
                            _ => {}
                        }
                    }
                    // A node that is still launching and reports no load counts as having zero
                    // load, not as missing a metric.
                    None if node.condition == Condition::Launching => {}
                    None => load.missing += 1,
                }
            }
        }

        counted.cpu = cpu
            .filter(|_| counted.serving > 0)
            .map(|sum| sum / f64::from(counted.serving));
        counted
    }

    /// Returns the number of nodes that are serving, launching, or expected to recover shortly.
    pub fn size(&self) -> u32 {
        self.serving + self.launching + self.recently_unhealthy
    }
}
