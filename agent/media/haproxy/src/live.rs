//! Parses the server table of a running HAProxy, and writes the state file from which the next
//! HAProxy starts.
//!
//! Both use the format of `show servers state` (HAProxy Management Guide, section 9.3).

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};

use mediamtx_config::haproxy::LiveServer;
use mtxfleet_proxy::fleet::{Fleet, Member, node_of};

/// The `srv_admin_state` bit for forced maintenance. `DRAIN` is the bit for a forced drain. Agent
/// checks set and clear the same bits.
const MAINTENANCE: u32 = 0x01;
const DRAIN: u32 = 0x08;

const COLUMNS: &str = "# be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state srv_uweight \
     srv_iweight srv_time_since_last_change srv_check_status srv_check_result srv_check_health \
     srv_check_state srv_agent_state bk_f_forced_id srv_f_forced_id srv_fqdn srv_port srvrecord \
     srv_use_ssl srv_check_port srv_check_addr srv_agent_addr srv_agent_port";

/// One server in one HAProxy backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    pub backend: String,
    pub name: String,
    pub id: u32,
    pub address: SocketAddr,
    /// The port of the agent check, or 0 if HAProxy does not report it.
    agent_port: u16,
    /// Whether HAProxy connects to the server over TLS.
    pub has_tls: bool,
    /// Whether the server's health checks pass.
    pub is_up: bool,
    /// Whether the check of the server's own port fails, whatever its agent says.
    pub fails_check: bool,
    admin: u32,
    weight: u32,
}

impl Server {
    /// Whether the server is in drain or maintenance, and so gets no new connections.
    pub const fn is_closed(&self) -> bool {
        self.admin & (MAINTENANCE | DRAIN) != 0
    }

    pub const fn is_in_maintenance(&self) -> bool {
        self.admin & MAINTENANCE != 0
    }

    pub fn has_moved(&self, wanted: &LiveServer) -> bool {
        self.address != wanted.address
            || self.agent_port != 0 && self.agent_port != wanted.agent.port()
    }
}

/// Parses the output of `show servers state`. Lines that cannot be parsed are skipped.
pub fn servers(table: &str) -> Vec<Server> {
    let mut lines = table.lines();
    let Some(columns) = lines.find_map(|line| line.strip_prefix("# ")) else {
        return Vec::new();
    };

    let columns: Vec<&str> = columns.split(' ').collect();
    let read = |line: &str| {
        let fields: Vec<&str> = line.split(' ').collect();
        let field = |name: &str| {
            fields
                .get(columns.iter().position(|column| *column == name)?)
                .copied()
        };
        Some(Server {
            backend: field("be_name")?.to_owned(),
            name: field("srv_name")?.to_owned(),
            id: field("srv_id")?.parse().ok()?,
            address: SocketAddr::new(
                field("srv_addr")?.parse::<IpAddr>().ok()?,
                field("srv_port")?.parse().ok()?,
            ),
            agent_port: field("srv_agent_port")
                .and_then(|port| port.parse().ok())
                .unwrap_or_default(),
            has_tls: field("srv_use_ssl") == Some("1"),
            // State 0 is stopped. States 1 to 3 are starting, running and stopping.
            is_up: field("srv_op_state")? != "0",
            fails_check: field("srv_check_health") == Some("0"),
            admin: field("srv_admin_state")?.parse().ok()?,
            weight: field("srv_uweight")?.parse().ok()?,
        })
    };

    lines
        .map_while(|line| (!line.is_empty()).then(|| read(line)))
        .flatten()
        .collect()
}

/// Describes each media port that does not answer, although its node says that it is serving.
pub fn unreachable_ports(servers: &[Server], fleet: &Fleet) -> Vec<String> {
    servers
        .iter()
        .filter(|server| !server.is_up && server.fails_check && !server.is_closed())
        .filter_map(|server| {
            let protocol = match server.backend.as_str() {
                "ingestion" | "distribution_rtsp" => "RTSP",
                "ingestion_rtmp" | "distribution_rtmp" => "RTMP",
                "ingestion_whip" | "distribution_whep" => "WebRTC",
                "distribution_hls" => "HLS",
                _ => return None,
            };
            let node = fleet.nodes.get(&node_of(&server.name)?)?;
            (node.is_in_service() && !node.is_down && node.was_seen_recently(false))
                .then(|| format!("no {protocol} at {}", server.address))
        })
        .collect()
}

/// HAProxy is reloaded when more than this many of its servers belong to nodes that have left. Such
/// servers cannot be deleted without a reload, and HAProxy still iterates over them.
const MAX_RETIRED_SERVERS: usize = 200;

/// Whether HAProxy must be reloaded.
///
/// A running HAProxy cannot change a server's TLS setting or its ID. The ID determines the server's
/// position in the consistent hash. A reload is also needed to remove the servers of nodes that
/// have left.
pub fn must_reload(live: &[Server], wanted: &[LiveServer]) -> bool {
    let differs = |live: &Server, wanted: &LiveServer| {
        let same_name = live.name == wanted.name;
        let same_id = live.id == wanted.id;
        live.backend == wanted.backend
            && (same_name != same_id || same_name && live.has_tls != wanted.tls)
    };
    live.iter()
        .any(|live| wanted.iter().any(|wanted| differs(live, wanted)))
        || live.len() > wanted.len() + MAX_RETIRED_SERVERS
}

/// The inputs that decide the state in which HAProxy starts a server. The server's previous state
/// is kept if it is known, and otherwise its node's state in the fleet is used.
#[derive(Debug)]
pub struct InitialState<'a> {
    pub server: &'a LiveServer,
    pub node: &'a Member,
    pub live: Option<&'a Server>,
    /// Whether the server was put into drain or maintenance because of its node's state in the
    /// fleet, and not by an operator.
    pub closed_by_fleet: bool,
}

/// Renders the file that HAProxy's `server-state-file` setting names.
pub fn state_file(servers: &[InitialState<'_>]) -> String {
    let mut text = format!("1\n{COLUMNS}\n");
    for &InitialState {
        server,
        node,
        live,
        closed_by_fleet,
    } in servers
    {
        let was = live
            .filter(|_| !closed_by_fleet)
            .map_or(0, |live| live.admin & (MAINTENANCE | DRAIN));
        let admin = if node.is_in_service() { was } else { DRAIN };
        let state = if live.map_or(node.has_agent(), |live| live.is_up) {
            2
        } else {
            0
        };
        let weight = live.map_or(100, |live| live.weight);
        let LiveServer {
            backend,
            name,
            id,
            address,
            agent,
            tls,
            ..
        } = server;

        let tls = u8::from(*tls);
        // The constants in this line are HAProxy's codes. `15 3` means that the last check passed,
        // and `6 22` means that health checks and agent checks are enabled. A health value of 2 is
        // the maximum when one successful check is enough.
        _ = writeln!(
            text,
            "1 {backend} {id} {name} {ip} {state} {admin} {weight} 100 0 15 3 {state} 6 22 0 1 \
             - {port} - {tls} 0 - {agent_ip} {agent_port}",
            ip = address.ip(),
            port = address.port(),
            agent_ip = agent.ip(),
            agent_port = agent.port(),
        );
    }

    text
}
