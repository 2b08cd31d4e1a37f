//! Tracks what the cloud plans to do with this node's instance.
//!
//! It requests a drain when the instance gets a termination notice or is put in standby, and
//! responds to the scaling group's lifecycle hooks.

use std::time::Duration;

use mtxfleet_leader::lifecycle::{Lifecycle, NodeReadiness};
use mtxfleet_leader::termination::WhenDrained;
use mtxfleet_wire::{Mono, NodeState, UnixMillis};

use super::View;
use super::drain::DrainRequest;
use super::effect::Effect;
use super::outbox::Outbox;

/// A termination that is further away than this is not urgent. The node then waits until enough
/// other nodes are in service before it drains.
const URGENT_WITHIN: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub struct OwnMachine {
    pub lifecycle: Lifecycle,
    /// Whether the registry lists other nodes in service. `None` until the registry has been read.
    pub has_others: Option<bool>,
    /// Whether the instance is in standby. `None` if the cloud does not report that.
    pub is_in_standby: Option<bool>,
    /// The time until which new clients may still arrive, because load balancers need a while to
    /// act on the node's `drain` state.
    pub new_clients_until: Option<Mono>,
}

impl OwnMachine {
    /// Whether the cloud reports lifecycle changes directly to this instance.
    pub const fn gets_notices(&self) -> bool {
        self.is_in_standby.is_some()
    }

    /// Whether the instance has received a termination notice.
    pub const fn is_leaving(&self) -> bool {
        self.lifecycle.termination_notice().is_some()
    }

    /// Returns the reason for the instance's termination, if the termination is far enough away
    /// that the drain can wait until enough other nodes are in service.
    pub fn vacate_reason(&self, wall: UnixMillis) -> Option<String> {
        let notice = self
            .lifecycle
            .termination_notice()
            .filter(|notice| !notice.by_group)?;
        notice
            .by
            .is_none_or(|by| by.since(wall) > URGENT_WITHIN)
            .then(|| notice.why.clone())
    }

    /// Returns the drain request that follows from the instance's state, if any. `is_kept` means
    /// that the node is draining or drained because the instance was put in standby.
    pub fn drain_request(&mut self, view: View<'_>, is_kept: bool) -> Option<DrainRequest> {
        match self.is_in_standby {
            Some(true) if view.state == NodeState::Active => {
                let why = "the instance was put in standby".to_owned();
                return Some(DrainRequest::DrainByCloud {
                    why,
                    left: None,
                    keep: true,
                });
            }
            Some(false) if is_kept && !self.is_leaving() => {
                return Some(DrainRequest::UndrainByOperator { ticket: None });
            }
            _ => {}
        }

        if view.state == NodeState::Active && self.vacate_reason(view.now.wall).is_some() {
            return None;
        }
        let (why, left) = self.lifecycle.drain_update(view.now.wall, view.state)?;
        Some(DrainRequest::DrainByCloud {
            why,
            left,
            keep: false,
        })
    }

    /// Decides what happens to the instance after a drain. `usual` applies if there is no
    /// termination notice. `is_sized` means that an orchestrator launches new instances as the load
    /// requires.
    pub fn when_drained(&self, usual: WhenDrained, is_sized: bool) -> WhenDrained {
        match self.lifecycle.termination_notice() {
            Some(notice) if notice.by_group => WhenDrained::Keep,
            // The cloud is removing the instance although the load has not dropped, so a
            // replacement is needed. Also, a scaling group at its minimum size allows termination
            // only with a replacement.
            Some(_) if usual == WhenDrained::Terminate && !is_sized => WhenDrained::Replace,
            _ => usual,
        }
    }

    /// Responds to lifecycle hooks. Call this after the drain step, so that the end of a drain is
    /// reported immediately. `serves` means that the node is ready for clients.
    pub fn answer_hooks(&mut self, view: View<'_>, serves: bool, out: &mut Outbox) {
        // The first node of a fleet has no peers to wait for.
        let is_first = self.has_others == Some(false) || !view.settings.has_registry;
        let standing = NodeReadiness {
            state: view.state,
            is_ready: serves && (is_first || view.fleet.has_live_peer()),
            boot_deadline: view.settings.replace.boot_deadline,
        };
        out.extend(
            self.lifecycle
                .tick(view.now.mono, standing)
                .map(Effect::AnswerHook),
        );
    }
}
