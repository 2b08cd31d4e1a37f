//! This node's own machine, as its cloud means it to go on: what the group's hooks are answered, and why the node has to leave.

use std::collections::BTreeSet;
use std::time::Duration;

use mtxfleet_leader::Member;
use mtxfleet_leader::ending::WhenDrained;
use mtxfleet_leader::lifecycle::{Lifecycle, Standing};
use mtxfleet_wire::{Ill, InstanceId, Liveness, Mono, NodeState, UnixMillis};

use super::drain::Wish;
use super::effect::Effect;
use super::outbox::Outbox;
use super::{Node, View};

/// A machine that is gone later than this is left as one that is replaced: when enough others serve.
const PRESSING: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub struct OwnMachine {
    pub lifecycle: Lifecycle,
    /// The registry has others in service; `None` before it was read.
    pub has_others: Option<bool>,
    /// Somebody has put it in standby; `None`: its cloud says nothing of that.
    pub is_in_standby: Option<bool>,
    /// Until then load balancers that were told `drain` may send newcomers here.
    pub newcomers_until: Option<Mono>,
}

impl OwnMachine {
    /// Its cloud says itself what it means to do with it.
    pub const fn is_told(&self) -> bool {
        self.is_in_standby.is_some()
    }

    /// It ends soon, whatever the fleet wants.
    pub const fn is_leaving(&self) -> bool {
        self.lifecycle.farewell().is_some()
    }

    /// Why it is to go, while there is time to wait until enough others serve.
    pub fn makes_way(&self, wall: UnixMillis) -> Option<String> {
        let farewell = self.lifecycle.farewell().filter(|farewell| !farewell.by_group)?;
        farewell.by.is_none_or(|by| by.since(wall) > PRESSING).then(|| farewell.why.clone())
    }

    /// `is_kept`: this node leaves service, or has left it, since its cloud wants the machine kept and out of use.
    pub fn wish(&mut self, view: View<'_>, is_kept: bool) -> Option<Wish> {
        match self.is_in_standby {
            Some(true) if view.state == NodeState::Active => {
                let why = "its instance was put in standby".to_owned();
                return Some(Wish::DrainByCloud { why, left: None, keep: true });
            }
            Some(false) if is_kept && !self.is_leaving() => return Some(Wish::StayByOperator { ticket: None }),
            _ => {}
        }
        if view.state == NodeState::Active && self.makes_way(view.now.wall).is_some() {
            return None;
        }
        let (why, left) = self.lifecycle.news_for_drain(view.now.wall, view.state)?;
        Some(Wish::DrainByCloud { why, left, keep: false })
    }

    /// `usual`: what becomes of it where the cloud has no wish of its own. `is_sized`: an orchestrator has another launched where
    /// the load asks for it.
    pub fn when_drained(&self, usual: WhenDrained, is_sized: bool) -> WhenDrained {
        match self.lifecycle.farewell() {
            Some(farewell) if farewell.by_group => WhenDrained::Stays,
            // The load has not fallen: another is to come, and a group at its least lets this one go for it.
            Some(_) if usual == WhenDrained::Ends && !is_sized => WhenDrained::IsReplaced,
            _ => usual,
        }
    }

    /// After the drain's step: its end is heard at once. `serves`: readers could come.
    pub fn turn(&mut self, view: View<'_>, serves: bool, out: &mut Outbox) {
        // The first node of a fleet has nobody to hear.
        let is_first = self.has_others == Some(false) || !view.settings.has_registry;
        let standing = Standing {
            state: view.state,
            is_ready: serves && (is_first || view.fleet.hears_somebody()),
            boot_deadline: view.settings.replace.boot_deadline,
        };
        out.extend(self.lifecycle.pass_time(view.now.mono, standing).map(Effect::AnswerHook));
    }
}

impl Node {
    /// The others' machines, of those that are heard.
    pub fn live_instances(&self) -> BTreeSet<InstanceId> {
        self.fleet.others_alive().filter_map(Member::instance).cloned().collect()
    }

    /// Machines that other orchestrators had ended, also dead ones, but for those whose agents may live.
    pub fn replaced_instances(&self) -> BTreeSet<InstanceId> {
        let may_live = self.fleet.everyone().filter(|member| member.liveness != Liveness::Dead);
        let spoken_for: BTreeSet<_> = may_live.filter_map(Member::instance).collect();
        let reports = self.fleet.others().filter_map(Member::health);
        let replaced = reports.flat_map(|report| &report.replaced).map(|replaced| &replaced.instance);
        replaced.filter(|instance| !spoken_for.contains(instance)).cloned().collect()
    }

    /// Of a node that is ill in a way that no check of its port shows: whether newcomers are to come here all the same, since no other
    /// is well. `None`: it is not ill so.
    pub fn is_needed_though_ill(&self) -> Option<bool> {
        let is_unseen = self.health.report.ills.iter().any(|ill| matches!(ill, Ill::Streams | Ill::Disk));
        is_unseen.then(|| self.fleet.others_serving(self.settings.facts.role).next().is_none())
    }
}
