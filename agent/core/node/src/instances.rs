//! What the node knows about the fleet's instances, for the adapters that call the cloud.

use std::collections::BTreeSet;

use mtxfleet_leader::Member;
use mtxfleet_wire::{HealthFault, InstanceId, Liveness};

use crate::Node;

impl Node {
    /// Returns the instances of all live peers.
    pub fn live_instances(&self) -> BTreeSet<InstanceId> {
        self.fleet
            .others_alive()
            .filter_map(Member::instance)
            .cloned()
            .collect()
    }

    /// Returns the instances that other nodes, alive or dead, have replaced while acting as
    /// orchestrator. Instances whose agents may still be running are excluded.
    pub fn replaced_instances(&self) -> BTreeSet<InstanceId> {
        let may_live = self
            .fleet
            .everyone()
            .filter(|member| member.liveness != Liveness::Dead);
        let spoken_for: BTreeSet<_> = may_live.filter_map(Member::instance).collect();
        let reports = self.fleet.others().filter_map(Member::health);
        let replaced = reports
            .flat_map(|report| &report.replaced)
            .map(|replaced| &replaced.instance);
        replaced
            .filter(|instance| !spoken_for.contains(instance))
            .cloned()
            .collect()
    }

    /// Returns whether this unhealthy node should get new clients anyway, because no other node is
    /// in service.
    ///
    /// This applies only to faults that a load balancer's port check cannot detect. Returns `None`
    /// if the node has no such fault.
    pub fn is_needed_though_unhealthy(&self) -> Option<bool> {
        let is_unseen = self
            .health
            .report
            .faults
            .iter()
            .any(|fault| matches!(fault, HealthFault::Streams | HealthFault::Disk));
        is_unseen.then(|| {
            self.fleet
                .others_serving(self.settings.facts.role)
                .next()
                .is_none()
        })
    }
}
