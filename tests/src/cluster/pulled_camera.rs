//! Test cameras that the fleet pulls. Like a real camera, each gives every connection its own
//! sequence numbers, timestamps and SSRC, so only the content shows that two connections carry the
//! same frames.
//!
//! ```text
//! ffmpeg --> mock server <-- proxy that renumbers each connection <-- ingestion nodes
//! ```

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::{Buf as _, BytesMut};
use mediamtx_config::Credential;
use mtxfleet_wire::{NodeId, Role};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::address::Loopback;
use super::camera::{Camera, CameraKind};
use super::media_server::{Listeners, MediaServer};
use super::process::ProcessSpec;
use super::programs;
use super::wait::{TIMEOUT, wait_for};
use crate::server_binary;

/// The maximum size of an RTSP message or interleaved packet in bytes.
const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// A camera that serves RTSP. Dropping it stops it.
#[derive(Debug)]
pub struct PulledCamera {
    /// The camera's path, which is also its stream name in the fleet.
    pub name: String,
    pub kind: CameraKind,
    at: SocketAddr,
    renumbering: JoinHandle<()>,
    sender: Camera,
    _server: MediaServer,
}

impl PulledCamera {
    /// Starts the camera and waits until it is streaming.
    ///
    /// # Errors
    /// Fails if ffmpeg or the mock server does not start.
    pub async fn start(name: &str, kind: CameraKind, dir: &Path, logs: &Path) -> Result<Self> {
        let mut loopback = Loopback::next();
        let dir = dir.join(format!("camera-{name}"));
        std::fs::create_dir(&dir).with_context(|| dir.display().to_string())?;
        let id = NodeId::new(format!("camera-{name}"))?;
        let binary = server_binary::find_mock()?;
        let listeners = Listeners::next(&mut loopback)?;
        let unused_credential = Credential::new("nobody", "nothing");
        let mut server = MediaServer::start(
            &binary,
            &id,
            Role::Ingestion,
            listeners,
            &unused_credential,
            &dir,
            logs,
        )?;

        server.wait_ready().await?;
        let mut sender = Camera::start(name, kind, &listeners.rtsp.to_string(), logs)?;
        let at = loopback.port()?;
        let listener = TcpListener::bind(at)
            .await
            .with_context(|| format!("{at} for camera {name}"))?;
        let renumbering = tokio::spawn(serve(listener, listeners.rtsp));
        let streams = format!("http://{}/v3/paths/get/{name}", listeners.api);
        wait_for(
            format!("camera {name} to deliver"),
            TIMEOUT,
            async || -> Result<()> {
                sender.process.check_alive()?;
                super::agent::client()
                    .get(&streams)
                    .send()
                    .await?
                    .error_for_status()?;
                Ok(())
            },
        )
        .await?;

        Ok(Self {
            name: name.to_owned(),
            kind,
            at,
            renumbering,
            sender,
            _server: server,
        })
    }

    #[must_use]
    pub fn url(&self) -> String {
        format!("rtsp://{}/{}", self.at, self.name)
    }

    /// Checks that the camera is still running.
    ///
    /// # Errors
    ///
    /// Fails if the camera's ffmpeg has exited.
    pub fn check_alive(&mut self) -> Result<()> {
        self.sender.process.check_alive()
    }
}

impl Drop for PulledCamera {
    fn drop(&mut self) {
        self.renumbering.abort();
    }
}

/// Publishes a [`PulledCamera`]'s stream to the fleet. Like a real publishing camera, it reconnects
/// after a disconnect, and the frames in between are lost.
#[derive(Debug)]
pub struct Publisher {
    supervision: JoinHandle<()>,
}

impl Publisher {
    /// Publishes to `rtsp://TO/NAME`.
    ///
    /// # Errors
    /// Fails if ffmpeg is not installed or cannot be started.
    pub fn start(camera: &PulledCamera, to: SocketAddr, logs: &Path) -> Result<Self> {
        Self::publish(
            camera,
            &[
                "-f",
                "rtsp",
                "-rtsp_transport",
                "tcp",
                &format!("rtsp://{to}/{}", camera.name),
            ],
            logs,
        )
    }

    /// Publishes to `rtmp://TO/NAME`.
    ///
    /// # Errors
    /// Fails if ffmpeg is not installed or cannot be started.
    pub fn by_rtmp(camera: &PulledCamera, to: SocketAddr, logs: &Path) -> Result<Self> {
        Self::publish(
            camera,
            &["-f", "flv", &format!("rtmp://{to}/{}", camera.name)],
            logs,
        )
    }

    fn publish(camera: &PulledCamera, to: &[&str], logs: &Path) -> Result<Self> {
        let from = camera.url();
        let args = [
            "-hide_banner",
            "-loglevel",
            "warning",
            "-nostdin",
            "-fflags",
            "nobuffer",
            "-analyzeduration",
            "0",
        ];
        let args = args
            .into_iter()
            .chain(["-rtsp_transport", "tcp", "-i", &from, "-c", "copy"]);
        let args = args.chain(to.iter().copied());
        let spec = ProcessSpec::new(
            format!("publisher-{}", camera.name),
            programs::find("ffmpeg")?,
        )
        .args(args);
        let mut process = spec.start(logs)?;
        let supervision = tokio::spawn(async move {
            loop {
                if process.ended().is_some() && process.restart().is_err() {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });

        Ok(Self { supervision })
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.supervision.abort();
    }
}

async fn serve(listener: TcpListener, server: SocketAddr) {
    let mut connections = tokio::task::JoinSet::new();
    loop {
        match listener.accept().await {
            Ok((client, _)) => _ = connections.spawn(proxy(client, server)),
            // The likely cause is too many open files, which is temporary.
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
        while connections.try_join_next().is_some() {}
    }
}

/// Proxies one connection, renumbering the server's packets, until either side closes.
async fn proxy(client: TcpStream, server: SocketAddr) {
    let Ok(server) = TcpStream::connect(server).await else {
        return;
    };
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    let upwards = tokio::io::copy(&mut from_client, &mut to_server);
    let downwards = async {
        let offsets = Offsets::random();
        let mut buffer = BytesMut::new();
        while from_server.read_buf(&mut buffer).await? > 0 && buffer.len() < MAX_MESSAGE_BYTES {
            while let Some(message) = next_message(&mut buffer, &offsets) {
                to_client.write_all(&message).await?;
            }
        }
        std::io::Result::Ok(())
    };

    tokio::select! {
        _ = upwards => {}
        _ = downwards => {}
    }
}

/// The random offsets added to a connection's RTP header fields. Each track gets different offsets.
struct Offsets(uuid::Uuid);

impl Offsets {
    fn random() -> Self {
        Self(uuid::Uuid::new_v4())
    }

    /// Returns the offsets for the sequence number, timestamp and SSRC of the track on this
    /// interleaved channel.
    fn for_channel(&self, channel: u8) -> (u16, u32, u32) {
        let (high, low) = self.0.as_u64_pair();
        let mixed = (high ^ low.rotate_left(u32::from(channel / 2) * 7 + 1))
            .wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (mixed as u16, (mixed >> 16) as u32, (mixed >> 32) as u32)
    }
}

/// Removes the server's next message from the buffer and renumbers it. Returns `None` if the
/// message is incomplete.
fn next_message(buffer: &mut BytesMut, offsets: &Offsets) -> Option<Vec<u8>> {
    if buffer.first() == Some(&b'$') {
        let length = 4 + usize::from(u16::from_be_bytes([*buffer.get(2)?, *buffer.get(3)?]));
        let mut message = buffer.get(..length)?.to_vec();
        buffer.advance(length);
        let channel = message[1];
        let offsets = offsets.for_channel(channel);
        match channel % 2 {
            0 => renumber_rtp(&mut message[4..], offsets),
            _ => renumber_rtcp(&mut message[4..], offsets),
        }
        return Some(message);
    }

    let head = buffer.windows(4).position(|bytes| bytes == b"\r\n\r\n")? + 4;
    let text = String::from_utf8_lossy(&buffer[..head]).into_owned();
    let length_of_body = text
        .lines()
        .filter_map(|line| line.split_once(':'))
        .find(|(name, _)| name.eq_ignore_ascii_case("content-length"))
        .and_then(|(_, value)| value.trim().parse::<usize>().ok())
        .unwrap_or(0);
    let body = buffer.get(head..head + length_of_body)?.to_vec();
    buffer.advance(head + length_of_body);

    // Drop RTP-Info and the SSRC, which would reveal the original numbers. Both are optional for
    // cameras.
    let kept = text
        .split_inclusive("\r\n")
        .filter(|line| !line.to_ascii_lowercase().starts_with("rtp-info:"));
    let mut message: Vec<u8> = kept.map(without_ssrc).collect::<String>().into_bytes();
    message.extend(body);
    Some(message)
}

/// Removes `;ssrc=01234567` from a `Transport` header line.
fn without_ssrc(line: &str) -> String {
    match line.split_once(";ssrc=") {
        Some((before, rest)) => format!(
            "{before}{}",
            rest.trim_start_matches(|c: char| c.is_ascii_hexdigit())
        ),
        None => line.to_owned(),
    }
}

/// Adds the offsets to an RTP header (RFC 3550, section 5.1).
fn renumber_rtp(packet: &mut [u8], (sequence, timestamp, ssrc): (u16, u32, u32)) {
    if packet.len() < 12 {
        return;
    }
    let number = u16::from_be_bytes([packet[2], packet[3]]).wrapping_add(sequence);
    packet[2..4].copy_from_slice(&number.to_be_bytes());
    add(&mut packet[4..8], timestamp);
    add(&mut packet[8..12], ssrc);
}

/// Adds the offsets to the SSRC of each packet in an RTCP compound packet, and to a sender report's
/// RTP timestamp (RFC 3550, section 6).
fn renumber_rtcp(mut packet: &mut [u8], (_, timestamp, ssrc): (u16, u32, u32)) {
    const SENDER_REPORT: u8 = 200;
    while packet.len() >= 8 {
        let length = 4 * (1 + usize::from(u16::from_be_bytes([packet[2], packet[3]])));
        if length > packet.len() {
            return;
        }
        let (this, rest) = packet.split_at_mut(length);
        add(&mut this[4..8], ssrc);
        if this[1] == SENDER_REPORT && length >= 20 {
            add(&mut this[16..20], timestamp);
        }
        packet = rest;
    }
}

fn add(number: &mut [u8], offset: u32) {
    if let Ok(bytes) = <[u8; 4]>::try_from(&*number) {
        number.copy_from_slice(&u32::from_be_bytes(bytes).wrapping_add(offset).to_be_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renumbers_complete_packets_and_drops_rtp_info() {
        let offsets = Offsets(uuid::Uuid::from_u128(7));
        let rtp = [
            b"$\0\0\x0e".as_slice(),
            &[0x80, 96, 255, 255],
            &[0; 8],
            b"xy",
        ]
        .concat();
        let answer =
            b"RTSP/1.0 200 OK\r\nRTP-Info: url=a;seq=1\r\nContent-Length: 3\r\n\r\nabc".to_vec();
        let mut buffer = BytesMut::from([answer, rtp.clone()].concat().as_slice());
        let whole = buffer.len();
        let mut cut = buffer.split_to(20);

        assert_eq!(
            next_message(&mut cut, &offsets),
            None,
            "the message is incomplete"
        );

        cut.unsplit(buffer);
        let mut buffer = cut;
        assert_eq!(buffer.len(), whole);

        let text = next_message(&mut buffer, &offsets).expect("whole");
        assert_eq!(text, b"RTSP/1.0 200 OK\r\nContent-Length: 3\r\n\r\nabc");
        let packet = next_message(&mut buffer, &offsets).expect("whole");
        let (sequence, ..) = offsets.for_channel(0);
        assert_eq!(
            packet[6..8],
            65_535_u16.wrapping_add(sequence).to_be_bytes()
        );
        assert_eq!((packet.len(), &packet[16..]), (rtp.len(), b"xy".as_slice()));
        assert_ne!(packet[8..16], rtp[8..16]);
        assert!(buffer.is_empty());

        let other = Offsets(uuid::Uuid::from_u128(8));
        assert_ne!(
            other.for_channel(0),
            offsets.for_channel(0),
            "another connection"
        );
        assert_ne!(
            offsets.for_channel(2),
            offsets.for_channel(0),
            "another track"
        );
    }
}
