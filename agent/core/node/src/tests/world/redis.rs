//! Redis, as far as the scripts of `mtxfleet-registry` use it: one server that can be away, and loses nothing meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_leader::election::{LeaseAnswer, LeaseAsk, LeaseOrder};
use mtxfleet_leader::term_check::FencedAnswer;
use mtxfleet_wire::{DrainId, DrainRefusal, LeaseHolder, NodeId, NodeState, Role, Token};

use super::{Millis, World, millis};
use crate::effect::Projection;
use crate::event::{Admission, Event};
use crate::sizing::fenced::FencedWrites;

/// Until a question is given up.
const TIMEOUT: Millis = 1_000;
/// Agents read anew which nodes the registry lists.
const LISTED_EVERY: Millis = 30_000;

#[derive(Default)]
pub(super) struct Redis {
    pub(super) is_away: bool,
    roles: BTreeMap<Role, OfRole>,
    /// Drains under way.
    places: BTreeMap<NodeId, (DrainId, Role)>,
    /// Given back while Redis was away.
    to_release: BTreeSet<NodeId>,
    nodes: BTreeMap<NodeId, NodeState>,
    /// Who wrote as an orchestrator, in which term.
    writers: Vec<(Role, u64, NodeId)>,
}

#[derive(Default)]
struct OfRole {
    lease: Option<(LeaseHolder, Millis)>,
    term: Option<Token>,
    /// Nobody acts before.
    quiet: Millis,
}

/// What the admission script is asked.
pub(super) struct AdmissionAsk {
    pub(super) drain: DrainId,
    pub(super) node: NodeId,
    pub(super) role: Role,
    pub(super) serving: Vec<NodeId>,
    pub(super) minimum: u32,
    pub(super) plan: Option<Token>,
}

impl Redis {
    fn of(&mut self, role: Role) -> &mut OfRole {
        self.roles.entry(role).or_default()
    }

    /// `lease.lua`.
    fn lease(&mut self, now: Millis, order: &LeaseOrder) -> LeaseAnswer {
        let of = self.of(order.role);
        of.lease.take_if(|(_, ends)| *ends <= now);
        let (ttl, latest) = (millis(order.ttl), of.term.map_or(0, |term| term.epoch));
        let own = of.lease.as_ref().map(|(by, _)| by.token).filter(|token| token.run == order.run);
        let own = own.map(|token| token.epoch);
        match order.ask {
            LeaseAsk::Release { epoch } => {
                of.lease.take_if(|_| own == Some(epoch));
                LeaseAnswer::Released
            }
            LeaseAsk::Renew { epoch } if own == Some(epoch) => {
                of.lease.iter_mut().for_each(|(_, ends)| *ends = now + ttl);
                LeaseAnswer::Granted { epoch, wait: Duration::ZERO }
            }
            LeaseAsk::Renew { .. } => LeaseAnswer::Lost,
            LeaseAsk::Take { floor } => {
                let is_past_lost = latest == 0 || floor > latest;
                if let (Some((by, ends)), None, false) = (&of.lease, own, is_past_lost) {
                    return LeaseAnswer::Held { by: by.clone(), left: Duration::from_millis(ends - now) };
                }
                let wait = if is_past_lost { ttl } else { of.quiet.saturating_sub(now).min(ttl) };
                let epoch = own.filter(|own| *own > floor && !is_past_lost).unwrap_or(latest.max(floor) + 1);
                let token = Token { epoch, run: order.run };
                (of.term, of.quiet) = (Some(token), now + wait);
                of.lease = Some((LeaseHolder { node: order.node.clone(), token }, now + ttl));
                LeaseAnswer::Granted { epoch, wait: Duration::from_millis(wait) }
            }
        }
    }

    /// `admit.lua`.
    fn admit(&mut self, ask: AdmissionAsk) -> Admission {
        let term = self.of(ask.role).term;
        if ask.plan.is_some() && ask.plan != term {
            let epoch = term.map_or(0, |term| term.epoch);
            return Admission::Refused(DrainRefusal::PlanSuperseded { epoch });
        }
        if self.places.get(&ask.node).is_some_and(|(drain, _)| *drain == ask.drain) {
            return Admission::Admitted;
        }
        let leaves =
            |node: &NodeId| *node == ask.node || self.places.get(node).is_some_and(|(_, role)| *role == ask.role);
        let serving = ask.serving.iter().filter(|node| !leaves(node)).count() as u32;
        if serving < ask.minimum {
            self.places.remove(&ask.node);
            return Admission::Refused(DrainRefusal::BelowMinimum { role: ask.role, serving, minimum: ask.minimum });
        }
        self.places.insert(ask.node, (ask.drain, ask.role));
        Admission::Admitted
    }

    /// `fenced.lua`; nobody reads the decision.
    fn fenced(&mut self, by: NodeId, writes: &FencedWrites) -> FencedAnswer {
        match self.of(writes.role).term {
            Some(term) if term == writes.token => {
                self.writers.push((writes.role, term.epoch, by));
                FencedAnswer::Written
            }
            term => FencedAnswer::Superseded { epoch: term.map_or(0, |term| term.epoch) },
        }
    }

    /// `project.lua`, as far as anybody reads it.
    pub(super) fn project(&mut self, projection: &Projection) {
        if self.is_away {
            return;
        }
        self.nodes.insert(projection.node.node.clone(), projection.node.state);
        for dead in &projection.offline {
            self.nodes.insert(dead.node.clone(), NodeState::Offline);
        }
    }

    /// As the registry lists it.
    pub(super) fn state(&self, node: &NodeId) -> Option<NodeState> {
        self.nodes.get(node).copied()
    }

    pub(super) fn writers(&self, role: Role) -> Vec<(u64, NodeId)> {
        let of_role = self.writers.iter().filter(|(written, ..)| *written == role);
        of_role.map(|(_, epoch, by)| (*epoch, by.clone())).collect()
    }

    pub(super) fn release(&mut self, node: &NodeId) {
        if self.is_away {
            self.to_release.insert(node.clone());
        } else {
            self.places.remove(node);
        }
    }
}

impl World {
    /// The script runs a moment from now; `away` is the answer where Redis does not give one.
    fn ask_redis(
        &mut self,
        node: &NodeId,
        ask: impl FnOnce(&mut Redis, Millis) -> Event + 'static,
        away: impl FnOnce(String) -> Event + 'static,
    ) {
        if self.redis.is_away {
            return self.tell_after(TIMEOUT, node, away("it does not answer".to_owned()));
        }
        let delay = self.draw("redis", node.as_str(), 1, 5);
        let node = node.clone();
        self.after(delay, move |world| match world.redis.is_away {
            true => world.tell_after(TIMEOUT, &node, away("it does not answer".to_owned())),
            false => {
                let answer = ask(&mut world.redis, world.now);
                world.tell_after(1, &node, answer);
            }
        });
    }

    pub(super) fn ask_lease(&mut self, node: &NodeId, order: LeaseOrder) {
        let (role, number) = (order.role, order.number);
        self.ask_redis(
            node,
            move |redis, now| Event::LeaseAnswered { role, number, answer: redis.lease(now, &order) },
            move |why| Event::LeaseAnswered { role, number, answer: LeaseAnswer::Unreachable(why) },
        );
    }

    pub(super) fn ask_admission(&mut self, node: &NodeId, ask: AdmissionAsk) {
        let (drain, same) = (ask.drain.clone(), ask.drain.clone());
        self.ask_redis(
            node,
            move |redis, _| Event::Admission { drain, answer: redis.admit(ask) },
            move |why| Event::Admission { drain: same, answer: Admission::Unreachable(why) },
        );
    }

    pub(super) fn write_fenced(&mut self, node: &NodeId, writes: FencedWrites) {
        let (number, by) = (writes.number, node.clone());
        self.ask_redis(
            node,
            move |redis, _| Event::FencedWritten { number, answer: redis.fenced(by, &writes) },
            move |why| Event::FencedWritten { number, answer: FencedAnswer::Unreachable(why) },
        );
    }

    /// An agent finds out whether Redis answers, at its start and when that changes.
    pub(super) fn redis_meets(&mut self, node: &NodeId) {
        let reachable = !self.redis.is_away;
        let delay = self.draw("reach", node.as_str(), 20, 900);
        self.tell_after(delay, node, Event::Registry { reachable });
        if reachable {
            let node = node.clone();
            self.after(delay + 5, move |world| world.list_nodes(&node));
        }
    }

    fn list_nodes(&mut self, node: &NodeId) {
        if self.redis.is_away || self.agent(node).is_none() {
            return;
        }
        let others = self.redis.nodes.iter().filter(|(other, state)| *other != node && **state != NodeState::Offline);
        let others = others.map(|(other, _)| other.clone()).collect();
        self.tell(node, Event::Registered(others));
        let node = node.clone();
        self.after(LISTED_EVERY, move |world| world.list_nodes(&node));
    }

    /// It starts with nothing.
    pub(super) fn redis_is_emptied(&mut self) {
        self.redis = Redis { is_away: self.redis.is_away, ..Redis::default() };
    }

    /// It goes away, or is back with what it has.
    pub(super) fn redis_goes(&mut self, is_away: bool) {
        self.record.fact(self.now, if is_away { "Redis is away" } else { "Redis is back" });
        self.redis.is_away = is_away;
        if !is_away {
            for node in std::mem::take(&mut self.redis.to_release) {
                self.redis.places.remove(&node);
            }
        }
        let nodes: Vec<NodeId> = self.machines.keys().cloned().collect();
        for node in nodes {
            self.redis_meets(&node);
        }
    }
}
