//! Passes a camera to the next node if this node should take it over but cannot connect to it.
//!
//! Only a camera that sent video until its node left service is passed on, so an offline camera stays
//! where it is. Each node passes it on once, in the order of their names.

use std::collections::BTreeSet;

use mtxfleet_wire::{CameraFault, NodeId};

use super::Cameras;
use crate::View;

#[derive(Debug)]
pub(super) struct Takeover {
    /// The last node that had the video. `None` once a node in service has had it.
    from: Option<NodeId>,
    is_passed_on: bool,
}

impl Cameras {
    pub(super) fn pass_on_unreachable(&mut self, view: View<'_>) {
        self.track_takeovers(view);
        let Some((_, eligible)) = &self.placement_inputs else {
            return;
        };
        let me = &view.settings.id;

        for (stream, takeover) in &mut self.takeovers {
            // A camera that answers would give every node the same answer. Sources other than RTSP
            // are not probed.
            let cannot_connect = match self.probes.why(view.now.mono, stream) {
                Some(why) => matches!(
                    why,
                    CameraFault::Unreachable | CameraFault::Refused | CameraFault::UnknownHost
                ),
                None => self.unreachable.get(stream) == Some(&None),
            };
            if !cannot_connect || takeover.from.is_none() || self.placed.get(stream) != Some(me) {
                continue;
            }

            // The former owner may be the only node that can reach the camera.
            let mut next = takeover.from.take_if(|from| eligible.contains(from));
            if next.is_none() && !std::mem::replace(&mut takeover.is_passed_on, true) {
                next = eligible
                    .iter()
                    .find(|node| *node > me)
                    .or(eligible.first())
                    .cloned();
            }
            if let Some(next) = next.filter(|next| next != me) {
                self.reassigned.assign(stream.clone(), next);
            }
        }
    }

    fn track_takeovers(&mut self, view: View<'_>) {
        let Some((_, eligible)) = &self.placement_inputs else {
            return;
        };
        let (serving, leaving): (Vec<_>, Vec<_>) = view
            .fleet
            .everyone()
            .partition(|member| member.is_alive() && eligible.contains(&member.peer.node));

        let mut listed = BTreeSet::new();
        for member in leaving {
            for report in member.streams().iter().filter(|it| it.is_delivered()) {
                listed.insert(&report.name);
                self.takeovers
                    .entry(report.name.clone())
                    .or_insert_with(|| Takeover {
                        from: Some(member.peer.node.clone()),
                        is_passed_on: false,
                    });
            }
        }
        for report in serving.iter().flat_map(|member| member.streams()) {
            if let Some(takeover) = self
                .takeovers
                .get_mut(&report.name)
                .filter(|_| report.is_delivered())
            {
                takeover.from = None;
            }
        }
        // A dead node keeps listing its cameras, which must not start their takeover again.
        self.takeovers.retain(|stream, takeover| {
            self.placed.contains_key(stream) && (takeover.from.is_some() || listed.contains(stream))
        });
    }
}
