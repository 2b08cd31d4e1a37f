//! Hands open connections to the process that replaces this one. Each connection is handed over
//! separately, and the old process keeps the connection if any step fails.
//!
//! ```text
//!   old process                              successor, listening on a Unix socket
//!   HandoverKind ------------------------->
//!   connection state and sockets --------->  prepares, but does not use the sockets yet
//!                 <------------------------  ready  (HandoverConnection::take)
//!   commit  (HandoverConnection::give) --->  starts serving the connection
//! ```
//! Messages are JSON. A successor that cannot parse a message closes the Unix socket, so releases
//! need no other version negotiation.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use mtxfleet_wire::Backoff;
use rustix::cmsg_space;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::UnixStream;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The timeout for each response from the other process, which normally responds within a
/// millisecond. The client connection is paused during its handover, so this must be short.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay before a connection's first handover attempt. It doubles with each retry.
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// The handovers of connections to a new process start at one of `STAGGER_SLOTS` delays that are
/// this far apart, so that they do not all start together.
const STAGGER_INTERVAL: Duration = Duration::from_millis(5);
const STAGGER_SLOTS: u32 = 400;

/// The maximum number of file descriptors in one message. The largest message carries the listening
/// sockets: three for cameras and two for viewers.
const MAX_FDS: usize = 5;

/// The size limit for one message. It must fit everything that a process buffers for one camera.
const MAX_MESSAGE_BYTES: usize = 32 << 20;

/// The first message on a handover connection, which states what the caller wants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandoverKind {
    /// Asks the running process for its settings.
    #[serde(rename = "Look")]
    GetSettings,
    /// Tells the running process to stop accepting connections.
    Retire,
    /// Tells the running process to stop accepting connections and to pass its listening sockets to
    /// the caller.
    #[serde(rename = "Succeed")]
    TakeListeners,
    /// Hands over a client's socket and a node's socket, between which all bytes are forwarded
    /// unchanged.
    #[serde(rename = "Splice")]
    Passthrough,
    Camera,
    /// Hands over a viewer, with the stream name and credentials that a node accepted.
    Viewer(serde_json::Value),
}

/// A handle to the process that will replace this one. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct Successor {
    socket: Arc<PathBuf>,
    /// Cancelled once a successor has started.
    pub started: CancellationToken,
    next_slot: Arc<AtomicU32>,
}

impl Successor {
    pub fn at(socket: PathBuf) -> Self {
        Self {
            socket: Arc::new(socket),
            ..Self::default()
        }
    }

    /// Waits for a new process to start, and then connects to it. Each connection waits for a
    /// different short delay, so that the handovers do not all start together.
    ///
    /// `tries` is the number of earlier failed handovers of this connection, and sets the backoff.
    pub async fn connect(&self, kind: &HandoverKind, mut tries: u32) -> HandoverConnection {
        // This future is polled for every packet. A child token avoids contending with other
        // connections for the parent token's lock.
        self.started.child_token().cancelled().await;
        loop {
            let pause = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF).after(tries);
            tokio::time::sleep(
                pause + STAGGER_INTERVAL * (self.next_slot.fetch_add(1, Relaxed) % STAGGER_SLOTS),
            )
            .await;
            match HandoverConnection::to(&self.socket, kind).await {
                Ok(call) => return call,
                Err(_) => tries += 1,
            }
        }
    }
}

/// A Unix socket connection between the old and the new process, used for one request. Every method
/// fails if the peer disconnects or times out.
#[derive(Debug)]
pub struct HandoverConnection(UnixStream);

impl From<UnixStream> for HandoverConnection {
    fn from(stream: UnixStream) -> Self {
        Self(stream)
    }
}

impl HandoverConnection {
    pub async fn to(socket: &Path, kind: &HandoverKind) -> io::Result<Self> {
        let mut call = Self(UnixStream::connect(socket).await?);
        call.send_json(kind, &[]).await?;
        Ok(call)
    }

    pub async fn send_json(
        &mut self,
        message: &impl Serialize,
        files: &[BorrowedFd<'_>],
    ) -> io::Result<()> {
        self.send(&serde_json::to_vec(message)?, files).await
    }

    pub async fn receive_json<T: DeserializeOwned>(&mut self) -> io::Result<(T, Vec<OwnedFd>)> {
        let (bytes, files) = timeout(RESPONSE_TIMEOUT, self.receive()).await??;
        Ok((serde_json::from_slice(&bytes)?, files))
    }

    /// Waits, without a timeout, until the peer starts sending.
    pub async fn wait(&self) -> io::Result<()> {
        let peek = || Ok(rustix::net::recv(&self.0, &mut [0][..], RecvFlags::PEEK).map(drop)?);
        self.0.async_io(Interest::READABLE, peek).await
    }

    /// Commits the handover on the sending side. On success the peer owns the client connection, so
    /// the caller must drop its sockets without shutting them down.
    pub async fn give(mut self) -> io::Result<()> {
        self.receive_json::<()>().await?;
        self.send_json(&(), &[]).await
    }

    /// Commits the handover on the receiving side. On success this process owns the client
    /// connection.
    pub async fn take(mut self) -> io::Result<()> {
        self.send_json(&(), &[]).await?;
        // No timeout here: once the peer has committed, no other process serves the connection. A
        // peer that aborts closes the socket.
        self.receive().await.map(drop)
    }

    /// Sends a length-prefixed message. The file descriptors are attached to a single byte sent
    /// before it.
    pub async fn send(&mut self, bytes: &[u8], files: &[BorrowedFd<'_>]) -> io::Result<()> {
        let sending = async {
            let first = || {
                let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(MAX_FDS))];
                let mut control = SendAncillaryBuffer::new(&mut space);
                control.push(SendAncillaryMessage::ScmRights(files));
                Ok(sendmsg(
                    &self.0,
                    &[IoSlice::new(b"!")],
                    &mut control,
                    SendFlags::NOSIGNAL,
                )?)
            };
            self.0.async_io(Interest::WRITABLE, first).await?;
            self.0.write_u64(bytes.len() as u64).await?;
            self.0.write_all(bytes).await
        };

        timeout(RESPONSE_TIMEOUT, sending).await?
    }

    /// Receives one message and its file descriptors, without a timeout.
    pub async fn receive(&mut self) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
        let first = || {
            let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(MAX_FDS))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            recvmsg(
                &self.0,
                &mut [IoSliceMut::new(&mut [0])],
                &mut control,
                RecvFlags::CMSG_CLOEXEC,
            )?;

            let files = control.drain().filter_map(|message| match message {
                RecvAncillaryMessage::ScmRights(files) => Some(files),
                _ => None,
            });
            Ok(files.flatten().collect())
        };

        let files = self.0.async_io(Interest::READABLE, first).await?;
        let length = self.0.read_u64().await?;
        let length = usize::try_from(length)
            .ok()
            .filter(|length| *length <= MAX_MESSAGE_BYTES);
        let mut bytes = vec![0; length.ok_or(io::ErrorKind::InvalidData)?];
        self.0.read_exact(&mut bytes).await?;
        Ok((bytes, files))
    }
}
