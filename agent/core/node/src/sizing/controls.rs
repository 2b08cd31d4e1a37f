//! Operator overrides of autoscaling: pausing a role, replacing all its instances, and protecting a
//! node.
//!
//! The pause state and the replacement command each carry a version number. Every agent saves them
//! to disk and gossips them, and the newest version wins. They therefore survive a change of
//! orchestrator and a restart of the whole fleet, and do not need Redis.

use std::collections::BTreeMap;
use std::time::Duration;

use mtxfleet_leader::{Fleet, Member, OwnReport};
use mtxfleet_wire::{
    Control, ControlCommand, Mono, NodeId, Renewal, RenewalCommand, RenewalStep, Role,
};

use crate::Now;
use crate::effect::Effect;
use crate::outbox::Outbox;
use crate::saved::SavedControls;

/// The maximum length of an operator's reason, which is gossiped and saved. Longer text is
/// truncated.
const MAX_REASON_BYTES: usize = 500;

/// The maximum number of outdated machine images that are carried over from earlier commands to
/// replace instances. The limit keeps the gossip value small.
const IMAGES_KEPT: usize = 100;

/// The time that gossip needs to deliver all earlier operator commands, such as `pause` and
/// `protect`, to a new node. It is counted from the node's first contact with a peer.
const JOINED_WITHIN: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct Controls {
    registers: BTreeMap<Role, Control>,
    /// Whether an operator has protected this node, so that scaling plans do not drain it.
    protected: bool,
    /// The version of the last command to replace instances (`mtxfleet renew`) at the time when
    /// this node joined the fleet. `None` until the node has joined.
    joined_after: Option<u64>,
    in_contact_since: Option<Mono>,
    changed: bool,
}

impl Controls {
    /// Restores the operator's saved autoscaling overrides. `was_here` means that this machine has
    /// been in the fleet before.
    pub fn new(saved: SavedControls, was_here: bool) -> Self {
        let SavedControls {
            protected,
            joined_after,
            ..
        } = saved;

        // `joined_after` is saved only once an operator has run `mtxfleet renew`. A machine that
        // was already in the fleet without it therefore joined before any such command, which is
        // version 0.
        let joined_after = joined_after.or(was_here.then_some(0));
        let mut controls = Self {
            protected,
            joined_after,
            ..Self::default()
        };
        saved
            .controls
            .iter()
            .for_each(|control| controls.merge(control));
        controls
    }

    /// Returns the operator's pause request if autoscaling is paused for this role.
    pub fn paused(&self, role: Role) -> Option<&Control> {
        self.registers.get(&role).filter(|control| control.paused)
    }

    /// Returns the operator's latest autoscaling override for this role: whether it is paused, and
    /// any request to replace its instances.
    pub fn for_role(&self, role: Role) -> Option<&Control> {
        self.registers.get(&role)
    }

    pub const fn is_protected(&self) -> bool {
        self.protected
    }

    /// Returns the last command to replace all instances of this role.
    pub fn renewal(&self, role: Role) -> Option<&Renewal> {
        self.for_role(role)?.renewal.as_ref()
    }

    /// Returns the version of the last command to replace instances that was issued before this
    /// node joined. A node that has not joined yet counts as newer than any command.
    pub fn joined_after(&self) -> u64 {
        self.joined_after.unwrap_or(u64::MAX)
    }

    /// Whether an operator has forced the replacement of this node's instance
    /// (`mtxfleet renew --force`), and so accepted the loss of its recordings.
    pub fn is_renewed_by_force(&self, facts: &mtxfleet_wire::NodeFacts) -> bool {
        self.renewal(facts.role)
            .filter(|renewal| renewal.force && !renewal.stopped)
            .is_some_and(|renewal| {
                let has_old_image = renewal
                    .old_images
                    .as_ref()
                    .zip(facts.image.as_ref())
                    .map(|(old, own)| old.contains(own));
                has_old_image.unwrap_or(self.joined_after() < renewal.since)
            })
    }

    fn last_renewal(&self, role: Role) -> u64 {
        self.renewal(role).map_or(0, |renewal| renewal.version)
    }

    /// Merges a role's operator overrides into the known ones. The pause state and the replacement
    /// command are merged separately, because older agents forward only the pause state.
    fn merge(&mut self, control: &Control) {
        let Some(known) = self.registers.get_mut(&control.role) else {
            self.registers.insert(control.role, control.clone());
            self.changed = true;
            return;
        };

        if control.supersedes(known) {
            *known = Control {
                renewal: known.renewal.take(),
                ..control.clone()
            };
            self.changed = true;
        }
        if let Some(renewal) = &control.renewal
            && known
                .renewal
                .as_ref()
                .is_none_or(|known| renewal.supersedes(known))
        {
            known.renewal = Some(renewal.clone());
            self.changed = true;
        }
    }

    fn saved(&self) -> SavedControls {
        let controls = self.registers.values().cloned().collect();
        SavedControls {
            controls,
            protected: self.protected,
            joined_after: self.joined_after,
        }
    }

    /// Pauses or resumes autoscaling of a role in response to an operator's request to this agent.
    pub fn set_paused(&mut self, now: Now, me: &NodeId, set_paused: ControlCommand, paused: bool) {
        let version = self
            .for_role(set_paused.role)
            .map_or(0, |known| known.version)
            .saturating_add(1);
        let by = me.clone();
        let why = truncate_reason(set_paused.why);
        self.merge(&Control {
            role: set_paused.role,
            paused,
            version,
            by,
            why,
            at: now.wall,
            renewal: None,
        });
    }

    /// Starts, stops or continues the replacement of all instances of a role. `own` is this node's
    /// role.
    pub fn renew(
        &mut self,
        now: Now,
        me: &NodeId,
        own: Role,
        order: RenewalCommand,
        fleet: &Fleet,
    ) {
        let RenewalCommand {
            role,
            step,
            image,
            force,
            why,
        } = order;

        // This node received the command, so it joined the fleet before the command was issued.
        let last = self.last_renewal(own);
        self.joined_after.get_or_insert(last);
        let known = self.renewal(role);
        let version = known.map_or(0, |known| known.version).saturating_add(1);
        let (since, old_images) = match step {
            RenewalStep::Begin => {
                let seen = fleet.everyone_of(role).filter_map(Member::image);
                // Keep the machine images that earlier commands marked as old. Instances in a warm
                // pool may still use them, and those instances are not visible here.
                let before = known
                    .and_then(|known| known.old_images.as_ref())
                    .into_iter()
                    .flatten()
                    .take(IMAGES_KEPT);
                (
                    version,
                    image.map(|new| {
                        seen.chain(before)
                            .filter(|image| **image != new)
                            .cloned()
                            .collect()
                    }),
                )
            }
            RenewalStep::Stop | RenewalStep::Continue => {
                known.map_or((0, None), |known| (known.since, known.old_images.clone()))
            }
        };

        let by = me.clone();
        let at = now.wall;
        let why = truncate_reason(why);
        let stopped = step == RenewalStep::Stop;
        let force = force || step != RenewalStep::Begin && known.is_some_and(|known| known.force);
        let renewal = Some(Renewal {
            version,
            since,
            stopped,
            old_images,
            force,
            by: by.clone(),
            why,
            at,
        });

        let known = self.for_role(role).cloned();
        let register = known.unwrap_or(Control {
            role,
            paused: false,
            version: 0,
            by,
            why: String::new(),
            at,
            renewal: None,
        });
        self.merge(&Control {
            renewal,
            ..register
        });
    }

    pub fn protect(&mut self, protected: bool) {
        self.changed |= self.protected != protected;
        self.protected = protected;
    }

    /// Merges the operator's autoscaling overrides that peers gossip. `own` is this node's role.
    pub fn merge_from_peers(&mut self, now: Mono, own: Role, fleet: &Fleet) {
        for control in fleet
            .others()
            .flat_map(|member| member.peer.controls.iter())
        {
            self.merge(control);
        }

        if self.joined_after.is_none() && fleet.has_live_peer() {
            let since = *self.in_contact_since.get_or_insert(now);
            if now.since(since) >= JOINED_WITHIN {
                let last = self.last_renewal(own);
                self.joined_after = Some(last);
                self.changed |= last > 0;
            }
        }
    }

    /// If the operator's autoscaling overrides have changed, saves them to disk and then gossips
    /// them.
    pub fn publish(&mut self, out: &mut Outbox) {
        if std::mem::take(&mut self.changed) {
            let saved = self.saved();
            out.push(Effect::PersistControls(saved.clone()));
            out.push(Effect::Publish(OwnReport::Controls(saved.controls)));
        }
    }
}

fn truncate_reason(mut why: String) -> String {
    why.truncate(why.floor_char_boundary(MAX_REASON_BYTES));
    why
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::ImageId;

    use super::*;
    use crate::tests::{id, peer};

    #[test]
    fn all_earlier_images_are_replaced_even_if_no_longer_visible() {
        let me = id("me");
        let role = Role::Distribution;
        let mut fleet = Fleet::new(me.clone(), Duration::from_secs(5));
        let mut controls = Controls::default();
        let image = |name: &str| ImageId::new(name).expect("valid");
        let mut order = |new: &str, there: &str| {
            let mut peer = peer("b", role);
            peer.facts.as_mut().expect("set").image = Some(image(there));
            fleet.update(Mono::default(), vec![peer]);
            let order = RenewalCommand {
                role,
                step: RenewalStep::Begin,
                image: Some(image(new)),
                force: false,
                why: String::new(),
            };
            controls.renew(Now::default(), &me, role, order, &fleet);
            controls
                .renewal(role)
                .and_then(|renewal| renewal.old_images.clone())
                .expect("an image was named")
        };

        assert_eq!(order("b", "a"), [image("a")].into());
        assert_eq!(
            order("c", "b"),
            [image("a"), image("b")].into(),
            "a machine with image a may wait in a warm pool"
        );
        assert_eq!(
            order("a", "c"),
            [image("b"), image("c")].into(),
            "rolling back to the first image"
        );
    }
}
