//! From the fleet to HAProxy's settings.

use std::net::SocketAddr;
use std::path::Path;

use mediamtx_config::{DistributionFrontends, Frontend, Haproxy, RtmpFrontends, Server, Tls};
use mtxfleet_proxy::fleet::{Fleet, Member, server_name};
use mtxfleet_proxy::process::{Bind, Who};
use mtxfleet_wire::{NodeId, Role, fnv1a};

/// The file with the certificates of the fleet, by which HAProxy verifies nodes.
pub const TRUSTED: &str = "nodes.pem";

/// Where clients connect, and what else an operator chooses.
#[derive(Debug, Clone, Default)]
pub struct Frontends {
    /// This balancer's name, different for each: phase 2 of a drain waits for it by this name.
    pub name: String,
    /// Cameras.
    pub ingestion: Option<SocketAddr>,
    /// RTSP readers.
    pub distribution: Option<SocketAddr>,
    /// HLS players, and the port of HLS on every distribution node.
    pub hls: Option<(SocketAddr, u16)>,
    /// WebRTC players (WHEP), and the port of WHEP on every distribution node.
    pub whep: Option<(SocketAddr, u16)>,
    /// Cameras that publish by RTMP, and who reads by it.
    pub ingestion_rtmp: Option<SocketAddr>,
    pub distribution_rtmp: Option<SocketAddr>,
    /// The port of RTMP on every node.
    pub rtmp_port: u16,
    /// Connections at once.
    pub max_connections: Option<u32>,
    /// Workers that reach no agent but through here.
    pub agents: Option<SocketAddr>,
    /// Tell RTSP servers the clients' own addresses.
    pub send_proxy: bool,
    /// Players come through TLS alone, and RTSP is served so, too (none).
    pub tls: Option<Tls>,
    /// HAProxy serves RTSP, and viewers are cut off with their nodes.
    pub rtsp_by_haproxy: bool,
}

impl Frontends {
    /// Every address that HAProxy listens on for clients.
    pub fn binds(&self) -> impl Iterator<Item = SocketAddr> {
        let players = [self.hls, self.whep].map(|frontend| frontend.map(|(bind, _)| bind));
        let others = [self.ingestion_rtmp, self.distribution_rtmp, self.agents];
        let rtsp = self.rtsp().filter(|_| self.rtsp_by_haproxy).map(|bind| bind.address);
        others.into_iter().chain(players).flatten().chain(rtsp)
    }

    /// Where RTSP is served.
    pub fn rtsp(&self) -> impl Iterator<Item = Bind> {
        let tls = self.tls.as_ref();
        let binds = [
            (self.ingestion, Who::Cameras, false),
            (self.distribution, Who::Viewers, false),
            (tls.and_then(|tls| tls.ingestion), Who::Cameras, true),
            (tls.and_then(|tls| tls.distribution), Who::Viewers, true),
        ];
        binds.into_iter().filter_map(|(address, who, tls)| Some(Bind { address: address?, who, tls }))
    }

    /// What HAProxy is to run with in front of this fleet. The folder holds its files.
    pub fn settings(&self, fleet: &Fleet, dir: &Path) -> Haproxy {
        let path = |name: &str| Some(dir.join(name).display().to_string());
        let verified = |server: Server| Server { tls: true, trusted: path(TRUSTED), ..server };
        let servers = |role: Role, port: Option<u16>| {
            let nodes = fleet.nodes.iter().filter(|(_, node)| node.role == role);
            let server = nodes.map(|(id, node)| {
                let at = |port| Server::new(server_name(id), SocketAddr::new(node.rtsp.ip(), port), node.agent_check);
                // Where RTSP is served elsewhere, its checks are all that HAProxy sends.
                match (port, node.offers.rtsps.as_ref().filter(|_| self.rtsp_by_haproxy)) {
                    (Some(port), _) if node.offers.players => verified(at(port)),
                    (Some(port), _) => at(port),
                    (None, Some(rtsps)) if is_fleets(node, &rtsps.fingerprint) => verified(at(rtsps.port)),
                    (None, Some(rtsps)) => Server { tls: true, ..at(rtsps.port) },
                    (None, None) => Server { tls: node.tls == Some(true), ..at(node.rtsp.port()) },
                }
            });
            server.collect::<Vec<_>>()
        };
        let player =
            |(bind, port): (SocketAddr, u16)| Frontend { bind, servers: servers(Role::Distribution, Some(port)) };
        let rtmp = |bind: Option<SocketAddr>, role: Role| {
            bind.map(|bind| Frontend { bind, servers: servers(role, Some(self.rtmp_port)) })
        };
        let agents = || {
            let agent = |(id, node): (&NodeId, &Member)| {
                let server = Server::new(server_name(id), node.http()?, node.agent_check);
                Some(if node.offers.agent.is_some() { verified(server) } else { server })
            };
            fleet.nodes.iter().filter_map(agent).collect()
        };
        let readers = self.distribution.map(|bind| Frontend { bind, servers: servers(Role::Distribution, None) });
        Haproxy {
            stats_socket: path("stats.sock"),
            state_file: path("servers.state"),
            max_connections: self.max_connections,
            send_proxy: self.send_proxy,
            tls: self.tls.clone(),
            rtsp_elsewhere: !self.rtsp_by_haproxy,
            ingestion: self.ingestion.map(|bind| Frontend { bind, servers: servers(Role::Ingestion, None) }),
            distribution: readers.map(|rtsp| DistributionFrontends {
                hls: self.hls.map(player),
                whep: self.whep.map(player),
                ..DistributionFrontends::rtsp_only(rtsp)
            }),
            rtmp: RtmpFrontends {
                ingestion: rtmp(self.ingestion_rtmp, Role::Ingestion),
                distribution: rtmp(self.distribution_rtmp, Role::Distribution),
            },
            agents: self.agents.map(|bind| Frontend { bind, servers: agents() }),
            ..Haproxy::new(&self.name)
        }
    }
}

fn is_fleets(node: &Member, fingerprint: &str) -> bool {
    mtxfleet_tls::fingerprints(node.offers.pem.as_bytes()).any(|fleets| fleets == fingerprint)
}

/// What [`TRUSTED`] holds; nothing while no server of these settings is verified. HAProxy reads it only when it is loaded, and only if one
/// is.
pub fn trusted(settings: &Haproxy, fleet: &Fleet) -> String {
    let is_read = settings.live_servers().iter().any(|server| server.is_verified);
    let all = fleet.nodes.values().filter(|_| is_read).map(|node| node.offers.pem.as_str());
    all.collect::<std::collections::BTreeSet<_>>().into_iter().collect()
}

/// Names everything in the file but which servers it has; and the certificate, which HAProxy read together with it.
///
/// # Errors
/// When HAProxy would refuse the settings.
pub fn description(
    frontends: &Frontends,
    dir: &Path,
    certificate: &str,
) -> Result<String, mediamtx_config::InvalidSetting> {
    let text = frontends.settings(&Fleet::example(), dir).render()? + certificate;
    Ok(format!("mtxfleet-{:016x}", fnv1a(text.as_bytes())))
}
