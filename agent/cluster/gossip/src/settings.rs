//! Reads the `[gossip]` section of the configuration and starts gossip with it.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use mtxfleet_config_reader::addresses::{host_port, is_host_port, listen_for, socket};
use mtxfleet_config_reader::section::{Section, parsed};
use mtxfleet_leader::Peer;
use mtxfleet_wire::{ClusterName, NodeId, UnixMillis};
use tokio::sync::mpsc;

use super::{Gossip, GossipSettings, Seed};

/// The parsed `[gossip]` section.
#[derive(Debug, Clone)]
pub struct GossipSection {
    pub listen: SocketAddr,
    pub advertise: String,
    pub seeds: Vec<String>,
    pub interval: Duration,
    pub suspect_phi: f64,
    pub dead_after: Duration,
    pub dead_node_grace: Duration,
    pub seed_refresh: Duration,
}

impl GossipSection {
    /// Resolves the advertised address and calls [`Gossip::start`]. `keys` are the cluster keys,
    /// and the first one encrypts.
    ///
    /// # Errors
    /// Fails if gossip cannot start, or if other nodes could not reach this node at
    /// `gossip.advertise`.
    pub async fn start(
        &self,
        cluster: ClusterName,
        node: NodeId,
        keys: Vec<[u8; 32]>,
        generation: UnixMillis,
    ) -> anyhow::Result<(Gossip, mpsc::Receiver<Vec<Peer>>)> {
        let settings = GossipSettings {
            cluster,
            node,
            listen: self.listen,
            advertise: resolve(&self.advertise, "gossip.advertise").await?,
            keys,
            seeds: self.seeds.clone(),
            interval: self.interval,
            phi: self.suspect_phi,
            dead_node_grace: self.dead_node_grace,
            seed_refresh: self.seed_refresh,
            lose_in_1000: 0,
        };

        Ok(Gossip::start(settings, generation).await?)
    }
}

/// Reads the section. `node` is the value of `node.advertise`, if it is valid.
pub fn gossip(section: &Section<'_>, node: Option<&str>) -> GossipSection {
    section.about("How nodes discover each other and detect failures.");
    let listen = section
        .key(
            "listen",
            "The UDP address to listen on. If `node.advertise` is an IPv6 address, the default \
             host is `[::]`.",
        )
        .text(&listen_for(node, 7946), socket);
    let gossip = GossipSection {
        listen,
        advertise: section
            .key(
                "advertise",
                "The address at which other nodes reach this node's gossip port.",
            )
            .otherwise("`node.advertise` and the port of `listen`")
            .optional("10.0.0.7:7946", is_host_port)
            .unwrap_or_else(|| host_port(node.unwrap_or_default(), listen.port())),
        seeds: section
            .key(
                "seeds",
                "Nodes to contact at startup, as `HOST:PORT` or SRV names. Without seeds, this \
                 node finds other nodes in Redis or waits for them to contact it.",
            )
            .list(&["10.0.0.5:7946", "_gossip._udp.fleet.example"], |text| {
                parsed::<Seed>(text).map(|_| text.trim().to_owned())
            }),
        interval: section
            .key("interval", "The time between gossip rounds.")
            .duration("200ms", "20ms"..="10s"),
        suspect_phi: section
            .key(
                "suspect_phi",
                "You should not need to change this. A higher value keeps a node with late \
                 heartbeats as a gossip partner for longer. It does not affect failure \
                 detection.",
            )
            .number(8.0, 1.0..=100.0),
        dead_after: section
            .key(
                "dead_after",
                "How long a node must be [suspected](../operate/health.md#failed-nodes) before \
                 it is declared dead. A second node must also suspect it.",
            )
            .duration("4s", "500ms"..="10m"),
        dead_node_grace: section
            .key(
                "dead_node_grace",
                "How long a dead node is remembered. It must be longer than `dead_after`.",
            )
            .duration("15m", "10s"..="7d"),
        seed_refresh: section
            .key(
                "seed_refresh",
                "How often the names in `seeds` are resolved again.",
            )
            .duration("30s", "1s"..="1h"),
    };

    if gossip.dead_node_grace <= gossip.dead_after
        && section.are_valid(&["dead_after", "dead_node_grace"])
    {
        section.refuse(
            "dead_node_grace",
            "must be longer than gossip.dead_after, or nodes are forgotten before they are \
             declared dead",
        );
    }
    gossip
}

/// Resolves this machine's advertised name once, because gossip carries an IP address.
async fn resolve(address: &str, key: &str) -> anyhow::Result<SocketAddr> {
    let found = tokio::net::lookup_host(address)
        .await
        .with_context(|| format!("{key}: cannot look up {address}"))?;
    let mut found: Vec<SocketAddr> = found.collect();
    found.sort_by_key(|found| (found.ip().is_loopback(), found.is_ipv6()));

    let found = found
        .first()
        .copied()
        .with_context(|| format!("{key}: {address} has no address"))?;

    // Debian maps a machine's own host name to a loopback address, which peers cannot use.
    if found.ip().is_loopback() && address.parse::<SocketAddr>().is_err() {
        bail!(
            "{key}: {address} is {found} on this machine, which other nodes cannot reach; set \
             node.advertise to the machine's IP address"
        );
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::resolve;

    #[tokio::test]
    async fn name_that_resolves_to_loopback_is_rejected() {
        let error = resolve("localhost:7946", "gossip.advertise")
            .await
            .expect_err("other nodes cannot reach it")
            .to_string();
        assert!(
            error.starts_with("gossip.advertise: localhost:7946 is 127.0.0.1:7946 on this machine"),
            "{error}"
        );
        assert!(
            resolve("127.77.0.1:7946", "gossip.advertise").await.is_ok(),
            "a test cluster may use loopback addresses"
        );
    }
}
