//! Resets the connections that were lost with the previous holder of the floating address.
//!
//! A viewer may send nothing for a minute, and would wait that long without an error. The holder
//! therefore sends the addresses of its connections to the other machines. They respond with those
//! that they were left with, which the holder does not know if both had the address in a partition.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use mtxfleet_connections::departure::{Destination, Ends};
use mtxfleet_socket_mover::Key;
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::Relocation;
use crate::listeners;

/// An unchanged list is repeated, because a balancer may have restarted.
const REPEAT_INTERVAL: Duration = Duration::from_secs(15);
const DISCARD_PORT: u16 = 9;
const RETRY_DELAY: Duration = Duration::from_secs(2);
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
/// The kernel sends at least three SYN packets in this time.
const RESET_TIMEOUT: Duration = Duration::from_secs(4);

/// Balancers of earlier releases cannot parse this message, and close the connection.
#[derive(Serialize, Deserialize)]
pub(super) struct ConnectionList {
    pub connections: BTreeSet<Ends>,
}

/// Connects to the client with the addresses of the lost connection. The client acknowledges its old
/// sequence number, and this kernel answers that with a reset (RFC 9293, section 3.5.1).
async fn reset(lost: Ends) -> io::Result<()> {
    let socket = TcpSocket::from_std_stream(Socket::from(listeners::bind(lost.local)?).into());
    timeout(RESET_TIMEOUT, socket.connect(lost.peer))
        .await?
        .map(drop)
}

/// Provokes an ARP or ICMP response. Unlike [`reset`], it does not use the floating address, which
/// would attract the clients of another holder.
pub(super) fn ping(peer: IpAddr) -> io::Result<()> {
    let target = SocketAddr::new(peer, DISCARD_PORT);
    Socket::new(Domain::for_address(target), Type::DGRAM, None)?
        .send_to(&[], &target.into())
        .map(drop)
}

impl Relocation {
    pub(super) async fn reset_all(self: Arc<Self>, lost: Vec<Ends>) {
        // A firewall that remembers old sequence numbers would drop the clients' answers. Without
        // one, the resets work even if this fails.
        _ = timeout(SEND_TIMEOUT, async {
            self.mover().await?.forget(lost.clone()).await
        })
        .await;
        join_all(lost.into_iter().map(reset)).await;
    }

    /// `current` is `None` while this machine does not have the address.
    pub(super) async fn share_connections(
        &self,
        mut current: watch::Receiver<Option<BTreeSet<Ends>>>,
    ) {
        let mut list = ConnectionList {
            connections: BTreeSet::new(),
        };
        let mut next_times = BTreeMap::<SocketAddr, Instant>::new();
        while current.changed().await.is_ok() {
            let Some(connections) = current.borrow_and_update().clone() else {
                continue;
            };
            next_times.retain(|_, at| connections == list.connections && Instant::now() < *at);
            list.connections = connections;

            let mut due = self.other_balancers();
            next_times.retain(|balancer, _| due.contains(balancer));
            due.retain(|balancer| !next_times.contains_key(balancer));
            if !due.is_empty()
                && let Ok(mut mover) = self.mover().await
                && let Ok(keys) = mover.keys().await
            {
                let sending = due
                    .iter()
                    .map(|to| timeout(SEND_TIMEOUT, self.send_list(*to, &keys, &list)));
                for (balancer, result) in due.iter().zip(join_all(sending).await) {
                    let delay = if result == Ok(true) {
                        REPEAT_INTERVAL
                    } else {
                        RETRY_DELAY
                    };
                    next_times.insert(*balancer, Instant::now() + delay);
                }
            }
        }
    }

    async fn send_list(&self, balancer: SocketAddr, keys: &[Key], list: &ConnectionList) -> bool {
        for key in keys {
            let destination = Destination {
                balancer,
                key: *key,
                address: self.address,
                relocation: 0,
            };
            if let Ok(mut link) = destination.send(list).await {
                // A balancer of an earlier release closes the connection instead.
                if let Ok((ConnectionList { mut connections }, _)) = link.receive_json().await {
                    connections.retain(|ends| ends.can_follow(self.address));
                    let mut holder = self.holder.lock().unwrap_or_else(PoisonError::into_inner);
                    holder.inherited.extend(connections);
                }
                return true;
            }
        }
        false
    }
}
