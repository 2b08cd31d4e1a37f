//! `[gossip]`: how this node knows the others.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, bail};
use mtxfleet_config_reader::addresses::{host_port, is_host_port, listen_for, socket};
use mtxfleet_config_reader::section::{Section, parsed};
use mtxfleet_leader::Peer;
use mtxfleet_wire::{ClusterName, NodeId, UnixMillis};
use tokio::sync::mpsc;

use super::{Gossip, GossipSettings, Seed};

/// `[gossip]`.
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
    /// As [`Gossip::start`]; `keys` are the cluster's, of which the first seals.
    ///
    /// # Errors
    /// Also when no other node would find this one at `gossip.advertise`.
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

/// `node`: `node.advertise`, where that is good.
pub fn gossip(section: &Section<'_>, node: Option<&str>) -> GossipSection {
    section.about("How the nodes know each other.");
    let listen = section
        .key("listen", "UDP. The default is `[::]` where `node.advertise` is an IPv6 address.")
        .text(&listen_for(node, 7946), socket);
    let gossip = GossipSection {
        listen,
        advertise: section
            .key("advertise", "Where other nodes reach it.")
            .otherwise("`node.advertise` and the port of `listen`")
            .optional("10.0.0.7:7946", is_host_port)
            .unwrap_or_else(|| host_port(node.unwrap_or_default(), listen.port())),
        seeds: section
            .key(
                "seeds",
                "Members to begin with, as `HOST:PORT` or SRV names. With none this node waits for others to come, or \
                 finds them in Redis.",
            )
            .list(&["10.0.0.5:7946", "_gossip._udp.fleet.example"], |text| {
                parsed::<Seed>(text).map(|_| text.trim().to_owned())
            }),
        interval: section.key("interval", "Time between two rounds.").duration("200ms", "20ms"..="10s"),
        suspect_phi: section
            .key(
                "suspect_phi",
                "Leave it as it is. With a higher value a node whose heartbeats are late is gossiped with for longer; \
                 who counts as failed does not depend on it.",
            )
            .number(8.0, 1.0..=100.0),
        dead_after: section
            .key(
                "dead_after",
                "A node that is [suspected](../guide/health.md#dead-nodes) for so long is dead, if another node \
                 suspects it, too.",
            )
            .duration("4s", "500ms"..="10m"),
        dead_node_grace: section
            .key("dead_node_grace", "A dead node is forgotten after this. Longer than `dead_after`.")
            .duration("15m", "10s"..="7d"),
        seed_refresh: section
            .key("seed_refresh", "Names among the seeds are looked up again after this.")
            .duration("30s", "1s"..="1h"),
    };
    if gossip.dead_node_grace <= gossip.dead_after && section.are_good(&["dead_after", "dead_node_grace"]) {
        section.refuse("dead_node_grace", "must be longer than gossip.dead_after, or the dead are forgotten first");
    }
    gossip
}

/// This machine's own name, looked up once: an address of it is what gossip carries.
async fn resolve(address: &str, key: &str) -> anyhow::Result<SocketAddr> {
    let found = tokio::net::lookup_host(address).await.with_context(|| format!("{key}: cannot look up {address}"))?;
    let mut found: Vec<SocketAddr> = found.collect();
    found.sort_by_key(|found| (found.ip().is_loopback(), found.is_ipv6()));
    let found = found.first().copied().with_context(|| format!("{key}: {address} has no address"))?;
    // Debian gives a machine's own name an address of loopback, where its peers would find themselves.
    if found.ip().is_loopback() && address.parse::<SocketAddr>().is_err() {
        bail!(
            "{key}: {address} is {found} on this machine, where no other node finds it; write its IP address in node.advertise"
        );
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::resolve;

    #[tokio::test]
    async fn a_name_that_is_loopback_on_this_machine_is_not_told_to_others() {
        let error =
            resolve("localhost:7946", "gossip.advertise").await.expect_err("no other node finds it").to_string();
        assert!(error.starts_with("gossip.advertise: localhost:7946 is 127.0.0.1:7946 on this machine"), "{error}");
        assert!(resolve("127.77.0.1:7946", "gossip.advertise").await.is_ok(), "a lab on one machine");
    }
}
