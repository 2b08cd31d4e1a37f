//! Collects the problems that only the adapters can see, for the health summary. These include
//! rejected gossip peers and an advertised address that is no longer valid.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_gossip::{GossipCounters, RejectReason};
use mtxfleet_node::problems::kinds;
use mtxfleet_sys::last_error::Finder;
use mtxfleet_sys::network::has_address;
use mtxfleet_wire::{NodeId, ProblemReport};
use tokio::sync::watch;
use tokio::time::Instant;

/// How often the node's advertised host name is resolved again.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);

pub struct Diagnostics {
    node: NodeId,
    gossip: Arc<GossipCounters>,
    /// Problems found at startup, which last until the agent restarts.
    startup_problems: Vec<ProblemReport>,
    /// The address that the node's host name now resolves to, if it differs from the advertised
    /// address.
    moved_to: watch::Receiver<Option<IpAddr>>,
    advertised: SocketAddr,
    /// True if the advertised address was assigned to this machine when the agent started.
    was_local: bool,
    finders: Vec<Finder>,
}

impl Diagnostics {
    /// Starts monitoring gossip and this node's advertised address for problems.
    ///
    /// `advertise` is the configured gossip `host:port`, and `advertised` is the address that it
    /// resolved to at startup. `warnings` describe IPv4 and IPv6 mismatches in the configuration.
    /// `lookup` resolves a host name.
    pub fn watch<Found: Future<Output = io::Result<Vec<IpAddr>>> + Send + 'static>(
        node: NodeId,
        gossip: Arc<GossipCounters>,
        advertise: String,
        advertised: SocketAddr,
        warnings: impl Iterator<Item = String>,
        finders: Vec<Finder>,
        lookup: impl Fn(String) -> Found + Send + 'static,
    ) -> Self {
        let startup_problems = warnings
            .map(|why| kinds::ADDRESS_FAMILY.found(&node, why))
            .collect();
        let (moves, moved_to) = watch::channel(None);
        if advertise.parse::<SocketAddr>().is_err() {
            tokio::spawn(async move {
                while !moves.is_closed() {
                    tokio::time::sleep(LOOKUP_INTERVAL).await;
                    // Keep the last result while DNS is failing.
                    if let Ok(found) = lookup(advertise.clone()).await {
                        moves.send_replace(changed_address(advertised.ip(), found));
                    }
                }
            });
        }

        Self {
            node,
            gossip,
            startup_problems,
            moved_to,
            advertised,
            was_local: has_address(advertised.ip()),
            finders,
        }
    }

    /// Completes with the machine's new IP address after an address change. That is the case once
    /// the advertised address is no longer assigned to this machine, and the node's host name
    /// resolves to an address that is.
    pub fn address_changed(&self) -> impl Future<Output = IpAddr> + Send + use<> {
        let mut moved_to = self.moved_to.clone();
        let advertised = self.advertised.ip();
        async move {
            loop {
                let now = *moved_to.borrow_and_update();
                if let Some(now) = now.filter(|now| has_address(*now) && !has_address(advertised)) {
                    return now;
                }
                if moved_to.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        }
    }

    /// Returns all current problems without blocking.
    pub fn problems(&self) -> Vec<ProblemReport> {
        let mut found = self.startup_problems.clone();
        found.extend(self.finders.iter().flat_map(|finder| finder()));
        if let Some(now) = *self.moved_to.borrow() {
            let why = format!(
                "the node's host name now resolves to {now}, but the node still advertises \
                 {old_address}",
                old_address = self.advertised.ip()
            );
            found.push(kinds::ADDRESS_CHANGED.found(&self.node, why));
        } else if self.was_local && !has_address(self.advertised.ip()) {
            let why = format!(
                "this machine no longer has the address {advertised}; unless its link is down, correct \
                 node.advertise",
                advertised = self.advertised.ip()
            );
            found.push(kinds::ADDRESS_CHANGED.found(&self.node, why));
        }

        for peer in self.gossip.rejected_senders.all(Instant::now()) {
            let address = peer.address;
            let port = format!("port {}", address.port());
            found.extend(match peer.why {
                RejectReason::Forged => Some(kinds::OTHER_KEY.found(address.ip(), port)),
                RejectReason::OtherCluster => Some(kinds::OTHER_CLUSTER.found(address.ip(), port)),
                RejectReason::OwnName | RejectReason::DuplicateId => {
                    let node = peer.node.as_ref().unwrap_or(&self.node);
                    Some(kinds::NODE_ID_TWICE.found(
                        node,
                        format!("one of the agents that use this node ID is at {address}"),
                    ))
                }
                _ => None,
            });
        }

        found
    }
}

/// Resolves `name` (`host:port`) with the system resolver.
///
/// # Errors
/// Fails if the name does not exist or the resolver does not respond.
pub async fn lookup(name: String) -> io::Result<Vec<IpAddr>> {
    Ok(tokio::net::lookup_host(name)
        .await?
        .map(|found| found.ip())
        .collect())
}

/// Returns the new address if `found` no longer contains `advertised`. Ignores loopback addresses,
/// because machines often map their own name to one.
fn changed_address(advertised: IpAddr, found: Vec<IpAddr>) -> Option<IpAddr> {
    if found.contains(&advertised) {
        return None;
    }
    found.into_iter().find(|found| !found.is_loopback())
}

#[cfg(test)]
mod tests {
    use mtxfleet_gossip::{Gossip, GossipSettings};
    use mtxfleet_node::event::Event;
    use mtxfleet_node::test_harness::World;
    use mtxfleet_wire::{Role, UnixMillis};

    use super::*;

    #[tokio::test]
    async fn peers_with_another_key_or_cluster_name_are_reported() {
        let start = async |node: &str, cluster: &str, key: u8, seeds: Vec<String>| {
            let here = SocketAddr::from(([127, 0, 0, 1], 0));
            let settings = GossipSettings {
                cluster: cluster.parse().expect("valid"),
                node: node.parse().expect("valid"),
                listen: here,
                advertise: here,
                keys: vec![[key; 32]],
                seeds,
                interval: Duration::from_millis(200),
                phi: 8.0,
                dead_node_grace: Duration::from_secs(900),
                seed_refresh: Duration::from_secs(30),
                lose_in_1000: 0,
            };

            Gossip::start(settings, UnixMillis(1))
                .await
                .expect("it starts")
        };

        let (ours, _peers) = start("me", "fleet", 1, Vec::new()).await;
        let advertised = ours.advertised();
        let (of_key, _no_peers) = start("d7", "fleet", 9, vec![advertised.to_string()]).await;
        let (of_cluster, _nor_here) = start("d8", "other", 1, vec![advertised.to_string()]).await;
        let me = NodeId::new("me").expect("valid");
        let counters = ours.counters();
        let nothing = std::iter::empty();
        let diagnostics = Diagnostics::watch(
            me,
            counters,
            advertised.to_string(),
            advertised,
            nothing,
            Vec::new(),
            lookup,
        );

        let both = async {
            while diagnostics.problems().len() < 2 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), both)
            .await
            .expect("both peers are reported");

        let mut world = World::serving(Role::Distribution);
        world.apply(Event::Diagnostics(diagnostics.problems()));
        (0..10).for_each(|_| drop(world.after(1_000).apply(Event::Tick)));
        let problems = world.node.health_view(world.now, "fleet").problems;
        for (problem, peer) in [("other_key", of_key), ("other_cluster", of_cluster)] {
            let expected = problems
                .iter()
                .find(|expected| expected.problem == problem)
                .unwrap_or_else(|| panic!("{problems:?}"));
            let port = peer.advertised().port();
            assert_eq!(
                expected.concerns[0].to_string(),
                format!("127.0.0.1 (port {port})")
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stale_or_mismatched_advertised_address_is_reported() {
        let ip = |text: &str| text.parse::<IpAddr>().expect("valid");
        let me = NodeId::new("me").expect("valid");
        let advertised = SocketAddr::new(ip("10.0.0.7"), 7946);
        let mixed = ["gossip.listen is [::1]:7946".to_owned()].into_iter();
        let (leads, led) = watch::channel(advertised.ip());
        let lookup = move |_| std::future::ready(Ok(vec![*led.borrow()]));
        let name = "me.fleet.test:7946".to_owned();
        let diagnostics = Diagnostics::watch(
            me,
            Arc::default(),
            name,
            advertised,
            mixed,
            Vec::new(),
            lookup,
        );

        tokio::time::sleep(LOOKUP_INTERVAL * 2).await;
        assert_eq!(
            diagnostics.problems().len(),
            1,
            "the address has not changed"
        );

        leads.send_replace(ip("10.0.0.9"));
        tokio::time::sleep(LOOKUP_INTERVAL * 2).await;
        let mut world = World::serving(Role::Distribution);
        world.apply(Event::Diagnostics(diagnostics.problems()));
        (0..10).for_each(|_| drop(world.after(1_000).apply(Event::Tick)));

        let problems = world.node.health_view(world.now, "fleet").problems;
        for (problem, concerned) in [
            (
                "address_changed",
                "me (the node's host name now resolves to 10.0.0.9, but the node still \
                 advertises 10.0.0.7)",
            ),
            ("address_family", "me (gossip.listen is [::1]:7946)"),
        ] {
            let expected = problems
                .iter()
                .find(|expected| expected.problem == problem)
                .unwrap_or_else(|| panic!("{problems:?}"));
            assert_eq!(expected.concerns[0].to_string(), concerned);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn address_change_requires_losing_the_old_address_and_having_the_new() {
        let ip = |text: &str| text.parse::<IpAddr>().expect("valid");
        // 192.0.2.0/24 is reserved for documentation (RFC 5737), so no machine has the first
        // address.
        let gone = ip("192.0.2.7");
        let here = ip("127.0.0.9");
        for (expected, now, moves) in [
            (gone, here, true),
            (ip("127.0.0.1"), here, false),
            (here, gone, false),
        ] {
            let moved_to = watch::channel(Some(now)).1;
            let expected = SocketAddr::new(expected, 7946);
            let node = "me".parse().expect("valid");
            let gossip = Arc::default();
            let startup_problems = Vec::new();
            let finders = Vec::new();
            let diagnostics = Diagnostics {
                node,
                gossip,
                startup_problems,
                moved_to,
                advertised: expected,
                was_local: false,
                finders,
            };

            let moved = tokio::time::timeout(LOOKUP_INTERVAL, diagnostics.address_changed()).await;
            assert_eq!(moved.ok(), moves.then_some(now), "{expected}");
        }
    }

    #[test]
    fn changed_address_ignores_loopback() {
        let ip = |text: &str| text.parse::<IpAddr>().expect("valid");
        let expected = ip("10.0.0.7");
        assert_eq!(
            changed_address(expected, vec![ip("10.0.0.9"), expected]),
            None,
            "one of several"
        );
        assert_eq!(changed_address(expected, vec![ip("127.0.1.1")]), None);
        assert_eq!(changed_address(expected, vec![]), None);
        assert_eq!(
            changed_address(expected, vec![ip("127.0.1.1"), ip("10.0.0.9")]),
            Some(ip("10.0.0.9"))
        );
    }
}
