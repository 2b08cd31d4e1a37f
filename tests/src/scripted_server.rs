//! An RTSP server over TCP that sends packets supplied by the test. It simulates a camera that
//! misbehaves or never responds.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::{BufMut as _, Bytes, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::tcp::OwnedWriteHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, broadcast};
use tokio::task::{JoinHandle, JoinSet};

use crate::publisher::{Media, sdp};

/// How the server treats each connection.
#[derive(Debug, Clone)]
pub enum Script {
    /// Accepts the connection and never responds.
    Mute,
    /// Serves these tracks. [`ScriptedServer::send`] sends packets to all clients that are playing.
    Plays(Vec<Media>),
}

/// The running server. Dropping it stops it.
#[derive(Debug)]
pub struct ScriptedServer {
    pub address: SocketAddr,
    packets: broadcast::Sender<(usize, Bytes)>,
    task: JoinHandle<()>,
}

impl ScriptedServer {
    /// Starts an RTSP server at `address` that behaves as `script` describes.
    ///
    /// # Errors
    ///
    /// Fails if the address is in use.
    pub async fn start(address: SocketAddr, script: Script) -> Result<Self> {
        let listener = TcpListener::bind(address).await?;
        let packets = broadcast::Sender::new(4096);
        let to_readers = packets.clone();
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((socket, _)) = listener.accept().await {
                let script = script.clone();
                let packets = to_readers.clone();
                connections.spawn(async move {
                    let served = match script {
                        Script::Mute => mute(socket).await,
                        Script::Plays(medias) => play(socket, &medias, &packets).await,
                    };
                    served.unwrap_or_else(|error| eprintln!("scripted server: {error:#}"));
                });
                while connections.try_join_next().is_some() {}
            }
        });

        Ok(Self {
            address,
            packets,
            task,
        })
    }

    /// Sends an RTP packet on a track to every client that is playing.
    pub fn send(&self, track: usize, packet: &Bytes) {
        let _ = self.packets.send((track, packet.clone()));
    }
}

impl Drop for ScriptedServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn mute(mut socket: TcpStream) -> Result<()> {
    let mut bytes = [0; 1024];
    while socket.read(&mut bytes).await? > 0 {}
    Ok(())
}

async fn play(
    socket: TcpStream,
    medias: &[Media],
    packets: &broadcast::Sender<(usize, Bytes)>,
) -> Result<()> {
    socket.set_nodelay(true)?;
    let (reader, writer) = socket.into_split();
    let mut reader = BufReader::new(reader);
    let writer = Arc::new(Mutex::new(writer));
    let mut playing = JoinSet::new();
    while let Some(request) = request(&mut reader).await? {
        let header = |name: &str| {
            request
                .lines()
                .find_map(|line| line.strip_prefix(name))
                .map(str::trim)
        };
        let sequence = header("CSeq:").context("no CSeq")?;
        let method = request.split(' ').next().unwrap_or_default();
        let (more, body) = match method {
            "DESCRIBE" => ("Content-Type: application/sdp\r\n".to_owned(), sdp(medias)),
            "SETUP" => (
                format!(
                    "Transport: {}\r\n",
                    header("Transport:").context("no Transport")?
                ),
                String::new(),
            ),
            _ => (String::new(), String::new()),
        };

        // Subscribe before responding, so that no packet sent after the response is missed.
        let mut subscribed = (method == "PLAY").then(|| packets.subscribe());
        let length = body.len();
        let answer = format!(
            "RTSP/1.0 200 OK\r\nCSeq: {sequence}\r\nSession: 1\r\n\
             {more}Content-Length: {length}\r\n\r\n{body}"
        );
        writer.lock().await.write_all(answer.as_bytes()).await?;
        if let Some(packets) = subscribed.take() {
            playing.spawn(forward_packets(packets, Arc::clone(&writer)));
        }

        if method == "TEARDOWN" {
            break;
        }
    }

    Ok(())
}

async fn forward_packets(
    mut packets: broadcast::Receiver<(usize, Bytes)>,
    writer: Arc<Mutex<OwnedWriteHalf>>,
) {
    while let Ok((track, packet)) = packets.recv().await {
        let mut framed = BytesMut::with_capacity(4 + packet.len());
        framed.put_slice(&[b'$', 2 * track as u8]);
        framed.put_u16(packet.len() as u16);
        framed.put_slice(&packet);
        if writer.lock().await.write_all(&framed).await.is_err() {
            return;
        }
    }
}

/// Reads the header of the next request, skipping the client's interleaved RTCP. Returns `None` if
/// the connection closes or is idle for two minutes.
async fn request(reader: &mut BufReader<tokio::net::tcp::OwnedReadHalf>) -> Result<Option<String>> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let Ok(Ok(byte)) = tokio::time::timeout(Duration::from_secs(120), reader.read_u8()).await
        else {
            return Ok(None);
        };
        if head.is_empty() && byte == b'$' {
            reader.read_u8().await?;
            let length = reader.read_u16().await?;
            reader.read_exact(&mut vec![0; usize::from(length)]).await?;
            continue;
        }
        head.push(byte);
    }

    Ok(Some(String::from_utf8_lossy(&head).into_owned()))
}
