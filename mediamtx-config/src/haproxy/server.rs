//! Servers of [`Haproxy`]: as lines of its file, and as commands for one that runs.

use std::fmt::Write;
use std::net::SocketAddr;

use super::{DistributionFrontends, HAS_WEIGHTS, Haproxy, Server, backend};
use crate::setting;

/// One server of one backend, as a HAProxy that runs is told of it (its Management Guide, 9.3, `add server`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiveServer {
    pub backend: &'static str,
    /// The node's id.
    pub name: String,
    /// Its place in the consistent hash: made of the name, so that all balancers of a fleet lead a stream to the same node.
    pub id: u32,
    pub address: SocketAddr,
    /// Where the node's agent answers agent checks.
    pub agent: SocketAddr,
    /// HAProxy speaks TLS with it.
    pub tls: bool,
    /// And asks for a certificate that it trusts.
    pub is_verified: bool,
    /// The command that adds it. It is in maintenance then, and its checks are off.
    pub add: String,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Kind {
    /// Or RTMP: both take the PROXY protocol.
    Rtsp,
    Http,
    Agent,
}

impl Haproxy {
    /// Every server of every list, as [`Haproxy::render`] writes it, but for those whose address is a name.
    pub fn live_servers(&self) -> Vec<LiveServer> {
        let agents = self.distribution.as_ref().and_then(DistributionFrontends::agents).unwrap_or_default();
        let backends = self.frontends().map(|(_, backend, kind, frontend)| (backend, &frontend.servers, kind));
        let mut live = Vec::new();
        for (backend, servers, kind) in backends.chain([(backend::PLAYERS, &agents, Kind::Agent)]) {
            for (server, id) in self.with_ids(servers) {
                let Ok(address) = server.address.parse() else { continue };
                let (name, agent, tls) = (server.name.clone(), server.agent, server.tls);
                let is_verified = server.trusted.is_some();
                // A command is one line, so what the agent is sent is one, too; its blanks are escaped.
                let send = format!("{}/{backend}/{name} {HAS_WEIGHTS}", self.name).replace(' ', "\\ ");
                let add = format!(
                    "add server {backend}/{name} {address} {} {}{}",
                    checks(server, id, &send),
                    self.defaults(kind),
                    encryption(server)
                );
                live.push(LiveServer { backend, name, id, address, agent, tls, is_verified, add });
            }
        }
        live
    }

    fn defaults(&self, kind: Kind) -> String {
        let (check, agent) = (setting::duration(self.check_interval), setting::duration(self.agent_interval));
        // MediaMTX writes two lines into its log for each check: while all is well there are few, and a connection that fails brings the next.
        let seldom =
            format!(" inter {} fastinter {check} downinter {check}", setting::duration(10 * self.check_interval));
        let inter =
            if kind == Kind::Rtsp { seldom + " observe layer4 error-limit 1" } else { format!(" inter {check}") };
        let more = match kind {
            Kind::Rtsp if self.send_proxy => " send-proxy-v2 check-send-proxy",
            Kind::Rtsp | Kind::Http => "",
            // It has to hear this balancer, too.
            Kind::Agent => " maxconn 8",
        };
        format!("{HAS_WEIGHTS}{inter} fall 2 rise 1 agent-inter {agent}{more}")
    }
}

pub(super) fn servers(haproxy: &Haproxy, backend: &str, servers: &[Server], kind: Kind, out: &mut String) {
    _ = writeln!(out, "    default-server {}", haproxy.defaults(kind));
    for (server, id) in haproxy.with_ids(servers) {
        let (name, address) = (&server.name, &server.address);
        let send = format!(r#""{}/{backend}/{name}\n{HAS_WEIGHTS}\n""#, haproxy.name);
        let (checks, encryption) = (checks(server, id, &send), encryption(server));
        _ = writeln!(out, "    server {name} {address} {checks} init-addr libc,none{encryption}");
    }
}

fn checks(server: &Server, id: u32, send: &str) -> String {
    let (ip, port) = (server.agent.ip(), server.agent.port());
    format!("id {id} check agent-check agent-addr {ip} agent-port {port} agent-send {send}")
}

/// Its certificate may be of any name.
fn encryption(server: &Server) -> String {
    match &server.trusted {
        _ if !server.tls => String::new(),
        Some(file) => format!(" ssl check-ssl verify required ca-file {file}"),
        None => " ssl check-ssl verify none".to_owned(),
    }
}
