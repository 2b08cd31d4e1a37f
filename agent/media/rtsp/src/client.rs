//! An RTSP client that plays a stream over interleaved TCP and returns its packets unparsed.
//!
//! The `retina` crate is not used because it opens its own plain TCP connection, skips tracks that
//! it does not know, hides RTP header extensions, and treats duplicate packets as errors. No method
//! here has a timeout, except
//! [`Client::teardown`]: callers bound the whole handshake.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_auth::{PasswordClient, PasswordParams};
use rtsp_types::{Response, StatusCode, headers};
use tokio::io::{AsyncWrite as _, AsyncWriteExt as _};
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_util::io::poll_write_buf;

use crate::Socket;
use crate::message::{Headers as _, Incoming, MessageReader, interleaved};
use crate::sdp::Description;

/// The session timeout of a server that does not state one (RFC 2326, section 12.37).
const DEFAULT_SESSION_TIMEOUT: Duration = Duration::from_secs(60);

/// How long [`Client::teardown`] waits for the response.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the server closed the connection")]
    Closed,
    #[error("the server answered {method} with {} {status}", u16::from(*status))]
    Status {
        method: &'static str,
        status: StatusCode,
    },
    #[error("cannot answer the server's authentication challenge: {0}")]
    Challenge(String),
    #[error("the server does not offer interleaved TCP transport")]
    Transport,
}

impl ClientError {
    /// The RTSP status code, if the server rejected a request.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Status { status, .. } => Some((*status).into()),
            _ => None,
        }
    }
}

/// One RTSP connection with at most one session.
pub struct Client {
    reader: MessageReader<Socket>,
    user_agent: &'static str,
    /// The user name and password. By default, they are sent only after the server has asked for
    /// them.
    credentials: Option<(String, String)>,
    challenge: Option<PasswordClient>,
    /// The stream's URL until DESCRIBE has succeeded. Afterwards, the base URL against which the
    /// tracks' control URLs are resolved.
    base_url: String,
    /// The URL for requests that apply to the whole session.
    session_url: String,
    cseq: u32,
    session: Option<String>,
    keepalive_interval: Duration,
    keepalive: Pin<Box<Sleep>>,
    /// The part of a keepalive request that the socket has not accepted yet. `Some` until the
    /// request is flushed.
    unsent: Option<BytesMut>,
    has_answered: bool,
}

impl std::fmt::Debug for Client {
    /// Leaves out the credentials and the URL, whose query may hold a token.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("cseq", &self.cseq)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Wraps an established connection. Nothing is sent yet.
    pub fn new(
        socket: Socket,
        url: &str,
        credentials: Option<(String, String)>,
        user_agent: &'static str,
    ) -> Self {
        let keepalive_interval = DEFAULT_SESSION_TIMEOUT / 2;
        Self {
            reader: MessageReader::new(socket),
            user_agent,
            credentials,
            challenge: None,
            base_url: url.to_owned(),
            session_url: url.to_owned(),
            cseq: 0,
            session: None,
            keepalive_interval,
            keepalive: Box::pin(sleep(keepalive_interval)),
            unsent: None,
            has_answered: false,
        }
    }

    /// Sends the credentials with every request, without waiting for a challenge.
    pub fn assume_basic_auth(&mut self) {
        self.challenge = PasswordClient::try_from("Basic realm=\"\"").ok();
    }

    /// Sends OPTIONS and waits for any response. A running server answers immediately, even while
    /// it fetches the stream.
    ///
    /// # Errors
    /// Fails if the connection fails.
    pub async fn ping(&mut self) -> Result<(), ClientError> {
        self.exchange("OPTIONS", &self.session_url.clone(), "")
            .await
            .map(drop)
    }

    /// # Errors
    /// Fails if the connection fails or the server rejects the request.
    pub async fn describe(&mut self) -> Result<Description, ClientError> {
        let response = self
            .request(
                "DESCRIBE",
                &self.base_url.clone(),
                "Accept: application/sdp\r\n",
            )
            .await?;
        let base = response
            .text(&headers::CONTENT_BASE)
            .or_else(|| response.text(&headers::CONTENT_LOCATION));
        if let Some(base) = base.filter(|base| base.contains("://")) {
            base.clone_into(&mut self.base_url);
        }

        let description = Description::parse(response.body());
        self.session_url = track_url(
            &self.base_url,
            description.control.as_deref().unwrap_or_default(),
        );
        Ok(description)
    }

    /// Sets up one media section, asking for the channels `rtp_channel` and `rtp_channel + 1`.
    /// Returns the RTP and RTCP channels that the server chose.
    ///
    /// # Errors
    /// Fails if the connection fails or the server rejects the request.
    pub async fn setup(
        &mut self,
        control: Option<&str>,
        rtp_channel: u8,
    ) -> Result<(u8, u8), ClientError> {
        let wanted = (rtp_channel, rtp_channel.wrapping_add(1));
        let transport = format!(
            "Transport: RTP/AVP/TCP;unicast;interleaved={}-{}\r\n",
            wanted.0, wanted.1
        );
        let response = self
            .request(
                "SETUP",
                &track_url(&self.base_url, control.unwrap_or_default()),
                &transport,
            )
            .await?;

        if let Some(session) = response.text(&headers::SESSION) {
            let mut parts = session.split(';').map(str::trim);
            self.session = parts.next().map(str::to_owned);
            if let Some(seconds) =
                parts.find_map(|part| part.strip_prefix("timeout=")?.parse().ok())
            {
                self.keepalive_interval = Duration::from_secs(seconds)
                    .clamp(Duration::from_secs(1), DEFAULT_SESSION_TIMEOUT)
                    / 2;
            }
        }

        let channels = response
            .text(&headers::TRANSPORT)
            .and_then(interleaved)
            .ok_or(ClientError::Transport)?;
        Ok(channels.unwrap_or(wanted))
    }

    /// # Errors
    /// Fails if the connection fails or the server rejects the request.
    pub async fn play(&mut self) -> Result<(), ClientError> {
        self.request("PLAY", &self.session_url.clone(), "Range: npt=0.000-\r\n")
            .await?;
        self.keepalive
            .as_mut()
            .reset(Instant::now() + self.keepalive_interval);
        Ok(())
    }

    /// Returns the next interleaved packet with its channel, or `None` if the server closed the
    /// connection. Polling also keeps the session alive.
    pub fn poll_packet(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<(u8, Bytes)>, ClientError>> {
        loop {
            let item = match self.reader.next_buffered()? {
                Some(item) => Some(item),
                None => {
                    self.keep_alive(context)?;
                    ready!(self.reader.poll_next(context))?
                }
            };
            match item {
                Some(Incoming::Data { channel, data }) => {
                    return Poll::Ready(Ok(Some((channel, data.freeze()))));
                }
                Some(Incoming::Response(_)) => self.has_answered = true,
                Some(Incoming::Request(_)) => {}
                None => return Poll::Ready(Ok(None)),
            }
        }
    }

    /// Makes the next poll send a keepalive. Returns whether the server has answered one since the
    /// previous call.
    pub fn probe(&mut self) -> bool {
        self.keepalive.as_mut().reset(Instant::now());
        std::mem::take(&mut self.has_answered)
    }

    /// Ends the session. Errors are ignored, because closing the connection ends the session too.
    pub async fn teardown(mut self) {
        let url = self.session_url.clone();
        _ = timeout(TEARDOWN_TIMEOUT, self.exchange("TEARDOWN", &url, "")).await;
    }

    fn keep_alive(&mut self, context: &mut Context<'_>) -> Result<(), ClientError> {
        while self.keepalive.as_mut().poll(context).is_ready() {
            self.keepalive
                .as_mut()
                .reset(Instant::now() + self.keepalive_interval);
            if self.unsent.is_none() {
                self.unsent = Some(
                    self.format("GET_PARAMETER", &self.session_url.clone(), "")?
                        .as_bytes()
                        .into(),
                );
            }
        }

        let mut socket = Pin::new(self.reader.get_mut());
        while let Some(unsent) = &mut self.unsent {
            match poll_write_buf(socket.as_mut(), context, unsent)? {
                Poll::Ready(0) if socket.as_mut().poll_flush(context)?.is_ready() => {
                    self.unsent = None
                }
                Poll::Ready(0) | Poll::Pending => break,
                Poll::Ready(_) => {}
            }
        }
        Ok(())
    }

    /// Sends a request, answers one authentication challenge, and fails unless the final response
    /// is a success.
    async fn request(
        &mut self,
        method: &'static str,
        url: &str,
        extra: &str,
    ) -> Result<Response<Vec<u8>>, ClientError> {
        let mut response = self.exchange(method, url, extra).await?;
        if response.status() == StatusCode::Unauthorized
            && self.credentials.is_some()
            && self.challenge.is_none()
            && let Some(challenge) = response.text(&headers::WWW_AUTHENTICATE)
        {
            self.challenge =
                Some(PasswordClient::try_from(challenge).map_err(ClientError::Challenge)?);
            response = self.exchange(method, url, extra).await?;
        }

        match response.status() {
            status if status.is_success() => Ok(response),
            status => Err(ClientError::Status { method, status }),
        }
    }

    async fn exchange(
        &mut self,
        method: &str,
        url: &str,
        extra: &str,
    ) -> Result<Response<Vec<u8>>, ClientError> {
        let mut bytes = self.unsent.take().unwrap_or_default();
        bytes.extend_from_slice(self.format(method, url, extra)?.as_bytes());
        self.reader.get_mut().write_all(&bytes).await?;
        self.reader.get_mut().flush().await?;

        loop {
            // A response with an earlier CSeq belongs to a keepalive.
            if let Incoming::Response(response) =
                self.reader.next().await?.ok_or(ClientError::Closed)?
                && response
                    .text(&headers::CSEQ)
                    .and_then(|cseq| cseq.parse().ok())
                    .is_none_or(|cseq: u32| cseq >= self.cseq)
            {
                return Ok(response);
            }
        }
    }

    /// Formats a request. `extra` holds additional header lines, each complete with its line
    /// ending.
    fn format(&mut self, method: &str, url: &str, extra: &str) -> Result<String, ClientError> {
        // Parts of the URL come from the server, and a line break would start another request.
        if url.contains(char::is_control) {
            return Err(io::Error::other("the URL contains a control character").into());
        }

        self.cseq += 1;
        let cseq = self.cseq;
        let user_agent = self.user_agent;
        let mut request = format!(
            "{method} {url} RTSP/1.0\r\nCSeq: {cseq}\r\nUser-Agent: {user_agent}\r\n{extra}"
        );
        if let Some(session) = &self.session {
            request += &format!("Session: {session}\r\n");
        }
        if let (Some(challenge), Some((username, password))) =
            (&mut self.challenge, &self.credentials)
        {
            let params = PasswordParams {
                username,
                password,
                uri: url,
                method,
                body: Some(&[]),
            };
            request += &format!(
                "Authorization: {}\r\n",
                challenge.respond(&params).map_err(ClientError::Challenge)?
            );
        }

        Ok(request + "\r\n")
    }
}

/// Resolves the value of an SDP `a=control` line against the stream's `base` URL (RFC 2326,
/// appendix C.1.1).
///
/// A relative value is appended as plain text, even if the base has a query. ffmpeg does the same,
/// so servers expect it.
pub fn track_url(base: &str, control: &str) -> String {
    let scheme = control
        .split_once("://")
        .map(|(scheme, _)| scheme.to_ascii_lowercase());
    match (control, scheme.as_deref()) {
        ("" | "*", _) => base.to_owned(),
        (_, Some("rtsp" | "rtsps")) => control.to_owned(),
        _ => format!("{}/{control}", base.trim_end_matches('/')),
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::DuplexStream;

    use super::*;

    /// Reads one request, answers it, and returns its method, URL, and `Authorization` scheme.
    async fn answer(server: &mut MessageReader<DuplexStream>, response: &str) -> String {
        let Ok(Some(Incoming::Request(request))) = server.next().await else {
            panic!("expected a request")
        };
        server
            .get_mut()
            .write_all(format!("RTSP/1.0 {response}").as_bytes())
            .await
            .unwrap();

        let scheme = request
            .text(&headers::AUTHORIZATION)
            .and_then(|value| value.split(' ').next());
        format!(
            "{} {} {}",
            <&str>::from(request.method()),
            request.request_uri().unwrap(),
            scheme.unwrap_or("-")
        )
    }

    #[tokio::test(start_paused = true)]
    async fn client_authenticates_on_request_and_keeps_its_session_alive() {
        let (near, far) = tokio::io::duplex(4096);
        let credentials = Some(("ann".to_owned(), "secret".to_owned()));
        let mut client = Client::new(
            Socket::plaintext(near),
            "rtsp://node/cam1?a=b",
            credentials,
            "test",
        );
        let playing = async {
            let description = client.describe().await.unwrap();
            assert_eq!(
                client
                    .setup(description.medias[0].control.as_deref(), 0)
                    .await
                    .unwrap(),
                (6, 7)
            );

            client.play().await.unwrap();
            poll_fn(|context| client.poll_packet(context))
                .await
                .unwrap()
        };

        let serving = async {
            let mut server = MessageReader::new(far);
            let mut requests = Vec::new();
            for response in [
                "401 Unauthorized\r\nWWW-Authenticate: Digest realm=\"r\", nonce=\"n\"\r\n\r\n",
                "200 OK\r\nContent-Base: rtsp://node/cam1?a=b/\r\nContent-Length: 32\r\n\r\n\
                 m=audio 0 RTP/AVP 0\na=control:t\n",
                "200 OK\r\nSession: 1;timeout=10\r\nTransport: RTP/AVP/TCP;interleaved=6-7\r\n\r\n",
                "200 OK\r\n\r\n",
                "200 OK\r\n\r\n$\x06\x00\x02hi",
            ] {
                requests.push(answer(&mut server, response).await);
            }

            (requests, server)
        };

        let started = Instant::now();
        let (packet, (requests, _server)) = tokio::join!(playing, serving);
        assert_eq!(
            (packet, started.elapsed()),
            (Some((6, Bytes::from_static(b"hi"))), Duration::from_secs(5))
        );
        assert_eq!(
            requests,
            [
                "DESCRIBE rtsp://node/cam1?a=b -",
                "DESCRIBE rtsp://node/cam1?a=b Digest",
                "SETUP rtsp://node/cam1?a=b/t Digest",
                "PLAY rtsp://node/cam1?a=b/ Digest",
                "GET_PARAMETER rtsp://node/cam1?a=b/ Digest",
            ]
        );
    }
}
