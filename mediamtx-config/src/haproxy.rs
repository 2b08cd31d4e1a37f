//! `haproxy.cfg`: one balancer for the ingestion nodes, the distribution nodes, or both.
//!
//! | frontend | mode | rule |
//! |---|---|---|
//! | ingestion RTSP | tcp | `leastconn` |
//! | RTMP, of either | tcp | `leastconn`: its handshake names no stream |
//! | distribution RTSP | tcp | by stream: the whole path of the first request, without its query, with bounded load |
//! | distribution HLS, WHEP | http | by the same key, with one more node for each 50 who came within an hour; a session's address and a cookie hold its viewer where it lives; `/mtxfleet/leaving` goes to that node's agent; a stream's address shows `players/mtxfleet.js` |
//! | agents | http | one after the other: what workers ask |
//!
//! Every server has a health check, since an agent that falls silent changes nothing, and an agent check beside it,
//! on which the agent says `drain` and `ready`. There is no `on-marked-down`: no check may cut a live session.
//! Written for HAProxy 2.6 and later (its Configuration Manual, sections 4 and 5).

use std::net::SocketAddr;
use std::time::Duration;

use crate::setting::{self, InvalidSetting, invalid};

mod backend;
mod places;
mod server;

use server::Kind;
pub use server::LiveServer;

/// The second line of each rendered `agent-send`, after the poller's name (for a server that was added while HAProxy ran the last
/// words of the only line): its servers have this weight, of which the agent's
/// percentage is taken. HAProxy's own default is 1, and a share of that, in whole numbers, is 0: out of service.
pub const HAS_WEIGHTS: &str = "weight 100";

/// What HAProxy takes in a name, beside letters and digits.
const IN_NAMES: &str = "._-:";

/// Containers may have a limit of a billion open files, for which HAProxy 2.6 would reserve memory. Newer ones bound it so, too.
const MAX_FILES: u32 = 1 << 20;

/// A server that cannot be connected to in time is left for another; an RTSP connection on which nothing passes for an hour is closed.
const DEFAULTS: &str =
    "    # A server that died since its last check refuses: the connection goes to another after a second.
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
    # A published or read stream: both ends talk, one of them rarely.
    timeout tunnel 3600s
";

/// Settings of one balancer; [`Haproxy::new`] fills in all that has a default.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Haproxy {
    /// Name of this balancer, the first part of what `agent-send` says; different for each balancer.
    pub name: String,
    /// Unix socket for `show stat` and `set server` (none).
    pub stats_socket: Option<String>,
    /// What `show info` gives as its description (none): which settings it runs with.
    pub description: Option<String>,
    /// File with the state of servers at the start, as `show servers state` gives it (none): without it each counts as up until
    /// its first check, also one that is drained.
    pub state_file: Option<String>,
    /// It is a release that places a server by a hash of its id (false): 3.0 before 3.0.13, 3.1 before 3.1.10, 3.2 before 3.2.7.
    pub hashes_ids: bool,
    /// Connections at once (as many as the limit on open files allows, each taking two, and half a million at most; HAProxy does
    /// not start where this asks for more than the limit).
    pub max_connections: Option<u32>,
    /// Time between two agent checks (500 ms): a drain is out of the balancer after at most this.
    pub agent_interval: Duration,
    /// Time between two health checks (1 s); two that fail take a server out. Of RTSP and RTMP, while nothing fails, ten times as much.
    pub check_interval: Duration,
    /// Send the PROXY protocol, version 2, to RTSP and RTMP servers (false); they need `trusted_proxies`, and members then
    /// still connect without it.
    pub send_proxy: bool,
    /// Clients come through TLS, which ends here (none).
    pub tls: Option<Tls>,
    /// Another program serves RTSP (false): its backends are there for their agent checks, by which nodes know this balancer.
    pub rtsp_elsewhere: bool,
    pub ingestion: Option<Frontend>,
    pub distribution: Option<DistributionFrontends>,
    /// Beside these (none).
    pub rtmp: RtmpFrontends,
    /// The agents' HTTP API, for workers that reach nothing but this balancer (none).
    pub agents: Option<Frontend>,
}

/// Where cameras publish by RTMP, and where it is read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RtmpFrontends {
    pub ingestion: Option<Frontend>,
    pub distribution: Option<Frontend>,
}

/// HLS, WHEP and the agents are then served by it alone, at their own addresses. Apple's players want that for low latency.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// A PEM file with the certificate, those that vouch for it, and the key. HAProxy reads it when it starts or is reloaded.
    pub certificate: String,
    /// Where cameras publish by RTSPS, beside RTSP (none).
    pub ingestion: Option<SocketAddr>,
    /// Where RTSPS is read, beside RTSP (none).
    pub distribution: Option<SocketAddr>,
}

/// One address that clients connect to, and the servers behind it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frontend {
    pub bind: SocketAddr,
    pub servers: Vec<Server>,
}

/// RTSP always; HLS and WHEP where they are wanted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DistributionFrontends {
    pub rtsp: Frontend,
    pub hls: Option<Frontend>,
    pub whep: Option<Frontend>,
    /// How far a server may be over the mean before its streams spread, in percent, over 100 (150). With few
    /// connections per server a stream spreads early: at 150, three servers hold two connections as one each.
    pub balance_factor: u32,
}

impl DistributionFrontends {
    pub const fn rtsp_only(rtsp: Frontend) -> Self {
        Self { rtsp, hls: None, whep: None, balance_factor: 150 }
    }

    /// Where browsers see streams.
    fn page(&self) -> Option<SocketAddr> {
        Some(self.hls.as_ref().or(self.whep.as_ref())?.bind)
    }

    /// The agents beside the servers of players, where HAProxy asks them.
    fn agents(&self) -> Option<Vec<Server>> {
        let servers = &self.hls.as_ref().or(self.whep.as_ref())?.servers;
        Some(servers.iter().map(|server| Server::new(&server.name, server.agent, server.agent)).collect())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    /// The node's id.
    pub name: String,
    /// `host:port`.
    pub address: String,
    /// Where the node's agent answers agent checks.
    pub agent: SocketAddr,
    /// It speaks TLS only, and so does HAProxy with it, whatever its clients do (false).
    pub tls: bool,
    /// A PEM file that holds the certificate which it must show then (none: it is known by its address).
    pub trusted: Option<String>,
}

impl Server {
    pub fn new(name: impl Into<String>, address: impl ToString, agent: SocketAddr) -> Self {
        Self { name: name.into(), address: address.to_string(), agent, tls: false, trusted: None }
    }
}

impl Haproxy {
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            stats_socket: None,
            description: None,
            state_file: None,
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

    /// The text of `haproxy.cfg`.
    ///
    /// # Errors
    /// [`InvalidSetting`] for the first setting that HAProxy would refuse or read as something else.
    pub fn render(&self) -> Result<String, InvalidSetting> {
        self.check()?;
        let mut out = String::from("# Balancer of mtxfleet, for HAProxy 2.6. Rendered: edit its settings instead.\n");
        self.render_head(&mut out);
        if let Some(ingestion) = &self.ingestion {
            backend::ingestion(self, ingestion, &mut out);
        }
        if let Some(distribution) = &self.distribution {
            backend::distribution(self, distribution, &mut out);
        }
        let RtmpFrontends { ingestion, distribution } = &self.rtmp;
        for (name, frontend) in [(backend::INGESTION_RTMP, ingestion), (backend::RTMP, distribution)] {
            frontend.iter().for_each(|frontend| backend::rtmp(self, name, frontend, &mut out));
        }
        self.agents.iter().for_each(|frontend| backend::agents(self, frontend, &mut out));
        Ok(out)
    }

    /// Those that are there: the name of each one's setting, and of its backend.
    fn frontends(&self) -> impl Iterator<Item = (&'static str, &'static str, Kind, &Frontend)> {
        let distribution = self.distribution.as_ref();
        let all = [
            ("ingestion", backend::INGESTION, Kind::Rtsp, self.ingestion.as_ref()),
            ("distribution.rtsp", backend::RTSP, Kind::Rtsp, distribution.map(|all| &all.rtsp)),
            ("distribution.hls", backend::HLS, Kind::Http, distribution.and_then(|all| all.hls.as_ref())),
            ("distribution.whep", backend::WHEP, Kind::Http, distribution.and_then(|all| all.whep.as_ref())),
            ("rtmp.ingestion", backend::INGESTION_RTMP, Kind::Rtsp, self.rtmp.ingestion.as_ref()),
            ("rtmp.distribution", backend::RTMP, Kind::Rtsp, self.rtmp.distribution.as_ref()),
            ("agents", backend::AGENTS, Kind::Http, self.agents.as_ref()),
        ];
        all.into_iter().filter_map(|(setting, backend, kind, frontend)| Some((setting, backend, kind, frontend?)))
    }

    fn render_head(&self, out: &mut String) {
        out.push_str("global\n");
        out.push_str("    log stdout format raw local0 notice\n");
        // Else the first agent checks are spread over the longest time between two checks of a server.
        out.push_str(&format!("    max-spread-checks {}\n", self.agent_interval.as_millis()));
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
        out.push_str("\ndefaults\n    log global\n    option dontlognull\n");
        if self.state_file.is_some() {
            out.push_str("    load-server-state-from-file global\n");
        }
        out.push_str(DEFAULTS);
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        setting::name("name", &self.name, IN_NAMES)?;
        let words = [
            ("stats_socket", &self.stats_socket),
            ("description", &self.description),
            ("state_file", &self.state_file),
        ];
        for (name, word) in words {
            word.as_deref().map_or(Ok(()), |word| setting::word(name, word))?;
        }
        if self.max_connections == Some(0) {
            return invalid("max_connections", "give at least 1");
        }
        setting::positive("agent_interval", self.agent_interval)?;
        setting::positive("check_interval", self.check_interval)?;
        if self.distribution.as_ref().is_some_and(|frontends| !(101..=10_000).contains(&frontends.balance_factor)) {
            return invalid("distribution.balance_factor", "give 101 to 10000 percent, such as 150");
        }
        let mut listeners = Vec::new();
        for (name, .., frontend) in self.frontends() {
            Self::check_servers(name, &frontend.servers)?;
            listeners.push((name, frontend.bind));
        }
        if listeners.is_empty() {
            return invalid("ingestion, distribution", "give at least one of them, or there is nothing to balance");
        }
        if let Some(tls) = &self.tls {
            setting::word("tls.certificate", &tls.certificate)?;
            let beside = [
                ("tls.ingestion", tls.ingestion, self.ingestion.is_some()),
                ("tls.distribution", tls.distribution, self.distribution.is_some()),
            ];
            for (name, address, is_served) in beside {
                match address {
                    Some(_) if !is_served => {
                        return invalid(name, "stands beside plain RTSP; say where that is served, too");
                    }
                    address => listeners.extend(address.map(|address| (name, address))),
                }
            }
        }
        setting::distinct(&listeners)
    }

    fn check_servers(frontend: &str, servers: &[Server]) -> Result<(), InvalidSetting> {
        for (index, server) in servers.iter().enumerate() {
            let at = format!("{frontend}.servers[{index}]");
            setting::name(&format!("{at}.name"), &server.name, IN_NAMES)?;
            setting::word(&format!("{at}.address"), &server.address)?;
            server.trusted.iter().try_for_each(|file| setting::word(&format!("{at}.trusted"), file))?;
            if servers[..index].iter().any(|other| other.name == server.name) {
                return invalid(&at, format!("{} is there twice; give each server once", server.name));
            }
        }
        Ok(())
    }
}
