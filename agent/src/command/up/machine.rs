//! The description of a machine that `mtxfleet up` stores, and the addresses that follow from it.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use mediamtx_config::Network;
use mtxfleet_daemon::account::as_owner_of;
use mtxfleet_import::mediamtx::listeners::{Listener, Listeners};
use mtxfleet_wire::{NodeId, Role};
use serde::{Deserialize, Serialize};

use crate::command::init::{host, local};

pub(super) const FILE: &str = "machine.json";
pub(super) const HEALTH_PORT: u16 = 8781;
pub(super) const RELOCATION_PORT: u16 = 8782;
pub(super) const NODE_HLS_PORT: u16 = 18888;
pub(super) const NODE_WEBRTC_PORT: u16 = 18889;
pub(super) const NODE_WHIP_PORT: u16 = 19889;

/// WebRTC media goes directly to a node, so WHIP publishers use the port after that of viewers.
pub(super) const fn for_publishers(viewers: Listener) -> Listener {
    Listener {
        port: viewers.port.wrapping_add(1),
        ..viewers
    }
}

/// The ports of one node. Those of its MediaMTX are 10000 above the usual ones, which belong to the
/// balancer.
pub(super) struct NodePorts {
    pub rtsp: u16,
    pub rtsps: u16,
    pub rtmp: u16,
    pub srt: u16,
    pub playback: u16,
    pub api: u16,
    pub metrics: u16,
    pub resolver: u16,
    pub agent: u16,
    pub agent_check: u16,
    pub gossip: u16,
}

impl NodePorts {
    pub(super) const fn for_role(role: Role) -> Self {
        let offset = match role {
            Role::Ingestion => 0,
            Role::Distribution => 1000,
        };
        Self {
            rtsp: 18554 + offset,
            rtsps: 18322 + offset,
            rtmp: 11935 + offset,
            srt: 18890 + offset,
            playback: 19996 + offset,
            api: 19997 + offset,
            metrics: 19998 + offset,
            resolver: 8700 + offset,
            agent: 8780 + offset,
            agent_check: 8790 + offset,
            gossip: 7946 + offset,
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub name: NodeId,
    pub advertise: String,
    /// The floating address.
    pub address: Option<IpAddr>,
    /// The VRRP router ID, unless it is the one that follows from the address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub router_id: Option<u8>,
    /// The ports for clients.
    pub listeners: Listeners,
    /// The file of the server that this machine replaced.
    pub imported: Option<PathBuf>,
}

/// Returns the address that `mtxfleet up` gave to the agent whose files are in `directory`.
pub(crate) fn agent_address(directory: &Path) -> Option<SocketAddr> {
    let (machine, role) = match Machine::load(directory).ok()? {
        Some(machine) => (machine, Role::Ingestion),
        None if directory.ends_with(Role::Distribution.as_str()) => (
            Machine::load(directory.parent()?).ok()??,
            Role::Distribution,
        ),
        None => return None,
    };
    Some(machine.internal(NodePorts::for_role(role).agent))
}

impl Machine {
    pub(super) fn new(name: NodeId, advertise: String) -> Self {
        Self {
            name,
            advertise,
            address: None,
            router_id: None,
            listeners: Listeners::default(),
            imported: None,
        }
    }

    /// Returns `None` if `mtxfleet up` has not set up this directory.
    pub(crate) fn load(directory: &Path) -> anyhow::Result<Option<Self>> {
        let file = directory.join(FILE);
        let read = || match std::fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            bytes => Ok(Some(serde_json::from_slice(&bytes?)?)),
        };
        as_owner_of(&file, read).with_context(|| format!("cannot read {}", file.display()))
    }

    pub(super) fn save(&self, directory: &Path) -> anyhow::Result<()> {
        super::nodes::write_file(
            &directory.join(FILE),
            &(serde_json::to_string_pretty(self)? + "\n"),
        )
    }

    /// A machine with a loopback address uses only that address, so several can run on one
    /// computer.
    fn loopback(&self) -> Option<IpAddr> {
        self.advertise.parse().ok().filter(IpAddr::is_loopback)
    }

    /// Returns the address of a port for clients.
    pub(super) fn public(&self, listener: Listener) -> SocketAddr {
        let has_ipv6 = host::interfaces()
            .iter()
            .any(|(_, network)| network.addr.is_ipv6());
        let all = if has_ipv6 {
            Ipv6Addr::UNSPECIFIED.into()
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        };
        SocketAddr::new(
            listener.ip.or(self.loopback()).unwrap_or(all),
            listener.port,
        )
    }

    /// Returns the address of a port for other machines.
    pub(super) fn internal(&self, port: u16) -> SocketAddr {
        SocketAddr::new(host::listen_at(&self.advertise), port)
    }

    /// Returns the address of a node's RTSP port. Hooks read and publish at `localhost:$RTSP_PORT`.
    pub(super) fn node_rtsp(&self, port: u16, has_hooks: bool) -> SocketAddr {
        match has_hooks && self.listeners.has_local_rtsp() {
            true => self.public(Listener { ip: None, port }),
            false => self.internal(port),
        }
    }

    /// Returns the address of a port for this machine only.
    pub(super) fn private(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.loopback().unwrap_or(Ipv4Addr::LOCALHOST.into()), port)
    }

    /// The status page answers at the floating address only if that opens it to no other network.
    pub(super) fn floating_page(&self) -> Option<SocketAddr> {
        let own = self.internal(NodePorts::for_role(Role::Ingestion).agent);
        let is_near = |address: &IpAddr| {
            host::subnets().any(|(ip, subnet)| ip == own.ip() && subnet.contains(*address))
        };
        Some(SocketAddr::new(self.address.filter(is_near)?, own.port()))
    }

    pub(super) fn health_address(&self) -> SocketAddr {
        local::local_address(self.internal(HEALTH_PORT))
    }

    /// Returns the addresses from which nodes can see this machine's balancer connect. The kernel
    /// prefers an interface's first address, and uses the advertised one once that is removed.
    pub(super) fn source_addresses(&self) -> anyhow::Result<Vec<Network>> {
        let current = host::address(&[&format!(
            "{}:{HEALTH_PORT}",
            host::url_host(&self.advertise)
        )])?;
        let advertised = Some(host::listen_at(&self.advertise))
            .filter(|ip| !ip.is_unspecified() && !ip.is_loopback());
        Ok(Network::merge(
            advertised.into_iter().chain([current]).map(Network::from),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_files_are_read() {
        let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/data/released/up");
        let read = |name| std::fs::read_to_string(samples.join(name)).expect("a sample");

        let machine: Machine = serde_json::from_str(&read(FILE)).expect("valid");
        assert_eq!(machine.listeners.api.map(|api| api.port), Some(9997));
        let paths = mtxfleet_paths::Paths::parse(&read("paths.toml")).expect("valid");
        assert_eq!(Vec::from_iter(paths.pulled()), ["yard"]);
    }
}
