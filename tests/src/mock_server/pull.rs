//! The mock server's RTSP client, which pulls a stream from another server over TCP and follows
//! redirects.
//!
//! The timing matches MediaMTX 1.20.1. A source that fails to start is retried after 5 s. An
//! on-demand source that ends leaves its path idle until the next reader arrives.

use std::{
    sync::Arc,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use base64::Engine;
use mtxfleet_ai_client::{Tls, Trust};
use rtsp_types::{HeaderName, Method, Request, Response, StatusCode, Url, Version, headers};
use tokio::{
    io::AsyncWriteExt,
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    time::{Instant, timeout},
};

use super::{
    config::PathConf,
    media::{self, Track},
    message::{Headers, Incoming, MessageReader, interleaved},
    paths::{Path, Phase, Server},
    stream::Stream,
};

/// The delay before a failed source is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The maximum number of redirects that a pull follows. MediaMTX has no such limit, and loops
/// forever between two servers that redirect to each other.
const MAX_REDIRECTS: usize = 10;

/// While set, pulled packets are dropped, as on a network that loses everything. SIGUSR1 sets it.
pub static STALLED: AtomicBool = AtomicBool::new(false);

/// The interval between keepalive requests. It is half of the usual session timeout of 60 s.
const KEEPALIVE_PERIOD: Duration = Duration::from_secs(30);

/// Pulls until the source ends, has no readers, or fails to start in time, and then marks the path
/// as idle.
pub(super) async fn run_on_demand(
    server: Arc<Server>,
    path: Arc<Path>,
    conf: Arc<PathConf>,
    url: String,
) {
    let give_up = Instant::now() + conf.start_timeout;
    let pulling = async {
        loop {
            match timeout_at(
                give_up,
                Source::start(&url, &conf.source_fingerprint, server.config.read_timeout),
            )
            .await
            {
                Some(Ok(source)) => {
                    source.deliver(&server, &path, &conf).await;
                    break;
                }
                Some(Err(error)) => tracing::info!("path {}: {error:#}", path.name),
                None => break,
            }

            if timeout_at(give_up, tokio::time::sleep(RETRY_PAUSE))
                .await
                .is_none()
            {
                break;
            }
        }
    };

    tokio::select! {
        () = pulling => {}
        () = path.unneeded.notified() => tracing::info!("path {}: no readers remain", path.name),
    }
    path.set_not_ready(Phase::Idle);
}

/// Pulls forever, and reconnects after every failure.
pub(super) async fn run_always(server: Arc<Server>, path: Arc<Path>, conf: &PathConf, url: String) {
    loop {
        match Source::start(&url, &conf.source_fingerprint, server.config.read_timeout).await {
            Ok(source) => source.deliver(&server, &path, conf).await,
            Err(error) => tracing::info!("path {}: {error:#}", path.name),
        }
        path.set_not_ready(Phase::Waiting);
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn timeout_at<F: Future>(at: Instant, future: F) -> Option<F::Output> {
    tokio::time::timeout_at(at, future).await.ok()
}

/// A source that is playing.
struct Source {
    connection: Connection,
    tracks: Vec<Track>,
    /// The RTP channel of each track. RTCP uses the next channel.
    channels: Vec<u8>,
    url: Url,
}

struct Connection {
    reader: MessageReader<OwnedReadHalf>,
    writer: OwnedWriteHalf,
    credentials: Option<String>,
    session: Option<String>,
    sequence: u32,
    /// How long to wait for a response.
    read_timeout: Duration,
}

impl Source {
    /// Connects, follows redirects, sets up every track and plays.
    async fn start(url: &str, fingerprint: &str, read_timeout: Duration) -> anyhow::Result<Source> {
        let mut url = Url::parse(url).with_context(|| format!("{url} is not a valid URL"))?;
        let credentials = (!url.username().is_empty()).then(|| {
            let plain = format!("{}:{}", url.username(), url.password().unwrap_or_default());
            format!(
                "Basic {}",
                base64::engine::general_purpose::STANDARD.encode(plain)
            )
        });
        for _ in 0..=MAX_REDIRECTS {
            // Credentials in a redirect are ignored, and the original ones are reused.
            ensure!(
                url.set_username("").is_ok() && url.set_password(None).is_ok(),
                "{url} cannot be pulled"
            );

            let mut at = url.clone();
            if url.scheme() == "rtsps" {
                let tls = Tls::new(&Trust::Certificate(fingerprint.to_owned()), "localhost")
                    .map_err(anyhow::Error::msg)?;
                let tunnel = tls
                    .tunnel(
                        url.host_str().unwrap_or_default(),
                        url.port().unwrap_or(322),
                    )
                    .await?;
                at = Url::parse(&format!("rtsp://{tunnel}"))?;
            }

            ensure!(
                at.scheme() == "rtsp",
                "the source redirects to {url}, which is not an rtsp:// URL"
            );

            let mut connection = Connection::open(&at, credentials.clone(), read_timeout).await?;
            connection.call(Method::Options, &url, &[]).await?;
            let accept = (headers::ACCEPT, "application/sdp".to_owned());
            let answer = connection.call(Method::Describe, &url, &[accept]).await?;
            match answer.status() {
                StatusCode::Ok => return Source::play(connection, url, &answer).await,
                StatusCode::MovedPermanently | StatusCode::Found => {
                    let location = answer
                        .text(&headers::LOCATION)
                        .context("a redirect without a Location")?;
                    url = Url::parse(location).with_context(|| {
                        format!("redirected to {location}, which is not a valid URL")
                    })?;
                }
                status => bail!(
                    "{url} answers {} {}",
                    u16::from(status),
                    answer.reason_phrase()
                ),
            }
        }

        bail!("more than {MAX_REDIRECTS} redirects, the last one to {url}")
    }

    async fn play(
        mut connection: Connection,
        url: Url,
        described: &Response<Vec<u8>>,
    ) -> anyhow::Result<Source> {
        let base = described
            .text(&headers::CONTENT_BASE)
            .unwrap_or(url.as_str())
            .to_owned();
        let tracks = media::tracks(described.body())?;
        let mut channels = Vec::new();
        for (index, track) in tracks.iter().enumerate() {
            let control = control_url(&base, &track.control)?;
            let asked = format!(
                "RTP/AVP/TCP;unicast;interleaved={}-{}",
                2 * index,
                2 * index + 1
            );
            let answer = connection
                .call(Method::Setup, &control, &[(headers::TRANSPORT, asked)])
                .await?;
            ensure!(
                answer.status() == StatusCode::Ok,
                "SETUP of {control}: {}",
                answer.reason_phrase()
            );

            let given = answer
                .text(&headers::TRANSPORT)
                .and_then(interleaved)
                .context("SETUP: no TCP transport")?;
            channels.push(given.map_or(2 * index as u8, |(rtp, _)| rtp));

            let session = answer
                .text(&headers::SESSION)
                .context("SETUP: no session")?;
            connection.session = session.split(';').next().map(str::to_owned);
        }

        let range = (headers::RANGE, "npt=0-".to_owned());
        let answer = connection.call(Method::Play, &url, &[range]).await?;
        ensure!(
            answer.status() == StatusCode::Ok,
            "PLAY: {}",
            answer.reason_phrase()
        );

        Ok(Source {
            connection,
            tracks,
            channels,
            url,
        })
    }

    /// Marks the path as ready and forwards packets until the source ends.
    async fn deliver(mut self, server: &Server, path: &Path, conf: &PathConf) {
        let read_timeout = server.config.read_timeout;
        let stream = Arc::new(server.stream(path, conf, self.tracks.clone()));
        path.set_ready(stream.clone());
        let mut keepalive =
            tokio::time::interval_at(Instant::now() + KEEPALIVE_PERIOD, KEEPALIVE_PERIOD);
        loop {
            tokio::select! {
                message = timeout(read_timeout, self.connection.reader.next()) => match message {
                    Ok(Ok(Some(Incoming::Data { channel, data }))) => self.forward(&stream, channel, data),
                    // Ignore other messages, which are responses to keepalive requests.
                    Ok(Ok(Some(_))) => {}
                    Ok(Ok(None)) => break tracing::info!("path {}: the source ended", path.name),
                    Ok(Err(error)) => break tracing::info!("path {}: the source failed: {error}", path.name),
                    Err(_) => break tracing::info!("path {}: the source stopped sending data", path.name),
                },
                _ = keepalive.tick() => {
                    let request = self.connection.request(Method::GetParameter, &self.url, &[]);
                    if timeout(read_timeout, self.connection.writer.write_all(&request)).await.is_err() {
                        break;
                    }
                }
            }
        }
    }

    fn forward(&self, stream: &Stream, channel: u8, data: bytes::BytesMut) {
        if STALLED.load(Ordering::Relaxed) {
            return;
        }
        if let Some(track) = self.channels.iter().position(|rtp| *rtp == channel) {
            stream.write_rtp(track, data);
        } else if let Some(track) = self
            .channels
            .iter()
            .position(|rtp| rtp.checked_add(1) == Some(channel))
        {
            stream.write_rtcp(track, &data);
        }
    }
}

impl Connection {
    async fn open(
        url: &Url,
        credentials: Option<String>,
        read_timeout: Duration,
    ) -> anyhow::Result<Connection> {
        let host = url.host_str().context("the source has no host")?;
        let address = (host.trim_matches(['[', ']']), url.port().unwrap_or(554));
        let socket = timeout(read_timeout, TcpStream::connect(address))
            .await
            .context("the source cannot be reached")??;
        socket.set_nodelay(true)?;

        let (reader, writer) = socket.into_split();
        let reader = MessageReader::new(reader);
        Ok(Connection {
            reader,
            writer,
            credentials,
            session: None,
            sequence: 0,
            read_timeout,
        })
    }

    fn request(&mut self, method: Method, url: &Url, more: &[(HeaderName, String)]) -> Vec<u8> {
        self.sequence += 1;
        let mut request = Request::builder(method, Version::V1_0)
            .request_uri(url.clone())
            .header(headers::CSEQ, self.sequence.to_string())
            .header(headers::USER_AGENT, "mtxfleet-standin");
        let session = self
            .session
            .clone()
            .map(|session| (headers::SESSION, session));
        let credentials = self
            .credentials
            .clone()
            .map(|credentials| (headers::AUTHORIZATION, credentials));

        for (name, value) in more.iter().cloned().chain(session).chain(credentials) {
            request = request.header(name, value);
        }
        let mut bytes = Vec::new();

        // Writing to memory cannot fail.
        let _ = request.empty().write(&mut bytes);
        bytes
    }

    /// Sends a request and waits for the response. Packets that arrive first are dropped, because
    /// playback has not started.
    async fn call(
        &mut self,
        method: Method,
        url: &Url,
        more: &[(HeaderName, String)],
    ) -> anyhow::Result<Response<Vec<u8>>> {
        let request = self.request(method, url, more);
        let answer = async {
            self.writer.write_all(&request).await?;
            loop {
                match self
                    .reader
                    .next()
                    .await?
                    .context("the source closed the connection")?
                {
                    Incoming::Response(response) => return anyhow::Ok(response),
                    Incoming::Request(_) | Incoming::Data { .. } => {}
                }
            }
        };

        timeout(self.read_timeout, answer)
            .await
            .context("the source does not answer")?
    }
}

/// Returns a track's URL. `control` is either absolute or relative to `base` (RFC 2326, appendix
/// C.1.1).
fn control_url(base: &str, control: &str) -> anyhow::Result<Url> {
    let url = match control {
        "" | "*" => base.to_owned(),
        whole if whole.starts_with("rtsp://") => whole.to_owned(),
        part if base.ends_with('/') => format!("{base}{part}"),
        part => format!("{base}/{part}"),
    };
    Url::parse(&url).with_context(|| format!("the track URL {url} is invalid"))
}
