//! Simulates pulled cameras. This module distributes the inventory, and adds and removes MediaMTX
//! paths as each node requests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_config_reader::ClusterKey;
use mtxfleet_wire::{NodeId, Role, StreamName};

use super::readers::Camera;
use super::server::{Cause, Source};
use super::{NodeSettings, World};
use crate::effect::DesiredPulls;
use crate::event::{Event, PullsReport};
use crate::inventory::{Inventory, InventoryUpdate};
use crate::settings::CameraSettings;

const KEY: ClusterKey = ClusterKey::new([7; 32]);

impl World {
    /// Returns the settings for an ingestion node that pulls its share of the inventory.
    pub(super) fn pulling(name: &str, role: Role) -> NodeSettings {
        let mut settings = Self::settings(name, role);
        let settle = Duration::from_secs(5);
        settings.drain.release_after = Duration::from_secs(3);
        settings.cameras = Some(CameraSettings { settle });
        settings
    }

    /// Returns the nodes that currently receive each stream from its camera, in the order of
    /// `streams`.
    pub(super) fn owners(&self, streams: &[StreamName]) -> Vec<(StreamName, NodeId)> {
        let owners = |stream: &StreamName| {
            let owns = self
                .machines
                .iter()
                .filter(|(_, machine)| machine.owns(self.now, stream));
            owns.map(|(node, _)| (stream.clone(), node.clone()))
                .collect::<Vec<_>>()
        };
        streams.iter().flat_map(owners).collect()
    }

    /// Replaces the inventory on every ingestion node with these cameras.
    pub(super) fn set_inventory(&mut self, names: &[&str]) {
        let entry = |name: &&str| {
            format!("[[camera]]\nname = \"{name}\"\nurl = \"rtsp://10.0.0.1/{name}\"\n")
        };
        let text: String = names.iter().map(entry).collect();
        self.inventory = Some(Arc::new(
            Inventory::parse(&text, "cameras.toml", &KEY).expect("valid"),
        ));
        self.transcript.external_event(
            self.now,
            format_args!("the inventory lists {}", names.join(" ")),
        );
        self.cameras.retain(|_, camera| !camera.is_pulled);

        let pulled = names
            .iter()
            .map(|name| StreamName::new(*name).expect("valid"));
        self.cameras.extend(pulled.map(|stream| {
            (
                stream,
                Camera {
                    is_pulled: true,
                    ..Camera::default()
                },
            )
        }));

        let nodes: Vec<NodeId> = self.machines.keys().cloned().collect();
        for node in nodes {
            self.deliver_inventory(&node);
        }
    }

    /// Delivers the inventory to the node's agent, if that node pulls cameras.
    pub(super) fn deliver_inventory(&mut self, node: &NodeId) {
        let takes = self
            .machines
            .get(node)
            .is_some_and(|machine| machine.settings.cameras.is_some());
        if let Some(inventory) = self.inventory.clone().filter(|_| takes) {
            let delay = self.draw("inventory", node.as_str(), 50, 500);
            self.deliver_after(
                delay,
                node,
                Event::Inventory(InventoryUpdate::Loaded(inventory)),
            );
            self.schedule_reconcile(node);
        }
    }

    pub(super) fn set_pulls(&mut self, node: &NodeId, orders: DesiredPulls) {
        let wanted = orders
            .pull
            .iter()
            .map(|camera| camera.name.clone())
            .chain(orders.keep);
        if let Some(machine) = self.machines.get_mut(node) {
            machine.pulls = Some(wanted.collect());
        }
        self.schedule_reconcile(node);
    }

    pub(super) fn schedule_reconcile(&mut self, node: &NodeId) {
        let delay = self.draw("compare", node.as_str(), 30, 200);
        let node = node.clone();
        self.after(delay, move |world| world.reconcile_pulls(&node));
    }

    /// Adds the requested camera paths to MediaMTX, and removes the agent's paths that are no
    /// longer requested.
    fn reconcile_pulls(&mut self, node: &NodeId) {
        let now = self.now;
        let Some(machine) = self
            .machines
            .get_mut(node)
            .filter(|machine| machine.agent.is_some())
        else {
            return;
        };
        if !machine.server.is_up(now) {
            let node = node.clone();
            return self.after(1_000, move |world| world.reconcile_pulls(&node));
        }

        let ours = machine.server.configured.clone();
        let wanted: BTreeSet<StreamName> = machine.pulls.clone().unwrap_or_else(|| ours.clone());
        machine.server.configured.clone_from(&wanted);
        for stream in ours.difference(&wanted) {
            self.close_path(node, stream, Cause::Kicked);
        }

        for stream in wanted.difference(&ours) {
            let connects = self.draw("connect", &format!("{node}/{stream}"), 300, 1_500);
            let node = node.clone();
            let stream = stream.clone();
            self.after(connects, move |world| {
                let machine = world.machines.get(&node);
                let is_on = machine.is_some_and(|m| {
                    m.server.is_up(world.now) && m.server.configured.contains(&stream)
                });
                if is_on {
                    world.open_path(&node, &stream, Source::Camera);
                }
            });
        }

        self.deliver(
            node,
            Event::PathsCompared(PullsReport {
                ours: wanted,
                ..PullsReport::default()
            }),
        );
    }

    /// Closes the camera paths that the node wants removed from MediaMTX for now. These paths come
    /// from the operator's own MediaMTX configuration, not from the inventory.
    pub(super) fn remove_paths(&mut self, node: &NodeId, streams: Vec<StreamName>) {
        let is_ingestion = self
            .machines
            .get(node)
            .is_some_and(|m| m.settings.facts.role == Role::Ingestion);
        for stream in streams.into_iter().filter(|_| is_ingestion) {
            self.close_path(node, &stream, Cause::Kicked);
        }
    }
}
