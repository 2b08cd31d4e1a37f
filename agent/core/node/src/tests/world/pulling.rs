//! Cameras that the fleet connects to: the inventory, and MediaMTX's paths of them as their node orders them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_config_reader::ClusterKey;
use mtxfleet_wire::{NodeId, Role, StreamName};

use super::readers::Camera;
use super::server::{Cause, Source};
use super::{NodeSettings, World};
use crate::cameras::{CameraSettings, InventoryNews};
use crate::effect::PullOrders;
use crate::event::{Event, PullsReport};
use crate::inventory::Inventory;

const KEY: ClusterKey = ClusterKey::new([7; 32]);

impl World {
    /// An ingestion node that takes its share of the inventory.
    pub(super) fn pulling(name: &str, role: Role) -> NodeSettings {
        let mut settings = Self::settings(name, role);
        let (settle, let_go_after) = (Duration::from_secs(5), Duration::from_secs(3));
        settings.cameras = Some(CameraSettings { settle, let_go_after });
        settings
    }

    /// Where each of these is had from its camera, in their order.
    pub(super) fn owners(&self, streams: &[StreamName]) -> Vec<(StreamName, NodeId)> {
        let owners = |stream: &StreamName| {
            let owns = self.machines.iter().filter(|(_, machine)| machine.owns(self.now, stream));
            owns.map(|(node, _)| (stream.clone(), node.clone())).collect::<Vec<_>>()
        };
        streams.iter().flat_map(owners).collect()
    }

    /// Every ingestion node has this inventory from now on.
    pub(super) fn list_cameras(&mut self, names: &[&str]) {
        let entry = |name: &&str| format!("[[camera]]\nname = \"{name}\"\nurl = \"rtsp://10.0.0.1/{name}\"\n");
        let text: String = names.iter().map(entry).collect();
        self.inventory = Some(Arc::new(Inventory::parse(&text, "cameras.toml", &KEY).expect("valid")));
        self.record.fact(self.now, format_args!("the inventory lists {}", names.join(" ")));
        self.cameras.retain(|_, camera| !camera.is_pulled);
        let pulled = names.iter().map(|name| StreamName::new(*name).expect("valid"));
        self.cameras.extend(pulled.map(|stream| (stream, Camera { is_pulled: true, ..Camera::default() })));
        let nodes: Vec<NodeId> = self.machines.keys().cloned().collect();
        for node in nodes {
            self.inventory_meets(&node);
        }
    }

    /// The agent reads it.
    pub(super) fn inventory_meets(&mut self, node: &NodeId) {
        let takes = self.machines.get(node).is_some_and(|machine| machine.settings.cameras.is_some());
        if let Some(inventory) = self.inventory.clone().filter(|_| takes) {
            let delay = self.draw("inventory", node.as_str(), 50, 500);
            self.tell_after(delay, node, Event::Inventory(InventoryNews::Taken(inventory)));
            self.compare_soon(node);
        }
    }

    pub(super) fn order_pulls(&mut self, node: &NodeId, orders: PullOrders) {
        let wanted = orders.pull.iter().map(|camera| camera.name.clone()).chain(orders.keep);
        if let Some(machine) = self.machines.get_mut(node) {
            machine.pulls = Some(wanted.collect());
        }
        self.compare_soon(node);
    }

    pub(super) fn compare_soon(&mut self, node: &NodeId) {
        let delay = self.draw("compare", node.as_str(), 30, 200);
        let node = node.clone();
        self.after(delay, move |world| world.compare_pulls(&node));
    }

    /// MediaMTX gets the paths that are ordered, and loses the others of ours.
    fn compare_pulls(&mut self, node: &NodeId) {
        let now = self.now;
        let Some(machine) = self.machines.get_mut(node).filter(|machine| machine.agent.is_some()) else { return };
        if !machine.server.is_up(now) {
            let node = node.clone();
            return self.after(1_000, move |world| world.compare_pulls(&node));
        }
        let ours = machine.server.configured.clone();
        let wanted: BTreeSet<StreamName> = machine.pulls.clone().unwrap_or_else(|| ours.clone());
        machine.server.configured.clone_from(&wanted);
        for stream in ours.difference(&wanted) {
            self.close_path(node, stream, Cause::Kicked);
        }
        for stream in wanted.difference(&ours) {
            let connects = self.draw("connect", &format!("{node}/{stream}"), 300, 1_500);
            let (node, stream) = (node.clone(), stream.clone());
            self.after(connects, move |world| {
                let machine = world.machines.get(&node);
                let is_on = machine.is_some_and(|m| m.server.is_up(world.now) && m.server.configured.contains(&stream));
                if is_on {
                    world.open_path(&node, &stream, Source::Camera);
                }
            });
        }
        self.tell(node, Event::PathsCompared(PullsReport { ours: wanted, ..PullsReport::default() }));
    }

    /// Paths of the operator's own that MediaMTX must not have for now.
    pub(super) fn remove_paths(&mut self, node: &NodeId, streams: Vec<StreamName>) {
        let is_ingestion = self.machines.get(node).is_some_and(|m| m.settings.facts.role == Role::Ingestion);
        for stream in streams.into_iter().filter(|_| is_ingestion) {
            self.close_path(node, &stream, Cause::Kicked);
        }
    }
}
