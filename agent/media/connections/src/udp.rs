//! Serves clients that send or receive RTP over UDP, by presenting them to the rest of the balancer
//! as clients of interleaved TCP.
//!
//! Each track has two sockets that share the balancer's ports and are connected to the client. The
//! kernel then sorts the packets, and only the address of the RTSP connection ever sends or
//! receives any.

mod reorder;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_rtsp::Socket;
use mtxfleet_rtsp::message::{Headers as _, interleave, interleaved, read_raw};
use rtsp_types::{Message, Method, Request, Response, StatusCode, headers};
use tokio::io::{AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::reorder::Reorder;
use crate::request_bytes;

/// A client that sends neither requests nor packets for this long has gone. Unlike TCP, UDP would
/// never report that.
const SESSION_TIMEOUT: Duration = Duration::from_secs(60);
/// After this many bytes, sending pauses for a millisecond, so that a keyframe does not overflow
/// the client's receive buffer.
const BURST_BYTES: usize = 24 * 1024;
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
const MAX_TRACKS: usize = 32;

/// Returns the client's RTP and RTCP ports if this SETUP offers unicast UDP and no TCP.
pub fn client_ports(request: &Request<Vec<u8>>) -> Option<[u16; 2]> {
    let offers = request
        .text(&headers::TRANSPORT)
        .filter(|offers| *request.method() == Method::Setup && interleaved(offers).is_none())?;
    offers.split(',').find_map(|offer| {
        let mut parts = offer.split(';').map(str::trim);
        parts.next().filter(|profile| {
            ["RTP/AVP", "RTP/AVP/UDP"].contains(profile) && !offer.contains("multicast")
        })?;
        let ports = parts.find_map(|part| part.strip_prefix("client_port="))?;
        match ports.split_once('-') {
            Some((rtp, rtcp)) => Some([rtp.parse().ok()?, rtcp.parse().ok()?]),
            None => ports
                .parse()
                .ok()
                .and_then(|rtp: u16| Some([rtp, rtp.checked_add(1)?])),
        }
    })
}

/// Creates a socket on a port that other sockets and an earlier process share. The address need not
/// be assigned yet.
///
/// # Errors
/// Fails if another program has the port.
pub fn shared_socket(local: SocketAddr, peer: Option<SocketAddr>) -> io::Result<UdpSocket> {
    let socket = socket2::Socket::new(
        socket2::Domain::for_address(local),
        socket2::Type::DGRAM,
        None,
    )?;
    socket.set_reuse_port(true)?;
    socket.set_freebind_v4(true)?;
    socket.set_nonblocking(true)?;
    _ = socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES);
    socket.bind(&local.into())?;
    peer.map_or(Ok(()), |peer| socket.connect(&peer.into()))?;
    UdpSocket::from_std(socket.into())
}

/// Wraps the plain TCP connection of an authenticated client. `read` starts with its SETUP, and
/// `port` is the balancer's RTP port.
///
/// # Errors
/// Fails for any other kind of connection.
pub fn bridge(client: Socket, read: BytesMut, port: u16) -> io::Result<Socket> {
    let Socket::Tcp(tcp) = &client else {
        return Err(io::ErrorKind::Unsupported.into());
    };
    let (to_balancer, queue) = mpsc::channel(1024);
    let shared = Arc::new(Shared {
        to_balancer,
        is_recording: AtomicBool::new(false),
        is_alive: AtomicBool::new(true),
    });
    let bridge = Bridge {
        local: SocketAddr::new(tcp.local_addr()?.ip(), port),
        peer: tcp.peer_addr()?,
        shared,
        state: Mutex::default(),
    };

    let (outer, inner) = tokio::io::duplex(64 * 1024);
    tokio::spawn(async move {
        if let Err(error) = bridge.run(client, read, inner, queue).await {
            tracing::info!(peer = %bridge.peer, %error, "a UDP session has ended");
        }
    });
    Ok(Socket::plaintext(outer))
}

struct Bridge {
    local: SocketAddr,
    peer: SocketAddr,
    shared: Arc<Shared>,
    state: Mutex<State>,
}

struct Shared {
    to_balancer: mpsc::Sender<Vec<u8>>,
    is_recording: AtomicBool,
    is_alive: AtomicBool,
}

#[derive(Default)]
struct State {
    /// The client's ports. Track `n` has the interleaved channels `2n` and `2n + 1`.
    tracks: Vec<[u16; 2]>,
    sockets: HashMap<u8, Arc<UdpSocket>>,
    receivers: JoinSet<()>,
}

impl Bridge {
    async fn run(
        &self,
        client: Socket,
        read: BytesMut,
        inner: DuplexStream,
        mut queue: mpsc::Receiver<Vec<u8>>,
    ) -> io::Result<()> {
        let (from_client, to_client) = tokio::io::split(client);
        let (from_balancer, mut to_balancer) = tokio::io::split(inner);
        let forward = async {
            while let Some(bytes) = queue.recv().await {
                to_balancer.write_all(&bytes).await?;
            }
            Ok(())
        };
        let expire = async {
            while self.shared.is_alive.swap(false, Relaxed) {
                sleep(SESSION_TIMEOUT).await;
            }
        };

        tokio::select! {
        biased;
        result = forward => result,
        result = self.pass_responses(from_balancer, to_client) => result,
        result = self.pass_requests(from_client, read) => result,
        () = expire => Err(io::ErrorKind::TimedOut.into()),
        }
    }

    async fn pass_requests(
        &self,
        mut client: ReadHalf<Socket>,
        mut read: BytesMut,
    ) -> io::Result<()> {
        while let Some((message, bytes)) = read_raw(&mut client, &mut read).await? {
            self.shared.is_alive.store(true, Relaxed);
            let (bytes, records) = match message {
                Message::Request(request) => (
                    self.translate_setup(&request)
                        .unwrap_or_else(|| bytes.to_vec()),
                    *request.method() == Method::Record,
                ),
                _ => (bytes.to_vec(), false),
            };
            _ = self.shared.to_balancer.send(bytes).await;
            self.shared.is_recording.fetch_or(records, Relaxed);
        }
        Ok(())
    }

    /// Returns `None` if the request stays as it is.
    fn translate_setup(&self, request: &Request<Vec<u8>>) -> Option<Vec<u8>> {
        let mut state = self.state();
        if *request.method() == Method::Teardown {
            *state = State::default();
        }
        let ports = client_ports(request).filter(|_| state.tracks.len() < MAX_TRACKS)?;
        let channel = 2 * state.tracks.len();
        state.tracks.push(ports);

        let offer = request.text(&headers::TRANSPORT)?.to_ascii_lowercase();
        let mode = if offer.contains("record") || offer.contains("receive") {
            ";mode=record"
        } else {
            ""
        };
        let mut request = request.clone();
        request.insert_header(
            headers::TRANSPORT,
            format!(
                "RTP/AVP/TCP;unicast;interleaved={channel}-{}{mode}",
                channel + 1
            ),
        );
        Some(request_bytes(&request))
    }

    async fn pass_responses(
        &self,
        mut balancer: ReadHalf<DuplexStream>,
        mut client: WriteHalf<Socket>,
    ) -> io::Result<()> {
        let mut read = BytesMut::new();
        let mut burst = 0;
        while let Some((message, bytes)) = read_raw(&mut balancer, &mut read).await? {
            let socket = match message {
                Message::Data(data) => self.state().sockets.get(&data.channel_id()).cloned(),
                Message::Response(response) => {
                    let translated = self.translate_response(response)?;
                    client
                        .write_all(translated.as_deref().unwrap_or(&bytes))
                        .await?;
                    continue;
                }
                Message::Request(_) => None,
            };
            let Some(socket) = socket else {
                client.write_all(&bytes).await?;
                continue;
            };

            // An error only reports that an earlier packet found the client's port closed.
            _ = socket
                .send(&bytes[mtxfleet_rtsp::message::INTERLEAVED_PREFIX_LEN..])
                .await;
            burst += bytes.len();
            if burst >= BURST_BYTES {
                burst = 0;
                sleep(Duration::from_millis(1)).await;
            }
        }
        Ok(())
    }

    /// Opens a track's sockets when its SETUP succeeds. Returns `None` for any other response.
    fn translate_response(&self, mut response: Response<Vec<u8>>) -> io::Result<Option<Vec<u8>>> {
        let mut state = self.state();
        let agreed = response
            .text(&headers::TRANSPORT)
            .filter(|_| response.status() == StatusCode::Ok)
            .unwrap_or_default();
        let Some((channel, _)) = interleaved(agreed).flatten() else {
            return Ok(None);
        };
        let Some(ports) = state.tracks.get(usize::from(channel / 2)).copied() else {
            return Ok(None);
        };

        let own = [self.local.port(), self.local.port() + 1];
        for (index, channel) in [channel, channel + 1].into_iter().enumerate() {
            let peer = SocketAddr::new(self.peer.ip(), ports[index]);
            let socket = Arc::new(shared_socket(
                SocketAddr::new(self.local.ip(), own[index]),
                Some(peer),
            )?);
            if state.sockets.insert(channel, Arc::clone(&socket)).is_some() {
                return Err(io::Error::other("the client mixes UDP and TCP"));
            }
            state
                .receivers
                .spawn(receive(socket, peer, channel, Arc::clone(&self.shared)));
        }

        let kept: String = agreed
            .split(';')
            .filter(|part| part.starts_with("ssrc="))
            .map(|part| format!(";{part}"))
            .collect();
        response.insert_header(
            headers::TRANSPORT,
            format!(
                "RTP/AVP;unicast;client_port={}-{};server_port={}-{}{kept}",
                ports[0], ports[1], own[0], own[1]
            ),
        );
        let mut bytes = Vec::new();
        response.write(&mut bytes).map_err(io::Error::other)?;
        Ok(Some(bytes))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Passes on a camera's packets. Those of a viewer only show that it is still there.
async fn receive(socket: Arc<UdpSocket>, peer: SocketAddr, channel: u8, shared: Arc<Shared>) {
    let mut buffer = vec![0; usize::from(u16::MAX)];
    let mut order = Reorder::default();
    loop {
        let ready = match timeout(order.max_wait(), socket.recv_from(&mut buffer)).await {
            Err(_) => order.flush(),
            // A packet from elsewhere can arrive between binding and connecting.
            Ok(Ok((length, from))) if from == peer => {
                shared.is_alive.store(true, Relaxed);
                if !shared.is_recording.load(Relaxed) {
                    continue;
                }
                if channel.is_multiple_of(2) {
                    order.push(&buffer[..length])
                } else {
                    vec![buffer[..length].to_vec()]
                }
            }
            Ok(_) => continue,
        };
        for packet in ready {
            _ = shared.to_balancer.send(interleave(channel, &packet)).await;
        }
    }
}
