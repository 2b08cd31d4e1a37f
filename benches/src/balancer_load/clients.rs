//! Cameras and viewers that cost little CPU. Each frame ends with its number and its send time, so
//! a viewer can count lost frames and measure their delay. The frames cannot be decoded.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf as _, BufMut as _, BytesMut};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

pub const SDP: &str = "v=0\r\no=- 0 0 IN IP4 127.0.0.1\r\ns=camera\r\nc=IN IP4 0.0.0.0\r\nt=0 0\r\nm=video 0 RTP/AVP 96\r\n\
    a=rtpmap:96 H264/90000\r\na=fmtp:96 packetization-mode=1; sprop-parameter-sets=Z0LAHtkDxWhAAAADAEAAAAwDxYuS,aMuMsg==\r\n\
    a=control:trackID=0\r\n";

const PAYLOAD_BYTES: usize = 1_300;

/// The length of the trailer at the end of each frame. It holds the frame's number and send time as
/// 16 hexadecimal digits each, which cannot form an H.264 start code.
const TRAILER_BYTES: usize = 32;

const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// A viewer that has received no keyframe after this time is recorded as having taken this long.
const START_TIMEOUT: Duration = Duration::from_secs(60);

static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

#[derive(Debug, Clone, Copy)]
pub struct Video {
    pub bits_per_second: usize,
    pub frames_per_second: u32,
    /// The keyframe interval in frames.
    pub keyframe_interval: u32,
}

#[derive(Debug, Clone)]
pub struct Endpoint {
    pub address: SocketAddr,
    /// The credentials in the form `user:password`, if the server requires any.
    pub credentials: Option<String>,
}

impl Endpoint {
    pub const fn open(address: SocketAddr) -> Self {
        Self {
            address,
            credentials: None,
        }
    }
}

/// An RTSP connection.
pub struct Link {
    pub socket: TcpStream,
    pub received: BytesMut,
    /// The header lines that every request repeats.
    headers: String,
}

impl Link {
    pub fn new(socket: TcpStream) -> Result<Self> {
        socket.set_nodelay(true)?;
        Ok(Self {
            socket,
            received: BytesMut::new(),
            headers: String::new(),
        })
    }

    pub async fn connect(to: &Endpoint) -> Result<Self> {
        let header = |credentials| {
            format!(
                "Authorization: Basic {}\r\n",
                BASE64_STANDARD.encode(credentials)
            )
        };
        let headers = to.credentials.as_ref().map(header).unwrap_or_default();
        Ok(Self {
            headers,
            ..Self::new(TcpStream::connect(to.address).await?)?
        })
    }

    /// Returns the next interleaved packet or RTSP message. Cancel safe.
    pub async fn next(&mut self) -> Result<BytesMut> {
        loop {
            if let Some(item) = self.buffered() {
                return Ok(item);
            }
            self.received.reserve(32 * 1024);
            ensure!(
                self.socket.read_buf(&mut self.received).await? > 0,
                "the connection was closed"
            );
        }
    }

    pub fn buffered(&mut self) -> Option<BytesMut> {
        let length = match &self.received[..] {
            [b'$', _, high, low, ..] => 4 + usize::from(u16::from_be_bytes([*high, *low])),
            [] | [b'$', ..] => return None,
            text => {
                let head = text.windows(4).position(|bytes| bytes == b"\r\n\r\n")? + 4;
                head + header(&text[..head], "Content-Length")
                    .and_then(|length| length.parse().ok())
                    .unwrap_or(0)
            }
        };
        (length <= self.received.len()).then(|| self.received.split_to(length))
    }

    async fn send(&mut self, method: &str, url: &str, rest: &str) -> Result<()> {
        let request = format!(
            "{method} {url} RTSP/1.0\r\nCSeq: 1\r\n{}{rest}",
            self.headers
        );
        Ok(self.socket.write_all(request.as_bytes()).await?)
    }

    /// Sends an RTSP request and waits for its response. `rest` holds any further header lines, the
    /// empty line and the body.
    pub async fn call(&mut self, method: &str, url: &str, rest: &str) -> Result<()> {
        self.send(method, url, rest).await?;
        let mut response = self.next().await?;
        while response[0] == b'$' {
            response = self.next().await?;
        }

        ensure!(
            response.starts_with(b"RTSP/1.0 200"),
            "{method}: {}",
            String::from_utf8_lossy(&response)
        );

        if method == "SETUP" {
            let session = header(&response, "Session").context("no session")?;
            self.headers += &format!(
                "Session: {}\r\n",
                session.split(';').next().unwrap_or_default()
            );
        }
        Ok(())
    }
}

pub fn header<'a>(message: &'a [u8], name: &str) -> Option<&'a str> {
    let mut fields = std::str::from_utf8(message)
        .ok()?
        .lines()
        .filter_map(|line| line.split_once(':'));
    fields
        .find(|(field, _)| field.eq_ignore_ascii_case(name))
        .map(|(_, value)| value.trim())
}

/// Dropping it closes its connection.
pub struct Camera {
    _task: JoinSet<Result<()>>,
}

impl Camera {
    /// Starts publishing `stream` over RTSP, and returns once the server has accepted the RECORD
    /// request.
    pub async fn start(to: &Endpoint, stream: &str, video: Video) -> Result<Self> {
        let mut link = Link::connect(to).await?;
        let url = format!("rtsp://{}/{stream}", to.address);
        let description = format!(
            "Content-Type: application/sdp\r\nContent-Length: {}\r\n\r\n{SDP}",
            SDP.len()
        );
        link.call("ANNOUNCE", &url, &description).await?;

        let transport = "Transport: RTP/AVP/TCP;unicast;interleaved=0-1;mode=record\r\n\r\n";
        link.call("SETUP", &format!("{url}/trackID=0"), transport)
            .await?;
        link.call("RECORD", &url, "\r\n").await?;

        let mut task = JoinSet::new();
        task.spawn(publish(link.socket, video));
        Ok(Self { _task: task })
    }
}

async fn publish(mut socket: TcpStream, video: Video) -> Result<()> {
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / video.frames_per_second);
    let packets =
        (video.bits_per_second / 8 / video.frames_per_second as usize / PAYLOAD_BYTES).max(2);
    let ssrc = uuid::Uuid::new_v4().as_u128() as u32;
    let mut sequence = 0_u16;
    let mut frame = Vec::new();
    for number in 0_u32.. {
        ticks.tick().await;
        // Discard receiver reports.
        _ = socket.try_read(&mut [0; 1024]);
        let timestamp = number.wrapping_mul(90_000 / video.frames_per_second);
        let nal_type = if number.is_multiple_of(video.keyframe_interval) {
            5
        } else {
            1
        };
        frame.clear();
        if nal_type == 5 {
            // An RTCP sender report (RFC 3550, section 6.4.1).
            let now = std::time::UNIX_EPOCH.elapsed()?;
            frame.put_slice(&[b'$', 1, 0, 28, 0x80, 200, 0, 6]);
            let ntp = [
                (now.as_secs() + 2_208_988_800) as u32,
                ((u64::from(now.subsec_nanos()) << 32) / 1_000_000_000) as u32,
            ];
            [ssrc, ntp[0], ntp[1], timestamp, 0, 0]
                .into_iter()
                .for_each(|word| frame.put_u32(word));
        }

        for index in 0..packets {
            let is_first = u8::from(index == 0);
            let is_last = u8::from(index + 1 == packets);
            frame.put_slice(&[b'$', 0]);
            frame.put_u16(12 + 2 + PAYLOAD_BYTES as u16);
            frame.put_slice(&[0x80, 96 | is_last << 7]);
            frame.put_u16(sequence);
            frame.put_u32(timestamp);
            frame.put_u32(ssrc);

            // An FU-A fragment (RFC 6184, section 5.8).
            frame.put_slice(&[0x7c, is_first << 7 | is_last << 6 | nal_type]);
            frame.put_bytes(0x88, PAYLOAD_BYTES);
            sequence = sequence.wrapping_add(1);
        }

        frame.truncate(frame.len() - TRAILER_BYTES);
        frame.put_slice(format!("{number:016x}{:016x}", EPOCH.elapsed().as_micros()).as_bytes());
        socket.write_all(&frame).await?;
    }

    Ok(())
}

/// What a viewer has received.
#[derive(Debug, Default)]
pub struct Received {
    /// For each frame, the time from when the camera sent it until the viewer received it.
    pub delays: Vec<Duration>,
    pub lost: u64,
}

#[derive(Debug, Default)]
struct ViewerState {
    first_keyframe_after: Option<Duration>,
    received: Received,
}

/// Dropping it closes its connection.
pub struct Viewer {
    state: Arc<Mutex<ViewerState>>,
    _task: JoinSet<()>,
}

impl Viewer {
    /// Starts a viewer that retries until the stream is available. The viewer does not reconnect
    /// once it has received a keyframe.
    pub fn start(from: &Endpoint, stream: &str) -> Self {
        let state = Arc::<Mutex<ViewerState>>::default();
        let mut task = JoinSet::new();
        let began = Instant::now();
        let from = from.clone();
        let stream = stream.to_owned();
        let shared = Arc::clone(&state);
        task.spawn(async move {
            while let Err(error) = watch(&from, &stream, began, &shared).await {
                if shared
                    .lock()
                    .expect("no panic")
                    .first_keyframe_after
                    .is_some()
                {
                    return eprintln!("a viewer of {stream} was disconnected: {error}");
                }
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        });

        Self { state, _task: task }
    }

    /// Returns and resets the viewer's frame statistics since the previous call.
    pub fn take(&self) -> Received {
        std::mem::take(&mut self.state.lock().expect("no panic").received)
    }
}

/// Waits for the viewers, and returns how long each took to receive a keyframe, in ascending order.
pub async fn first_keyframes(viewers: &[Viewer]) -> Vec<Duration> {
    let times = || {
        viewers
            .iter()
            .map(|viewer| viewer.state.lock().expect("no panic").first_keyframe_after)
    };
    let began = Instant::now();
    while times().any(|time| time.is_none()) && began.elapsed() < START_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    let mut times: Vec<_> = times().map(|time| time.unwrap_or(START_TIMEOUT)).collect();
    times.sort();
    times
}

async fn watch(
    from: &Endpoint,
    stream: &str,
    began: Instant,
    state: &Mutex<ViewerState>,
) -> Result<()> {
    let mut link = Link::connect(from).await?;
    let url = format!("rtsp://{}/{stream}", from.address);
    link.call("DESCRIBE", &url, "Accept: application/sdp\r\n\r\n")
        .await?;
    link.call(
        "SETUP",
        &format!("{url}/trackID=0"),
        "Transport: RTP/AVP/TCP;unicast;interleaved=0-1\r\n\r\n",
    )
    .await?;
    link.call("PLAY", &url, "\r\n").await?;

    let mut previous = None;
    let mut kept_alive = Instant::now();
    loop {
        let mut packet = link.next().await?;
        let &[
            b'$',
            0,
            _,
            _,
            _,
            0x80..=0xff,
            _,
            _,
            _,
            _,
            _,
            _,
            _,
            _,
            _,
            _,
            0x7c,
            fragment,
            ..,
        ] = &packet[..]
        else {
            continue;
        };

        packet.advance(packet.len().saturating_sub(TRAILER_BYTES));
        let field = |digits: &[u8]| u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok();
        let (number, sent) = packet.split_at(packet.len() / 2);
        let (number, sent) = field(number)
            .zip(field(sent))
            .context("a frame is damaged")?;
        {
            let mut state = state.lock().expect("no panic");
            if fragment & 0x1f == 5 {
                state
                    .first_keyframe_after
                    .get_or_insert_with(|| began.elapsed());
            }

            state
                .received
                .delays
                .push(EPOCH.elapsed().saturating_sub(Duration::from_micros(sent)));
            state.received.lost += previous
                .replace(number)
                .map_or(0, |previous| number.saturating_sub(previous + 1));
        }

        if kept_alive.elapsed() >= KEEP_ALIVE_INTERVAL {
            kept_alive = Instant::now();
            link.send("OPTIONS", &url, "\r\n").await?;
        }
    }
}
