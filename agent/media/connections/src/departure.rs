//! Gathers the clients that follow the floating address to another machine.
//!
//! Each client prepares its own handover over its own connection. The address moves only once, so
//! they all pause together and submit their sockets here.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_tls::Identity;
use mtxfleet_wire::Rtsps;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use crate::node::{self, Encryption};
use crate::{ConnectionGuard, HandoverConnection, HandoverKind, Introduction, Load};

const MAX_ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time between two clients' preparations. A camera takes longer, because it brings several
/// seconds of video.
const VIEWER_INTERVAL: Duration = Duration::from_millis(2);
const CAMERA_INTERVAL: Duration = Duration::from_millis(40);

/// The addresses of a client's TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ends {
    pub local: SocketAddr,
    pub peer: SocketAddr,
}

impl Ends {
    /// A client on this machine has the floating address at both ends, so it cannot follow.
    pub fn can_follow(&self, address: IpAddr) -> bool {
        self.local.ip().to_canonical() == address && self.peer.ip().to_canonical() != address
    }
}

/// The first message to another machine's balancer.
#[derive(Debug, Serialize, Deserialize)]
pub struct Hello {
    pub address: IpAddr,
    /// Identifies the connections that belong together.
    pub relocation: u64,
    /// `None` on the connection that controls the relocation.
    pub client: Option<(Ends, HandoverKind)>,
}

/// The balancer that takes the floating address.
#[derive(Clone, Copy)]
pub struct Destination {
    pub balancer: SocketAddr,
    pub key: [u8; 32],
    pub address: IpAddr,
    pub relocation: u64,
}

impl std::fmt::Debug for Destination {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.balancer.fmt(f)
    }
}

impl Destination {
    /// The other balancer proves that it has the key with its certificate. Only then does this one
    /// send the key as its own proof.
    ///
    /// # Errors
    /// Fails if that balancer is unreachable or has another key.
    pub async fn send(&self, message: &(impl Serialize + Sync)) -> io::Result<HandoverConnection> {
        let pinned = Encryption::Pinned(Rtsps {
            port: self.balancer.port(),
            fingerprint: Identity::from_seed(&self.key).fingerprint(),
        });
        let mut socket = node::open(self.balancer, &pinned, None).await?;
        socket.write_all(&self.key).await?;

        let mut connection = HandoverConnection::remote(socket);
        connection.send_json(message, &[]).await?;
        Ok(connection)
    }

    /// Starts the relocation, or the move of one client. It fails like [`Self::send`].
    pub async fn connect(
        &self,
        client: Option<(Ends, HandoverKind)>,
    ) -> io::Result<HandoverConnection> {
        self.send(&Hello {
            address: self.address,
            relocation: self.relocation,
            client,
        })
        .await
    }
}

/// Connects the clients that can move with the departure in progress, if there is one.
#[derive(Debug, Default)]
pub struct Departures {
    pub current: watch::Sender<Option<Arc<Departure>>>,
    waiting: Load<Ends>,
    /// Includes the clients that have not yet noticed the failure of an earlier departure.
    participants: Load<Ends>,
}

impl Departures {
    /// Returns the addresses of the clients that would follow `address`.
    pub fn movable(&self, address: IpAddr) -> BTreeSet<SocketAddr> {
        let waiting = self.waiting.counts().into_iter().map(|(ends, _)| ends);
        waiting
            .filter(|ends| ends.can_follow(address))
            .map(|ends| ends.peer)
            .collect()
    }

    /// Returns the number of clients that `departure` must still wait for, and the addresses of
    /// those that are ready.
    pub fn progress(&self, departure: &Departure) -> (usize, BTreeSet<SocketAddr>) {
        let participants = self.participants.counts().into_iter();
        let ready = &departure.clients.borrow().ready;
        let preparing = participants.filter(|(ends, _)| !ready.contains(ends));
        (
            preparing.count(),
            ready.iter().map(|ends| ends.peer).collect(),
        )
    }

    pub(crate) async fn connect(
        &self,
        introduction: &Introduction,
        ends: Ends,
    ) -> HandoverConnection {
        let _waiting = self.waiting.add(ends);
        let mut current = self.current.subscribe();
        loop {
            let joined = current
                .borrow_and_update()
                .as_ref()
                .and_then(|departure| departure.join(ends, &self.participants));
            let Some(participant) = joined else {
                _ = current.changed().await;
                continue;
            };

            match Box::pin(participant.connect(introduction)).await {
                Ok(connection) => return connection,
                Err(error) => {
                    tracing::info!(client = %ends.peer, %error, "cannot reach the next balancer")
                }
            }
        }
    }
}

#[derive(Debug)]
pub struct Departure {
    destination: Destination,
    clients: watch::Sender<Clients>,
    /// Lets one client connect at a time.
    pace: Semaphore,
    pause: CancellationToken,
}

#[derive(Debug, Default)]
struct Clients {
    attempts: BTreeMap<Ends, u32>,
    preparing: BTreeSet<Ends>,
    ready: BTreeSet<Ends>,
    submitted: Vec<(Ends, Vec<OwnedFd>)>,
}

impl Departure {
    pub fn new(destination: Destination) -> Arc<Self> {
        Arc::new(Self {
            destination,
            clients: watch::Sender::default(),
            pace: Semaphore::new(1),
            pause: CancellationToken::new(),
        })
    }

    /// Pauses the clients that are ready, and returns the sockets that they submit within `limit`.
    pub async fn collect(&self, limit: Duration) -> Vec<(Ends, Vec<OwnedFd>)> {
        self.pause.cancel();
        let mut clients = self.clients.subscribe();
        _ = tokio::time::timeout(limit, clients.wait_for(|clients| clients.ready.is_empty())).await;
        self.clients.send_replace(Clients::default()).submitted
    }

    fn join(self: &Arc<Self>, ends: Ends, participants: &Load<Ends>) -> Option<Participant> {
        let failures = self
            .clients
            .borrow()
            .attempts
            .get(&ends)
            .copied()
            .unwrap_or_default();
        if !ends.can_follow(self.destination.address)
            || self.pause.is_cancelled()
            || failures >= MAX_ATTEMPTS
        {
            return None;
        }

        self.clients.send_modify(|clients| {
            clients.attempts.insert(ends, failures + 1);
            clients.preparing.insert(ends);
        });
        Some(Participant {
            departure: Arc::clone(self),
            ends,
            failures,
            _counted: participants.add(ends),
        })
    }
}

/// One client's attempt to take part in a departure.
#[derive(Debug)]
pub(crate) struct Participant {
    departure: Arc<Departure>,
    ends: Ends,
    failures: u32,
    _counted: ConnectionGuard,
}

impl Participant {
    async fn connect(self, introduction: &Introduction) -> io::Result<HandoverConnection> {
        tokio::time::sleep(RETRY_DELAY * self.failures).await;
        let turn = self.departure.pace.acquire().await;
        let kind = introduction.0();
        tokio::time::sleep(if kind == HandoverKind::Camera {
            CAMERA_INTERVAL
        } else {
            VIEWER_INTERVAL
        })
        .await;
        drop(turn);

        let mut connection = self
            .departure
            .destination
            .connect(Some((self.ends, kind)))
            .await?;
        connection.participant = Some(self);
        Ok(connection)
    }

    /// Returns the signal to pause.
    pub(crate) fn set_ready(&self) -> CancellationToken {
        self.departure.clients.send_if_modified(|clients| {
            clients.preparing.remove(&self.ends) && clients.ready.insert(self.ends)
        });
        self.departure.pause.clone()
    }

    /// Sockets that come too late are closed.
    pub(crate) fn submit(self, files: Vec<OwnedFd>) {
        self.departure.clients.send_modify(|clients| {
            if clients.ready.contains(&self.ends) {
                clients.submitted.push((self.ends, files));
            }
        });
    }
}

impl Drop for Participant {
    fn drop(&mut self) {
        self.departure.clients.send_modify(|clients| {
            clients.preparing.remove(&self.ends);
            clients.ready.remove(&self.ends);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_departure_waits_for_clients_that_are_still_in_the_first() {
        let ends = Ends {
            local: ([127, 0, 0, 1], 8554).into(),
            peer: ([127, 0, 0, 2], 40000).into(),
        };
        let [first, second] = [1, 2].map(|relocation| {
            Departure::new(Destination {
                balancer: ([127, 0, 0, 3], 8782).into(),
                key: [0; 32],
                address: ends.local.ip(),
                relocation,
            })
        });
        let departures = Departures::default();

        let client = first.join(ends, &departures.participants).unwrap();
        assert_eq!(departures.progress(&second), (1, [].into()));
        client.set_ready();
        assert_eq!(departures.progress(&second), (1, [].into()));
        drop(client);
        assert_eq!(departures.progress(&second), (0, [].into()));

        let client = second.join(ends, &departures.participants).unwrap();
        client.set_ready();
        assert_eq!(departures.progress(&second), (0, [ends.peer].into()));
    }
}
