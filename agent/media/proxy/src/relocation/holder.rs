//! Keeps the floating address on the machine that has its clients.
//!
//! A standby that loses the network takes the address too. When the two machines meet again, VRRP
//! chooses the higher priority, so a holder raises its priority while it and its clients can reach
//! each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use mtxfleet_connections::departure::Ends;
use mtxfleet_sys::network;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::isolation::Isolation;
use super::{Relocation, resets};
use crate::control_files::set_preferred;
use crate::drain::Drain;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// This many polls after traffic has begun, VRRP has resolved any conflict with another holder.
const POLLS_UNTIL_CONFIRMED: u32 = 3;
const MAX_PINGED_PEERS: usize = 8;
/// On a local network, a connection reaches this count after about three seconds without an answer.
const STALLED_RETRANSMISSIONS: u32 = 4;
/// How often a former holder reports the connections that it was left with. The report is not
/// acknowledged, and the network has just failed. A second reset of a connection has no effect.
const REPORTS_OF_LEFT_CLIENTS: u32 = 3;

#[derive(Debug, Default)]
pub(crate) struct Holder {
    /// The packet counter of the address's interface, or `None` on a standby.
    received: Option<u64>,
    /// The number of consecutive polls in which that counter has risen.
    polls_with_traffic: u32,
    /// The number of polls since it first rose. A network without the lost clients may be silent.
    polls_since_traffic: u32,
    /// The connections that this machine had when it last held the address.
    clients: BTreeSet<Ends>,
    /// How often those connections have been reported to another holder.
    reports: u32,
    /// Whether the clients have stopped acknowledging data. A machine that cannot send still
    /// receives broadcasts, so the packet counter does not show that fault.
    is_stalled: bool,
    pub(super) is_receiving: bool,
    /// The connections that previous holders have reported.
    pub(super) inherited: BTreeSet<Ends>,
}

impl Holder {
    /// Returns the connections to reset.
    fn poll(&mut self, received: Option<u64>, clients: &BTreeSet<Ends>) -> BTreeSet<Ends> {
        let before = std::mem::replace(&mut self.received, received);
        self.polls_with_traffic = match before.zip(received) {
            Some((before, now)) if now != before => self.polls_with_traffic.saturating_add(1),
            _ => 0,
        };
        if received.is_some() {
            self.clients.clone_from(clients);
            self.reports = 0;
        }
        self.polls_since_traffic =
            match received.is_some() && self.polls_with_traffic.max(self.polls_since_traffic) > 0 {
                true => self.polls_since_traffic.saturating_add(1),
                false => 0,
            };
        match self.polls_since_traffic >= POLLS_UNTIL_CONFIRMED {
            true => &std::mem::take(&mut self.inherited) - clients,
            false => BTreeSet::new(),
        }
    }

    /// Stores another holder's connections, and returns those of this machine that were left behind.
    pub(super) fn inherit(&mut self, connections: BTreeSet<Ends>) -> BTreeSet<Ends> {
        self.inherited = connections;
        self.clients = &self.clients - &self.inherited;
        self.reports = self.reports.saturating_add(1);
        match self.reports < REPORTS_OF_LEFT_CLIENTS {
            true => self.clients.clone(),
            false => std::mem::take(&mut self.clients),
        }
    }

    /// Returns the hosts whose answer would show that a silent network works.
    fn peers_to_ping(&self) -> BTreeSet<IpAddr> {
        let is_silent = self.received.is_some() && self.polls_since_traffic == 0;
        self.inherited
            .iter()
            .filter(|_| is_silent)
            .map(|ends| ends.peer.ip())
            .take(MAX_PINGED_PEERS)
            .collect()
    }

    fn is_preferred(&self) -> bool {
        self.is_receiving
            || self.polls_with_traffic >= POLLS_UNTIL_CONFIRMED
                && !self.clients.is_empty()
                && !self.is_stalled
    }
}

/// Whether most connections have stalled, including one to each host. If any host is unaffected,
/// the fault is probably not this machine's.
fn are_stalled(connections: &BTreeMap<Ends, u32>) -> bool {
    let stalled = connections
        .iter()
        .filter(|(_, count)| **count >= STALLED_RETRANSMISSIONS);
    let hosts = BTreeSet::from_iter(stalled.clone().map(|(ends, _)| ends.peer.ip()));
    2 * stalled.count() > connections.len()
        && connections
            .keys()
            .all(|ends| hosts.contains(&ends.peer.ip()))
}

impl Relocation {
    /// Changes the state, and passes a new priority to keepalived.
    pub(super) fn update_holder<T>(&self, dir: &Path, change: impl FnOnce(&mut Holder) -> T) -> T {
        let mut holder = self.holder.lock().unwrap_or_else(PoisonError::into_inner);
        let was_preferred = holder.is_preferred();
        let result = change(&mut holder);
        if holder.is_preferred() != was_preferred {
            set_preferred(dir, holder.is_preferred());
        }
        result
    }

    /// Never returns.
    pub(crate) async fn watch_address(self: Arc<Self>, drain: Arc<Drain>) {
        set_preferred(&drain.dir, false);
        let (current, to_share) = watch::channel(None);
        let polling = async {
            let (mut interface, mut isolation) = (None, Isolation::default());
            loop {
                // Remember the interface, because an isolated machine gives up the address.
                let held_at = network::interface_with(self.address);
                let is_holder = held_at.is_some();
                interface = held_at.or(interface);
                let counter = interface.as_deref().and_then(network::received_packets);
                let received = counter.filter(|_| is_holder);
                let connections = match received {
                    Some(_) => self.connections().await,
                    None => BTreeMap::new(),
                };
                let is_stalled = are_stalled(&connections);
                let mut clients: BTreeSet<Ends> = connections.into_keys().collect();
                let lost = self.update_holder(&drain.dir, |holder| {
                    holder.is_stalled = is_stalled;
                    holder.poll(received, &clients)
                });
                if !lost.is_empty() {
                    tokio::spawn(Arc::clone(&self).reset_all(Vec::from_iter(lost)));
                }
                let pinged = self.update_holder(&drain.dir, |holder| holder.peers_to_ping());
                for peer in &pinged {
                    _ = resets::ping(*peer);
                }
                let is_isolated =
                    isolation.poll(counter, !clients.is_empty() || !pinged.is_empty());
                drain.is_isolated.store(is_isolated, Relaxed);
                clients.retain(|ends| self.media_ports.contains(&ends.local.port()));
                current.send_replace(received.map(|_| clients));
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::join!(polling, self.share_connections(to_share));
    }

    /// Returns the connections of the clients, each with its unanswered retransmissions.
    async fn connections(&self) -> BTreeMap<Ends, u32> {
        let all = spawn_blocking(network::connections)
            .await
            .unwrap_or_default();
        let all = all.into_iter().map(|it| {
            (
                Ends {
                    local: it.local,
                    peer: it.peer,
                },
                it.retransmissions,
            )
        });
        all.filter(|(ends, _)| {
            ends.can_follow(self.address) && self.ports.contains(&ends.local.port())
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clients(ports: &[u16]) -> BTreeSet<Ends> {
        let ends = |port: &u16| Ends {
            local: ([10, 0, 0, 3], 8554).into(),
            peer: ([10, 0, 0, 9], *port).into(),
        };
        ports.iter().map(ends).collect()
    }

    #[test]
    fn holder_is_preferred_only_while_its_clients_reach_it() {
        let mut holder = Holder::default();
        let mut poll = |received, ports: &[u16]| {
            holder.poll(Some(received), &clients(ports));
            holder.is_preferred()
        };
        assert_eq!([1, 2, 3, 4].map(|received| poll(received, &[])), [false; 4]);
        assert!(poll(5, &[1]));
        // Its connections are stale after an outage, because another machine has taken over.
        assert_eq!([5, 6, 7].map(|received| poll(received, &[1])), [false; 3]);
    }

    #[test]
    fn holder_is_not_stalled_while_one_host_is_unaffected() {
        let mut connections = BTreeMap::from_iter(clients(&[1, 2, 3]).into_iter().zip([0, 9, 9]));
        assert!(are_stalled(&connections));

        let (mut camera, count) = connections.pop_first().unwrap();
        camera.peer.set_ip([10, 0, 0, 8].into());
        connections.insert(camera, count);
        assert!(!are_stalled(&connections));
    }

    #[test]
    fn former_holder_repeats_its_report_of_the_connections_that_did_not_follow() {
        let mut holder = Holder::default();
        for _ in 0..2 {
            holder.poll(Some(1), &clients(&[1, 2]));
            holder.poll(None, &clients(&[]));
            assert_eq!(holder.inherit(clients(&[1])), clients(&[2]));
            // The first connection has followed the address, and has ended there.
            let later = [(); 3].map(|()| holder.inherit(clients(&[])));
            assert_eq!(later, [clients(&[2]), clients(&[2]), clients(&[])]);
        }
    }

    #[test]
    fn only_a_confirmed_holder_resets_the_connections_that_did_not_follow() {
        let mut holder = Holder {
            inherited: clients(&[1, 2]),
            ..Holder::default()
        };
        let isolated = [Some(7), Some(7), Some(7), Some(7), Some(8), None];
        for received in isolated.into_iter().chain([10, 11, 11].map(Some)) {
            assert_eq!(holder.poll(received, &clients(&[])), clients(&[]));
        }
        assert_eq!(holder.poll(Some(11), &clients(&[1])), clients(&[2]));
        assert_eq!(holder.poll(Some(11), &clients(&[1])), clients(&[]));
    }
}
