//! What this node shows: the bodies of the HTTP API.

use std::sync::Arc;

use mtxfleet_leader::Member;
use mtxfleet_leader::growing::LaunchTimes;
use mtxfleet_wire::{
    AvailabilityView, Control, DecisionView, DrainView, FleetView, HealthView, Liveness, MemberView, Mono, NodeId,
    NodeState, OrchestratorView, Role, ServerHealth, StreamName, StreamReport,
};

use crate::drain::totals::Totals;
use crate::health::availability::Record;
use crate::{Node, Now};

const ROLES: [Role; 2] = [Role::Ingestion, Role::Distribution];

impl Node {
    pub const fn id(&self) -> &NodeId {
        &self.settings.id
    }

    /// As of the last turn.
    pub fn member_view(&self) -> MemberView {
        self.fleet.me().view()
    }

    /// All members, this node among them, in order of their ids.
    pub fn fleet_view(&self, now: Now, cluster: &str) -> FleetView {
        let members = self.fleet.everyone().map(Member::view).collect();
        FleetView { cluster: cluster.to_owned(), seen_by: self.settings.id.clone(), at: now.wall, members }
    }

    /// Whether all is well, and if not, what helps.
    pub fn health_view(&self, now: Now, cluster: &str) -> HealthView {
        self.verdict.view(self.view(now), cluster)
    }

    /// All streams of all members, by member.
    pub fn streams_by_node(&self) -> Vec<(NodeId, Arc<[StreamReport]>)> {
        let alive = self.fleet.everyone().filter(|member| member.liveness != Liveness::Dead);
        alive.map(|member| (member.peer.node.clone(), Arc::clone(&member.peer.streams))).collect()
    }

    /// The drain under way, or the last one since the agent started.
    pub fn drain_view(&self, now: Mono) -> Option<DrainView> {
        self.drain.view(now)
    }

    /// What all drains since the agent started came to.
    pub const fn drain_totals(&self) -> Totals {
        self.drain.totals
    }

    /// Both orchestrators as this node sees them.
    pub fn orchestrator_views(&self, now: Now) -> Vec<OrchestratorView> {
        ROLES.map(|role| self.sizing.orchestrator_view(self.view(now), role)).into()
    }

    /// Decisions of `role` that are known here, the newest last: all that this node made, and the last ones of others.
    pub fn decision_views(&self, role: Role) -> Vec<Arc<DecisionView>> {
        self.sizing.decision_views(&self.fleet, role)
    }

    /// Of both roles.
    pub fn all_decision_views(&self) -> Vec<Arc<DecisionView>> {
        ROLES.into_iter().flat_map(|role| self.decision_views(role)).collect()
    }

    /// Decisions of this node since its agent started: by rule and outcome.
    pub fn decided(&self) -> Vec<(String, &'static str, u64)> {
        self.sizing.log.totals()
    }

    /// Launches that have come further since this was asked last.
    pub fn take_launched(&mut self) -> Vec<LaunchTimes> {
        self.sizing.cloud.as_mut().map(|cloud| cloud.growing.take_launched()).unwrap_or_default()
    }

    /// The newest order for this role.
    pub fn control(&self, role: Role) -> Option<&Control> {
        self.sizing.controls.of(role)
    }

    pub fn availability(&self) -> Arc<AvailabilityView> {
        self.health.availability.view()
    }

    /// What is to be kept over a restart.
    pub fn availability_record(&self) -> Record {
        self.health.availability.record()
    }

    /// Whether there is anything that [`crate::event::Event::ForgetOrdered`] would change.
    pub fn remembers(&self, now: Mono, stream: &StreamName) -> bool {
        self.health.availability.knows(stream) || self.publishing.balancers.misses(now, stream.as_str())
    }

    /// Drained, and not brought back.
    pub fn is_offline(&self) -> bool {
        self.drain.state == NodeState::Offline
    }

    /// Drained, with a machine that nobody wants kept.
    pub fn leaves_for_good(&self) -> bool {
        self.is_offline() && !self.drain.keeps_machine()
    }

    /// In service, its MediaMTX answers, and there is room on the disk.
    ///
    /// # Errors
    /// Why load balancers should send nothing new here.
    pub fn readiness(&self, now: Now) -> Result<(), Vec<String>> {
        let mut reasons = Vec::new();
        if self.drain.state != NodeState::Active {
            reasons.push(format!("the node is {}", self.drain.state));
        }
        match &self.server.health {
            ServerHealth::Up => {}
            ServerHealth::Unknown => reasons.push("MediaMTX was not asked yet".to_owned()),
            ServerHealth::Away(why) => reasons.push(format!("MediaMTX is away: {why}")),
            ServerHealth::Odd(why) => reasons.push(format!("MediaMTX answers oddly: {why}")),
        }
        if self.health.delivers_nothing() {
            let ills: Vec<&str> = self.health.report.ills.iter().map(|ill| ill.as_str()).collect();
            reasons.push(format!("it delivers nothing: {}", ills.join(", ")));
        }
        if self.health.probing.finds_streams(self.view(now)) == Some(false) {
            let alone = match self.settings.facts.role {
                Role::Ingestion => "it hears no other node of the fleet, so nobody finds its cameras",
                Role::Distribution => "it hears no ingestion node of the fleet, so it finds no stream",
            };
            reasons.push(format!("{alone}: check gossip.seeds, cluster.key, and UDP between the nodes"));
        }
        reasons.extend(self.view(now).full_disk());
        if reasons.is_empty() { Ok(()) } else { Err(reasons) }
    }
}
