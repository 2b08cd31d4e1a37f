//! The proxy's connection to the socket mover.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use mtxfleet_connections::HandoverConnection;
use mtxfleet_connections::departure::Ends;
use serde::de::DeserializeOwned;
use socket2::{Domain, Socket, Type};
use tokio::net::UnixStream;

use crate::{Batch, Key, Request, SocketState};

/// The maximum number of sockets in one request.
pub const MAX_BATCH: usize = 64;

/// Every method fails if the mover refuses or does not respond. Closing the connection resets the
/// frozen sockets that were not discarded.
#[derive(Debug)]
pub struct Mover(HandoverConnection);

impl Mover {
    pub async fn connect(socket: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(socket).await.map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("the socket mover is not running: {error}"),
            )
        })?;
        Ok(Self(stream.into()))
    }

    /// Fails if this machine cannot move connections.
    pub async fn check(&mut self) -> io::Result<()> {
        self.ask(&Request::Check, &[]).await
    }

    /// Returns the current key, followed by the other one during a rotation. Fails like
    /// [`Self::check`].
    pub async fn keys(&mut self) -> io::Result<Vec<Key>> {
        self.ask(&Request::Keys, &[]).await
    }

    /// Makes a listener ignore connection attempts. Some kernels require `CAP_NET_ADMIN` for that.
    pub async fn silence(&mut self, socket: BorrowedFd<'_>) -> io::Result<()> {
        self.ask(&Request::Silence, &[socket]).await
    }

    /// Saves the sockets' state. From now on, the TCP sockets drop all packets.
    pub async fn freeze(&mut self, sockets: &[BorrowedFd<'_>]) -> io::Result<Batch> {
        Ok(Batch {
            states: self.ask(&Request::Freeze, sockets).await?,
            data: self.0.receive_bytes().await?,
        })
    }

    /// Resets one frozen connection.
    pub async fn reset(&mut self, socket: BorrowedFd<'_>) -> io::Result<()> {
        self.ask(&Request::Reset, &[socket]).await
    }

    /// Removes what a stateful firewall remembers of connections that were on this machine earlier.
    pub async fn forget(&mut self, connections: Vec<Ends>) -> io::Result<()> {
        self.ask(&Request::Forget(connections), &[]).await
    }

    /// Lets the frozen sockets close without notifying their peers.
    pub async fn discard(&mut self) -> io::Result<()> {
        self.ask(&Request::Discard, &[]).await
    }

    /// Recreates the sockets before this machine has their address.
    pub async fn restore(&mut self, batch: Batch) -> io::Result<Vec<Option<OwnedFd>>> {
        let sockets: Vec<Option<OwnedFd>> = batch
            .states
            .iter()
            .map(|state| state.as_ref().map(bound_socket).transpose())
            .collect::<io::Result<_>>()?;
        let files: Vec<_> = sockets.iter().flatten().map(AsFd::as_fd).collect();
        self.0
            .send_json(&Request::Restore(batch.states), &files)
            .await?;
        self.0.send(&batch.data, &[]).await?;

        let mut successes = self.reply::<Vec<bool>>().await?.into_iter();
        Ok(sockets
            .into_iter()
            .map(|socket| socket.filter(|_| successes.next() == Some(true)))
            .collect())
    }

    /// Completes the restored sockets once the address has arrived.
    pub async fn activate(&mut self) -> io::Result<()> {
        self.ask(&Request::Activate, &[]).await
    }

    async fn ask<T: DeserializeOwned>(
        &mut self,
        request: &Request,
        sockets: &[BorrowedFd<'_>],
    ) -> io::Result<T> {
        self.0.send_json(request, sockets).await?;
        self.reply().await
    }

    async fn reply<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let reply = self.0.receive_reply().await;
        reply.map_err(|error| {
            io::Error::new(error.kind(), format!("the socket mover failed: {error}"))
        })
    }
}

/// The proxy creates the socket, because only sockets of one user can share a port.
fn bound_socket(state: &SocketState) -> io::Result<OwnedFd> {
    let local: SocketAddr = state.local;
    let kind = if state.tcp.is_some() {
        Type::STREAM
    } else {
        Type::DGRAM
    };
    let socket = Socket::new(Domain::for_address(local), kind, None)?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_port(true)?;
    socket.set_freebind_v4(true)?;
    socket.bind(&local.into())?;
    Ok(socket.into())
}
