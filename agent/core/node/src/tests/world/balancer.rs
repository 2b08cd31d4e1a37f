//! Simulated load balancers. Each balancer polls the agents for their backend state and sends new
//! clients only to nodes that accept them.

use std::collections::BTreeMap;

use mtxfleet_wire::{NodeId, Role, rendezvous_score};

use super::{Millis, World};
use crate::effect::BackendState;
use crate::event::Event;

/// The interval between agent checks (HAProxy's `agent-inter`).
const POLL_INTERVAL: Millis = 2_000;

pub(super) struct Balancer {
    name: String,
    servers: BTreeMap<NodeId, Backend>,
}

/// A balancer's view of one node. As in HAProxy, only the reply `ready` clears the drain state. The
/// replies `up` and `down` change a separate flag.
#[derive(Default, Clone, Copy)]
struct Backend {
    up: bool,
    drained: bool,
}

impl Backend {
    const fn update(&mut self, state: BackendState) {
        match state {
            BackendState::Up { .. } => self.up = true,
            BackendState::Ready { .. } => {
                *self = Self {
                    up: true,
                    drained: false,
                }
            }
            BackendState::Drain => self.drained = true,
            BackendState::Down => self.up = false,
        }
    }
}

impl Balancer {
    pub(super) fn sends_to(&self, node: &NodeId) -> bool {
        self.servers
            .get(node)
            .is_some_and(|known| known.up && !known.drained)
    }
}

impl World {
    pub(super) fn add_balancer(&mut self, name: &str) {
        self.balancers.push(Balancer {
            name: name.to_owned(),
            servers: BTreeMap::new(),
        });
        let number = self.balancers.len() - 1;
        self.after(1, move |world| world.poll_all(number));
    }

    /// Schedules one poll of every node, each at its own fixed offset within the interval.
    fn poll_all(&mut self, number: usize) {
        let nodes: Vec<NodeId> = self.machines.keys().cloned().collect();
        let name = self.balancers[number].name.clone();
        self.balancers[number]
            .servers
            .retain(|node, _| nodes.contains(node));

        for node in nodes {
            let turn =
                self.random
                    .between("poll", &format!("{name}/{node}"), 0, 0, POLL_INTERVAL - 100);
            self.after(turn, move |world| world.poll(number, &node));
        }
        self.after(POLL_INTERVAL, move |world| world.poll_all(number));
    }

    fn poll(&mut self, number: usize, node: &NodeId) {
        let poller = self.balancers[number].name.clone();
        let state = self.agent_check_reply(&poller, node);
        let serves = self
            .machines
            .get(node)
            .is_some_and(|machine| machine.server.is_up(self.now));
        let balancer = &mut self.balancers[number];
        let known = balancer.servers.entry(node.clone()).or_default();

        // If the agent does not respond, its last state is kept. If MediaMTX does not respond, the
        // backend is down.
        if let Some(state) = state {
            known.update(state);
        }
        known.up &= serves;
        if let Some(state) = state {
            self.deliver(node, Event::BalancerPolled { poller, state });
        }
    }

    /// Returns the agent's reply to the agent check of the load balancer `poller`. Which balancers
    /// have been sent `ready` is remembered across an agent restart.
    fn agent_check_reply(&mut self, poller: &str, node: &NodeId) -> Option<BackendState> {
        let machine = self.machines.get_mut(node)?;
        let agent = machine.agent.as_mut().filter(|agent| !agent.is_frozen)?;
        let state = agent.ready_tracker.answer(poller, agent.backend_state?);
        machine.ready_sent_to = agent.ready_tracker.completed();
        Some(state)
    }

    /// Chooses the node for a new client. Clients with the same `key` are sent to the same node.
    pub(super) fn balance(&self, role: Role, key: &str) -> Option<NodeId> {
        let balancer =
            self.balancers
                .get(self.draw("balancer", key, 0, self.balancers.len() as u64 - 1) as usize)?;
        let of_role = |node: &NodeId| {
            self.machines
                .get(node)
                .is_some_and(|m| m.settings.facts.role == role)
        };
        let eligible = balancer
            .servers
            .keys()
            .filter(|node| balancer.sends_to(node) && of_role(node));
        let score = |node: &NodeId| rendezvous_score(key, node.as_str(), 1.0);

        eligible
            .max_by(|a, b| score(a).total_cmp(&score(b)))
            .cloned()
    }
}
