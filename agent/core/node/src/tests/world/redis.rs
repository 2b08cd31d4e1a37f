//! A model of Redis that covers what the `mtxfleet-registry` scripts use. It is a single server
//! that can go down and keeps its data during an outage.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_leader::election::{LeaseOperation, LeaseRequest, LeaseResponse};
use mtxfleet_leader::term_check::FencedResponse;
use mtxfleet_wire::{DrainId, DrainRefusal, LeaseHolder, NodeId, NodeState, Role, Token};

use super::{Millis, World, millis};
use crate::effect::Projection;
use crate::event::{Admission, Event};
use crate::sizing::fenced::FencedWrites;

/// The time after which a request to an unreachable Redis fails.
const TIMEOUT: Millis = 1_000;
/// The interval at which agents read the registry's node list.
const LIST_INTERVAL: Millis = 30_000;

#[derive(Default)]
pub(super) struct Redis {
    pub(super) is_down: bool,
    roles: BTreeMap<Role, RoleState>,
    /// The drains in progress that Redis has allowed to start, by node.
    admitted: BTreeMap<NodeId, (DrainId, Role)>,
    /// The nodes whose drains ended while Redis was down. Their entries in `admitted` are removed
    /// when Redis returns.
    to_release: BTreeSet<NodeId>,
    nodes: BTreeMap<NodeId, NodeState>,
    /// The role, election term and node of every orchestrator write that Redis has accepted.
    writers: Vec<(Role, u64, NodeId)>,
}

#[derive(Default)]
struct RoleState {
    lease: Option<(LeaseHolder, Millis)>,
    term: Option<Token>,
    /// No orchestrator may act before this time.
    quiet_until: Millis,
}

/// The arguments of the Redis script that decides whether a drain may start.
pub(super) struct AdmissionRequest {
    pub(super) drain: DrainId,
    pub(super) node: NodeId,
    pub(super) role: Role,
    pub(super) serving: Vec<NodeId>,
    pub(super) minimum: u32,
    pub(super) plan: Option<Token>,
}

impl Redis {
    fn role_state(&mut self, role: Role) -> &mut RoleState {
        self.roles.entry(role).or_default()
    }

    /// Models `lease.lua`, the Redis script that grants, renews and releases an orchestrator's
    /// lease.
    fn lease(&mut self, now: Millis, order: &LeaseRequest) -> LeaseResponse {
        let state = self.role_state(order.role);
        state.lease.take_if(|(_, ends)| *ends <= now);
        let ttl = millis(order.ttl);
        let latest = state.term.map_or(0, |term| term.epoch);
        let own = state
            .lease
            .as_ref()
            .map(|(by, _)| by.token)
            .filter(|token| token.run == order.run);
        let own = own.map(|token| token.epoch);
        match order.operation {
            LeaseOperation::Release { epoch } => {
                state.lease.take_if(|_| own == Some(epoch));
                LeaseResponse::Released
            }
            LeaseOperation::Renew { epoch } if own == Some(epoch) => {
                state
                    .lease
                    .iter_mut()
                    .for_each(|(_, ends)| *ends = now + ttl);
                LeaseResponse::Granted {
                    epoch,
                    wait: Duration::ZERO,
                }
            }
            LeaseOperation::Renew { .. } => LeaseResponse::Lost,
            LeaseOperation::Take { floor } => {
                let history_lost = latest == 0 || floor > latest;
                if let (Some((by, ends)), None, false) = (&state.lease, own, history_lost) {
                    return LeaseResponse::Held {
                        by: by.clone(),
                        left: Duration::from_millis(ends - now),
                    };
                }

                let wait = if history_lost {
                    ttl
                } else {
                    state.quiet_until.saturating_sub(now).min(ttl)
                };
                let epoch = own
                    .filter(|own| *own > floor && !history_lost)
                    .unwrap_or(latest.max(floor) + 1);
                let token = Token {
                    epoch,
                    run: order.run,
                };

                state.term = Some(token);
                state.quiet_until = now + wait;
                state.lease = Some((
                    LeaseHolder {
                        node: order.node.clone(),
                        token,
                    },
                    now + ttl,
                ));
                LeaseResponse::Granted {
                    epoch,
                    wait: Duration::from_millis(wait),
                }
            }
        }
    }

    /// Models `admit.lua`, the Redis script that decides whether a drain may start.
    fn admit(&mut self, ask: AdmissionRequest) -> Admission {
        let term = self.role_state(ask.role).term;
        if ask.plan.is_some() && ask.plan != term {
            let epoch = term.map_or(0, |term| term.epoch);
            return Admission::Refused(DrainRefusal::PlanSuperseded { epoch });
        }
        if self
            .admitted
            .get(&ask.node)
            .is_some_and(|(drain, _)| *drain == ask.drain)
        {
            return Admission::Admitted;
        }

        let leaves = |node: &NodeId| {
            *node == ask.node
                || self
                    .admitted
                    .get(node)
                    .is_some_and(|(_, role)| *role == ask.role)
        };
        let serving = ask.serving.iter().filter(|node| !leaves(node)).count() as u32;
        if serving < ask.minimum {
            self.admitted.remove(&ask.node);
            return Admission::Refused(DrainRefusal::BelowMinimum {
                role: ask.role,
                serving,
                minimum: ask.minimum,
            });
        }

        self.admitted.insert(ask.node, (ask.drain, ask.role));
        Admission::Admitted
    }

    /// Models `fenced.lua`, the Redis script that accepts a write only from the latest
    /// orchestrator. The scaling decision is not stored, because no test reads it.
    fn fenced(&mut self, by: NodeId, writes: &FencedWrites) -> FencedResponse {
        match self.role_state(writes.role).term {
            Some(term) if term == writes.token => {
                self.writers.push((writes.role, term.epoch, by));
                FencedResponse::Written
            }
            term => FencedResponse::Superseded {
                epoch: term.map_or(0, |term| term.epoch),
            },
        }
    }

    /// Models `project.lua`, the Redis script that stores a node's records. Only node states are
    /// stored, because the tests read nothing else.
    pub(super) fn project(&mut self, projection: &Projection) {
        if self.is_down {
            return;
        }
        self.nodes
            .insert(projection.node.node.clone(), projection.node.state);
        for dead in &projection.offline {
            self.nodes.insert(dead.node.clone(), NodeState::Offline);
        }
    }

    /// Returns the node's state in the registry.
    pub(super) fn state(&self, node: &NodeId) -> Option<NodeState> {
        self.nodes.get(node).copied()
    }

    pub(super) fn writers(&self, role: Role) -> Vec<(u64, NodeId)> {
        let of_role = self.writers.iter().filter(|(written, ..)| *written == role);
        of_role.map(|(_, epoch, by)| (*epoch, by.clone())).collect()
    }

    pub(super) fn release(&mut self, node: &NodeId) {
        if self.is_down {
            self.to_release.insert(node.clone());
        } else {
            self.admitted.remove(node);
        }
    }
}

impl World {
    /// Runs a script after a short delay and delivers its result. If Redis is down, `on_timeout`
    /// builds the event instead.
    fn ask_redis(
        &mut self,
        node: &NodeId,
        ask: impl FnOnce(&mut Redis, Millis) -> Event + 'static,
        on_timeout: impl FnOnce(String) -> Event + 'static,
    ) {
        if self.redis.is_down {
            return self.deliver_after(TIMEOUT, node, on_timeout("it does not answer".to_owned()));
        }
        let delay = self.draw("redis", node.as_str(), 1, 5);
        let node = node.clone();
        self.after(delay, move |world| match world.redis.is_down {
            true => {
                world.deliver_after(TIMEOUT, &node, on_timeout("it does not answer".to_owned()))
            }
            false => {
                let answer = ask(&mut world.redis, world.now);
                world.deliver_after(1, &node, answer);
            }
        });
    }

    pub(super) fn ask_lease(&mut self, node: &NodeId, order: LeaseRequest) {
        let role = order.role;
        let number = order.number;
        self.ask_redis(
            node,
            move |redis, now| Event::LeaseAnswered {
                role,
                number,
                answer: redis.lease(now, &order),
            },
            move |why| Event::LeaseAnswered {
                role,
                number,
                answer: LeaseResponse::Unreachable(why),
            },
        );
    }

    pub(super) fn ask_admission(&mut self, node: &NodeId, ask: AdmissionRequest) {
        let drain = ask.drain.clone();
        let same = ask.drain.clone();
        self.ask_redis(
            node,
            move |redis, _| Event::Admission {
                drain,
                answer: redis.admit(ask),
            },
            move |why| Event::Admission {
                drain: same,
                answer: Admission::Unreachable(why),
            },
        );
    }

    pub(super) fn write_fenced(&mut self, node: &NodeId, writes: FencedWrites) {
        let number = writes.number;
        let by = node.clone();
        self.ask_redis(
            node,
            move |redis, _| Event::FencedWritten {
                number,
                answer: redis.fenced(by, &writes),
            },
            move |why| Event::FencedWritten {
                number,
                answer: FencedResponse::Unreachable(why),
            },
        );
    }

    /// Notifies an agent whether Redis is reachable. Called when the agent starts and when
    /// reachability changes.
    pub(super) fn notify_redis_status(&mut self, node: &NodeId) {
        let reachable = !self.redis.is_down;
        let delay = self.draw("reach", node.as_str(), 20, 900);
        self.deliver_after(delay, node, Event::Registry { reachable });
        if reachable {
            let node = node.clone();
            self.after(delay + 5, move |world| world.list_nodes(&node));
        }
    }

    fn list_nodes(&mut self, node: &NodeId) {
        if self.redis.is_down || self.agent(node).is_none() {
            return;
        }
        let others = self
            .redis
            .nodes
            .iter()
            .filter(|(other, state)| *other != node && **state != NodeState::Offline);
        let others = others.map(|(other, _)| other.clone()).collect();
        self.deliver(node, Event::Registered(others));
        let node = node.clone();
        self.after(LIST_INTERVAL, move |world| world.list_nodes(&node));
    }

    /// Discards all data, as a Redis restart without persistence does.
    pub(super) fn flush_redis(&mut self) {
        self.redis = Redis {
            is_down: self.redis.is_down,
            ..Redis::default()
        };
    }

    /// Takes Redis down, or brings it back with its data intact.
    pub(super) fn set_redis_down(&mut self, is_down: bool) {
        self.transcript.external_event(
            self.now,
            if is_down {
                "Redis is away"
            } else {
                "Redis is back"
            },
        );
        self.redis.is_down = is_down;
        if !is_down {
            for node in std::mem::take(&mut self.redis.to_release) {
                self.redis.admitted.remove(&node);
            }
        }

        let nodes: Vec<NodeId> = self.machines.keys().cloned().collect();
        for node in nodes {
            self.notify_redis_status(&node);
        }
    }
}
