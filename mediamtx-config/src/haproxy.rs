//! Renders `haproxy.cfg` for one balancer, which serves the ingestion nodes, the distribution
//! nodes, or both.
//!
//! | Frontend | Mode | Balancing |
//! |---|---|---|
//! | ingestion RTSP | tcp | `leastconn` |
//! | RTMP, both roles | tcp | `leastconn`, because the RTMP handshake does not name the stream |
//! | distribution RTSP | tcp | consistent hash of the stream name, with bounded load |
//! | distribution HLS and WHEP | http | the same hash, with one more node for every 50 viewers per hour |
//! | agents, for workers | http | round robin |
//!
//! An HLS or WHEP session is pinned to its node by its URL and a cookie. `/mtxfleet/leaving` is
//! routed to that node's agent, and a stream's URL serves the player `players/mtxfleet.js`.
//!
//! Every server has an agent check, on which the agent reports `drain` or `ready`. It also has a
//! health check, because HAProxy ignores an agent that stops responding. `on-marked-down` is not
//! used, so no check ever closes a live session. The output targets HAProxy 2.6 and later
//! (Configuration Manual, sections 4 and 5).

use std::net::SocketAddr;
use std::time::Duration;

use crate::setting::{self, InvalidSetting, invalid};

mod backend;
mod hash_ring;
mod server;

use server::Kind;
pub use server::LiveServer;

/// The text that a balancer adds to its agent check to tell the agent that its servers have weight
/// 100, so that the agent may respond with a percentage.
///
/// With HAProxy's default weight of 1, any percentage below 100 would round down to 0 and take the
/// server out of service. The text is the second line of `agent-send`, or the end of its only line
/// for a server added at runtime.
pub const HAS_WEIGHTS: &str = "weight 100";

/// The characters other than letters and digits that HAProxy allows in names.
const NAME_PUNCTUATION: &str = "._-:";

/// Caps the file descriptor limit. Containers may allow a billion, for which HAProxy 2.6 would
/// reserve memory. Newer versions apply this cap themselves.
const MAX_FILES: u32 = 1 << 20;

/// The `defaults` section. Failed connections are retried on another server, and an RTSP connection
/// is closed after an hour without traffic.
const DEFAULTS: &str =
    "    # If a server has died since its last check, retry on another server after one second.
    option redispatch 1
    retries 3
    timeout connect 2s
    timeout check 2s
    timeout client 60s
    timeout server 60s
    timeout client-fin 10s
    timeout server-fin 10s
    timeout http-request 10s
    timeout http-keep-alive 30s
    # Applies to established streams, where one direction is almost idle.
    timeout tunnel 3600s
";

/// The settings of one balancer. [`Haproxy::new`] fills in the defaults.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Haproxy {
    /// The balancer's name, which HAProxy sends to each agent at the start of its agent check
    /// (`agent-send`). It must be unique among balancers.
    pub name: String,
    /// The Unix socket for `show stat` and `set server`. Default: none.
    pub stats_socket: Option<String>,
    /// The description shown by `show info`, which identifies the running configuration. Default:
    /// none.
    pub description: Option<String>,
    /// A file with the initial server states, in the format of `show servers state`. Without it,
    /// even a drained server counts as up until its first check. Default: none.
    pub state_file: Option<String>,
    /// A Lua file with the action `check_offline`, which sets `txn.offline` for a stream that no
    /// node has. Default: none.
    pub offline_script: Option<String>,
    /// Whether this HAProxy version hashes a server's ID to place it on the hash ring. That applies
    /// to 3.0 before 3.0.13, 3.1 before 3.1.10, and 3.2 before 3.2.7. Default: false.
    pub hashes_ids: bool,
    /// The maximum number of connections. Each connection uses two file descriptors, and HAProxy
    /// does not start if the total exceeds its open file limit. By default, the maximum is derived
    /// from that limit, up to half a million.
    pub max_connections: Option<u32>,
    /// The interval between agent checks, which is also the longest time for a drain to reach the
    /// balancer. Default: 500 ms.
    pub agent_interval: Duration,
    /// The interval between health checks. Two failures take a server out of service. Healthy RTSP
    /// and RTMP servers are checked ten times less often. Default: 1 s.
    pub check_interval: Duration,
    /// Whether to send PROXY protocol version 2 headers to RTSP and RTMP servers. The servers must
    /// list the balancer in `trusted_proxies`. Other nodes still connect without the header.
    /// Default: false.
    pub send_proxy: bool,
    /// TLS termination for clients. Default: none.
    pub tls: Option<Tls>,
    /// Whether another program serves RTSP clients and RTMP publishers, so that HAProxy needs no
    /// frontends for them. Default: false.
    ///
    /// Their backends are still rendered, because nodes learn of this balancer from the agent
    /// checks of those backends.
    pub rtsp_elsewhere: bool,
    pub ingestion: Option<Frontend>,
    pub distribution: Option<DistributionFrontends>,
    /// Additional frontends for RTMP. Default: none.
    pub rtmp: RtmpFrontends,
    /// A frontend for the agents' HTTP API, for workers that can reach only the balancer. Default:
    /// none.
    pub agents: Option<Frontend>,
}

/// The RTMP frontends for publishing and for reading.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RtmpFrontends {
    pub ingestion: Option<Frontend>,
    pub distribution: Option<Frontend>,
}

/// TLS settings. With them, the HLS, WHEP and agent frontends accept only TLS. Apple's players
/// require TLS for low-latency HLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// A PEM file with the certificate chain and the key. HAProxy reads it at startup and on
    /// reload.
    pub certificate: String,
    /// An additional address at which cameras publish over RTSPS. Default: none.
    pub ingestion: Option<SocketAddr>,
    /// An additional address at which clients read over RTSPS. Default: none.
    pub distribution: Option<SocketAddr>,
}

/// An address that clients connect to, and the servers behind it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frontend {
    pub bind: SocketAddr,
    pub servers: Vec<Server>,
}

/// The frontends of the distribution nodes. RTSP is required, and HLS and WHEP are optional.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DistributionFrontends {
    pub rtsp: Frontend,
    pub hls: Option<Frontend>,
    pub whep: Option<Frontend>,
    /// The agents' HTTP ports, which serve the list of cameras at the root of the HLS and WHEP
    /// frontends. Default: none.
    pub camera_pages: Option<Vec<Server>>,
    /// The ingestion nodes to which the WHEP frontend sends WHIP publishers. Default: none.
    pub whip: Option<Vec<Server>>,
    /// A server's maximum load as a percentage of the mean load. It must exceed 100.
    ///
    /// Above that load, new connections for the server's streams go to other servers. At low load
    /// this happens early: with the default of 150 and three servers, two connections for one
    /// stream already land on different servers.
    pub balance_factor: u32,
}

impl DistributionFrontends {
    pub const fn rtsp_only(rtsp: Frontend) -> Self {
        Self {
            rtsp,
            hls: None,
            whep: None,
            camera_pages: None,
            whip: None,
            balance_factor: 150,
        }
    }

    /// Returns the address at which browsers open a stream's page.
    fn page(&self) -> Option<SocketAddr> {
        Some(self.hls.as_ref().or(self.whep.as_ref())?.bind)
    }

    /// Returns the agent-check addresses of the HLS or WHEP servers, as a server list.
    fn agents(&self) -> Option<Vec<Server>> {
        let servers = &self.hls.as_ref().or(self.whep.as_ref())?.servers;
        Some(
            servers
                .iter()
                .map(|server| Server::new(&server.name, server.agent, server.agent))
                .collect(),
        )
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    /// The node's ID.
    pub name: String,
    /// The server's `host:port`.
    pub address: String,
    /// The address of the node's agent-check port.
    pub agent: SocketAddr,
    /// Whether HAProxy must connect to the server with TLS, regardless of what clients use.
    /// Default: false.
    pub tls: bool,
    /// A PEM file with the certificate that the server must present. By default, the certificate is
    /// not verified.
    pub trusted: Option<String>,
}

impl Server {
    pub fn new(name: impl Into<String>, address: impl ToString, agent: SocketAddr) -> Self {
        Self {
            name: name.into(),
            address: address.to_string(),
            agent,
            tls: false,
            trusted: None,
        }
    }
}

impl Haproxy {
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            stats_socket: None,
            description: None,
            state_file: None,
            offline_script: None,
            hashes_ids: false,
            max_connections: None,
            agent_interval: Duration::from_millis(500),
            check_interval: Duration::from_secs(1),
            send_proxy: false,
            tls: None,
            rtsp_elsewhere: false,
            ingestion: None,
            distribution: None,
            rtmp: RtmpFrontends::default(),
            agents: None,
        }
    }

    /// Returns the text of `haproxy.cfg`.
    ///
    /// # Errors
    /// Returns [`InvalidSetting`] for the first setting that HAProxy would reject or misinterpret.
    pub fn render(&self) -> Result<String, InvalidSetting> {
        self.check()?;
        let mut out =
            String::from("# Balancer of mtxfleet, for HAProxy 2.6. Generated file, do not edit.\n");
        self.render_head(&mut out);
        if let Some(ingestion) = &self.ingestion {
            backend::ingestion(self, ingestion, &mut out);
        }
        if let Some(distribution) = &self.distribution {
            backend::distribution(self, distribution, &mut out);
        }

        let RtmpFrontends {
            ingestion,
            distribution,
        } = &self.rtmp;
        for (name, frontend) in [
            (backend::INGESTION_RTMP, ingestion),
            (backend::RTMP, distribution),
        ] {
            frontend
                .iter()
                .for_each(|frontend| backend::rtmp(self, name, frontend, &mut out));
        }

        self.agents
            .iter()
            .for_each(|frontend| backend::agents(self, frontend, &mut out));
        Ok(out)
    }

    /// Returns the configured frontends, each with its setting name and backend name.
    fn frontends(&self) -> impl Iterator<Item = (&'static str, &'static str, Kind, &Frontend)> {
        let distribution = self.distribution.as_ref();
        let all = [
            (
                "ingestion",
                backend::INGESTION,
                Kind::Rtsp,
                self.ingestion.as_ref(),
            ),
            (
                "distribution.rtsp",
                backend::RTSP,
                Kind::Rtsp,
                distribution.map(|all| &all.rtsp),
            ),
            (
                "distribution.hls",
                backend::HLS,
                Kind::Http,
                distribution.and_then(|all| all.hls.as_ref()),
            ),
            (
                "distribution.whep",
                backend::WHEP,
                Kind::Http,
                distribution.and_then(|all| all.whep.as_ref()),
            ),
            (
                "rtmp.ingestion",
                backend::INGESTION_RTMP,
                Kind::Rtsp,
                self.rtmp.ingestion.as_ref(),
            ),
            (
                "rtmp.distribution",
                backend::RTMP,
                Kind::Rtsp,
                self.rtmp.distribution.as_ref(),
            ),
            ("agents", backend::AGENTS, Kind::Http, self.agents.as_ref()),
        ];

        all.into_iter()
            .filter_map(|(setting, backend, kind, frontend)| {
                Some((setting, backend, kind, frontend?))
            })
    }

    fn render_head(&self, out: &mut String) {
        out.push_str("global\n");
        out.push_str("    log stdout format raw local0 notice\n");
        // Without this, HAProxy spreads the first agent checks over the longest check interval.
        out.push_str(&format!(
            "    max-spread-checks {}\n",
            self.agent_interval.as_millis()
        ));

        match self.max_connections {
            Some(connections) => out.push_str(&format!("    maxconn {connections}\n")),
            None => out.push_str(&format!("    fd-hard-limit {MAX_FILES}\n")),
        }

        if let Some(description) = &self.description {
            out.push_str(&format!("    description {description}\n"));
        }
        if let Some(path) = &self.stats_socket {
            out.push_str(&format!("    stats socket {path} mode 660 level admin\n"));
        }
        if let Some(file) = &self.state_file {
            out.push_str(&format!("    server-state-file {file}\n"));
        }
        if let Some(file) = &self.offline_script {
            out.push_str(&format!("    lua-load {file}\n"));
        }

        out.push_str("\ndefaults\n    log global\n    option dontlognull\n");
        if self.state_file.is_some() {
            out.push_str("    load-server-state-from-file global\n");
        }
        out.push_str(DEFAULTS);
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        setting::name("name", &self.name, NAME_PUNCTUATION)?;
        let words = [
            ("stats_socket", &self.stats_socket),
            ("description", &self.description),
            ("state_file", &self.state_file),
        ];
        for (name, word) in words {
            word.as_deref()
                .map_or(Ok(()), |word| setting::word(name, word))?;
        }

        if self.max_connections == Some(0) {
            return invalid("max_connections", "must be at least 1");
        }
        setting::positive("agent_interval", self.agent_interval)?;
        setting::positive("check_interval", self.check_interval)?;

        if self
            .distribution
            .as_ref()
            .is_some_and(|frontends| !(101..=10_000).contains(&frontends.balance_factor))
        {
            return invalid(
                "distribution.balance_factor",
                "must be from 101 to 10000 percent, such as 150",
            );
        }

        let mut listeners = Vec::new();
        for (name, .., frontend) in self.frontends() {
            Self::check_servers(name, &frontend.servers)?;
            listeners.push((name, frontend.bind));
        }

        if listeners.is_empty() {
            return invalid(
                "ingestion, distribution",
                "set at least one of them, or there is nothing to balance",
            );
        }

        if let Some(tls) = &self.tls {
            setting::word("tls.certificate", &tls.certificate)?;
            let tls_listeners = [
                ("tls.ingestion", tls.ingestion, self.ingestion.is_some()),
                (
                    "tls.distribution",
                    tls.distribution,
                    self.distribution.is_some(),
                ),
            ];
            for (name, address, is_served) in tls_listeners {
                match address {
                    Some(_) if !is_served => {
                        return invalid(
                            name,
                            "requires the plain RTSP frontend of the same role, so set that \
                             address too",
                        );
                    }
                    address => listeners.extend(address.map(|address| (name, address))),
                }
            }
        }

        // The program that serves RTSP instead of HAProxy can do so for both roles on one port.
        listeners.dedup_by(|second, first| {
            self.rtsp_elsewhere
                && first.1 == second.1
                && matches!(
                    (first.0, second.0),
                    ("ingestion", "distribution.rtsp") | ("tls.ingestion", "tls.distribution")
                )
        });
        setting::distinct(&listeners)
    }

    fn check_servers(frontend: &str, servers: &[Server]) -> Result<(), InvalidSetting> {
        for (index, server) in servers.iter().enumerate() {
            let at = format!("{frontend}.servers[{index}]");
            setting::name(&format!("{at}.name"), &server.name, NAME_PUNCTUATION)?;
            setting::word(&format!("{at}.address"), &server.address)?;
            server
                .trusted
                .iter()
                .try_for_each(|file| setting::word(&format!("{at}.trusted"), file))?;

            if servers[..index]
                .iter()
                .any(|other| other.name == server.name)
            {
                return invalid(
                    &at,
                    format!("{} is listed twice; list each server once", server.name),
                );
            }
        }

        Ok(())
    }
}
