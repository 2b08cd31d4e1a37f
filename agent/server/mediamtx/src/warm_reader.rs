//! One reader that keeps one stream open: RTSP 1.0 over TCP (RFC 2326), every track interleaved, every byte thrown
//! away unread.
//!
//! ```text
//! DESCRIBE -> SETUP of each track -> PLAY -> throw away, a sign of life every 20 s -> TEARDOWN
//! ```

use std::cell::RefCell;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use mtxfleet_ai_client::Tls;
use mtxfleet_wire::StreamName;
use tokio::net::TcpStream;
use tokio::time::{Instant, MissedTickBehavior, timeout};

use super::WarmerSettings;
use super::rtsp::{Answer, Connection, WHOLE_STREAM, track_url};

/// MediaMTX holds a reader of an on-demand path for 10 s (`sourceOnDemandStartTimeout`); the rest is for us.
const OPENING: Duration = Duration::from_secs(12);

/// MediaMTX ends a session over TCP with its connection, and a silent connection after 60 s.
const SIGN_OF_LIFE: Duration = Duration::from_secs(20);

/// Without a byte for this long the stream is opened anew.
const SILENCE: Duration = Duration::from_secs(15);

/// What has arrived is thrown away this often and not at every packet, which would wake the agent hundreds of times a
/// second per stream. The kernel's buffer holds 128 KiB and more: 20 Mbit/s in this time.
const PACE: Duration = Duration::from_millis(50);

/// Tracks beyond this make a stream that is not opened.
const MAX_TRACKS: usize = 16;

const SCRAP: usize = 64 * 1024;

thread_local! {
    /// Where bytes go that nobody wants, one place for all streams.
    static SCRAP_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// A session that plays.
pub(super) struct WarmReader {
    rtsp: Connection<TcpStream>,
    /// URL of the whole stream.
    aggregate: String,
    /// The lines of these two headers, which go with each request; empty without one.
    session: String,
    authorization: String,
}

impl WarmReader {
    pub(super) async fn open(settings: &WarmerSettings, stream: &StreamName) -> anyhow::Result<Self> {
        let opened = timeout(OPENING, Self::open_in_any_time(settings, stream)).await;
        opened.map_err(|_| anyhow!("not open within {OPENING:?}"))?
    }

    async fn open_in_any_time(settings: &WarmerSettings, stream: &StreamName) -> anyhow::Result<Self> {
        let WarmerSettings { rtsp, node, credentials, .. } = settings;
        let connection = connect(settings).await.with_context(|| format!("no RTSP connection to {rtsp}"))?;
        connection.set_nodelay(true)?;
        let login = credentials.as_ref().map(|login| format!("Authorization: {}\r\n", login.basic()));
        let mut reader = Self {
            rtsp: Connection::new(connection),
            aggregate: format!("rtsp://{rtsp}/{stream}?warm={node}"),
            session: String::new(),
            authorization: login.unwrap_or_default(),
        };
        let description = reader.ask("DESCRIBE", WHOLE_STREAM, "Accept: application/sdp\r\n").await?;
        if let Some(base) = description.header("Content-Base") {
            reader.aggregate = sendable(base)?.to_owned();
        }
        for (track, control) in track_controls(&description.body)?.iter().enumerate() {
            let transport = format!("Transport: RTP/AVP/TCP;unicast;interleaved={}-{}\r\n", 2 * track, 2 * track + 1);
            if let Some(session) = reader.ask("SETUP", control, &transport).await?.session() {
                reader.session = format!("Session: {}\r\n", sendable(session)?);
            }
        }
        ensure!(!reader.session.is_empty(), "SETUP was answered without a session");
        reader.ask("PLAY", WHOLE_STREAM, "Range: npt=0-\r\n").await?;
        Ok(reader)
    }

    /// Throws away what comes until told to stop, by a word or by the sender's end, or until something is wrong.
    pub(super) async fn keep_open(mut self, stop: impl Future) -> anyhow::Result<()> {
        tokio::select! {
            biased;
            _ = stop => {}
            broke = self.throw_away_for_ever() => return broke,
        }
        // Politeness only: the server ends the session with the connection.
        let _ = timeout(Duration::from_secs(1), self.send("TEARDOWN")).await;
        Ok(())
    }

    async fn throw_away_for_ever(&mut self) -> anyhow::Result<()> {
        let mut sign_of_life = tokio::time::interval_at(Instant::now() + SIGN_OF_LIFE, SIGN_OF_LIFE);
        sign_of_life.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_byte = Instant::now();
        loop {
            tokio::select! {
                readable = self.rtsp.stream.readable() => {
                    readable?;
                    if throw_away(&self.rtsp.stream)? > 0 {
                        last_byte = Instant::now();
                        tokio::time::sleep(PACE).await;
                    }
                }
                () = tokio::time::sleep_until(last_byte + SILENCE) => bail!("no media for {SILENCE:?}"),
                _ = sign_of_life.tick() => self.send("GET_PARAMETER").await?,
            }
        }
    }

    /// After PLAY: the answer stands among the media, and is thrown away with it.
    async fn send(&mut self, method: &str) -> io::Result<()> {
        self.rtsp.send(method, &self.aggregate, &format!("{}{}", self.session, self.authorization)).await
    }

    /// Of the track with this `control`, or of the [`WHOLE_STREAM`].
    async fn ask(&mut self, method: &str, control: &str, more: &str) -> anyhow::Result<Answer> {
        let (url, headers) =
            (track_url(&self.aggregate, control), format!("{}{}{more}", self.session, self.authorization));
        let answer =
            self.rtsp.ask(method, &url, &headers).await.with_context(|| format!("{method} was not answered"))?;
        let hint = match answer.status {
            200 => return Ok(answer),
            401 => {
                ": set the fleet's credentials, allow that user `action: read`, and leave `basic` in rtspAuthMethods"
            }
            404 => ": nobody publishes it",
            461 => ": allow tcp in rtspTransports",
            _ => "",
        };
        bail!("{method} was answered {}{hint}", answer.status)
    }
}

/// As the server is now: it may have been started with another file.
async fn connect(WarmerSettings { rtsp, tls_only_at, .. }: &WarmerSettings) -> io::Result<TcpStream> {
    let port @ 1.. = tls_only_at.load(Ordering::Relaxed) else { return TcpStream::connect(rtsp).await };
    let host = rtsp.rsplit_once(':').map_or(rtsp.as_str(), |(host, _)| host);
    let tls = Tls::of_this_machine().map_err(io::Error::other)?;
    TcpStream::connect(tls.tunnel(host, port).await?).await
}

/// What is sent back in requests, where a line's end or a space would make another request of it.
fn sendable(text: &str) -> anyhow::Result<&str> {
    let fits = (1..=1024).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_graphic());
    ensure!(fits, "an answer has a header or a control attribute that cannot be sent back");
    Ok(text)
}

/// The `a=control` of each `m=` section (RFC 2326 appendix C.1.1).
fn track_controls(sdp: &[u8]) -> anyhow::Result<Vec<String>> {
    // Cameras name themselves in Latin-1 or GBK, and MediaMTX passes that on. A control is ASCII.
    let sdp = String::from_utf8_lossy(sdp);
    let mut controls: Vec<Option<&str>> = Vec::new();
    for line in sdp.lines().map(str::trim_end) {
        if line.starts_with("m=") {
            controls.push(None);
        } else if let (Some(control), Some(track)) = (line.strip_prefix("a=control:"), controls.last_mut()) {
            *track = Some(control);
        }
    }
    ensure!((1..=MAX_TRACKS).contains(&controls.len()), "an SDP with no track, or too many");
    controls
        .into_iter()
        .map(|control| Ok(sendable(control.context("a track without a control attribute")?)?.to_owned()))
        .collect()
}

/// Empties the socket's receive buffer. Bounded by a turn, so that one fast stream does not hold up the agent.
fn throw_away(stream: &TcpStream) -> anyhow::Result<usize> {
    SCRAP_BUFFER.with_borrow_mut(|scrap| {
        scrap.resize(SCRAP, 0);
        let mut bytes = 0;
        for _ in 0..64 {
            match stream.try_read(scrap) {
                Ok(0) => bail!("the server closed the connection"),
                Ok(n) => {
                    bytes += n;
                    // Less than asked for: the buffer is empty, and one more call would only say so.
                    if n < scrap.len() {
                        break;
                    }
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                Err(e) => return Err(e.into()),
            }
        }
        Ok(bytes)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_track_is_set_up_by_its_own_control() {
        let sdp = b"v=0\r\ns=Hof T\xfcr\r\na=control:*\r\nm=video 0 RTP/AVP 96\r\na=control:trackID=0\r\n\
            m=audio 0 RTP/AVP 97\r\na=rtpmap:97 opus/48000/2\r\na=control:trackID=1\r\n";
        assert_eq!(track_controls(sdp).unwrap(), ["trackID=0", "trackID=1"]);
    }

    #[test]
    fn a_control_that_would_smuggle_a_request_is_refused() {
        for sdp in [
            &b"m=video 0 RTP/AVP 96\r\na=control:x RTSP/1.0\r\n"[..],
            b"m=video 0 RTP/AVP 96\r\n",
            b"v=0\r\n",
            b"m=video 0 RTP/AVP 96\r\na=control:\xff\r\n",
        ] {
            assert!(track_controls(sdp).is_err(), "{}", String::from_utf8_lossy(sdp));
        }
        assert!(track_controls("m=a\n".repeat(17).as_bytes()).is_err());
    }

    #[test]
    fn the_query_stays_in_front_of_the_track() {
        // As MediaMTX takes it apart: everything before `/trackID=` is path and query.
        assert_eq!(track_url("rtsp://h:1/cam1?warm=n1/", "trackID=0"), "rtsp://h:1/cam1?warm=n1/trackID=0");
        assert_eq!(track_url("rtsp://h:1/cam1", "rtsp://h:1/cam1/a"), "rtsp://h:1/cam1/a");
        assert_eq!(track_url("rtsp://h:1/cam1/", "*"), "rtsp://h:1/cam1/");
    }
}
