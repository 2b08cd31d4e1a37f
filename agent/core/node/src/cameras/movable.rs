//! Lists the cameras that can move without a disconnect, and accounts for moves in progress.

use mtxfleet_drain::ObservedCamera;
use mtxfleet_leader::rebalance::{Client, Usage};
use mtxfleet_wire::{Amounts, Role, StreamReport};

use super::{Cameras, delivers, readers, reassigned};
use crate::View;
use crate::rebalancing::Movable;

impl Cameras {
    pub(crate) fn movable(&self, view: View<'_>) -> Vec<Client<Movable>> {
        let may_reassign = reassigned::is_understood(view)
            && self.reassigned.has_space()
            && view
                .fleet
                .others_serving(Role::Ingestion)
                .all(|member| self.has_our_inventory(member));

        let client = |camera: &ObservedCamera| {
            let report = view
                .server
                .stream(&camera.stream)
                .filter(|report| report.is_delivered())?;
            // A worker may ignore its notices. Only balancers and relays are sure to follow.
            let do_readers_follow = report.readers == 0
                && report
                    .legs
                    .iter()
                    .all(|leg| leg.worker.balancer().is_some())
                && readers::pulled(view, std::slice::from_ref(camera))
                    .iter()
                    .all(|(_, it)| it.readers == 0 && it.legs.is_empty());

            let stream = camera.stream.clone();
            let listed = self
                .inventory
                .as_ref()
                .and_then(|it| it.cameras.get(&stream));
            let (key, own_cost) = match listed {
                _ if camera.is_pinned || !do_readers_follow => return None,
                None if report.pushed && self.held.contains(view.now.mono, &stream) => {
                    (Movable::Held(stream), 1)
                }
                // The camera's own uplink must carry a second connection.
                Some(listed)
                    if may_reassign
                        && !listed.single_connection
                        && self.is_placed_at(&stream, &view.settings.id) =>
                {
                    (Movable::Pulled(stream), 3)
                }
                _ => return None,
            };
            let readers = report.legs.len() + camera.pulls.len();
            Some(Client {
                key,
                load: load(report, readers),
                cost: own_cost + readers,
                moves_in_group: false,
                is_exchangeable: report.bitrate.is_some(),
            })
        };
        view.server.cameras().iter().filter_map(client).collect()
    }

    /// Counts each pulled camera on the node that it is moving to, and leaves out the nodes that
    /// will soon get their share.
    pub(crate) fn anticipate_placement(
        &self,
        view: View<'_>,
        own: &mut Usage,
        others: &mut Vec<Usage>,
    ) {
        let Some((_, eligible)) = self
            .placement_inputs
            .as_ref()
            .filter(|_| !self.placed.is_empty())
        else {
            return;
        };
        others.retain(|other| eligible.contains(&other.node));

        for from in view.fleet.everyone_alive() {
            for report in from.streams().iter().filter(|report| report.is_delivered()) {
                let to = self
                    .placed
                    .get(&report.name)
                    .filter(|to| **to != from.peer.node);
                let has_failed = |to: &&mtxfleet_leader::Member| {
                    to.peer
                        .cameras
                        .iter()
                        .any(|it| it.unreachable.may_contain(&report.name))
                };
                let Some(to) = to
                    .and_then(|to| view.fleet.get(to))
                    .filter(|to| !has_failed(to))
                else {
                    continue;
                };
                for usage in others.iter_mut().chain([&mut *own]) {
                    if usage.node == from.peer.node {
                        usage.load.add_scaled(load(report, 0), -1.0);
                    } else if usage.node == to.peer.node && !delivers(to, &report.name) {
                        usage.load.add_scaled(load(report, 0), 1.0);
                    }
                }
            }
        }
    }
}

fn load(report: &StreamReport, readers: usize) -> Amounts {
    let bitrate = report.bitrate.map_or(0.0, |it| it.0 as f64);
    Amounts([1.0, bitrate, bitrate * readers as f64, 0.0])
}
