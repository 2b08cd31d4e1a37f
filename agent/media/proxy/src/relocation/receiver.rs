//! The side of a relocation that takes the floating address.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mtxfleet_connections::departure::{Ends, Hello};
use mtxfleet_connections::transfer::ClientFiles;
use mtxfleet_connections::{HandoverConnection, HandoverKind};
use mtxfleet_rtsp::Socket;
use mtxfleet_socket_mover::{Batch, Key, Mover};
use mtxfleet_tls::{Identity, fingerprint};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::resets::ConnectionList;
use super::{ADDRESS_TIMEOUT, Manifest, Relocation, has_address};
use crate::control_files::DrainFile;
use crate::health::Health;
use crate::listeners;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// The sender waits 2 s for an answer.
const LAST_CHOICE_DELAY: Duration = Duration::from_millis(750);
const MAX_KEY_AGE: Duration = Duration::from_secs(5);
const MAX_HANDSHAKES: usize = 512;
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Lets keepalived announce the address, so that the clients' first acknowledgements come here.
const ANNOUNCEMENT_TIME: Duration = Duration::from_millis(10);

/// Clients that have just moved here can move again after this time.
const RESUMPTION_TIME: Duration = Duration::from_secs(1);

/// Starts to serve a client, and stops if the token is cancelled.
type TakeOver = dyn Fn(HandoverKind, HandoverConnection, CancellationToken) + Send + Sync;

#[derive(serde::Deserialize)]
#[serde(untagged)]
enum FirstMessage {
    Hello(Hello),
    List(ConnectionList),
}

/// A session that waits for its sockets. Dropping this value ends it.
struct Waiting {
    sockets: oneshot::Sender<ClientFiles>,
    session: DropGuard,
}

pub(crate) struct Receiver {
    name: String,
    shared: Arc<Relocation>,
    health: Health,
    take_over: Box<TakeOver>,
    handshakes: Semaphore,
    keys: tokio::sync::Mutex<Option<(Instant, Vec<Key>)>>,
    /// The sessions of each relocation in progress.
    waiting: Mutex<BTreeMap<u64, BTreeMap<Ends, Waiting>>>,
}

impl Receiver {
    pub(crate) fn new(
        name: &str,
        shared: Arc<Relocation>,
        health: Health,
        take_over: Box<TakeOver>,
    ) -> Arc<Self> {
        Arc::new(Self {
            name: name.to_owned(),
            shared,
            health,
            take_over,
            handshakes: Semaphore::new(MAX_HANDSHAKES),
            waiting: Mutex::default(),
            keys: Default::default(),
        })
    }

    /// Never returns.
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener) {
        let mut tasks = JoinSet::new();
        loop {
            let (socket, peer) = listeners::accept(&listener).await;
            while tasks.try_join_next().is_some() {}

            let receiver = Arc::clone(&self);
            tasks.spawn(async move {
                if let Err(error) = receiver.answer(socket).await {
                    tracing::info!(%peer, %error, "no connections were taken over");
                }
            });
        }
    }

    async fn answer(&self, socket: TcpStream) -> io::Result<()> {
        let permit = self.handshakes.try_acquire().map_err(io::Error::other)?;
        if timeout(HANDSHAKE_TIMEOUT, socket.peek(&mut [0])).await?? == 0 {
            // The holder of the address has only checked that this port is reachable.
            return Ok(());
        }
        let mut link =
            timeout(HANDSHAKE_TIMEOUT, authenticate(socket, &self.keys().await?)).await??;
        drop(permit);

        let Hello {
            address,
            relocation,
            client,
        } = match link.receive_json().await?.0 {
            FirstMessage::Hello(hello) => hello,
            FirstMessage::List(list) => {
                let connections = self.inherit(list);
                // A balancer of an earlier release does not read the response.
                _ = link.send_json(&ConnectionList { connections }, &[]).await;
                return Ok(());
            }
        };
        if address != self.shared.address {
            return Err(io::Error::other(format!(
                "{address} is not this balancer's floating address"
            )));
        }
        let Some((ends, kind)) = client else {
            self.waiting().insert(relocation, BTreeMap::new());
            let result = self.receive(&mut link, relocation).await;
            self.waiting().remove(&relocation);
            if result.is_err() {
                _ = link.send_reply(&result).await;
            }
            return result;
        };

        let abandoned = CancellationToken::new();
        let waiting = Waiting {
            sockets: link.expect_sockets(),
            session: abandoned.clone().drop_guard(),
        };
        self.waiting()
            .get_mut(&relocation)
            .ok_or_else(|| io::Error::other("the relocation has ended"))?
            .insert(ends, waiting);
        (self.take_over)(kind, link, abandoned);
        Ok(())
    }

    /// Ends the sessions that this machine was left with, and returns their connections. Only the
    /// holder of the address can reset them.
    fn inherit(&self, ConnectionList { mut connections }: ConnectionList) -> BTreeSet<Ends> {
        let shared = &self.shared;
        // Two holders must not reset each other's clients.
        if has_address(shared.address) {
            return BTreeSet::new();
        }

        connections.retain(|ends| ends.can_follow(shared.address));
        let mut stale =
            shared.update_holder(&self.health.drain.dir, |holder| holder.inherit(connections));
        for (session, disconnect) in shared.sessions.details() {
            if stale
                .iter()
                .any(|ends| ends.peer == super::canonical(session.client))
            {
                disconnect.cancel();
            }
        }
        stale.retain(|ends| shared.media_ports.contains(&ends.local.port()));
        stale
    }

    async fn receive(&self, link: &mut HandoverConnection, relocation: u64) -> io::Result<()> {
        // Without the agents, viewers can lose frames here. That is still better than a disconnection,
        // so answer late instead of refusing. The sender takes the first balancer that accepts.
        if !self.shared.nodes.is_reporting.load(Relaxed) {
            sleep(LAST_CHOICE_DELAY).await;
        }
        self.check_ready().await?;
        self.shared.mover().await?;
        link.send_reply(&Ok(&self.name)).await?;

        link.receive().await?;
        let _receiving = self.shared.receiving.lock().await;
        self.check_ready().await?;
        // The socket mover may have restarted while the clients prepared.
        let mover = self.shared.mover().await?;
        let dir = &self.health.drain.dir;
        self.shared
            .update_holder(dir, |holder| holder.is_receiving = true);
        let moved = self.take_sockets(link, mover, relocation).await;
        self.shared
            .update_holder(dir, |holder| holder.is_receiving = false);

        self.waiting().remove(&relocation);
        _ = link.send_reply(&Ok(moved?)).await;
        sleep(RESUMPTION_TIME).await;
        Ok(())
    }

    /// Returns the addresses of the clients that have moved here.
    async fn take_sockets(
        &self,
        link: &mut HandoverConnection,
        mut mover: Mover,
        relocation: u64,
    ) -> io::Result<BTreeSet<std::net::SocketAddr>> {
        link.send_reply(&Ok(())).await?;

        _ = timeout(ADDRESS_TIMEOUT, link.wait()).await;
        let clients = restore(link, &mut mover).await?;
        let failed = clients
            .iter()
            .filter(|(_, files)| files.iter().any(Option::is_none));
        let failed: Vec<Ends> = failed.map(|(ends, _)| *ends).collect();
        link.send_reply(&Ok(failed)).await?;

        // From here on, the clients need neither the sender nor the mover.
        self.wait_for_address().await?;
        if let Err(error) = mover.activate().await {
            tracing::warn!(%error, "the moved connections may pause for some seconds");
        }
        _ = link.send_reply(&Ok(())).await;

        let mut moved = BTreeSet::new();
        let mut is_linked = true;
        let (tcp, udp): (Vec<_>, Vec<_>) =
            clients.into_iter().partition(|(_, files)| files.len() == 1);
        for (ends, files) in tcp.into_iter().chain(udp) {
            let mut late_packets = Vec::new();
            if files.len() > 1 && is_linked {
                late_packets = link
                    .receive_bytes()
                    .await
                    .inspect_err(|_| is_linked = false)
                    .unwrap_or_default();
            }

            let waiting = self
                .waiting()
                .get_mut(&relocation)
                .and_then(|sessions| sessions.remove(&ends));
            if let Some((waiting, files)) = waiting.zip(files.into_iter().collect())
                && waiting
                    .sockets
                    .send(ClientFiles {
                        files,
                        late_packets,
                    })
                    .is_ok()
            {
                waiting.session.disarm();
                moved.insert(ends.peer);
            }
        }

        self.shared.sessions.request_check();
        tracing::info!(
            clients = moved.len(),
            "took over the connections of the floating address"
        );
        Ok(moved)
    }

    /// Each client has its own connection, so the keys are cached briefly.
    async fn keys(&self) -> io::Result<Vec<Key>> {
        let mut cached = self.keys.lock().await;
        if let Some((_, keys)) = cached.as_ref().filter(|(at, _)| at.elapsed() < MAX_KEY_AGE) {
            return Ok(keys.clone());
        }

        let keys = self.shared.mover().await?.keys().await?;
        *cached = Some((Instant::now(), keys.clone()));
        Ok(keys)
    }

    /// keepalived takes the address only if the balancer is ready and the interface works.
    async fn check_ready(&self) -> io::Result<()> {
        let is_draining = DrainFile::read(&self.health.drain.dir).is_some();
        match self
            .health
            .not_ready()
            .await
            .or(is_draining.then_some("draining"))
            .or_else(|| self.shared.link_fault())
        {
            Some(why) => Err(io::Error::other(format!(
                "{} is not ready: {why}",
                self.name
            ))),
            None => Ok(()),
        }
    }

    async fn wait_for_address(&self) -> io::Result<()> {
        let arrival = async {
            while !has_address(self.shared.address) {
                sleep(ADDRESS_POLL_INTERVAL).await;
            }
        };
        timeout(ADDRESS_TIMEOUT, arrival).await.map_err(|_| {
            io::Error::other(format!(
                "keepalived did not move the address to {}",
                self.name
            ))
        })?;
        sleep(ANNOUNCEMENT_TIME).await;
        Ok(())
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<u64, BTreeMap<Ends, Waiting>>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn authenticate(socket: TcpStream, keys: &[Key]) -> io::Result<HandoverConnection> {
    let key = keys.first().ok_or(io::ErrorKind::NotFound)?;
    socket.set_nodelay(true)?;
    let mut stream = TlsAcceptor::from(Identity::from_seed(key).server())
        .accept(socket)
        .await?;
    let mut proof = Key::default();
    stream.read_exact(&mut proof).await?;
    // Hashes are compared, so the time that this takes reveals nothing about the key.
    if fingerprint(&proof) != fingerprint(key) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(HandoverConnection::remote(Socket::Tls(Box::new(stream))))
}

async fn restore(
    link: &mut HandoverConnection,
    mover: &mut Mover,
) -> io::Result<Vec<(Ends, Vec<Option<OwnedFd>>)>> {
    let (manifest, _) = link.receive_json::<Manifest>().await?;
    let total: usize = manifest.iter().map(|(_, count)| count).sum();
    let mut sockets = Vec::new();
    while sockets.len() < total {
        let batch = Batch {
            states: link.receive_json().await?.0,
            data: link.receive_bytes().await?,
        };
        sockets.extend(mover.restore(batch).await?);
    }

    let mut sockets = sockets.into_iter();
    Ok(manifest
        .into_iter()
        .map(|(ends, count)| (ends, sockets.by_ref().take(count).collect()))
        .collect())
}

#[cfg(test)]
mod tests;
