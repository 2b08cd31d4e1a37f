//! The part of a node's `agent.toml` that `mtxfleet up` decides. `init` fills in the rest.

use std::net::SocketAddr;
use std::path::PathBuf;

use mtxfleet_import::mediamtx::listeners::Listener;
use mtxfleet_wire::{NodeId, Role};
use serde::Serialize;

use super::machine::{NODE_HLS_PORT, NODE_WEBRTC_PORT, NODE_WHIP_PORT, NodePorts, for_publishers};
use super::nodes::OVERRIDES_FILE;
use super::plan::Plan;
use crate::command::init::local::local_address;

#[derive(Serialize)]
pub(super) struct NodeConfig {
    node: Node,
    pub mediamtx: MediaMtx,
    resolver: Resolver,
    applications: Applications,
}

#[derive(Serialize)]
struct Node {
    id: NodeId,
    advertise: String,
    state_dir: PathBuf,
}

#[derive(Serialize)]
pub(super) struct MediaMtx {
    rtsp_listen: SocketAddr,
    rtsp: SocketAddr,
    api: String,
    metrics: String,
    playback: String,
    rtmp: Option<SocketAddr>,
    srt: Option<SocketAddr>,
    hls: Option<SocketAddr>,
    webrtc: Option<SocketAddr>,
    webrtc_media: Option<SocketAddr>,
    webrtc_media_tcp: Option<SocketAddr>,
    webrtc_public: Option<Vec<String>>,
    overrides: Option<PathBuf>,
    program: Option<PathBuf>,
    restart_command: Option<[PathBuf; 2]>,
    /// It is chosen only when the node is created, because recordings do not move.
    pub recording_dir: Option<PathBuf>,
}

#[derive(Serialize)]
struct Resolver {
    listen: SocketAddr,
}

#[derive(Serialize)]
struct Applications {
    api_listen: Option<SocketAddr>,
    metrics_listen: Option<SocketAddr>,
    playback_listen: Option<SocketAddr>,
    anonymous_api: Option<Vec<String>>,
    anonymous_metrics: Option<Vec<String>>,
    allowed_values: Option<Vec<String>>,
    origins: Option<Vec<String>>,
}

impl NodeConfig {
    pub(super) fn from_plan(plan: &Plan, role: Role) -> Self {
        let Plan {
            layout, machine, ..
        } = plan;
        Self {
            node: Node {
                id: machine.name.clone(),
                advertise: machine.advertise.clone(),
                state_dir: match role {
                    Role::Ingestion => layout.state.clone(),
                    Role::Distribution => layout.state.join(role.as_str()),
                },
            },
            mediamtx: MediaMtx::from_plan(plan, role),
            resolver: Resolver {
                listen: machine.private(NodePorts::for_role(role).resolver),
            },
            applications: Applications::from_plan(plan, role),
        }
    }
}

impl MediaMtx {
    fn from_plan(plan: &Plan, role: Role) -> Self {
        let Plan {
            layout, machine, ..
        } = plan;
        let listeners = &machine.listeners;
        let ports = NodePorts::for_role(role);
        let is_ingestion = role == Role::Ingestion;
        let has_hooks = plan
            .migration
            .iter()
            .any(|migration| migration.source.applications.has_hooks())
            // Only a migration limits the permissions to suit the wider address. Hooks that were
            // allowed later must not open it on the next machine.
            || plan.invitation.iter().any(|invitation| {
                invitation.keys.get("applications.allowed_values").is_some()
                    && !invitation.profile.has_bound_nodes
            });

        let private = |port| format!("http://{}", machine.private(port));
        let internal = |listener: Option<Listener>, port| listener.map(|_| machine.internal(port));
        let media = |viewers| {
            machine.public(if is_ingestion {
                for_publishers(viewers)
            } else {
                viewers
            })
        };
        let hosts = listeners.webrtc_hosts.iter().chain([&machine.advertise]);
        Self {
            rtsp_listen: machine.node_rtsp(ports.rtsp, has_hooks),
            rtsp: local_address(machine.internal(ports.rtsp)),
            api: private(ports.api),
            metrics: private(ports.metrics),
            playback: private(ports.playback),
            rtmp: internal(listeners.rtmp, ports.rtmp),
            srt: internal(listeners.srt, ports.srt),
            hls: internal(listeners.hls, NODE_HLS_PORT).filter(|_| !is_ingestion),
            webrtc: internal(
                listeners.webrtc,
                if is_ingestion {
                    NODE_WHIP_PORT
                } else {
                    NODE_WEBRTC_PORT
                },
            ),
            webrtc_media: listeners.webrtc_udp.map(media),
            webrtc_media_tcp: listeners.webrtc_tcp.map(media),
            webrtc_public: listeners.webrtc.map(|_| hosts.cloned().collect()),
            overrides: Some(layout.config.join(OVERRIDES_FILE)).filter(|file| file.exists()),
            program: (!layout.has_services).then(|| plan.mediamtx.clone()),
            restart_command: (!layout.has_services)
                .then(|| ["touch".into(), layout.restart_request(role)]),
            recording_dir: None,
        }
    }
}

impl Applications {
    fn from_plan(plan: &Plan, role: Role) -> Self {
        let has_ports = role == Role::Ingestion;
        let listeners = &plan.machine.listeners;
        let public = |listener: Option<Listener>| {
            listener
                .filter(|_| has_ports)
                .map(|listener| plan.machine.public(listener))
        };
        let imported = plan
            .migration
            .as_ref()
            .map(|migration| &migration.source.applications);
        let for_ports = imported.filter(|_| has_ports);
        let list = |values: &[String]| (!values.is_empty()).then(|| values.to_vec());
        Self {
            api_listen: public(listeners.api),
            metrics_listen: public(listeners.metrics),
            playback_listen: public(listeners.playback),
            anonymous_api: for_ports.and_then(|it| list(&it.anonymous_api)),
            anonymous_metrics: for_ports.and_then(|it| list(&it.anonymous_metrics)),
            allowed_values: imported.and_then(|it| list(&it.allowed_values())),
            origins: imported.and_then(|it| list(&it.origins)),
        }
    }
}
