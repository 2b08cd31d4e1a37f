//! Forwards bytes unchanged in both directions between a client and a node. The balancer uses this
//! for connections that it does not need to interpret.

use std::future::poll_fn;
use std::io;
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_rtsp::Socket;
use serde::Deserialize;
use tokio::io::{AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _};
use tokio::time::sleep;
use tokio_util::io::{poll_read_buf, poll_write_buf};

use crate::threads::{self, MediaThread};
use crate::{
    Fallback, HandoverConnection, HandoverKind, Slot, Successor, TlsSnapshot, Unprotected,
    header_value, transfer,
};

const READ_SIZE: usize = 32 * 1024;

/// After one direction closes, the other stays open for this long. The remaining peer may be frozen
/// or may have vanished without closing.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The headers that show that a node has authenticated the client. A node sends them only in
/// response to a SETUP or PLAY that it accepted.
const ACCEPTANCE_HEADERS: [&[u8]; 2] = [b"\r\nTransport: ", b"\r\nRTP-Info: "];

/// The number of bytes at the start of each direction that are searched for `ACCEPTANCE_HEADERS`
/// and for the cookie of an HTTP tunnel.
const MAX_INSPECTED_BYTES: usize = 64 * 1024;

/// The state of a forwarded connection that is sent to a new process in an upgrade.
///
/// It holds the pending bytes for the node and for the client, the TLS state of the connection to
/// the node, and why the client is not protected from drains. A process of an earlier release
/// rejects more than two elements, so it never takes over a connection that it cannot decrypt. The
/// last two elements are therefore sent only if one of them is set.
#[derive(Deserialize)]
struct Handover(
    Vec<u8>,
    Vec<u8>,
    #[serde(default)] Option<TlsSnapshot>,
    #[serde(default)] Option<Fallback>,
);

#[derive(Debug)]
pub struct Passthrough {
    pub client: Socket,
    pub node: Socket,
    /// Bytes that were read from the client and have not yet been written to the node.
    pub for_node: BytesMut,
    pub for_client: BytesMut,
}

impl Passthrough {
    /// Forwards data like [`Self::run`], for a client that may not be authenticated yet. When the
    /// node accepts the client, its connection `slot` is marked as authenticated.
    ///
    /// # Errors
    ///
    /// Fails if either connection breaks.
    pub async fn run_in(
        mut self,
        slot: &Slot,
        successor: &Successor,
        listed: Option<(&Unprotected, Fallback)>,
    ) -> io::Result<()> {
        let is_accepted = tokio::select! {
            biased;
            () = slot.until_authenticated() => true,
            result = self.relay_handshake(slot) => result?,
        };
        self.run(successor, listed.filter(|_| is_accepted)).await
    }

    /// Relays until the node accepts the client or either side closes, and returns whether it was
    /// accepted. No byte is lost if this future is dropped.
    async fn relay_handshake(&mut self, slot: &Slot) -> io::Result<bool> {
        let mut requests = Vec::new();
        let mut responses = Vec::new();
        loop {
            for (seen, new) in [
                (&mut requests, &self.for_node),
                (&mut responses, &self.for_client),
            ] {
                seen.extend_from_slice(&new[..new.len().min(MAX_INSPECTED_BYTES - seen.len())]);
            }

            if !self.for_node.is_empty() && requests.len() < MAX_INSPECTED_BYTES {
                header_value(&requests, "x-sessioncookie").inspect(|cookie| slot.link(cookie));
            }
            let has = |header: &&[u8]| responses.windows(header.len()).any(|part| part == *header);
            if !self.for_client.is_empty() && ACCEPTANCE_HEADERS.iter().any(has) {
                slot.authenticated();
                return Ok(true);
            }

            for (socket, bytes) in [
                (&mut self.node, &mut self.for_node),
                (&mut self.client, &mut self.for_client),
            ] {
                socket.write_all_buf(bytes).await?;
                socket.flush().await?;
                bytes.reserve(1024);
            }

            let read = tokio::select! {
                read = self.client.read_buf(&mut self.for_node) => read?,
                read = self.node.read_buf(&mut self.for_client) => read?,
            };
            if read == 0 {
                return Ok(false);
            }
        }
    }
    /// Forwards data until both directions have closed or the connection has been handed to a new
    /// process.
    ///
    /// If `listed` is set, the client is reported in the meantime as one that a node's drain would
    /// disconnect, and the new process then reports it too. Only workers are not reported, because
    /// they move between nodes automatically.
    ///
    /// # Errors
    ///
    /// Fails if reading from or writing to either socket fails.
    pub async fn run(
        self,
        successor: &Successor,
        listed: Option<(&Unprotected, Fallback)>,
    ) -> io::Result<()> {
        let _counted = listed
            .as_ref()
            .map(|(list, fallback)| list.add(fallback.clone()));
        let fallback = listed.map(|(_, fallback)| fallback);
        MediaThread::least_busy()
            .run(self.forward(successor.clone(), fallback))
            .await
    }

    async fn forward(mut self, successor: Successor, fallback: Option<Fallback>) -> io::Result<()> {
        [&mut self.client, &mut self.node]
            .into_iter()
            .for_each(threads::move_here);
        let can_hand_over = transfer::can_export(&self.client) && transfer::can_export(&self.node);
        for tries in 0.. {
            let Self {
                client,
                node,
                for_node,
                for_client,
            } = &mut self;
            let mut ended = [false; 2];
            let mut last = None;
            let passing = poll_fn(|cx| {
                ended[0] = ended[0] || poll_copy(cx, client, for_node, node)?.is_ready();
                ended[1] = ended[1] || poll_copy(cx, node, for_client, client)?.is_ready();
                match ended {
                    [true, true] => Poll::Ready(Ok(())),
                    [false, false] => Poll::Pending,
                    _ => last
                        .get_or_insert_with(|| Box::pin(sleep(HALF_CLOSE_TIMEOUT)))
                        .as_mut()
                        .poll(cx)
                        .map(Ok),
                }
            });

            let handover = tokio::select! {
                ended = passing => return ended,
                handover = successor.connect(&HandoverKind::Passthrough, tries), if can_hand_over => handover,
            };
            match self.hand_over(handover, fallback.as_ref()).await {
                Ok(()) => break,
                Err(error) => tracing::info!(%error, "connection handover failed, will retry"),
            }
        }

        Ok(())
    }

    async fn hand_over(
        &mut self,
        mut handover: HandoverConnection,
        fallback: Option<&Fallback>,
    ) -> io::Result<()> {
        let (client, _) = transfer::export(&mut self.client)?;
        let (node, tls) = transfer::export(&mut self.node)?;
        let for_node = &self.for_node[..];
        let for_client = &self.for_client[..];
        let state = match (&tls, fallback) {
            (None, None) => serde_json::json!([for_node, for_client]),
            _ => serde_json::json!([for_node, for_client, tls, fallback]),
        };
        handover
            .send_json(&state, &[client.as_fd(), node.as_fd()])
            .await?;
        handover.give().await
    }

    /// Takes over a forwarded connection from the previous process. Also returns its entry, if any,
    /// in the list of clients that a node's drain would disconnect.
    ///
    /// # Errors
    ///
    /// Fails if the handover does not complete. The previous process then keeps the connection.
    pub async fn take_over(
        mut handover: HandoverConnection,
    ) -> io::Result<(Self, Option<Fallback>)> {
        let (Handover(for_node, for_client, tls, fallback), files) =
            handover.receive_json().await?;
        let [client, node] = files.try_into().map_err(|_| io::ErrorKind::InvalidData)?;
        let client = transfer::import(client, None)?;
        let node = transfer::import(node, tls)?;
        let taken = Self {
            client,
            node,
            for_node: for_node[..].into(),
            for_client: for_client[..].into(),
        };
        handover.take().await.map(|()| (taken, fallback))
    }
}

/// Copies data in one direction until end of file, then shuts down the destination.
fn poll_copy(
    cx: &mut Context<'_>,
    from: &mut Socket,
    read: &mut BytesMut,
    to: &mut Socket,
) -> Poll<io::Result<()>> {
    loop {
        while !read.is_empty() {
            if ready!(poll_write_buf(Pin::new(&mut *to), cx, read))? == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
        }
        ready!(Pin::new(&mut *to).poll_flush(cx))?;
        read.reserve(READ_SIZE);
        if ready!(poll_read_buf(Pin::new(&mut *from), cx, read))? == 0 {
            return Pin::new(to).poll_shutdown(cx);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream, UnixListener};

    use super::*;

    async fn pair() -> io::Result<(TcpStream, Socket)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        Ok((
            TcpStream::connect(listener.local_addr()?).await?,
            Socket::Tcp(listener.accept().await?.0),
        ))
    }

    #[tokio::test(start_paused = true)]
    async fn half_closed_connection_times_out() {
        let (_viewer, client) = tokio::io::duplex(64);
        let (server, node) = tokio::io::duplex(64);
        let client = Socket::plaintext(client);
        let node = Socket::plaintext(node);
        let passthrough = Passthrough {
            client,
            node,
            for_node: BytesMut::new(),
            for_client: BytesMut::new(),
        };
        let successor = Successor::default();
        let minute = Duration::from_secs(60);
        let mut running = std::pin::pin!(passthrough.run(&successor, None));

        assert!(
            tokio::time::timeout(minute, &mut running).await.is_err(),
            "the splice should run while both sides are open"
        );
        drop(server);
        assert!(tokio::time::timeout(minute, running).await.is_ok());
    }

    #[tokio::test]
    async fn retried_handover_loses_no_bytes_and_keeps_the_client_listed() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("socket");
        let listener = UnixListener::bind(&path)?;
        let successor = Successor::at(path);
        let (mut viewer, client) = pair().await?;
        let (mut server, node) = pair().await?;
        let old = Passthrough {
            client,
            node,
            for_node: BytesMut::new(),
            for_client: BytesMut::from(&b"first"[..]),
        };

        successor.started.cancel();
        // Send more than the socket buffers hold, so that the old process is still forwarding data
        // during the handover.
        let sent: Vec<u8> = (0..16 << 20).map(|at: u32| (at % 251) as u8).collect();
        let sends = async {
            server.write_all(&sent).await?;
            server.shutdown().await
        };
        let fallback = Fallback::new("cam1", false, "it uses Digest authentication");
        let reads = async {
            let mut read = Vec::new();
            old.run(
                &successor,
                Some((&Unprotected::default(), fallback.clone())),
            )
            .await?;
            viewer.shutdown().await?;
            viewer.read_to_end(&mut read).await.map(|_| read)
        };

        let new = async {
            drop(listener.accept().await?);
            let mut handover = HandoverConnection::from(listener.accept().await?.0);
            assert_eq!(
                handover.receive_json::<HandoverKind>().await?.0,
                HandoverKind::Passthrough
            );
            let (passthrough, listed) = Passthrough::take_over(handover).await?;
            assert_eq!(listed.as_ref(), Some(&fallback));
            passthrough.run(&Successor::default(), None).await
        };
        let all = async { tokio::try_join!(sends, reads, new) };
        let ((), read, ()) = tokio::time::timeout(Duration::from_secs(60), all).await??;

        assert!(
            read.strip_prefix(b"first") == Some(&sent[..]),
            "{} bytes",
            read.len()
        );
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn passed_connection_outlives_the_handshake_deadline_only_after_the_node_accepts_a_setup()
    {
        for (response, survives) in [
            ("200 OK\r\nPublic: SETUP", false),
            ("200 OK\r\nTransport: RTP/AVP/TCP", true),
        ] {
            let (_viewer, client) = tokio::io::duplex(256);
            let (mut server, node) = tokio::io::duplex(256);
            let client = Socket::plaintext(client);
            let node = Socket::plaintext(node);
            let passthrough = Passthrough {
                client,
                node,
                for_node: BytesMut::new(),
                for_client: BytesMut::new(),
            };
            server
                .write_all(format!("RTSP/1.0 {response}\r\n\r\n").as_bytes())
                .await
                .unwrap();

            let slot = Slot::default();
            let successor = Successor::default();
            let serving = slot.supervise(passthrough.run_in(&slot, &successor, None));
            assert_eq!(
                tokio::time::timeout(2 * crate::HANDSHAKE_TIMEOUT, serving)
                    .await
                    .is_err(),
                survives,
                "{response}"
            );
        }
    }
}
