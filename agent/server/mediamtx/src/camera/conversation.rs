//! The RTSP requests of a camera probe, from `DESCRIBE` to `SETUP` (RFC 2326), and the mapping of
//! responses to camera faults.

use std::time::Duration;

use mtxfleet_config_reader::Credentials;
use mtxfleet_wire::CameraFault;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use url::Url;

use super::challenge::Challenge;
use crate::rtsp::{Connection, RequestError, Response};

/// The timeout for the response to TEARDOWN. It is short because some cameras never respond to that
/// request.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Tcp,
    Udp,
}

impl Transport {
    /// Returns the `Transport` header. The UDP ports are never used, because the probe does not
    /// send `PLAY`.
    const fn header(self) -> &'static str {
        match self {
            Self::Tcp => "Transport: RTP/AVP/TCP;unicast;interleaved=0-1\r\n",
            Self::Udp => "Transport: RTP/AVP;unicast;client_port=35000-35001\r\n",
        }
    }

    /// Returns the fault for a camera that does not support this transport.
    const fn missing(self) -> CameraFault {
        match self {
            Self::Tcp => CameraFault::NoTcp,
            Self::Udp => CameraFault::NoUdp,
        }
    }
}

pub(super) struct Conversation<'a, S> {
    rtsp: Connection<S>,
    url: &'a Url,
    credentials: Option<&'a Credentials>,
    /// Whether the node's MediaMTX supports `qop=auth`.
    knows_qop: bool,
    challenge: Option<Challenge>,
}

fn fault(answer: &Response, transport: Transport) -> Result<(), CameraFault> {
    Err(match answer.status {
        // Redirects are not faults, because MediaMTX follows them.
        200..=399 => return Ok(()),
        401 => CameraFault::Password,
        403 => CameraFault::Forbidden,
        404 | 410 => CameraFault::NoSuchStream,
        453 | 503 => CameraFault::Busy,
        461 => transport.missing(),
        status => {
            tracing::warn!(status, "camera responded with an unexpected status");
            CameraFault::Other
        }
    })
}

impl<'a, S: AsyncRead + AsyncWrite + Unpin> Conversation<'a, S> {
    pub(super) fn new(
        stream: S,
        url: &'a Url,
        credentials: Option<&'a Credentials>,
        knows_qop: bool,
    ) -> Self {
        Self {
            rtsp: Connection::new(stream),
            url,
            credentials,
            knows_qop,
            challenge: None,
        }
    }

    /// Performs the whole handshake except PLAY.
    pub(super) async fn try_stream(mut self, transport: Transport) -> Result<(), CameraFault> {
        let described = self
            .request("DESCRIBE", self.url.as_str(), "Accept: application/sdp\r\n")
            .await?;
        fault(&described, transport)?;

        if described.status >= 300 {
            return Ok(());
        }
        let track = track(&described, self.url.as_str());
        let set_up = self.request("SETUP", &track, transport.header()).await?;
        fault(&set_up, transport)?;

        // Tear the session down, so that a camera that allows only one connection is free again
        // immediately.
        if let Some(session) = set_up.session() {
            let session = format!("Session: {session}\r\n");
            let _response = timeout(
                TEARDOWN_TIMEOUT,
                self.request("TEARDOWN", self.url.as_str(), &session),
            )
            .await;
        }

        match set_up.header("Transport") {
            // Some cameras accept the SETUP but choose the other transport. MediaMTX treats that as
            // an error.
            Some(chosen) if chosen.contains("/TCP") != (transport == Transport::Tcp) => {
                Err(transport.missing())
            }
            _ => Ok(()),
        }
    }

    /// Sends a request. Like MediaMTX, it answers only the connection's first challenge.
    async fn request(
        &mut self,
        method: &str,
        url: &str,
        headers: &str,
    ) -> Result<Response, CameraFault> {
        let answer = self.exchange(method, url, headers).await?;
        if answer.status != 401 || self.credentials.is_none() || self.challenge.is_some() {
            return Ok(answer);
        }
        self.challenge = Challenge::choose(answer.headers("WWW-Authenticate"), self.knows_qop);
        if self.challenge.is_none() {
            // No credentials were sent, so this is not a wrong password, and MediaMTX may connect.
            tracing::warn!("camera requires an unsupported authentication scheme");
            return Err(CameraFault::Other);
        }
        self.exchange(method, url, headers).await
    }

    async fn exchange(
        &mut self,
        method: &str,
        url: &str,
        headers: &str,
    ) -> Result<Response, CameraFault> {
        let auth = match self.challenge.as_mut().zip(self.credentials) {
            Some((challenge, credentials)) => {
                format!(
                    "Authorization: {}\r\n",
                    challenge.respond(credentials, method, url)
                )
            }
            None => String::new(),
        };

        self.rtsp
            .request(method, url, &(auth + headers))
            .await
            .map_err(|why| match why {
                RequestError::Broken(_) => CameraFault::NoAnswer,
                RequestError::NotRtsp => CameraFault::NotRtsp,
            })
    }
}

/// Parses a `DESCRIBE` response and returns the URL of the track that the probe would set up.
pub(crate) fn track_of_response(answer: &[u8]) -> Option<String> {
    let (message, length) = mtxfleet_rtsp::message::parse(answer).ok()??;
    Some(track(
        &Response::from_message(message, &answer[..length])?,
        "rtsp://camera/",
    ))
}

/// Returns the URL of the first video track, or of the first track if there is no video.
fn track(described: &Response, url: &str) -> String {
    let tracks = mtxfleet_rtsp::sdp::Description::parse(&described.body).medias;
    let track = tracks
        .iter()
        .find(|track| track.kind == "video")
        .or(tracks.first());
    let control = track.and_then(|track| track.control.as_deref());
    let base = described
        .header("Content-Base")
        .or(described.header("Content-Location"))
        .unwrap_or(url);

    mtxfleet_rtsp::client::track_url(base, control.unwrap_or_default())
}
