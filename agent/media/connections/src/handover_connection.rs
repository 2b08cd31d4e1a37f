//! The connection over which one request or one client is handed over. It is a Unix socket on the
//! same machine, and TLS between machines.
//!
//! A Unix socket carries the client's file descriptors. Between machines, the sockets of all
//! clients travel together (see [`crate::departure`]).

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use mtxfleet_rtsp::{Duplex, Socket};
use rustix::cmsg_space;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufStream, Interest};
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::HandoverKind;
use crate::departure::Participant;
use crate::transfer::ClientFiles;

/// The timeout for each response from the other process, which normally responds within a
/// millisecond. The client connection is paused during its handover, so this must be short.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The size limit for one message. It must fit everything that a process buffers for one camera.
const MAX_MESSAGE_BYTES: usize = 32 << 20;

/// The maximum number of file descriptors in one message. A UDP client has two per track.
const MAX_FDS: usize = 128;
/// Even a wait without a timeout ends when the other machine has been unreachable for this long.
const MACHINE_TIMEOUT: Duration = Duration::from_secs(4);

/// Every method fails if the peer disconnects or times out.
#[derive(Debug)]
pub struct HandoverConnection {
    transport: Transport,
    /// Set on the machine that a client leaves.
    pub(crate) participant: Option<Participant>,
    /// Set on the machine to which a client moves.
    arrival: Option<oneshot::Receiver<ClientFiles>>,
}

#[derive(Debug)]
enum Transport {
    Local(UnixStream),
    Remote(Box<BufStream<Socket>>),
}

impl From<UnixStream> for HandoverConnection {
    fn from(stream: UnixStream) -> Self {
        Self::new(Transport::Local(stream))
    }
}

impl HandoverConnection {
    const fn new(transport: Transport) -> Self {
        Self {
            transport,
            participant: None,
            arrival: None,
        }
    }

    pub async fn to(socket: &Path, kind: &HandoverKind) -> io::Result<Self> {
        let mut call = Self::from(UnixStream::connect(socket).await?);
        call.send_json(kind, &[]).await?;
        Ok(call)
    }

    /// Wraps an authenticated connection to another machine.
    pub fn remote(mut socket: Socket) -> Self {
        if let Some(tcp) = crate::transfer::tcp_mut(&mut socket) {
            let interval = MACHINE_TIMEOUT / 4;
            let tcp = SockRef::from(&*tcp);
            _ = tcp.set_tcp_keepalive(
                &TcpKeepalive::new()
                    .with_time(interval)
                    .with_interval(interval),
            );
            _ = tcp.set_tcp_user_timeout(Some(MACHINE_TIMEOUT));
        }

        Self::new(Transport::Remote(Box::new(BufStream::new(socket))))
    }

    pub const fn is_remote(&self) -> bool {
        matches!(self.transport, Transport::Remote(_))
    }

    /// Returns the channel on which [`Self::take_client`] waits for the restored sockets.
    pub fn expect_sockets(&mut self) -> oneshot::Sender<ClientFiles> {
        let (sender, receiver) = oneshot::channel();
        self.arrival = Some(receiver);
        sender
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

    pub async fn receive_bytes(&mut self) -> io::Result<Vec<u8>> {
        Ok(timeout(RESPONSE_TIMEOUT, self.receive()).await??.0)
    }

    /// Sends a value, or an error that the peer's [`Self::receive_reply`] returns as its own.
    pub async fn send_reply(&mut self, reply: &io::Result<impl Serialize>) -> io::Result<()> {
        self.send_json(&reply.as_ref().map_err(ToString::to_string), &[])
            .await
    }

    pub async fn receive_reply<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let (reply, _) = self.receive_json::<Result<T, String>>().await?;
        reply.map_err(io::Error::other)
    }

    /// Waits, without a timeout, until the peer starts sending or closes the connection.
    /// Cancel-safe.
    pub async fn wait(&mut self) -> io::Result<()> {
        match &mut self.transport {
            Transport::Local(stream) => {
                let peek =
                    || Ok(rustix::net::recv(&*stream, &mut [0][..], RecvFlags::PEEK).map(drop)?);
                stream.async_io(Interest::READABLE, peek).await
            }
            Transport::Remote(stream) => stream.fill_buf().await.map(drop),
        }
    }

    /// Reports that the peer is ready for this client, and waits until all clients must pause.
    /// Returns immediately on the same machine. Cancel-safe.
    pub async fn wait_for_others(&mut self) -> io::Result<()> {
        let Some(pause) = self.participant.as_ref().map(Participant::set_ready) else {
            return Ok(());
        };
        tokio::select! {
            () = pause.cancelled() => Ok(()),
            _ = self.wait() => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Commits the handover on the sending side. On success the peer owns the client connection, so
    /// the caller must drop its sockets without shutting them down.
    pub async fn give(mut self) -> io::Result<()> {
        self.receive_json::<()>().await?;
        self.send_json(&(), &[]).await
    }

    /// Sends a client's last messages and its sockets, and then commits like [`Self::give`].
    pub async fn give_client(
        mut self,
        messages: Vec<Vec<u8>>,
        files: Vec<OwnedFd>,
    ) -> io::Result<()> {
        let Some(participant) = self.participant.take() else {
            self.send_all(messages, &files).await?;
            return self.give().await;
        };

        participant.submit(files);
        // The backlog of a slow client must not prolong the pause of the others.
        tokio::spawn(async move { self.send_all(messages, &[]).await });
        Ok(())
    }

    /// Attaches `files` to the first message.
    async fn send_all(&mut self, messages: Vec<Vec<u8>>, files: &[OwnedFd]) -> io::Result<()> {
        let mut files: Vec<_> = files.iter().map(AsFd::as_fd).collect();
        for message in messages {
            self.send(&message, &std::mem::take(&mut files)).await?;
        }
        Ok(())
    }

    /// Commits the handover on the receiving side. On success this process owns the client
    /// connection.
    pub async fn take(mut self) -> io::Result<()> {
        self.send_json(&(), &[]).await?;
        // No timeout here: once the peer has committed, no other process serves the connection. A
        // peer that aborts closes the socket.
        self.receive().await.map(drop)
    }

    /// Commits like [`Self::take`], and returns the client's socket. `files` came with an earlier
    /// message, unless the client comes from another machine.
    pub async fn take_client(
        mut self,
        files: Vec<OwnedFd>,
        udp: Option<crate::udp::Snapshot>,
    ) -> io::Result<Socket> {
        if let Some(arrival) = self.arrival.take() {
            return arrival
                .await
                .map_err(|_| io::Error::other("the client's sockets did not arrive"))?
                .import(udp);
        }

        let socket = ClientFiles {
            files,
            late_packets: Vec::new(),
        }
        .import(udp)?;
        self.take().await.map(|()| socket)
    }

    /// Sends a length-prefixed message. On a Unix socket, a single byte with the file descriptors
    /// precedes it.
    pub async fn send(&mut self, bytes: &[u8], files: &[BorrowedFd<'_>]) -> io::Result<()> {
        let sending = async {
            if let Transport::Local(stream) = &self.transport {
                stream
                    .async_io(Interest::WRITABLE, || send_files(stream, files))
                    .await?;
            }

            let stream = self.stream();
            stream.write_u64(bytes.len() as u64).await?;
            stream.write_all(bytes).await?;
            stream.flush().await
        };
        timeout(RESPONSE_TIMEOUT, sending).await?
    }

    /// Receives one message and its file descriptors, without a timeout.
    pub async fn receive(&mut self) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
        let files = match &self.transport {
            Transport::Local(stream) => {
                stream
                    .async_io(Interest::READABLE, || receive_files(stream))
                    .await?
            }
            Transport::Remote(_) => Vec::new(),
        };

        let length = self.stream().read_u64().await?;
        let length = usize::try_from(length)
            .ok()
            .filter(|length| *length <= MAX_MESSAGE_BYTES);
        let mut bytes = vec![0; length.ok_or(io::ErrorKind::InvalidData)?];
        self.stream().read_exact(&mut bytes).await?;
        Ok((bytes, files))
    }

    fn stream(&mut self) -> &mut dyn Duplex {
        match &mut self.transport {
            Transport::Local(stream) => stream,
            Transport::Remote(stream) => stream,
        }
    }
}

fn send_files(stream: &UnixStream, files: &[BorrowedFd<'_>]) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(MAX_FDS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(files));
    Ok(sendmsg(
        stream,
        &[IoSlice::new(b"!")],
        &mut control,
        SendFlags::NOSIGNAL,
    )?)
}

fn receive_files(stream: &UnixStream) -> io::Result<Vec<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(MAX_FDS))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(
        stream,
        &mut [IoSliceMut::new(&mut [0])],
        &mut control,
        RecvFlags::CMSG_CLOEXEC,
    )?;

    let files = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(files) => Some(files),
        _ => None,
    });
    Ok(files.flatten().collect())
}
