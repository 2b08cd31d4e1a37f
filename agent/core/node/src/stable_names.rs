//! What a node knows about the DNS names and the web page through which clients reach the fleet.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use mediamtx_config::Network;

/// This node's view of the permanent DNS names that cameras and viewers use to reach the fleet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StableNames {
    pub resolved: BTreeMap<String, Resolution>,
    /// The networks that the fleet's DNS names must resolve into (`balancer.addresses`). If empty,
    /// they must resolve to the addresses of load balancers that poll the agents.
    pub expected_networks: Vec<Network>,
    /// The addresses from which load balancers poll this node.
    pub pollers: Vec<IpAddr>,
    /// Those of `pollers` that have just stopped polling.
    pub silent: Vec<IpAddr>,
    /// Where one of the load balancers serves its web player page.
    pub page: Option<Page>,
}

/// The address of a load balancer's web player page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Page {
    pub is_tls: bool,
    pub at: SocketAddr,
}

impl StableNames {
    /// Returns the player page URL for [`mtxfleet_wire::LoadReport::watch`]. It uses a DNS name if
    /// there is one, because certificates are issued for names.
    pub fn watch(&self) -> String {
        let Some(Page { is_tls, at }) = self.page else {
            return String::new();
        };
        let leads_there = |(_, resolved): &(&String, &Resolution)| matches!(resolved, Resolution::To(to) if to.contains(&at.ip()));
        let name = self
            .resolved
            .iter()
            .find(leads_there)
            .or_else(|| self.resolved.iter().next());
        let host = name.map_or_else(
            || at.to_string(),
            |(name, _)| format!("{name}:{}", at.port()),
        );

        format!("{}://{host}/", if is_tls { "https" } else { "http" })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Resolution {
    To(Vec<IpAddr>),
    /// The name does not exist or has no address.
    NotFound,
    /// The name has not been resolved yet, or no name server responded.
    Unknown,
}

/// Returns the host part of `host:port`.
pub fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}
