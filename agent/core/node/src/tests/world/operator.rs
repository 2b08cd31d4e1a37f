//! Operator commands and queries for the simulation. They mirror what the agents' HTTP API offers.

use mtxfleet_wire::{
    ControlCommand, DrainCommand, DrainRecord, DrainRefusal, DrainView, Liveness, NodeId,
    NodeState, OrchestratorView, Phase, Role,
};

use super::{Millis, World};
use crate::effect::Ticket;
use crate::event::Event;
use crate::tests::id;

/// An orchestrator and the number of its election term.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Leader {
    pub(super) node: NodeId,
    pub(super) epoch: u64,
}

/// A node's response to a drain or undrain request.
pub(super) type Answer = Result<DrainView, DrainRefusal>;

impl World {
    /// Advances time until the condition is true, and returns the elapsed seconds. Panics after
    /// `within` seconds.
    pub(super) fn wait(
        &mut self,
        what: &str,
        within: u64,
        condition: impl Fn(&Self) -> bool,
    ) -> f64 {
        let began = self.now;
        while !condition(self) {
            assert!(
                self.now - began < within * 1_000,
                "timed out after {within} s waiting for {what}\n{}",
                self.transcript.tail(40)
            );
            self.run_until_millis(self.now + POLL_INTERVAL);
        }
        (self.now - began) as f64 / 1e3
    }

    /// Requests a drain as an operator, and ignores the response.
    pub(super) fn drain(&mut self, node: &str) {
        self.request_drain(node, false);
    }

    /// Requests a drain as an operator. Returns a request number, which [`World::answer`] takes to
    /// get the node's response.
    pub(super) fn request_drain(&mut self, node: &str, force: bool) -> u64 {
        self.transcript
            .external_event(self.now, format_args!("an operator drains {node}"));
        if force {
            self.checker.forced.insert(id(node));
        }

        let order = DrainCommand {
            force,
            reason: "upgrade".to_owned(),
            ..DrainCommand::default()
        };
        self.send_command(node, |ticket| Event::DrainRequested { ticket, order })
    }

    pub(super) fn undrain(&mut self, node: &str) -> u64 {
        self.transcript
            .external_event(self.now, format_args!("an operator brings {node} back"));
        self.send_command(node, |ticket| Event::UndrainRequested { ticket })
    }

    fn send_command(&mut self, node: &str, event: impl FnOnce(Ticket) -> Event) -> u64 {
        self.tickets += 1;
        let ticket = self.tickets;
        self.deliver(&id(node), event(Ticket(ticket)));
        ticket
    }

    pub(super) fn pause(&mut self, by: &str, role: Role, paused: bool) {
        let order = ControlCommand {
            role,
            why: "a test".to_owned(),
        };
        self.deliver(&id(by), Event::ControlRequested { order, paused });
    }

    /// Waits for the node's response to the operator request with the number `ticket`.
    pub(super) fn answer(&mut self, ticket: u64) -> Answer {
        self.wait("an answer", 10, |world| world.answers.contains_key(&ticket));
        self.answers
            .remove(&ticket)
            .expect("the response has arrived")
    }

    /// Returns the record of the node's most recently finished drain.
    pub(super) fn drain_record(&self, node: &str) -> Option<DrainRecord> {
        self.drain_view(node)?.record
    }

    pub(super) fn drain_phase(&self, node: &str) -> Option<Phase> {
        self.drain_view(node)?.phase
    }

    fn drain_view(&self, node: &str) -> Option<DrainView> {
        let agent = self.agent(&id(node))?;
        agent
            .node
            .drain_view(agent.time(self.now, self.wall()).mono)
    }

    /// Returns the acting orchestrator of the role. There should never be several, but if there
    /// are, the most recently elected one is returned.
    pub(super) fn leader(&self, role: Role) -> Option<Leader> {
        let acts = self.machines.keys().filter_map(|node| {
            let agent = self.agent(node).filter(|agent| !agent.is_frozen)?;
            let time = agent.time(self.now, self.wall()).mono;
            let of_role = self.machines[node].settings.facts.role == role;
            let epoch = (of_role && agent.node.is_orchestrator(time))
                .then(|| self.orchestrator(node, role)?.epoch)??;
            Some(Leader {
                node: node.clone(),
                epoch,
            })
        });
        acts.max_by_key(|leader| leader.epoch)
    }

    /// Waits until a node other than `before` is the orchestrator. Returns that orchestrator and
    /// the elapsed seconds.
    pub(super) fn next_leader(
        &mut self,
        role: Role,
        before: Option<&Leader>,
        within: u64,
    ) -> (Leader, f64) {
        let is_next = |world: &Self| {
            world
                .leader(role)
                .filter(|leader| before.is_none_or(|b| b.node != leader.node))
        };
        let took = self.wait("another orchestrator", within, |world| {
            is_next(world).is_some()
        });
        (is_next(self).expect("an orchestrator is acting"), took)
    }

    /// Returns the given node's view of the role's orchestrator.
    pub(super) fn orchestrator(&self, node: &NodeId, role: Role) -> Option<OrchestratorView> {
        let agent = self.agent(node)?;
        let views = agent
            .node
            .orchestrator_views(agent.time(self.now, self.wall()));
        views.into_iter().find(|view| view.role == role)
    }

    /// Returns whether the reasons for any recent decision of the role's orchestrators contain this
    /// text.
    pub(super) fn decision_mentions(&self, role: Role, reason: &str) -> bool {
        let agents = self
            .machines
            .values()
            .filter(|machine| machine.settings.facts.role == role);
        let mut views = agents
            .filter_map(|machine| machine.agent.as_ref())
            .flat_map(|agent| agent.node.decision_views(role));
        views.any(|view| view.reasons.iter().any(|said| said.contains(reason)))
    }

    /// Returns the role's nodes that have a running agent and last announced this state.
    pub(super) fn in_state(&self, role: Role, state: NodeState) -> Vec<NodeId> {
        let of_role = self
            .machines
            .iter()
            .filter(|(_, machine)| machine.settings.facts.role == role);
        let lives = of_role
            .filter(|(_, machine)| machine.agent.is_some())
            .map(|(node, _)| node);
        lives
            .filter(|node| self.state(node) == state)
            .cloned()
            .collect()
    }

    /// Returns the liveness of `node` as seen by the agent on `by`, or `None` if that agent does
    /// not list the node.
    pub(super) fn liveness(&self, by: &str, node: &str) -> Option<Liveness> {
        let agent = self.agent(&id(by))?;
        let members = agent
            .node
            .fleet_view(agent.time(self.now, self.wall()), "test")
            .members;
        members
            .into_iter()
            .find(|member| member.node == id(node))
            .map(|member| member.liveness)
    }

    /// Returns the workers that have lost all of their RTSP connections at least once since they
    /// first connected.
    pub(super) fn interrupted_workers(&self) -> Vec<String> {
        let cut = self
            .workers
            .iter()
            .filter(|(_, worker)| worker.interruptions > 0);
        cut.map(|(worker, _)| worker.to_string()).collect()
    }
}

const POLL_INTERVAL: Millis = 100;
