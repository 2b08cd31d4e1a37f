//! Lists every port that a migration will open, with what a client without credentials can do there.

use std::net::SocketAddr;

use mediamtx_config::Network;
use mtxfleet_config::edit::describe_permissions;
use mtxfleet_import::mediamtx::listeners::Listener;
use mtxfleet_import::plan::describe_networks;
use mtxfleet_import::{Source, UserEntry};

use super::ROLES;
use super::layout::Layout;
use super::machine::{
    HEALTH_PORT, Machine, NODE_HLS_PORT, NODE_WEBRTC_PORT, NODE_WHIP_PORT, NodePorts,
    RELOCATION_PORT, for_publishers,
};
use crate::terminal::table::Table;

/// Whether a port offers publishing, watching and recordings.
type Offers = [bool; 3];
const STREAMS: Offers = [true, true, false];
const WATCHING: Offers = [false, true, false];
const RECORDINGS: Offers = [false, false, true];

struct Ports<'a> {
    machine: &'a Machine,
    source: &'a Source,
    table: Table,
}

pub(super) fn describe(machine: &Machine, source: &Source, layout: &Layout) -> String {
    let table = Table::new(&["ADDRESS", "PORTS", "PURPOSE", "WITHOUT CREDENTIALS"]);
    let mut ports = Ports {
        machine,
        source,
        table,
    };
    ports.add_for_clients(!layout.is_container);
    ports.add_for_media();
    ports.add_for_machines();

    let advice = if layout.is_container {
        "Outside the container's networks, only its published ports are reachable."
    } else {
        "If a firewall, a proxy or a stopped container protected the old server, protect \
             these ports too."
    };
    format!("These ports will be open:\n\n{}\n{advice}\n\n", ports.table)
}

impl Ports<'_> {
    fn add_for_clients(&mut self, has_pages: bool) {
        let applications = &self.source.applications;
        for (service, listener) in self.machine.listeners.services() {
            let (purpose, allowed) = match service {
                "rtsp" => ("RTSP", self.anonymous(STREAMS)),
                "rtmp" => ("RTMP", self.anonymous(STREAMS)),
                "hls" if !has_pages => ("HLS", self.anonymous(WATCHING)),
                "webrtc" if !has_pages => ("WebRTC", self.anonymous(STREAMS)),
                "hls" => ("HLS, camera pages", self.anonymous([false, true, true])),
                "webrtc" => ("WebRTC, camera pages", self.anonymous([true; 3])),
                // SRT has no PROXY protocol, so users with networks cannot use this port.
                "srt" => (
                    "SRT (UDP)",
                    self.anonymous_among(STREAMS, |user| user.networks.is_empty()),
                ),
                "playback" => ("playback", self.anonymous(RECORDINGS)),
                "api" => (
                    "control API",
                    self.allowed_from(
                        &applications.anonymous_api,
                        "change paths, and read camera passwords",
                    ),
                ),
                _ => (
                    "metrics",
                    self.allowed_from(&applications.anonymous_metrics, "read metrics"),
                ),
            };
            self.add(&[self.machine.public(listener)], purpose, allowed);
        }
    }

    fn add_for_media(&mut self) {
        let listeners = &self.machine.listeners;
        let rtp = listeners.rtp.map(|rtp| Listener {
            port: rtp.port,
            ..listeners.rtsp
        });
        for (first, purpose) in [
            (rtp, "RTP (UDP)"),
            (listeners.webrtc_udp, "WebRTC media (UDP)"),
            (listeners.webrtc_tcp, "WebRTC media"),
        ] {
            if let Some(first) = first {
                let pair =
                    [first, for_publishers(first)].map(|listener| self.machine.public(listener));
                self.add(&pair, purpose, Vec::new());
            }
        }
    }

    fn add_for_machines(&mut self) {
        let machine = self.machine;
        let listeners = &machine.listeners;
        let both = |port: fn(NodePorts) -> u16| ROLES.map(NodePorts::for_role).map(port).to_vec();
        let internal =
            |ports: Vec<u16>| Vec::from_iter(ports.into_iter().map(|port| machine.internal(port)));

        let has_hooks = self.source.applications.has_hooks();
        for (ports, purpose) in [
            (both(|node| node.rtsp), "RTSP of the nodes"),
            (both(|node| node.rtsps), "RTSPS of the nodes"),
        ] {
            let addresses = Vec::from_iter(
                ports
                    .into_iter()
                    .map(|port| machine.node_rtsp(port, has_hooks)),
            );
            self.add(&addresses, purpose, self.anonymous(STREAMS));
        }
        for (listener, ports, purpose, offers) in [
            (
                listeners.rtmp,
                both(|node| node.rtmp),
                "RTMP of the nodes",
                STREAMS,
            ),
            (
                listeners.hls,
                vec![NODE_HLS_PORT],
                "HLS of the nodes",
                WATCHING,
            ),
            (
                listeners.webrtc,
                vec![NODE_WEBRTC_PORT, NODE_WHIP_PORT],
                "WebRTC of the nodes",
                STREAMS,
            ),
            (
                listeners.srt,
                both(|node| node.srt),
                "SRT of the nodes (UDP)",
                STREAMS,
            ),
        ] {
            if listener.is_some() {
                self.add(&internal(ports), purpose, self.anonymous(offers));
            }
        }

        let status = vec!["see the status page, the fleet's metrics and stream names".to_owned()];
        let allowed = [status, self.anonymous(RECORDINGS)].concat();
        self.add(
            &internal(both(|node| node.agent)),
            "agents",
            allowed.clone(),
        );
        if let Some(address) = machine.floating_page() {
            self.add(&[address], "status page", allowed);
        }
        let checks = [vec![HEALTH_PORT], both(|node| node.agent_check)].concat();
        self.add(
            &internal(checks),
            "health checks",
            vec!["see whether this machine is in service".to_owned()],
        );
        self.add(
            &internal(both(|node| node.gossip)),
            "gossip (UDP)",
            Vec::new(),
        );
        if machine.address.is_some() {
            self.add(
                &[machine.internal(RELOCATION_PORT)],
                "moving connections",
                Vec::new(),
            );
        }

        let loopback = machine.private(0).ip().to_string();
        self.table.row(
            [
                &loopback,
                "several",
                "internal",
                "no more than at the ports above",
            ]
            .map(str::to_owned)
            .into(),
        );
    }

    /// Describes what clients without credentials may do with streams and recordings at a port.
    fn anonymous(&self, offers: Offers) -> Vec<String> {
        self.anonymous_among(offers, |_| true)
    }

    fn anonymous_among(&self, offers: Offers, applies: fn(&UserEntry) -> bool) -> Vec<String> {
        let mut allowed = Vec::new();
        for user in self
            .source
            .users
            .iter()
            .filter(|user| user.credentials.is_none() && applies(user))
        {
            // The camera pages do not trust loopback for recordings.
            let [publish, watch, recordings] = offers;
            let is_local =
                !user.networks.is_empty() && user.networks.iter().all(Network::is_loopback);
            let offers = [publish, watch, recordings && !(watch && is_local)];

            let text = describe_permissions(&std::array::from_fn(|index| {
                let streams = &user.permissions[index];
                Vec::from_iter(
                    (offers[index] && !streams.is_empty())
                        .then(|| mtxfleet_import::abbreviate(streams)),
                )
            }));
            allowed.extend((!text.is_empty()).then(|| text + &describe_networks(&user.networks)));
        }
        allowed.extend(self.delegated());
        allowed
    }

    /// Describes an action that is allowed from these networks.
    fn allowed_from(&self, networks: &[String], action: &str) -> Vec<String> {
        let is_everywhere = Network::all()
            .iter()
            .all(|all| networks.contains(&all.to_string()));
        let limit = describe_networks(if is_everywhere { &[] } else { networks });
        (!networks.is_empty())
            .then(|| format!("{action}{limit}"))
            .into_iter()
            .chain(self.delegated())
            .collect()
    }

    fn delegated(&self) -> Option<String> {
        let has_server = self
            .source
            .settings
            .iter()
            .any(|(key, _)| *key == "access.http");
        has_server.then(|| "at most what the authentication server allows".to_owned())
    }

    fn add(&mut self, addresses: &[SocketAddr], purpose: &str, allowed: Vec<String>) {
        let host = addresses[0].ip();
        let ports = Vec::from_iter(addresses.iter().map(|address| address.port().to_string()));
        self.table.row(vec![
            if host.is_unspecified() {
                "all".to_owned()
            } else {
                host.to_string()
            },
            ports.join(", "),
            purpose.to_owned(),
            if allowed.is_empty() {
                "nothing".to_owned()
            } else {
                allowed.join("; ")
            },
        ]);
    }
}
