//! Connects the `leader` crate's election to the node. The election determines which node
//! orchestrates this role, and whose plans this node follows.

use mtxfleet_leader::election::{Election, ElectionSettings, Neighbour};
use mtxfleet_leader::{Fleet, OwnReport};
use mtxfleet_wire::{Mono, NodeId, NodeState, Role};

use super::Sizing;
use crate::effect::Effect;
use crate::outbox::Outbox;
use crate::settings::LeadershipSettings;
use crate::tracking::update_if_changed;

impl LeadershipSettings {
    pub(super) fn election(self, role: Role, node: NodeId) -> Election {
        let rules = ElectionSettings {
            candidate: self.candidate,
            ttl: self.lease_ttl,
        };
        Election::new(role, node, self.run, rules, self.terms)
    }
}

impl Sizing {
    pub fn update_terms(&mut self, now: Mono, fleet: &Fleet) {
        let neighbours: Vec<Neighbour<'_>> = fleet.others().map(Neighbour::from).collect();
        self.election.observe(now, &neighbours);
    }

    /// Advances the orchestrator election. Emits the resulting Redis lease requests, disk writes
    /// and gossip report. `state` is this node's service state.
    pub fn elect(&mut self, now: Mono, state: NodeState, out: &mut Outbox) {
        out.extend(
            self.election
                .tick(now, state)
                .into_iter()
                .map(Effect::Lease),
        );
        out.extend(self.election.to_save(now).map(Effect::SaveTerms));

        let report = self.election.report(now);
        if update_if_changed(&mut self.reported_terms, &report) {
            out.push(Effect::Publish(OwnReport::Terms(report)));
        }
    }

    /// Releases the lease before shutdown, so that another node can take over immediately.
    pub fn resign(&mut self, now: Mono, out: &mut Outbox) {
        out.extend(self.election.stop(now).into_iter().map(Effect::Lease));
        out.push(Effect::Publish(OwnReport::Terms(self.election.report(now))));
    }
}
