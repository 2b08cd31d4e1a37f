//! Collects the problems that only the adapters can see, for the health summary. These include rejected gossip peers
//! and an advertised address that is no longer valid.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

pub use mtxfleet_sys::last_error::Finder;
use mtxfleet_wire::{Finding, NodeId};
use tokio::sync::watch;
use tokio::time::Instant;

use super::gossip::{GossipCounters, Refusal};
use crate::node::verdict::kinds;

/// How often the node's advertised host name is resolved again.
const LOOK_UP_EVERY: Duration = Duration::from_secs(10);

pub struct Diagnostics {
    node: NodeId,
    gossip: Arc<GossipCounters>,
    /// Problems found at startup, which last until the agent restarts.
    lasting: Vec<Finding>,
    /// The address that the node's host name now resolves to, if it differs from the advertised address.
    moved_to: watch::Receiver<Option<IpAddr>>,
    told: SocketAddr,
    /// True if the advertised address was assigned to this machine when the agent started.
    had_told: bool,
    others: Vec<Finder>,
}

impl Diagnostics {
    /// Starts monitoring. `advertise` is the configured gossip `host:port`, and `advertised` is the address that it
    /// resolved to at startup. `warnings` are address family mismatches. `lookup` resolves a host name.
    pub fn watch<Found: Future<Output = io::Result<Vec<IpAddr>>> + Send + 'static>(
        node: NodeId,
        gossip: Arc<GossipCounters>,
        advertise: String,
        told: SocketAddr,
        warnings: impl Iterator<Item = String>,
        others: Vec<Finder>,
        look_up: impl Fn(String) -> Found + Send + 'static,
    ) -> Self {
        let lasting = warnings.map(|why| kinds::ADDRESS_FAMILY.found(&node, why)).collect();
        let (moves, moved_to) = watch::channel(None);
        if advertise.parse::<SocketAddr>().is_err() {
            tokio::spawn(async move {
                while !moves.is_closed() {
                    tokio::time::sleep(LOOK_UP_EVERY).await;
                    // Keep the last result while DNS is failing.
                    if let Ok(found) = look_up(advertise.clone()).await {
                        moves.send_replace(elsewhere(told.ip(), found));
                    }
                }
            });
        }
        Self { node, gossip, lasting, moved_to, told, had_told: is_here(told.ip()), others }
    }

    /// Completes with the new address once this machine has lost its advertised address and has the address that its
    /// name resolves to.
    pub fn moves(&self) -> impl Future<Output = IpAddr> + Send + use<> {
        let (mut moved_to, told) = (self.moved_to.clone(), self.told.ip());
        async move {
            loop {
                let now = *moved_to.borrow_and_update();
                if let Some(now) = now.filter(|now| is_here(*now) && !is_here(told)) {
                    return now;
                }
                if moved_to.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        }
    }

    /// Returns all current problems without blocking.
    pub fn look(&self) -> Vec<Finding> {
        let mut found = self.lasting.clone();
        found.extend(self.others.iter().flat_map(|finder| finder()));
        if let Some(now) = *self.moved_to.borrow() {
            let why = format!("its name now resolves to {now}, but it advertises {}", self.told.ip());
            found.push(kinds::ADDRESS_CHANGED.found(&self.node, why));
        } else if self.had_told && !is_here(self.told.ip()) {
            let why = format!("this machine no longer has the address {}; correct node.advertise", self.told.ip());
            found.push(kinds::ADDRESS_CHANGED.found(&self.node, why));
        }
        for stranger in self.gossip.strangers.all(Instant::now()) {
            let address = stranger.address;
            let port = format!("port {}", address.port());
            found.extend(match stranger.why {
                Refusal::Forged => Some(kinds::OTHER_KEY.found(address.ip(), port)),
                Refusal::OtherCluster => Some(kinds::OTHER_CLUSTER.found(address.ip(), port)),
                Refusal::OwnName | Refusal::IdTwice => {
                    let node = stranger.node.as_ref().unwrap_or(&self.node);
                    Some(kinds::NODE_ID_TWICE.found(node, format!("one of the nodes is at {address}")))
                }
                _ => None,
            });
        }
        found
    }
}

fn is_here(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

/// Resolves `name` (`host:port`) with the system resolver.
///
/// # Errors
/// Fails if the name does not exist or the resolver does not respond.
pub async fn look_up(name: String) -> io::Result<Vec<IpAddr>> {
    Ok(tokio::net::lookup_host(name).await?.map(|found| found.ip()).collect())
}

/// Returns the new address if `found` no longer contains `advertised`. Ignores loopback addresses, because machines
/// often map their own name to one.
fn elsewhere(told: IpAddr, found: Vec<IpAddr>) -> Option<IpAddr> {
    if found.contains(&told) {
        return None;
    }
    found.into_iter().find(|found| !found.is_loopback())
}

#[cfg(test)]
mod tests {
    use mtxfleet_wire::{Role, UnixMillis};

    use super::*;
    use crate::edge::gossip::{Gossip, GossipSettings};
    use crate::node::driven::World;
    use crate::node::event::Event;

    #[tokio::test]
    async fn who_gossips_with_another_key_or_cluster_is_in_the_verdict() {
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
            Gossip::start(settings, UnixMillis(1)).await.expect("it starts")
        };
        let (ours, _peers) = start("me", "fleet", 1, Vec::new()).await;
        let told = ours.advertised();
        let (of_key, _no_peers) = start("d7", "fleet", 9, vec![told.to_string()]).await;
        let (of_cluster, _nor_here) = start("d8", "other", 1, vec![told.to_string()]).await;
        let me = NodeId::new("me").expect("valid");
        let (counters, nothing) = (ours.counters(), std::iter::empty());
        let around = Diagnostics::watch(me, counters, told.to_string(), told, nothing, Vec::new(), look_up);
        let both = async {
            while around.look().len() < 2 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), both).await.expect("both peers are reported");

        let mut world = World::serving(Role::Distribution);
        world.apply(Event::Diagnostics(around.look()));
        (0..10).for_each(|_| drop(world.after(1_000).apply(Event::Tick)));
        let problems = world.node.health_view(world.now, "fleet").problems;
        for (problem, stranger) in [("other_key", of_key), ("other_cluster", of_cluster)] {
            let told = problems.iter().find(|told| told.problem == problem).unwrap_or_else(|| panic!("{problems:?}"));
            let port = stranger.advertised().port();
            assert_eq!(told.concerns[0].to_string(), format!("127.0.0.1 (port {port})"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_others_cannot_reach_at_what_it_told_them_is_in_the_verdict() {
        let ip = |text: &str| text.parse::<IpAddr>().expect("valid");
        let (me, told) = (NodeId::new("me").expect("valid"), SocketAddr::new(ip("10.0.0.7"), 7946));
        let mixed = ["gossip.listen is [::1]:7946".to_owned()].into_iter();
        let (leads, led) = watch::channel(told.ip());
        let look_up = move |_| std::future::ready(Ok(vec![*led.borrow()]));
        let name = "me.fleet.test:7946".to_owned();
        let around = Diagnostics::watch(me, Arc::default(), name, told, mixed, Vec::new(), look_up);
        tokio::time::sleep(LOOK_UP_EVERY * 2).await;
        assert_eq!(around.look().len(), 1, "the address has not changed");
        leads.send_replace(ip("10.0.0.9"));
        tokio::time::sleep(LOOK_UP_EVERY * 2).await;
        let mut world = World::serving(Role::Distribution);
        world.apply(Event::Diagnostics(around.look()));
        (0..10).for_each(|_| drop(world.after(1_000).apply(Event::Tick)));
        let problems = world.node.health_view(world.now, "fleet").problems;
        for (problem, concerned) in [
            ("address_changed", "me (its name now resolves to 10.0.0.9, but it advertises 10.0.0.7)"),
            ("address_family", "me (gossip.listen is [::1]:7946)"),
        ] {
            let told = problems.iter().find(|told| told.problem == problem).unwrap_or_else(|| panic!("{problems:?}"));
            assert_eq!(told.concerns[0].to_string(), concerned);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_machine_that_has_another_address_by_now_moves_there_and_one_behind_another_stays() {
        let ip = |text: &str| text.parse::<IpAddr>().expect("valid");
        // 192.0.2.0/24 is reserved for documentation (RFC 5737), so no machine has the first address.
        let (gone, here) = (ip("192.0.2.7"), ip("127.0.0.9"));
        for (told, now, moves) in [(gone, here, true), (ip("127.0.0.1"), here, false), (here, gone, false)] {
            let (moved_to, told) = (watch::channel(Some(now)).1, SocketAddr::new(told, 7946));
            let (node, gossip, lasting, others) =
                ("me".parse().expect("valid"), Arc::default(), Vec::new(), Vec::new());
            let around = Diagnostics { node, gossip, lasting, moved_to, told, had_told: false, others };
            let moved = tokio::time::timeout(LOOK_UP_EVERY, around.moves()).await;
            assert_eq!(moved.ok(), moves.then_some(now), "{told}");
        }
    }

    #[test]
    fn a_name_that_leads_elsewhere_is_told_and_loopback_is_no_place() {
        let ip = |text: &str| text.parse::<IpAddr>().expect("valid");
        let told = ip("10.0.0.7");
        assert_eq!(elsewhere(told, vec![ip("10.0.0.9"), told]), None, "one of several");
        assert_eq!(elsewhere(told, vec![ip("127.0.1.1")]), None);
        assert_eq!(elsewhere(told, vec![]), None);
        assert_eq!(elsewhere(told, vec![ip("127.0.1.1"), ip("10.0.0.9")]), Some(ip("10.0.0.9")));
    }
}
