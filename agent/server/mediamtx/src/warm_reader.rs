//! An RTSP 1.0 reader (RFC 2326) that keeps one stream open. It sets up every track over
//! interleaved TCP and discards the data without parsing it.
//!
//! ```text
//! DESCRIBE -> SETUP of each track -> PLAY -> discard data, with a keep-alive every 20 s -> TEARDOWN
//! ```

use std::cell::RefCell;
use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use mtxfleet_rtsp::client::track_url;
use mtxfleet_rtsp::tls::Tls;
use mtxfleet_wire::StreamName;
use tokio::net::TcpStream;
use tokio::time::{Instant, MissedTickBehavior, timeout};

use super::WarmerSettings;
use super::rtsp::{Connection, Response, WHOLE_STREAM};

/// The timeout for opening a stream. MediaMTX may keep a reader of an on-demand path waiting for
/// 10 s (`sourceOnDemandStartTimeout`), and the rest is a margin for the handshake.
const OPEN_TIMEOUT: Duration = Duration::from_secs(12);

/// The interval between keep-alive requests. MediaMTX closes a connection that is idle for 60 s,
/// which also ends its RTSP session.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// The stream is reopened if no data arrives for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Received data is discarded at this interval. Reading every packet would wake the agent hundreds
/// of times per second per stream. The kernel buffers at least 128 KiB, which is enough for 20
/// Mbit/s.
const DISCARD_INTERVAL: Duration = Duration::from_millis(50);

/// Streams with more tracks than this are not opened.
const MAX_TRACKS: usize = 16;

const DISCARD_BUFFER_BYTES: usize = 64 * 1024;

thread_local! {
    /// The buffer for discarded data, shared by all streams on this thread.
    static SCRAP_BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// An RTSP session in the PLAY state.
pub(super) struct WarmReader {
    rtsp: Connection<TcpStream>,
    /// The aggregate URL of the stream.
    aggregate: String,
    /// The `Session` header line for each request. Like `authorization`, it is empty if there is
    /// none.
    session: String,
    authorization: String,
}

impl WarmReader {
    pub(super) async fn open(
        settings: &WarmerSettings,
        stream: &StreamName,
    ) -> anyhow::Result<Self> {
        let opened = timeout(OPEN_TIMEOUT, Self::open_without_timeout(settings, stream)).await;
        opened.map_err(|_| anyhow!("the stream did not open within {OPEN_TIMEOUT:?}"))?
    }

    async fn open_without_timeout(
        settings: &WarmerSettings,
        stream: &StreamName,
    ) -> anyhow::Result<Self> {
        let WarmerSettings {
            rtsp,
            node,
            credentials,
            ..
        } = settings;
        let connection = connect(settings)
            .await
            .with_context(|| format!("cannot connect to {rtsp}"))?;
        connection.set_nodelay(true)?;

        let login = credentials
            .as_ref()
            .map(|login| format!("Authorization: {}\r\n", login.basic()));
        let mut reader = Self {
            rtsp: Connection::new(connection),
            aggregate: format!("rtsp://{rtsp}/{stream}?warm={node}"),
            session: String::new(),
            authorization: login.unwrap_or_default(),
        };
        let description = reader
            .request("DESCRIBE", WHOLE_STREAM, "Accept: application/sdp\r\n")
            .await?;

        if let Some(base) = description.header("Content-Base") {
            reader.aggregate = sendable(base)?.to_owned();
        }
        for (track, control) in track_controls(&description.body)?.iter().enumerate() {
            let transport = format!(
                "Transport: RTP/AVP/TCP;unicast;interleaved={}-{}\r\n",
                2 * track,
                2 * track + 1
            );
            if let Some(session) = reader
                .request("SETUP", control, &transport)
                .await?
                .session()
            {
                reader.session = format!("Session: {}\r\n", sendable(session)?);
            }
        }

        ensure!(
            !reader.session.is_empty(),
            "the SETUP response has no session"
        );

        reader
            .request("PLAY", WHOLE_STREAM, "Range: npt=0-\r\n")
            .await?;
        Ok(reader)
    }

    /// Discards data until `stop` completes or the stream fails.
    pub(super) async fn keep_open(mut self, stop: impl Future) -> anyhow::Result<()> {
        tokio::select! {
            biased;
            _ = stop => {}
            broke = self.discard_forever() => return broke,
        }
        // TEARDOWN is optional, because closing the connection also ends the session.
        let _ = timeout(Duration::from_secs(1), self.send("TEARDOWN")).await;
        Ok(())
    }

    async fn discard_forever(&mut self) -> anyhow::Result<()> {
        let mut keep_alive =
            tokio::time::interval_at(Instant::now() + KEEP_ALIVE_INTERVAL, KEEP_ALIVE_INTERVAL);
        keep_alive.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_byte = Instant::now();
        loop {
            tokio::select! {
                readable = self.rtsp.stream.readable() => {
                    readable?;
                    if discard(&self.rtsp.stream)? > 0 {
                        last_byte = Instant::now();
                        tokio::time::sleep(DISCARD_INTERVAL).await;
                    }
                }
                () = tokio::time::sleep_until(last_byte + IDLE_TIMEOUT) => bail!("no media for {IDLE_TIMEOUT:?}"),
                _ = keep_alive.tick() => self.send("GET_PARAMETER").await?,
            }
        }
    }

    /// Sends a request after PLAY. The response arrives among the media and is discarded with it.
    async fn send(&mut self, method: &str) -> io::Result<()> {
        self.rtsp
            .send(
                method,
                &self.aggregate,
                &format!("{}{}", self.session, self.authorization),
            )
            .await
    }

    /// Sends a request for the track with this `control`, or for the [`WHOLE_STREAM`], and checks
    /// the response status.
    async fn request(
        &mut self,
        method: &str,
        control: &str,
        more: &str,
    ) -> anyhow::Result<Response> {
        let url = track_url(&self.aggregate, control);
        let headers = format!("{}{}{more}", self.session, self.authorization);
        let answer = self
            .rtsp
            .request(method, &url, &headers)
            .await
            .with_context(|| format!("no response to {method}"))?;
        let hint = match answer.status {
            200 => return Ok(answer),
            401 => {
                ": set the fleet's credentials, give that user `action: read`, and keep `basic` in \
                 rtspAuthMethods"
            }
            404 => ": the stream has no publisher",
            461 => ": allow tcp in rtspTransports",
            _ => "",
        };

        bail!("{method} failed with status {}{hint}", answer.status)
    }
}

/// Connects with TLS if the server currently requires it. This can change when MediaMTX restarts
/// with a different file.
async fn connect(
    WarmerSettings {
        rtsp, tls_only_at, ..
    }: &WarmerSettings,
) -> io::Result<TcpStream> {
    let port @ 1.. = tls_only_at.load(Ordering::Relaxed) else {
        return TcpStream::connect(rtsp).await;
    };
    let host = rtsp
        .rsplit_once(':')
        .map_or(rtsp.as_str(), |(host, _)| host);
    let tls = Tls::of_this_machine().map_err(io::Error::other)?;
    TcpStream::connect(tls.tunnel(host, port).await?).await
}

/// Validates a value from a response before it is used in a request. A line break or space could
/// otherwise inject another request.
fn sendable(text: &str) -> anyhow::Result<&str> {
    let fits = (1..=1024).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_graphic());
    ensure!(
        fits,
        "a header or control attribute in the response is not safe to send back"
    );
    Ok(text)
}

/// Returns the `a=control` value of each `m=` section (RFC 2326, appendix C.1.1).
fn track_controls(sdp: &[u8]) -> anyhow::Result<Vec<String>> {
    // Decode lossily, because cameras put Latin-1 or GBK names in the SDP and MediaMTX passes them
    // on. Control values are ASCII.
    let sdp = String::from_utf8_lossy(sdp);
    let mut controls: Vec<Option<&str>> = Vec::new();
    for line in sdp.lines().map(str::trim_end) {
        if line.starts_with("m=") {
            controls.push(None);
        } else if let (Some(control), Some(track)) =
            (line.strip_prefix("a=control:"), controls.last_mut())
        {
            *track = Some(control);
        }
    }

    ensure!(
        (1..=MAX_TRACKS).contains(&controls.len()),
        "the SDP has no tracks or too many"
    );

    controls
        .into_iter()
        .map(|control| {
            Ok(sendable(control.context("a track has no control attribute")?)?.to_owned())
        })
        .collect()
}

/// Empties the socket's receive buffer. The number of reads is limited, so that one fast stream
/// cannot stall the agent.
fn discard(stream: &TcpStream) -> anyhow::Result<usize> {
    SCRAP_BUFFER.with_borrow_mut(|scrap| {
        scrap.resize(DISCARD_BUFFER_BYTES, 0);
        let mut bytes = 0;
        for _ in 0..64 {
            match stream.try_read(scrap) {
                Ok(0) => bail!("the server closed the connection"),
                Ok(n) => {
                    bytes += n;
                    // A short read means that the buffer is empty, so skip the extra system call.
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
    fn each_track_has_its_own_control() {
        let sdp = b"v=0\r\ns=Hof T\xfcr\r\na=control:*\r\nm=video 0 RTP/AVP 96\r\na=control:trackID=0\r\n\
            m=audio 0 RTP/AVP 97\r\na=rtpmap:97 opus/48000/2\r\na=control:trackID=1\r\n";
        assert_eq!(track_controls(sdp).unwrap(), ["trackID=0", "trackID=1"]);
    }

    #[test]
    fn unsafe_or_missing_controls_are_rejected() {
        for sdp in [
            &b"m=video 0 RTP/AVP 96\r\na=control:x RTSP/1.0\r\n"[..],
            b"m=video 0 RTP/AVP 96\r\n",
            b"v=0\r\n",
            b"m=video 0 RTP/AVP 96\r\na=control:\xff\r\n",
        ] {
            assert!(
                track_controls(sdp).is_err(),
                "{}",
                String::from_utf8_lossy(sdp)
            );
        }

        assert!(track_controls("m=a\n".repeat(17).as_bytes()).is_err());
    }

    #[test]
    fn track_is_appended_after_the_query() {
        // MediaMTX treats everything before `/trackID=` as the path and query.
        assert_eq!(
            track_url("rtsp://h:1/cam1?warm=n1/", "trackID=0"),
            "rtsp://h:1/cam1?warm=n1/trackID=0"
        );
        assert_eq!(
            track_url("rtsp://h:1/cam1", "rtsp://h:1/cam1/a"),
            "rtsp://h:1/cam1/a"
        );
        assert_eq!(track_url("rtsp://h:1/cam1/", "*"), "rtsp://h:1/cam1/");
    }
}
