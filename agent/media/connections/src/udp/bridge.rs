//! Translates between a UDP client and interleaved TCP.
//!
//! The bridge has no task of its own. It works only while its session reads or writes, so a paused
//! session can hand it over with no bytes in transit.

use std::collections::BTreeMap;
use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use mtxfleet_rtsp::Socket;
use mtxfleet_rtsp::message::{
    Headers as _, INTERLEAVED_PREFIX_LEN, interleave, interleaved, interleaved_prefix, parse,
};
use rtsp_types::{Message, Method, Request, Response, StatusCode, headers};
use serde::{Deserialize, Serialize};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, Sleep, sleep};

use super::reorder::Reorder;
use super::{client_ports, shared_socket};
use crate::departure::Ends;
use crate::request_bytes;
use crate::transfer::ends_of;

/// A client that sends neither requests nor packets for this long has gone. Unlike TCP, UDP would
/// never report that.
const SESSION_TIMEOUT: Duration = Duration::from_secs(60);

/// After this many bytes, sending pauses for a millisecond, so that a keyframe does not overflow
/// the client's receive buffer.
const BURST_BYTES: usize = 24 * 1024;

const MAX_TRACKS: usize = 32;

/// The limit for the bytes that one read or write adds to a buffer.
const BATCH_BYTES: usize = 64 * 1024;

/// Everything except the sockets. The field names must stay compatible with the previous release.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Snapshot {
    /// The balancer's RTP port.
    port: u16,
    /// The client's ports. Track `n` has the interleaved channels `2n` and `2n + 1`.
    tracks: Vec<[u16; 2]>,
    /// The channel of each UDP socket that is handed over.
    channels: Vec<u8>,
    is_recording: bool,
    from_client: Vec<u8>,
    to_session: Vec<u8>,
    from_session: Vec<u8>,
    to_client: Vec<u8>,
}

impl Snapshot {
    pub(super) fn new(port: u16, from_client: Vec<u8>) -> Self {
        Self {
            port,
            from_client,
            ..Self::default()
        }
    }
}

#[derive(Clone)]
pub(crate) struct Bridge(Arc<Mutex<Inner>>);

struct Inner {
    tcp: TcpStream,
    ends: Ends,
    state: Snapshot,
    sockets: BTreeMap<u8, UdpSocket>,
    /// The packets of each RTP channel that wait for an earlier one.
    reordering: BTreeMap<u8, Reorder>,
    last_received: Instant,
    read_timer: Pin<Box<Sleep>>,
    write_pause: Option<Pin<Box<Sleep>>>,
}

impl Bridge {
    pub(crate) fn resume(
        tcp: TcpStream,
        state: Snapshot,
        files: Vec<OwnedFd>,
        mut late_packets: &[u8],
    ) -> io::Result<Socket> {
        if files.len() != state.channels.len() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let sockets = state
            .channels
            .iter()
            .zip(files)
            .map(|(channel, file)| Ok((*channel, UdpSocket::from_std(file.into())?)));
        let mut inner = Inner {
            ends: ends_of(&tcp)?,
            tcp,
            sockets: sockets.collect::<io::Result<_>>()?,
            state,
            reordering: BTreeMap::new(),
            last_received: Instant::now(),
            read_timer: Box::pin(sleep(SESSION_TIMEOUT)),
            write_pause: None,
        };

        while let Some((index, length)) = interleaved_prefix(late_packets)
            && let Some(packet) = late_packets.split_off(..INTERLEAVED_PREFIX_LEN + length)
            && let Some(channel) = inner.state.channels.get(usize::from(index))
        {
            inner.accept_packet(*channel, &packet[INTERLEAVED_PREFIX_LEN..]);
        }
        Ok(Socket::plaintext(Self(Arc::new(Mutex::new(inner)))))
    }

    pub(crate) fn ends(&self) -> Ends {
        self.lock().ends
    }

    pub(crate) fn export(&self) -> io::Result<(Vec<OwnedFd>, Snapshot)> {
        let mut inner = self.lock();
        inner.stop_waiting_for_packets();

        let files = [inner.tcp.as_fd()]
            .into_iter()
            .chain(inner.sockets.values().map(AsFd::as_fd));
        let files = files
            .map(|file| file.try_clone_to_owned())
            .collect::<io::Result<_>>()?;
        Ok((
            files,
            Snapshot {
                channels: inner.sockets.keys().copied().collect(),
                ..inner.state.clone()
            },
        ))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Inner {
    /// Receives what has arrived. Returns false if the client has closed its connection.
    fn poll_receive(&mut self, context: &mut Context<'_>) -> Poll<io::Result<bool>> {
        let mut space = [MaybeUninit::uninit(); BATCH_BYTES];
        let mut buffer = ReadBuf::uninit(&mut space);

        // Packets go first, so that a TEARDOWN cannot overtake them.
        if self.receive_packets(context, &mut buffer) || self.translate_request()? {
            return Poll::Ready(Ok(true));
        }

        buffer.clear();
        if Pin::new(&mut self.tcp)
            .poll_read(context, &mut buffer)?
            .is_ready()
        {
            self.last_received = Instant::now();
            self.state.from_client.extend_from_slice(buffer.filled());
            return Poll::Ready(Ok(!buffer.filled().is_empty()));
        }

        let first_gap = self
            .reordering
            .iter_mut()
            .filter_map(|(channel, order)| Some((order.deadline()?, *channel, order)))
            .min_by_key(|(deadline, ..)| *deadline);
        let deadline = first_gap
            .as_ref()
            .map_or(self.last_received + SESSION_TIMEOUT, |(deadline, ..)| {
                *deadline
            });
        self.read_timer.as_mut().reset(deadline);
        ready!(self.read_timer.as_mut().poll(context));

        let (_, channel, order) = first_gap.ok_or(io::ErrorKind::TimedOut)?;
        for packet in order.flush() {
            self.state.to_session.extend(interleave(channel, &packet));
        }
        Poll::Ready(Ok(true))
    }

    /// Reads from the sockets in turn. Returns whether there is now data for the session.
    fn receive_packets(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> bool {
        let mut readable: Vec<u8> = self.sockets.keys().copied().collect();
        while !readable.is_empty() && self.state.to_session.len() < BATCH_BYTES {
            readable.retain(|channel| {
                buffer.clear();
                let received = self.sockets[channel].poll_recv_from(context, buffer);
                // A packet from elsewhere can arrive between binding and connecting.
                if matches!(received, Poll::Ready(Ok(from)) if Some(from) == self.client_address(*channel)) {
                    self.accept_packet(*channel, buffer.filled());
                }
                received.is_ready()
            });
        }
        !self.state.to_session.is_empty()
    }

    /// Passes on a camera's packet. That of a viewer only shows that it is still there.
    fn accept_packet(&mut self, channel: u8, packet: &[u8]) {
        self.last_received = Instant::now();
        if !self.state.is_recording {
            return;
        }

        if !channel.is_multiple_of(2) {
            return self.state.to_session.extend(interleave(channel, packet));
        }
        for packet in self.reordering.entry(channel).or_default().push(packet) {
            self.state.to_session.extend(interleave(channel, &packet));
        }
    }

    fn stop_waiting_for_packets(&mut self) {
        for (channel, order) in &mut self.reordering {
            for packet in order.flush() {
                self.state.to_session.extend(interleave(*channel, &packet));
            }
        }
    }

    fn client_address(&self, channel: u8) -> Option<SocketAddr> {
        let ports = self.state.tracks.get(usize::from(channel / 2))?;
        Some(SocketAddr::new(
            self.ends.peer.ip(),
            ports[usize::from(channel % 2)],
        ))
    }

    /// Passes on the client's next message. Returns false if it is incomplete.
    fn translate_request(&mut self) -> io::Result<bool> {
        let Some((message, length)) = parse(&self.state.from_client)? else {
            return Ok(false);
        };
        let mut bytes = self.state.from_client.drain(..length).collect();

        if let Message::Request(request) = message {
            match request.method() {
                Method::Record => self.state.is_recording = true,
                Method::Teardown => {
                    self.stop_waiting_for_packets();
                    self.state.tracks.clear();
                    self.sockets.clear();
                }
                _ => bytes = self.translate_setup(request).unwrap_or(bytes),
            }
        }
        self.state.to_session.append(&mut bytes);
        Ok(true)
    }

    /// Returns `None` if the request stays as it is.
    fn translate_setup(&mut self, mut request: Request<Vec<u8>>) -> Option<Vec<u8>> {
        let tracks = &mut self.state.tracks;
        let channel = 2 * tracks.len();
        tracks.push(client_ports(&request).filter(|_| channel < 2 * MAX_TRACKS)?);

        let offer = request.text(&headers::TRANSPORT)?.to_ascii_lowercase();
        let mode = if offer.contains("record") || offer.contains("receive") {
            ";mode=record"
        } else {
            ""
        };
        request.insert_header(
            headers::TRANSPORT,
            format!(
                "RTP/AVP/TCP;unicast;interleaved={channel}-{}{mode}",
                channel + 1
            ),
        );
        Some(request_bytes(&request))
    }

    /// Sends the session's complete messages. It bypasses the runtime's readiness, so that a
    /// response goes out without a flush.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            if let Some(pause) = &mut self.write_pause {
                ready!(pause.as_mut().poll(context));
            }
            let is_done = self.send_burst()?;
            self.write_pause = (!is_done).then(|| Box::pin(sleep(Duration::from_millis(1))));

            while !self.state.to_client.is_empty() {
                let bytes = &mut self.state.to_client;
                let written = match SockRef::from(&self.tcp).send(bytes) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        ready!(Pin::new(&mut self.tcp).poll_write(context, bytes))
                    }
                    result => result,
                };
                bytes.drain(..written?);
            }
            if is_done {
                return Poll::Ready(Ok(()));
            }
        }
    }

    /// Returns false if the rest must wait.
    fn send_burst(&mut self) -> io::Result<bool> {
        let mut sent = 0;
        let is_done = loop {
            let Some((message, length)) = parse(&self.state.from_session[sent..])? else {
                break true;
            };
            let (socket, translated) = match message {
                Message::Data(data) => (self.sockets.get(&data.channel_id()), None),
                Message::Response(response) => (None, self.translate_response(response)?),
                Message::Request(_) => (None, None),
            };

            let bytes = &self.state.from_session[sent..sent + length];
            match socket.map(|socket| SockRef::from(socket).send(&bytes[INTERLEAVED_PREFIX_LEN..]))
            {
                Some(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => break false,
                // Other errors only report that an earlier packet found the client's port closed.
                Some(_) => {}
                None => self
                    .state
                    .to_client
                    .extend(translated.as_deref().unwrap_or(bytes)),
            }
            sent += length;
            if sent >= BURST_BYTES {
                break false;
            }
        };

        self.state.from_session.drain(..sent);
        Ok(is_done)
    }

    /// Opens a track's sockets when its SETUP succeeds. Returns `None` for any other response.
    fn translate_response(
        &mut self,
        mut response: Response<Vec<u8>>,
    ) -> io::Result<Option<Vec<u8>>> {
        let agreed = response
            .text(&headers::TRANSPORT)
            .filter(|_| response.status() == StatusCode::Ok)
            .unwrap_or_default();
        let Some((channel, _)) = interleaved(agreed).flatten() else {
            return Ok(None);
        };
        let Some(ports) = self.state.tracks.get(usize::from(channel / 2)).copied() else {
            return Ok(None);
        };

        let own = [self.state.port, self.state.port + 1];
        for (index, channel) in [channel, channel + 1].into_iter().enumerate() {
            let peer = SocketAddr::new(self.ends.peer.ip(), ports[index]);
            let socket = shared_socket(
                SocketAddr::new(self.ends.local.ip(), own[index]),
                Some(peer),
            )?;
            if self.sockets.insert(channel, socket).is_some() {
                return Err(io::Error::other("the client mixes UDP and TCP"));
            }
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
}

impl AsyncRead for Bridge {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut inner = self.lock();
        while inner.state.to_session.is_empty() && ready!(inner.poll_receive(context))? {}

        let bytes = &mut inner.state.to_session;
        buffer.put_slice(
            bytes
                .drain(..bytes.len().min(buffer.remaining()))
                .as_slice(),
        );
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Bridge {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut inner = self.lock();
        ready!(inner.poll_send(context))?;

        let accepted = bytes.len().min(BATCH_BYTES);
        inner
            .state
            .from_session
            .extend_from_slice(&bytes[..accepted]);
        _ = inner.poll_send(context)?;
        Poll::Ready(Ok(accepted))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.lock().poll_send(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut inner = self.lock();
        ready!(inner.poll_send(context))?;
        Pin::new(&mut inner.tcp).poll_shutdown(context)
    }
}

impl std::fmt::Debug for Bridge {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Bridge")
    }
}
