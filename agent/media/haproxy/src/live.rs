//! What a running HAProxy says of itself, and the same as a file that the next one starts with.
//!
//! Both are the table of `show servers state` (HAProxy's Management Guide, 9.3).

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};

use mediamtx_config::haproxy::LiveServer;
use mtxfleet_proxy::fleet::Member;

/// Bits of `srv_admin_state`: somebody forced maintenance, or a drain; an agent's word sets and clears the same.
const MAINTENANCE: u32 = 0x01;
const DRAIN: u32 = 0x08;

const COLUMNS: &str = "# be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state srv_uweight srv_iweight \
                       srv_time_since_last_change srv_check_status srv_check_result srv_check_health srv_check_state \
                       srv_agent_state bk_f_forced_id srv_f_forced_id srv_fqdn srv_port srvrecord srv_use_ssl \
                       srv_check_port srv_check_addr srv_agent_addr srv_agent_port";

/// One server of one backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    pub backend: String,
    pub name: String,
    pub id: u32,
    pub address: SocketAddr,
    /// Where its agent says its word; 0 where HAProxy does not tell.
    agent_port: u16,
    /// HAProxy speaks TLS with it.
    pub has_tls: bool,
    /// Its checks succeed.
    pub is_up: bool,
    admin: u32,
    weight: u32,
}

impl Server {
    /// Nobody new is sent there, whoever ordered that.
    pub const fn is_closed(&self) -> bool {
        self.admin & (MAINTENANCE | DRAIN) != 0
    }

    pub const fn is_in_maintenance(&self) -> bool {
        self.admin & MAINTENANCE != 0
    }

    pub fn is_elsewhere(&self, wanted: &LiveServer) -> bool {
        self.address != wanted.address || self.agent_port != 0 && self.agent_port != wanted.agent.port()
    }
}

/// Servers in the answer to `show servers state`; lines that are not understood are left out.
pub fn servers(table: &str) -> Vec<Server> {
    let mut lines = table.lines();
    let Some(columns) = lines.find_map(|line| line.strip_prefix("# ")) else { return Vec::new() };
    let columns: Vec<&str> = columns.split(' ').collect();
    let read = |line: &str| {
        let fields: Vec<&str> = line.split(' ').collect();
        let field = |name: &str| fields.get(columns.iter().position(|column| *column == name)?).copied();
        Some(Server {
            backend: field("be_name")?.to_owned(),
            name: field("srv_name")?.to_owned(),
            id: field("srv_id")?.parse().ok()?,
            address: SocketAddr::new(field("srv_addr")?.parse::<IpAddr>().ok()?, field("srv_port")?.parse().ok()?),
            agent_port: field("srv_agent_port").and_then(|port| port.parse().ok()).unwrap_or_default(),
            has_tls: field("srv_use_ssl") == Some("1"),
            // 0 is stopped; 1 to 3 are on their way up, up, on their way down.
            is_up: field("srv_op_state")? != "0",
            admin: field("srv_admin_state")?.parse().ok()?,
            weight: field("srv_uweight")?.parse().ok()?,
        })
    };
    lines.map_while(|line| (!line.is_empty()).then(|| read(line))).flatten().collect()
}

/// Servers that are gone stay until a reload. HAProxy looks at each of them, so there is one when they are this many.
const LEFT: usize = 200;

/// What a running HAProxy cannot change of its servers: their places in the consistent hash, which depend on their ids, and whether they
/// speak TLS.
pub fn must_reload(live: &[Server], wanted: &[LiveServer]) -> bool {
    let differs = |live: &Server, wanted: &LiveServer| {
        let (same_name, same_id) = (live.name == wanted.name, live.id == wanted.id);
        live.backend == wanted.backend && (same_name != same_id || same_name && live.has_tls != wanted.tls)
    };
    live.iter().any(|live| wanted.iter().any(|wanted| differs(live, wanted))) || live.len() > wanted.len() + LEFT
}

/// The state that a server is to start in: as it was, or as the fleet says where that is not known.
#[derive(Debug)]
pub struct InitialState<'a> {
    pub server: &'a LiveServer,
    pub node: &'a Member,
    pub live: Option<&'a Server>,
    /// It is closed since the fleet wanted that, and not an operator.
    pub closed_by_fleet: bool,
}

/// The file that `server-state-file` names.
pub fn state_file(servers: &[InitialState<'_>]) -> String {
    let mut text = format!("1\n{COLUMNS}\n");
    for &InitialState { server, node, live, closed_by_fleet } in servers {
        let was = live.filter(|_| !closed_by_fleet).map_or(0, |live| live.admin & (MAINTENANCE | DRAIN));
        let admin = if node.is_in_service() { was } else { DRAIN };
        let state = if live.map_or(node.has_agent(), |live| live.is_up) { 2 } else { 0 };
        let weight = live.map_or(100, |live| live.weight);
        let LiveServer { backend, name, id, address, agent, tls, .. } = server;
        let tls = u8::from(*tls);
        // Checks: the last one passed (15, 3), health is full (2 where one success is enough), and both kinds are on (6, 22).
        _ = writeln!(
            text,
            "1 {backend} {id} {name} {ip} {state} {admin} {weight} 100 0 15 3 {state} 6 22 0 1 - {port} - {tls} 0 - {agent_ip} {agent_port}",
            ip = address.ip(),
            port = address.port(),
            agent_ip = agent.ip(),
            agent_port = agent.port(),
        );
    }
    text
}
