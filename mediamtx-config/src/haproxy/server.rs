//! Renders the servers of [`Haproxy`], both as lines of the configuration file and as commands for
//! the runtime API.

use std::fmt::Write;
use std::net::SocketAddr;

use super::{DistributionFrontends, HAS_WEIGHTS, Haproxy, Server, backend};
use crate::setting;

/// One server of one backend, in the form needed to add it to a running HAProxy (Management Guide,
/// section 9.3, `add server`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiveServer {
    pub backend: &'static str,
    /// The node's ID.
    pub name: String,
    /// The server's position in the consistent hash. It is derived from the name, so all balancers
    /// route a stream to the same node.
    pub id: u32,
    pub address: SocketAddr,
    /// The address of the node's agent-check port.
    pub agent: SocketAddr,
    /// Whether HAProxy connects to the server with TLS.
    pub tls: bool,
    /// Whether HAProxy verifies the server's certificate.
    pub is_verified: bool,
    /// The command that adds the server. The new server starts in maintenance mode with its checks
    /// disabled.
    pub add: String,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    /// RTSP or RTMP. Both accept the PROXY protocol.
    Rtsp,
    Http,
    Agent,
}

impl Haproxy {
    /// Returns every server that [`Haproxy::render`] writes, except those whose address is a host
    /// name.
    pub fn live_servers(&self) -> Vec<LiveServer> {
        let agents = self
            .distribution
            .as_ref()
            .and_then(DistributionFrontends::agents)
            .unwrap_or_default();
        let backends = self
            .frontends()
            .map(|(_, backend, kind, frontend)| (backend, &frontend.servers, kind));
        let optional = self.distribution.iter().flat_map(|frontends| {
            [
                (backend::PAGES, &frontends.camera_pages),
                (backend::WHIP, &frontends.whip),
            ]
        });
        let backends = backends.chain(
            optional.filter_map(|(name, servers)| Some((name, servers.as_ref()?, Kind::Http))),
        );

        let mut live = Vec::new();
        for (backend, servers, kind) in backends.chain([(backend::PLAYERS, &agents, Kind::Agent)]) {
            for (server, id) in self.with_ids(servers) {
                let Ok(address) = server.address.parse() else {
                    continue;
                };
                let name = server.name.clone();
                let agent = server.agent;
                let tls = server.tls;
                let is_verified = server.trusted.is_some();

                // A runtime command must be one line, so `agent-send` is a single line too, with
                // its spaces escaped.
                let send =
                    format!("{}/{backend}/{name} {HAS_WEIGHTS}", self.name).replace(' ', "\\ ");
                let add = format!(
                    "add server {backend}/{name} {address} {} {}{}",
                    checks(server, id, &send),
                    self.defaults(kind),
                    encryption(server)
                );
                live.push(LiveServer {
                    backend,
                    name,
                    id,
                    address,
                    agent,
                    tls,
                    is_verified,
                    add,
                });
            }
        }

        live
    }

    fn defaults(&self, kind: Kind) -> String {
        let check = setting::duration(self.check_interval);
        let agent = setting::duration(self.agent_interval);
        // MediaMTX logs two lines per check, so healthy servers are checked rarely. A failed
        // connection triggers a check immediately.
        let slow_checks = format!(
            " inter {} fastinter {check} downinter {check}",
            setting::duration(10 * self.check_interval)
        );
        let inter = if kind == Kind::Rtsp {
            slow_checks + " observe layer4 error-limit 1"
        } else {
            format!(" inter {check}")
        };
        let more = match kind {
            Kind::Rtsp if self.send_proxy => " send-proxy-v2 check-send-proxy",
            Kind::Rtsp | Kind::Http => "",
            // Limit the concurrent requests from web players, so that the agent-check port stays
            // free for this balancer's agent checks.
            Kind::Agent => " maxconn 8",
        };

        format!("{HAS_WEIGHTS}{inter} fall 2 rise 1 agent-inter {agent}{more}")
    }
}

pub(super) fn servers(
    haproxy: &Haproxy,
    backend: &str,
    servers: &[Server],
    kind: Kind,
    out: &mut String,
) {
    _ = writeln!(out, "    default-server {}", haproxy.defaults(kind));
    for (server, id) in haproxy.with_ids(servers) {
        let name = &server.name;
        let address = &server.address;
        let send = format!(r#""{}/{backend}/{name}\n{HAS_WEIGHTS}\n""#, haproxy.name);
        let checks = checks(server, id, &send);
        let encryption = encryption(server);
        _ = writeln!(
            out,
            "    server {name} {address} {checks} init-addr libc,none{encryption}"
        );
    }
}

fn checks(server: &Server, id: u32, send: &str) -> String {
    let ip = server.agent.ip();
    let port = server.agent.port();
    format!("id {id} check agent-check agent-addr {ip} agent-port {port} agent-send {send}")
}

/// Returns the server's TLS options. The host name in the certificate is not checked.
fn encryption(server: &Server) -> String {
    match &server.trusted {
        _ if !server.tls => String::new(),
        Some(file) => format!(" ssl check-ssl verify required ca-file {file}"),
        None => " ssl check-ssl verify none".to_owned(),
    }
}
