//! Compares a node's load with its capacity.

use mtxfleet_wire::{Amounts, LoadReport, NodeId, Resource, Role};

use crate::engine::{Metric, Policy};

/// Bandwidth and CPU usage fluctuate, so moves fill only this share of their capacity.
pub(super) const RATE_FILL: f64 = 0.9;
/// Two nodes count as equally busy if their shares differ by less than this.
pub(super) const TOLERANCE: f64 = 0.1;
/// All resources except the CPU, which other programs use too.
const MEASURED_PER_CLIENT: [Resource; 3] =
    [Resource::Clients, Resource::Inbound, Resource::Outbound];

#[derive(Debug, Clone, PartialEq)]
pub struct Usage {
    pub node: NodeId,
    pub load: Amounts,
    pub capacity: Amounts,
}

impl Policy {
    /// Returns what one node can carry.
    pub fn capacity(&self) -> Amounts {
        let mut capacity = Amounts::default();
        capacity[Resource::Cpu] = self.cpu_limit.unwrap_or_default();
        for rule in &self.metrics {
            capacity[match rule.metric {
                Metric::Cameras | Metric::Readers => Resource::Clients,
                Metric::Inbound => Resource::Inbound,
                Metric::Outbound => Resource::Outbound,
            }] = rule.per_node;
        }
        capacity
    }
}

impl Usage {
    /// Returns `None` if the number of clients is unknown. A node of an earlier release is assumed
    /// to have the `usual` capacity.
    pub fn from_report(
        node: &NodeId,
        role: Role,
        report: &LoadReport,
        usual: Amounts,
    ) -> Option<Self> {
        let clients = match role {
            Role::Ingestion => Metric::Cameras,
            Role::Distribution => Metric::Readers,
        };
        // Rates are missing only until a node's second sample.
        let [inbound, outbound] = [Metric::Inbound, Metric::Outbound]
            .map(|rate| rate.value_in(report).unwrap_or_default());
        Some(Self {
            node: node.clone(),
            load: Amounts([
                clients.value_in(report)?,
                inbound,
                outbound,
                report.cpu.unwrap_or_default().into(),
            ]),
            capacity: report.rebalancing.as_ref().map_or(usual, |it| it.capacity),
        })
    }

    /// Returns the used share of a capacity, or 0 if there is no limit.
    pub fn share(&self, resource: Resource) -> f64 {
        match self.capacity[resource] {
            capacity if capacity > 0.0 => self.load[resource] / capacity,
            _ => 0.0,
        }
    }

    /// Returns the highest share, apart from the CPU.
    pub fn fullness(&self) -> f64 {
        MEASURED_PER_CLIENT
            .map(|it| self.share(it))
            .into_iter()
            .fold(0.0, f64::max)
    }

    pub(super) fn excess(&self, resource: Resource) -> f64 {
        (self.share(resource) - 1.0).max(0.0) * self.capacity[resource]
    }

    /// Whether this node can take `more` from a node that has too little of `cause`.
    pub fn has_room(&self, more: Amounts, from: &Self, cause: Resource) -> bool {
        self.shortages(more, from, cause).next().is_none()
    }

    /// Whether this node should take `more` although it may have no room, because it can hand other
    /// clients back. A node that is full of quiet cameras takes busy ones from a node that lacks
    /// bandwidth. It is then above its number of cameras, and hands over quiet ones.
    pub fn can_exchange(&self, more: Amounts, from: &Self, cause: Resource) -> bool {
        // If the two nodes cannot carry their combined load, only another node helps.
        let is_solvable = MEASURED_PER_CLIENT.into_iter().all(|resource| {
            self.capacity[resource] <= 0.0
                || self.load[resource] + from.load[resource]
                    <= self.capacity[resource] + from.capacity[resource]
        });
        if !is_solvable || cause == Resource::Cpu {
            return false;
        }

        // The client must relieve more than it burdens, which also keeps it from coming back.
        let relief = more[cause] / from.capacity[cause];
        self.shortages(more, from, cause).all(|resource| {
            let burden = more[resource] / self.capacity[resource];
            match resource {
                _ if resource == cause => false,
                Resource::Cpu => false,
                Resource::Clients => burden < relief,
                // A link that is far above its capacity loses frames.
                _ => burden < relief && self.share(resource) + burden <= 1.0 + TOLERANCE,
            }
        })
    }

    /// Returns the resources of which this node has too little to take `more`.
    fn shortages(
        &self,
        more: Amounts,
        from: &Self,
        cause: Resource,
    ) -> impl Iterator<Item = Resource> {
        let mut after = self.clone();
        after.load.add_scaled(more, 1.0);
        Resource::ALL
            .into_iter()
            .filter(move |&resource| match resource {
                Resource::Clients => after.share(resource) > 1.0,
                // If all CPUs are busy, an even spread is still better.
                Resource::Cpu if cause != resource => {
                    self.share(resource) > (from.share(resource) + TOLERANCE).max(1.0)
                }
                _ => after.share(resource) > RATE_FILL,
            })
    }

    pub fn describe(&self, role: Role, resource: Resource) -> String {
        let [load, capacity] = [self.load[resource], self.capacity[resource]];
        match (resource, role) {
            (Resource::Clients, Role::Ingestion) => format!("{load} of {capacity} cameras"),
            (Resource::Clients, Role::Distribution) => format!("{load} of {capacity} readers"),
            (Resource::Cpu, _) => format!("CPU usage above {:.0}%", capacity * 100.0),
            _ => format!(
                "{:.1} of {:.1} Mbit/s {}",
                load / 1e6,
                capacity / 1e6,
                resource.as_str()
            ),
        }
    }
}
