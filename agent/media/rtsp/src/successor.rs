//! How a connection goes to the process that has taken over. Each goes by itself, and stays where anything fails.
//!
//! ```text
//!   the old process                          its successor, at a Unix socket
//!   Errand ------------------------------->
//!   what it keeps of it, and its sockets -->  makes ready, and touches no socket
//!                 <------------------------  ready         (Call::take)
//!   yours  (Call::give) ------------------->  goes on with it
//! ```
//! What is said is JSON. A successor that does not understand it hangs up, so releases need agree on nothing else.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use rustix::cmsg_space;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, Interest};
use tokio::net::UnixStream;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The other one answers in a millisecond unless the machine is busy. A connection that is being handed over stands still meanwhile.
const ANSWERS_WITHIN: Duration = Duration::from_secs(2);

/// Before a connection's first call; doubled for each further one.
const PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// Connections call one after the other, so many in `TURNS` times this.
const TURN: Duration = Duration::from_millis(5);
const TURNS: u32 = 400;

/// Listeners: two for cameras, two for viewers.
const MOST_FILES: usize = 4;

/// Of all that one process keeps of a camera.
const MOST_BYTES: usize = 32 << 20;

/// Why somebody calls.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Errand {
    /// Which settings does it run with?
    Look,
    /// It is to take nobody any more.
    Retire,
    /// The same, and the caller gets its listeners.
    Succeed,
    /// Two sockets, between which all is passed on.
    Splice,
    Camera,
    /// With what let him in.
    Viewer(serde_json::Value),
}

/// Whoever serves after this process. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Successor {
    socket: Arc<PathBuf>,
    /// Cancelled when there is one.
    pub has_come: CancellationToken,
    turn: Arc<AtomicU32>,
}

impl Successor {
    pub fn at(socket: PathBuf) -> Self {
        Self { socket: Arc::new(socket), ..Self::default() }
    }

    /// Waits until there is one, and it is this connection's turn, which it has tried to be rid of so many times before.
    pub async fn call(&self, errand: &Errand, mut tries: u32) -> Call {
        // One of its own is looked at with each packet, and waits for no other connection's.
        self.has_come.child_token().cancelled().await;
        loop {
            let pause = PAUSE.saturating_mul(2_u32.saturating_pow(tries)).min(LONGEST_PAUSE);
            tokio::time::sleep(pause + TURN * (self.turn.fetch_add(1, Relaxed) % TURNS)).await;
            match Call::to(&self.socket, errand).await {
                Ok(call) => return call,
                Err(_) => tries += 1,
            }
        }
    }
}

/// Between two processes, about one errand. Every method fails when the other one hangs up, or takes too long.
#[derive(Debug)]
pub struct Call(UnixStream);

impl From<UnixStream> for Call {
    fn from(stream: UnixStream) -> Self {
        Self(stream)
    }
}

impl Call {
    pub async fn to(socket: &Path, errand: &Errand) -> io::Result<Self> {
        let mut call = Self(UnixStream::connect(socket).await?);
        call.say(errand, &[]).await?;
        Ok(call)
    }

    pub async fn say(&mut self, what: &impl Serialize, files: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.send(&serde_json::to_vec(what)?, files).await
    }

    pub async fn hear<T: DeserializeOwned>(&mut self) -> io::Result<(T, Vec<OwnedFd>)> {
        let (bytes, files) = timeout(ANSWERS_WITHIN, self.receive()).await??;
        Ok((serde_json::from_slice(&bytes)?, files))
    }

    /// Until the other one begins to say something, however long that takes.
    pub async fn wait(&self) -> io::Result<()> {
        let peek = || Ok(rustix::net::recv(&self.0, &mut [0][..], RecvFlags::PEEK).map(drop)?);
        self.0.async_io(Interest::READABLE, peek).await
    }

    /// Where this succeeds the connection is the other one's: its sockets are to be dropped here, and not shut down.
    pub async fn give(mut self) -> io::Result<()> {
        self.hear::<()>().await?;
        self.say(&(), &[]).await
    }

    /// Where this succeeds the connection is this process's.
    pub async fn take(mut self) -> io::Result<()> {
        self.say(&(), &[]).await?;
        // Without a bound: once it is given nobody else serves it. One that gives up hangs up.
        self.receive().await.map(drop)
    }

    /// Bytes as they are. The files go with one byte before them.
    pub async fn send(&mut self, bytes: &[u8], files: &[BorrowedFd<'_>]) -> io::Result<()> {
        let sending = async {
            let first = || {
                let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(MOST_FILES))];
                let mut control = SendAncillaryBuffer::new(&mut space);
                control.push(SendAncillaryMessage::ScmRights(files));
                Ok(sendmsg(&self.0, &[IoSlice::new(b"!")], &mut control, SendFlags::NOSIGNAL)?)
            };
            self.0.async_io(Interest::WRITABLE, first).await?;
            self.0.write_u64(bytes.len() as u64).await?;
            self.0.write_all(bytes).await
        };
        timeout(ANSWERS_WITHIN, sending).await?
    }

    /// What was sent, however long that takes.
    pub async fn receive(&mut self) -> io::Result<(Vec<u8>, Vec<OwnedFd>)> {
        let first = || {
            let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(MOST_FILES))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            recvmsg(&self.0, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?;
            let files = control.drain().filter_map(|message| match message {
                RecvAncillaryMessage::ScmRights(files) => Some(files),
                _ => None,
            });
            Ok(files.flatten().collect())
        };
        let files = self.0.async_io(Interest::READABLE, first).await?;
        let length = self.0.read_u64().await?;
        let length = usize::try_from(length).ok().filter(|length| *length <= MOST_BYTES);
        let mut bytes = vec![0; length.ok_or(io::ErrorKind::InvalidData)?];
        self.0.read_exact(&mut bytes).await?;
        Ok((bytes, files))
    }
}
