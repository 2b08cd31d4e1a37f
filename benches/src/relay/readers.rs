//! Minimal RTSP readers that only count the bytes they receive.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use mtxfleet_ai_client::Tls;
use mtxfleet_tests::cluster::wait::{TIMEOUT, wait_for};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::cameras::{BITRATE, read_message};

/// An empty RTCP receiver report on the second channel. MediaMTX closes sessions that are idle for
/// a minute.
const REPORT: &[u8] = b"$\x01\x00\x08\x80\xc9\x00\x01\x00\x00\x00\x01";
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// A group of readers. Dropping it closes their connections.
pub struct Readers {
    /// The bytes that each reader has received.
    counts: Vec<Arc<AtomicU64>>,
    _tasks: JoinSet<()>,
}

impl Readers {
    /// Starts one reader for each of `cam1` to `camN`, and waits until all are receiving.
    ///
    /// # Errors
    /// Fails if a reader is refused or times out.
    pub async fn start(server: SocketAddr, streams: usize) -> Result<Self> {
        let mut counts = Vec::new();
        let mut tasks = JoinSet::new();
        for number in 1..=streams {
            let stream = format!("cam{number}");
            let access = Access::default();
            let opened = open(server, &stream, &access);
            let opened = tokio::time::timeout(Duration::from_secs(15), opened)
                .await
                .context("no answer");
            let (socket, _) = opened
                .flatten()
                .with_context(|| format!("{stream} at {server}"))?;
            let count = Arc::<AtomicU64>::default();
            counts.push(Arc::clone(&count));
            tasks.spawn(drain(socket, count));
        }

        // The server answers PLAY before the next keyframe, so wait for data too.
        let flows = async || {
            counts
                .iter()
                .all(|count| count.load(Relaxed) > 0)
                .then_some(())
                .ok_or("not yet")
        };
        wait_for("every reader's first packet", TIMEOUT, flows).await?;
        Ok(Self {
            counts,
            _tasks: tasks,
        })
    }

    pub fn bytes(&self) -> Vec<u64> {
        self.counts
            .iter()
            .map(|count| count.load(Relaxed))
            .collect()
    }

    /// Checks that each reader received at least 90% of its camera's data since `before`.
    ///
    /// # Errors
    /// Fails otherwise, because the measured cost would then be meaningless.
    pub fn check(&self, before: &[u64], passed: Duration) -> Result<()> {
        let wanted = BITRATE as f64 / 8.0 * passed.as_secs_f64();
        for (at, (now, before)) in self.bytes().into_iter().zip(before).enumerate() {
            let got = (now - before) as f64;
            ensure!(
                got > 0.9 * wanted,
                "the reader of cam{} got {got} of {wanted} bytes",
                at + 1
            );
        }
        Ok(())
    }
}

/// A single reader. Dropping it closes its connection.
pub struct Watching {
    count: Arc<AtomicU64>,
    _task: JoinSet<()>,
}

impl Watching {
    /// Opens the stream and waits for the first packet.
    ///
    /// # Errors
    /// Fails if the reader is refused or disconnected.
    pub async fn start(server: SocketAddr, stream: &str, access: &Access) -> Result<Self> {
        let (mut socket, mut buffer) = open(server, stream, access).await?;
        if buffer.is_empty() {
            ensure!(
                socket.read_buf(&mut buffer).await? > 0,
                "closed before the first packet"
            );
        }

        let count = Arc::<AtomicU64>::default();
        let mut task = JoinSet::new();
        task.spawn(drain(socket, Arc::clone(&count)));
        Ok(Self { count, _task: task })
    }

    pub fn bytes(&self) -> u64 {
        self.count.load(Relaxed)
    }
}

/// The TLS settings and credentials that a reader connects with.
#[derive(Default)]
pub struct Access {
    pub tls: Option<Tls>,
    /// User and password.
    pub credentials: Option<(&'static str, &'static str)>,
}

trait Connection: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Connection for T {}
type Socket = Box<dyn Connection>;

/// Opens a stream. Returns the socket and any bytes received after the PLAY response.
async fn open(server: SocketAddr, stream: &str, access: &Access) -> Result<(Socket, Vec<u8>)> {
    let plain = TcpStream::connect(server).await?;
    let mut socket: Socket = match &access.tls {
        Some(tls) => Box::new(tls.wrap(plain).await?),
        None => Box::new(plain),
    };
    let scheme = if access.tls.is_some() {
        "rtsps"
    } else {
        "rtsp"
    };
    let credentials = access.credentials.map(|(user, password)| {
        let both = BASE64_STANDARD.encode(format!("{user}:{password}"));
        format!("\r\nAuthorization: Basic {both}")
    });
    let credentials = credentials.unwrap_or_default();
    let mut buffer = Vec::new();
    let url = format!("{scheme}://{server}/{stream}");
    let accept = format!("Accept: application/sdp{credentials}");
    let described = ask(&mut socket, &mut buffer, 1, "DESCRIBE", &url, &accept).await?;
    let length = header(&described, "content-length")
        .and_then(|text| text.parse().ok())
        .unwrap_or(0);

    while buffer.len() < length {
        ensure!(
            socket.read_buf(&mut buffer).await? > 0,
            "the connection closed in the middle of the SDP"
        );
    }

    let sdp = String::from_utf8_lossy(&buffer.drain(..length).collect::<Vec<_>>()).into_owned();
    let control = sdp
        .lines()
        .rev()
        .find_map(|line| line.strip_prefix("a=control:"))
        .context("no control")?;
    let base = header(&described, "content-base").unwrap_or_else(|| format!("{url}/"));
    let track = if control.starts_with("rtsp") {
        control.to_owned()
    } else {
        format!("{base}{control}")
    };
    let transport = format!("Transport: RTP/AVP/TCP;unicast;interleaved=0-1{credentials}");
    let set_up = ask(&mut socket, &mut buffer, 2, "SETUP", &track, &transport).await?;
    let session = header(&set_up, "session").context("no session")?;
    let session = format!(
        "Session: {}{credentials}",
        session.split(';').next().unwrap_or_default()
    );

    ask(&mut socket, &mut buffer, 3, "PLAY", &base, &session).await?;
    Ok((socket, buffer))
}

async fn ask(
    socket: &mut Socket,
    buffer: &mut Vec<u8>,
    sequence: u32,
    method: &str,
    url: &str,
    more: &str,
) -> Result<String> {
    let request = format!("{method} {url} RTSP/1.0\r\nCSeq: {sequence}\r\n{more}\r\n\r\n");
    socket.write_all(request.as_bytes()).await?;
    let answer = read_message(socket, buffer).await?;
    ensure!(answer.starts_with("RTSP/1.0 200"), "{method}: {answer}");
    Ok(answer)
}

fn header(answer: &str, name: &str) -> Option<String> {
    let named = |line: &str| {
        line.split_once(':')
            .filter(|(of, _)| of.eq_ignore_ascii_case(name))
            .map(|(_, v)| v.trim().to_owned())
    };
    answer.lines().find_map(named)
}

/// Reads and counts bytes, and sends keep-alives. Callers detect a closed connection because its
/// count stops growing.
async fn drain(socket: Socket, count: Arc<AtomicU64>) {
    let (mut from, mut to) = tokio::io::split(socket);
    let read = async {
        let mut bytes = vec![0; 64 * 1024];
        while let Ok(read @ 1..) = from.read(&mut bytes).await {
            count.fetch_add(read as u64, Relaxed);
        }
    };
    let report = async {
        tokio::time::sleep(REPORT_INTERVAL).await;
        while to.write_all(REPORT).await.is_ok() && to.flush().await.is_ok() {
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    };

    tokio::select! { () = read => {}, () = report => {} }
}
