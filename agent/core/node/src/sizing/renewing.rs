//! Selects the instances to replace in a rolling replacement.
//!
//! Three groups are selected: instances that the cloud is retiring, instances that existed when an
//! operator requested the replacement, and instances that started later but have an old image, for
//! example from a warm pool.
//!
//! The third group is replaced only once an instance with a different image has appeared. Otherwise
//! the replacement would never end if the scaling group still launches the old image.

use std::collections::BTreeSet;

use mtxfleet_leader::{Member, Note};
use mtxfleet_wire::{ImageId, Liveness, NodeId, Renewal};

use super::Sizing;
use crate::View;

#[derive(Debug, Default)]
pub(super) struct Renewing<'a> {
    /// The nodes that the rolling replacement still has to replace, excluding those that an
    /// operator has protected.
    pub left: BTreeSet<&'a NodeId>,
    /// The nodes that still have to be replaced but currently refuse to drain, with their reasons.
    postponed: Vec<(&'a NodeId, &'a str)>,
    /// A node that launched after the rolling replacement was requested but still has an old
    /// machine image, together with that image.
    late: Option<(&'a NodeId, &'a ImageId)>,
}

impl Sizing {
    pub(super) fn renewing<'a>(&self, view: View<'a>) -> Renewing<'a> {
        Renewing::new(
            self.controls
                .renewal(view.role())
                .filter(|order| !order.stopped),
            view,
        )
    }
}

impl<'a> Renewing<'a> {
    fn new(order: Option<&Renewal>, view: View<'a>) -> Self {
        let launched = view
            .fleet
            .everyone_of(view.role())
            .filter(|member| member.instance().is_some());
        let there: Vec<&Member> = launched
            .filter(|member| member.liveness != Liveness::Dead)
            .collect();
        let is_of_old_image =
            |member: &Member| Some(order?.old_images.as_ref()?.contains(member.image()?));
        let others_come = there
            .iter()
            .any(|member| is_of_old_image(member) == Some(false));
        let mut renewing = Self::default();

        for member in there {
            let Some(load) = &member.peer.load else {
                continue;
            };
            let was_there = order.is_some_and(|order| load.joined_after < order.since);
            let goes = match is_of_old_image(member) {
                Some(true) if !was_there && !others_come => {
                    renewing.late = Some(&member.peer.node).zip(member.image());
                    false
                }
                Some(is_old) => is_old,
                None => was_there,
            };

            if (goes || load.leaves && load.state == mtxfleet_wire::NodeState::Active)
                && !load.protected
            {
                renewing.left.insert(&member.peer.node);
                renewing
                    .postponed
                    .extend(load.declines.as_deref().map(|why| (&member.peer.node, why)));
            }
        }

        renewing
    }

    pub(super) fn notes(&self) -> Vec<Note> {
        let left = self.left.len() as u32;
        let late = self.late.map(|(node, image)| Note::OldImage {
            node: node.clone(),
            image: image.clone(),
        });
        let postponed = |(node, why): &(&NodeId, &str)| Note::Postponed {
            node: (*node).clone(),
            why: (*why).to_owned(),
        };
        let left = (left > 0).then_some(Note::Renewing { left });
        left.into_iter()
            .chain(self.postponed.iter().map(postponed))
            .chain(late)
            .collect()
    }
}
