//! Read-only accessors on `Node`. They build the response bodies of the HTTP API and the values for
//! metrics.

use std::net::IpAddr;
use std::sync::Arc;

use mtxfleet_leader::Member;
use mtxfleet_leader::scaler::LaunchTimes;
use mtxfleet_wire::{
    AvailabilityView, Control, DecisionView, DrainView, FleetView, HealthView, MemberView, Mono,
    NodeId, NodeState, OrchestratorView, Role, ServerHealth, StreamName, StreamReport,
};

use crate::drain::totals::Totals;
use crate::health::availability::Record;
use crate::{Node, Now};

const ROLES: [Role; 2] = [Role::Ingestion, Role::Distribution];

impl Node {
    pub const fn id(&self) -> &NodeId {
        &self.settings.id
    }

    /// Returns this node's own entry in the fleet's member list, as of the last event.
    pub fn member_view(&self) -> MemberView {
        self.fleet.me().view()
    }

    /// Returns all members, including this node, sorted by ID.
    pub fn fleet_view(&self, now: Now, cluster: &str) -> FleetView {
        let members = self.fleet.everyone().map(Member::view).collect();
        FleetView {
            cluster: cluster.to_owned(),
            seen_by: self.settings.id.clone(),
            at: now.wall,
            members,
        }
    }

    /// Returns the fleet's health summary, with each problem and its remedy.
    pub fn health_view(&self, now: Now, cluster: &str) -> HealthView {
        self.problems.view(self.view(now), cluster)
    }

    /// Returns the streams of each member that is not dead.
    pub fn streams_by_node(&self) -> Vec<(NodeId, Arc<[StreamReport]>)> {
        let alive = self
            .fleet
            .everyone()
            .filter(|member| !member.is_presumed_dead());
        alive
            .map(|member| (member.peer.node.clone(), Arc::clone(&member.peer.streams)))
            .collect()
    }

    /// Returns the current drain, or else the last drain since the agent started.
    pub fn drain_view(&self, now: Mono) -> Option<DrainView> {
        self.drain.view(now)
    }

    /// Returns the totals of all drains since the agent started.
    pub const fn drain_totals(&self) -> Totals {
        self.drain.totals
    }

    /// Returns what this node knows about the orchestrator of each role, ingestion and
    /// distribution.
    pub fn orchestrator_views(&self, now: Now) -> Vec<OrchestratorView> {
        ROLES
            .map(|role| self.sizing.orchestrator_view(self.view(now), role))
            .into()
    }

    /// Returns the known scaling decisions for `role`, oldest first: all that this node has logged,
    /// and the latest ones from other nodes.
    pub fn decision_views(&self, role: Role) -> Vec<Arc<DecisionView>> {
        self.sizing.decision_views(&self.fleet, role)
    }

    /// Returns the known scaling decisions for both roles, ingestion and distribution.
    pub fn all_decision_views(&self) -> Vec<Arc<DecisionView>> {
        ROLES
            .into_iter()
            .flat_map(|role| self.decision_views(role))
            .collect()
    }

    /// Returns how many scaling decisions this node has made since the agent started, by policy
    /// rule and outcome.
    pub fn decided(&self) -> Vec<(String, &'static str, u64)> {
        self.sizing.log.totals()
    }

    /// Returns the timings of the cloud instance launches that have progressed since the last call.
    pub fn take_launched(&mut self) -> Vec<LaunchTimes> {
        self.sizing
            .cloud
            .as_mut()
            .map(|cloud| cloud.growing.take_launched())
            .unwrap_or_default()
    }

    /// Returns the operator's latest autoscaling override for this role: whether it is paused, and
    /// any request to replace its instances.
    pub fn control(&self, role: Role) -> Option<&Control> {
        self.sizing.controls.for_role(role)
    }

    pub fn availability(&self) -> Arc<AvailabilityView> {
        self.health.availability.view()
    }

    /// Returns the availability history to save across a restart.
    pub fn availability_record(&self) -> Record {
        self.health.availability.record()
    }

    pub fn addresses_of_absent(&self, name: &str) -> Option<(String, Option<IpAddr>)> {
        self.roster.addresses_of_absent(&self.fleet, name)
    }

    /// Whether this node tracks a camera, a missing node or a missing load balancer with this name, so that
    /// [`crate::event::Event::ForgetRequested`] would change something.
    pub fn remembers(&self, now: Mono, stream: &StreamName) -> bool {
        self.health.availability.knows(stream)
            || !self.roster.absent(&self.fleet, stream.as_str()).is_empty()
            || self.publishing.balancers.misses(now, stream.as_str())
    }

    /// Whether the node is drained and has not been returned to service.
    pub fn is_offline(&self) -> bool {
        self.drain.state == NodeState::Offline
    }

    /// Whether the node leaves the member list when its agent stops. That happens after a drain for
    /// a shutdown, and after any other drain that was not asked to keep the machine running.
    pub fn is_leaving_permanently(&self) -> bool {
        self.is_shutting_down() || self.is_offline() && !self.drain.keeps_machine()
    }

    /// Checks that the node is in service, MediaMTX is healthy and the disk has enough free space.
    ///
    /// # Errors
    /// Returns the reasons why load balancers should not send new clients here.
    pub fn readiness(&self, now: Now) -> Result<(), Vec<String>> {
        let mut reasons = Vec::new();
        if self.drain.state != NodeState::Active {
            reasons.push(format!("the node is {}", self.drain.state));
        }

        // A pod that is still waiting for the fleet settings is not ready. A Kubernetes rollout
        // must not continue while the new pod lacks the users that were added with the command
        // line.
        let lacks_settings = self
            .fleet
            .me()
            .peer
            .settings
            .as_ref()
            .is_some_and(|settings| settings.waits);
        if lacks_settings
            && matches!(
                self.settings.supervisor,
                crate::problems::Supervisor::Kubernetes { .. }
            )
        {
            reasons.push("the node has not applied the fleet settings yet".to_owned());
        }

        match &self.server.health {
            ServerHealth::Up => {}
            ServerHealth::Unknown => reasons.push("MediaMTX has not been polled yet".to_owned()),
            ServerHealth::Unreachable(why) => {
                reasons.push(format!("MediaMTX is not responding: {why}"))
            }
            ServerHealth::UnexpectedResponse(why) => {
                reasons.push(format!("unexpected response from MediaMTX: {why}"))
            }
        }

        if self.health.delivers_nothing() {
            let faults: Vec<&str> = self
                .health
                .report
                .faults
                .iter()
                .map(|fault| fault.as_str())
                .collect();
            reasons.push(format!("failed health checks: {}", faults.join(", ")));
        }
        if self.health.probing.finds_streams(self.view(now)) == Some(false) {
            let alone = match self.settings.facts.role {
                Role::Ingestion => {
                    "the node has no contact with any other node, so its cameras cannot be found"
                }
                Role::Distribution => {
                    "the node has no contact with any ingestion node, so it cannot find streams"
                }
            };
            reasons.push(format!(
                "{alone}: check gossip.seeds, cluster.key, and UDP between the nodes"
            ));
        }

        let view = self.view(now);
        reasons.extend(view.full_disk().filter(|_| view.others_record_better()));
        if reasons.is_empty() {
            Ok(())
        } else {
            Err(reasons)
        }
    }
}
