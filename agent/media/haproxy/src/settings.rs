//! Builds HAProxy's settings from the balancer's options and the current fleet.

use std::net::SocketAddr;
use std::path::Path;

use mediamtx_config::{DistributionFrontends, Frontend, Haproxy, RtmpFrontends, Server, Tls};
use mtxfleet_proxy::fleet::{Fleet, Member, server_name};
use mtxfleet_proxy::offline;
use mtxfleet_proxy::process::{Bind, ListenerKind};
use mtxfleet_wire::BalancerUrls;
use mtxfleet_wire::{NodeId, Role, fnv1a};

/// The file with the fleet's certificates, which HAProxy uses to verify nodes.
pub const TRUSTED: &str = "nodes.pem";

/// The addresses on which the balancer accepts clients, and its other options.
#[derive(Debug, Clone, Default)]
pub struct Frontends {
    /// This balancer's unique name. Agents use it to confirm that every balancer has seen that a
    /// node is draining.
    pub name: String,
    /// The address for cameras that publish over RTSP.
    pub ingestion: Option<SocketAddr>,
    /// The address for RTSP readers.
    pub distribution: Option<SocketAddr>,
    /// The address for HLS players, and the HLS port of the distribution nodes.
    pub hls: Option<(SocketAddr, u16)>,
    /// The address for WebRTC (WHEP) players, and the WHEP port of the distribution nodes.
    pub whep: Option<(SocketAddr, u16)>,
    /// The address for cameras that publish over RTMP. `distribution_rtmp` is the address for RTMP
    /// readers.
    pub ingestion_rtmp: Option<SocketAddr>,
    pub distribution_rtmp: Option<SocketAddr>,
    /// The RTMP port of the nodes.
    pub rtmp_port: u16,
    /// The RTMP port of the distribution nodes, if it differs.
    pub distribution_rtmp_port: Option<u16>,
    /// The host at which clients reach this balancer, as it is written in a URL.
    pub host: Option<String>,
    /// The RTP port for RTSP clients that use UDP.
    pub udp_port: Option<u16>,
    pub srt: Option<mtxfleet_proxy::srt::SrtPorts>,
    /// The maximum number of concurrent connections.
    pub max_connections: Option<u32>,
    /// The address for workers that can reach the agents only through the balancer.
    pub agents: Option<SocketAddr>,
    /// Whether to send the client's address to RTSP servers with the PROXY protocol.
    pub send_proxy: bool,
    pub hides_camera_pages: bool,
    /// The TLS settings. If they are set, players must use TLS, and RTSP is also offered over TLS.
    pub tls: Option<Tls>,
    /// Whether HAProxy also serves RTSP and RTMP publishers. Clients are then disconnected when
    /// their node drains or fails.
    pub rtsp_by_haproxy: bool,
    /// Whether the RTSP proxy reads streams from distribution nodes instead of from their owners.
    pub read_from_distribution: bool,
}

impl Frontends {
    /// Returns every address on which HAProxy listens for clients.
    pub fn binds(&self) -> impl Iterator<Item = SocketAddr> {
        let players = [self.hls, self.whep].map(|frontend| frontend.map(|(bind, _)| bind));
        let others = [self.separate_rtmp_for_viewers(), self.agents];
        let rtsp = self
            .proxied()
            .filter(|_| self.rtsp_by_haproxy)
            .map(|bind| bind.address);
        others.into_iter().chain(players).flatten().chain(rtsp)
    }

    /// Returns the addresses of the built-in proxy, which serves RTSP and RTMP publishers.
    pub fn proxied(&self) -> impl Iterator<Item = Bind> {
        let tls = self.tls.as_ref();
        let rtsp = |cameras, viewers, tls| match cameras == viewers {
            true => vec![(cameras, ListenerKind::CamerasAndViewers, tls)],
            false => vec![
                (cameras, ListenerKind::Cameras, tls),
                (viewers, ListenerKind::Viewers, tls),
            ],
        };
        let rtmp = match self.ingestion_rtmp == self.distribution_rtmp {
            true => ListenerKind::RtmpCamerasAndViewers,
            false => ListenerKind::RtmpCameras,
        };

        let mut binds = rtsp(self.ingestion, self.distribution, false);
        binds.extend(
            tls.into_iter()
                .flat_map(|tls| rtsp(tls.ingestion, tls.distribution, true)),
        );
        binds.push((self.ingestion_rtmp, rtmp, false));
        binds.into_iter().filter_map(|(address, kind, tls)| {
            Some(Bind {
                address: address?,
                kind,
                tls,
            })
        })
    }

    /// Returns the address for RTMP viewers, unless the built-in proxy serves them on the port for
    /// publishers.
    fn separate_rtmp_for_viewers(&self) -> Option<SocketAddr> {
        self.distribution_rtmp
            .filter(|bind| self.rtsp_by_haproxy || Some(*bind) != self.ingestion_rtmp)
    }

    pub fn rtmp_port_of(&self, role: Role) -> u16 {
        self.distribution_rtmp_port
            .filter(|_| role == Role::Distribution)
            .unwrap_or(self.rtmp_port)
    }

    /// Describes each port for clients, so that agents can compare the balancers.
    pub fn offers(&self) -> Vec<String> {
        let tls = self.tls.as_ref();
        let binds = [
            ("RTSP", self.ingestion),
            ("RTSP", self.distribution),
            ("RTSPS", tls.and_then(|tls| tls.ingestion)),
            ("RTSPS", tls.and_then(|tls| tls.distribution)),
            ("RTMP", self.ingestion_rtmp),
            ("RTMP", self.distribution_rtmp),
            ("SRT", self.srt.map(|srt| srt.listen)),
            ("HLS", self.hls.map(|(bind, _)| bind)),
            ("WebRTC", self.whep.map(|(bind, _)| bind)),
            ("agent", self.agents),
        ];
        let ports = binds
            .into_iter()
            .map(|(name, bind)| (name, bind.map(|bind| bind.port())));
        let ports = ports.chain([("RTP", self.udp_port)]);
        let mut offers =
            Vec::from_iter(ports.filter_map(|(name, port)| Some(format!("{name} port {}", port?))));
        offers.dedup();
        offers
    }

    /// Returns the URLs that commands print for this balancer.
    pub fn urls(&self) -> BalancerUrls {
        let url = |scheme: &str, bind: Option<SocketAddr>| {
            let (host, bind) = (self.host.as_ref()?, bind?);
            // A port on loopback is not reachable at the machine's address.
            let is_address = host
                .trim_matches(['[', ']'])
                .parse::<std::net::IpAddr>()
                .is_ok();
            Some(if is_address && bind.ip().is_loopback() {
                format!("{scheme}://{bind}/")
            } else {
                format!("{scheme}://{host}:{}/", bind.port())
            })
        };
        BalancerUrls {
            publish: url("rtsp", self.ingestion),
            watch: url("rtsp", self.distribution),
            browser: url(
                if self.tls.is_some() { "https" } else { "http" },
                self.hls.or(self.whep).map(|(bind, _)| bind),
            ),
        }
    }

    /// Returns HAProxy's settings for this fleet. `dir` is the directory for HAProxy's files.
    pub fn settings(&self, fleet: &Fleet, dir: &Path) -> Haproxy {
        let path = |name: &str| Some(dir.join(name).display().to_string());
        let verified = |server: Server| Server {
            tls: true,
            trusted: path(TRUSTED),
            ..server
        };
        let servers = |role: Role, port: Option<u16>| {
            let nodes = fleet.nodes.iter().filter(|(_, node)| node.role == role);
            let server = nodes.map(|(id, node)| {
                let at = |port| {
                    Server::new(
                        server_name(id),
                        SocketAddr::new(node.rtsp.ip(), port),
                        node.agent_check,
                    )
                };

                // If another process serves RTSP, HAProxy uses these servers only for health
                // checks.
                match (
                    port,
                    node.offers.rtsps.as_ref().filter(|_| self.rtsp_by_haproxy),
                ) {
                    (Some(port), _) if node.offers.players => verified(at(port)),
                    (Some(port), _) => at(port),
                    (None, Some(rtsps)) if is_fleet_certificate(node, &rtsps.fingerprint) => {
                        verified(at(rtsps.port))
                    }
                    (None, Some(rtsps)) => Server {
                        tls: true,
                        ..at(rtsps.port)
                    },
                    (None, None) => Server {
                        tls: node.tls == Some(true),
                        ..at(node.rtsp.port())
                    },
                }
            });

            server.collect::<Vec<_>>()
        };

        let player = |(bind, port): (SocketAddr, u16)| Frontend {
            bind,
            servers: servers(Role::Distribution, Some(port)),
        };
        let rtmp = |bind: Option<SocketAddr>, role: Role| {
            bind.map(|bind| Frontend {
                bind,
                servers: servers(role, Some(self.rtmp_port_of(role))),
            })
        };
        let agents = |role: Option<Role>| {
            let agent = |(id, node): (&NodeId, &Member)| {
                let server = Server::new(server_name(id), node.http()?, node.agent_check);
                Some(if node.offers.agent.is_some() {
                    verified(server)
                } else {
                    server
                })
            };
            fleet
                .nodes
                .iter()
                .filter(|(_, node)| role.is_none_or(|role| node.role == role))
                .filter_map(agent)
                .collect()
        };

        let whip_servers = || {
            let server = |(id, node): (&NodeId, &Member)| {
                let server = Server::new(
                    server_name(id),
                    SocketAddr::new(node.rtsp.ip(), node.whip_port?),
                    node.agent_check,
                );
                Some(if node.offers.players {
                    verified(server)
                } else {
                    server
                })
            };
            fleet.nodes.iter().filter_map(server).collect()
        };
        let readers = self.distribution.map(|bind| Frontend {
            bind,
            servers: servers(Role::Distribution, None),
        });
        Haproxy {
            stats_socket: path("stats.sock"),
            state_file: path("servers.state"),
            offline_script: self.hls.or(self.whep).and(path(offline::SCRIPT_FILE)),
            max_connections: self.max_connections,
            send_proxy: self.send_proxy,
            tls: self.tls.clone(),
            rtsp_elsewhere: !self.rtsp_by_haproxy,
            ingestion: self.ingestion.map(|bind| Frontend {
                bind,
                servers: servers(Role::Ingestion, None),
            }),
            distribution: readers.map(|rtsp| DistributionFrontends {
                hls: self.hls.map(player),
                whep: self.whep.map(player),
                whip: self.whep.and(self.ingestion).map(|_| whip_servers()),
                camera_pages: self
                    .hls
                    .or(self.whep)
                    .filter(|_| !self.hides_camera_pages)
                    .map(|_| agents(Some(Role::Distribution))),
                ..DistributionFrontends::rtsp_only(rtsp)
            }),
            rtmp: RtmpFrontends {
                ingestion: rtmp(self.ingestion_rtmp, Role::Ingestion),
                distribution: rtmp(self.separate_rtmp_for_viewers(), Role::Distribution),
            },
            agents: self.agents.map(|bind| Frontend {
                bind,
                servers: agents(None),
            }),
            ..Haproxy::new(&self.name)
        }
    }
}

fn is_fleet_certificate(node: &Member, fingerprint: &str) -> bool {
    mtxfleet_tls::fingerprints(node.offers.pem.as_bytes()).any(|candidate| candidate == fingerprint)
}

/// Returns the node certificates that HAProxy trusts, for the file [`TRUSTED`]. Returns an empty
/// string if no server's certificate is verified.
///
/// HAProxy reads the file only when it loads a configuration that has a verified server.
pub fn trusted(settings: &Haproxy, fleet: &Fleet) -> String {
    let is_read = settings
        .live_servers()
        .iter()
        .any(|server| server.is_verified);
    let all = fleet
        .nodes
        .values()
        .filter(|_| is_read)
        .map(|node| node.offers.pem.as_str());
    all.collect::<std::collections::BTreeSet<_>>()
        .into_iter()
        .collect()
}

/// Returns a hash of the certificate and of the whole configuration except the list of servers.
/// HAProxy must be reloaded when the hash changes.
///
/// # Errors
///
/// Fails if the settings are invalid.
pub fn description(
    frontends: &Frontends,
    dir: &Path,
    certificate: &str,
) -> Result<String, mediamtx_config::InvalidSetting> {
    let text = frontends.settings(&Fleet::example(), dir).render()? + certificate + offline::SCRIPT;
    Ok(format!("mtxfleet-{:016x}", fnv1a(text.as_bytes())))
}
