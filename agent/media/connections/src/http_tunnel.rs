//! RTSP tunnelled in HTTP, as QuickTime defined it and the ONVIF Streaming Specification requires.
//!
//! The client opens two connections with the same `x-sessioncookie` header. It receives RTSP in the
//! response to a GET, and sends base64-encoded RTSP in the body of a POST. This module joins the
//! two into one [`Socket`].

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf as _, BytesMut};
use mtxfleet_rtsp::Socket;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_util::io::poll_read_buf;

/// How long the GET connection waits for its POST connection.
const PAIRING_TIMEOUT: Duration = Duration::from_secs(10);

const MAX_HEAD_LEN: usize = 16 * 1024;
const MAX_HEADERS: usize = 64;
const READ_SIZE: usize = 1024;

/// What a new connection turned out to be.
#[derive(Debug)]
pub enum Accepted {
    /// A connection that carries RTSP, directly or through a tunnel, with the bytes already read
    /// from it.
    Rtsp(Socket, BytesMut),
    /// An HTTP request that does not open a tunnel, such as a WebSocket upgrade. The buffer starts
    /// with the request.
    OtherHttp(Socket, BytesMut),
    /// The POST half of a tunnel. It now belongs to the caller that accepted the GET half.
    PostHalf,
}

/// GET connections that wait for their POST connection, by client address and cookie.
type Waiting = HashMap<(IpAddr, Vec<u8>), oneshot::Sender<(Socket, BytesMut)>>;

/// Pairs the two halves of tunnels. One instance serves all connections of a listener.
#[derive(Debug, Default)]
pub struct Tunnels(Mutex<Waiting>);

impl Tunnels {
    /// Reads the start of a new connection to find out whether it is part of a tunnel. `buffer`
    /// holds the bytes that were already read. The caller must apply a timeout.
    ///
    /// # Errors
    ///
    /// Fails if the connection closes early, or if it is half of a tunnel whose other half does not
    /// arrive.
    pub async fn accept(
        &self,
        mut socket: Socket,
        mut buffer: BytesMut,
        client: IpAddr,
    ) -> io::Result<Accepted> {
        while buffer.len() < 4 {
            read_more(&mut socket, &mut buffer).await?;
        }
        let is_get = buffer.starts_with(b"GET ");
        if !is_get && !buffer.starts_with(b"POST") {
            return Ok(Accepted::Rtsp(socket, buffer));
        }

        let (head_len, minor_version, cookie) = loop {
            let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
            let mut request = httparse::Request::new(&mut headers);
            match request.parse(&buffer) {
                Ok(httparse::Status::Complete(length)) => {
                    let cookie = request
                        .headers
                        .iter()
                        .find(|header| header.name.eq_ignore_ascii_case("x-sessioncookie"));
                    let Some(cookie) = cookie else {
                        return Ok(Accepted::OtherHttp(socket, buffer));
                    };
                    break (length, request.version.unwrap_or(0), cookie.value.to_vec());
                }
                Ok(httparse::Status::Partial) if buffer.len() < MAX_HEAD_LEN => {}
                _ => return Ok(Accepted::OtherHttp(socket, buffer)),
            }

            read_more(&mut socket, &mut buffer).await?;
        };

        buffer.advance(head_len);
        let key = (client.to_canonical(), cookie);
        if !is_get {
            let get_half = self.waiting().remove(&key);
            let unpaired =
                || io::Error::other("no GET request has the session cookie of this HTTP tunnel");
            let get_half = get_half.ok_or_else(unpaired)?;

            // QuickTime's specification has no response to the POST, but MediaMTX sends one and its
            // client expects it.
            respond(&mut socket, minor_version).await?;
            return get_half
                .send((socket, buffer))
                .map(|()| Accepted::PostHalf)
                .map_err(|_| unpaired());
        }

        let (sender, post_half) = oneshot::channel();
        self.waiting().insert(key, sender);
        respond(&mut socket, minor_version).await?;
        let (post, encoded) = timeout(PAIRING_TIMEOUT, post_half)
            .await?
            .map_err(io::Error::other)?;
        let over_tls = socket.is_encrypted() && post.is_encrypted();
        let tunnel = Tunnel {
            get: socket,
            post,
            encoded,
            decoded: BytesMut::new(),
        };

        Ok(Accepted::Rtsp(
            Socket::Layered {
                stream: Box::new(tunnel),
                over_tls,
            },
            BytesMut::new(),
        ))
    }

    /// Locks the map and removes the entries of GET connections that have given up.
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        let mut waiting = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        waiting.retain(|_, get_half| !get_half.is_closed());
        waiting
    }
}

async fn read_more(socket: &mut Socket, buffer: &mut BytesMut) -> io::Result<()> {
    buffer.reserve(READ_SIZE);
    match socket.read_buf(buffer).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

async fn respond(socket: &mut Socket, minor_version: u8) -> io::Result<()> {
    let response = format!(
        "HTTP/1.{minor_version} 200 OK\r\nCache-Control: no-cache\r\nConnection: close\r\n\
        Content-Type: application/x-rtsp-tunnelled\r\nPragma: no-cache\r\n\r\n"
    );
    socket.write_all(response.as_bytes()).await?;
    socket.flush().await
}

#[derive(Debug)]
struct Tunnel {
    get: Socket,
    post: Socket,
    /// Received base64 text that has not been decoded yet.
    encoded: BytesMut,
    decoded: BytesMut,
}

impl Tunnel {
    /// Decodes four characters at a time, because each request is padded separately.
    fn decode(&mut self) -> io::Result<()> {
        let text: Vec<u8> = self
            .encoded
            .iter()
            .copied()
            .filter(|byte| !byte.is_ascii_whitespace())
            .collect();
        let (groups, rest) = text.as_chunks::<4>();
        for group in groups {
            let mut bytes = [0; 3];
            let length = STANDARD.decode_slice(group, &mut bytes);
            let length =
                length.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            self.decoded.extend_from_slice(&bytes[..length]);
        }

        self.encoded = rest.into();
        Ok(())
    }
}

impl AsyncRead for Tunnel {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let tunnel = self.get_mut();
        loop {
            tunnel.decode()?;
            if !tunnel.decoded.is_empty() {
                out.put_slice(
                    &tunnel
                        .decoded
                        .split_to(tunnel.decoded.len().min(out.remaining())),
                );
                return Poll::Ready(Ok(()));
            }

            tunnel.encoded.reserve(READ_SIZE);
            if ready!(poll_read_buf(
                Pin::new(&mut tunnel.post),
                context,
                &mut tunnel.encoded
            ))? == 0
            {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::DuplexStream;

    use super::*;

    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    async fn connect(first_bytes: &str) -> (Socket, DuplexStream) {
        let (near, mut far) = tokio::io::duplex(4096);
        far.write_all(first_bytes.as_bytes()).await.unwrap();
        (Socket::plaintext(near), far)
    }

    #[tokio::test(start_paused = true)]
    async fn get_and_post_with_the_same_cookie_become_one_connection() {
        let tunnels = Tunnels::default();
        let (get, mut get_client) =
            connect("GET /cam1 HTTP/1.0\r\nx-sessioncookie: 7\r\n\r\n").await;
        let (post, mut post_client) =
            connect("POST /cam1 HTTP/1.1\r\nX-SessionCookie: 7\r\n\r\nb25lIQ==\r\ndH").await;
        let halves = tokio::join!(biased; tunnels.accept(get, BytesMut::new(), CLIENT), tunnels.accept(post, BytesMut::new(), CLIENT));
        let (Ok(Accepted::Rtsp(mut tunnel, _)), Ok(Accepted::PostHalf)) = halves else {
            panic!("{halves:?}")
        };

        post_client.write_all(b"dv").await.unwrap();
        let mut requests = [0; 7];
        tunnel.read_exact(&mut requests).await.unwrap();
        assert_eq!(&requests, b"one!two");

        tunnel.write_all(b"RTSP/1.0").await.unwrap();
        drop(tunnel);
        let mut received = String::new();
        get_client.read_to_string(&mut received).await.unwrap();
        assert!(
            received.starts_with("HTTP/1.0 200 OK\r\n") && received.ends_with("\r\n\r\nRTSP/1.0"),
            "{received}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn post_from_another_address_cannot_join_a_tunnel() {
        let tunnels = Tunnels::default();
        let (get, _get_client) = connect("GET / HTTP/1.0\r\nx-sessioncookie: 7\r\n\r\n").await;
        let (post, _post_client) = connect("POST / HTTP/1.0\r\nx-sessioncookie: 7\r\n\r\n").await;
        let other = IpAddr::from([127, 0, 0, 2]);
        let halves = tokio::join!(biased; tunnels.accept(get, BytesMut::new(), CLIENT), tunnels.accept(post, BytesMut::new(), other));
        assert!(matches!(halves, (Err(_), Err(_))), "{halves:?}");
        assert!(tunnels.waiting().is_empty());
    }

    #[tokio::test]
    async fn other_connections_keep_their_first_bytes() {
        for (first_bytes, is_rtsp) in [
            ("GET_PARAMETER * RTSP/1.0", true),
            ("GET / HTTP/1.1\r\nUpgrade: a\r\n\r\n", false),
        ] {
            let (socket, _client) = connect(first_bytes).await;
            match (
                Tunnels::default()
                    .accept(socket, BytesMut::new(), CLIENT)
                    .await
                    .unwrap(),
                is_rtsp,
            ) {
                (Accepted::Rtsp(_, read), true) | (Accepted::OtherHttp(_, read), false) => {
                    assert_eq!(read, first_bytes)
                }
                other => panic!("{other:?}"),
            }
        }
    }
}
