//! The RTSP requests of a camera probe, from `DESCRIBE` to `SETUP` (RFC 2326), and the mapping of
//! responses to camera faults.

use std::time::Duration;

use http_auth::{PasswordClient, PasswordParams};
use mtxfleet_config_reader::Credentials;
use mtxfleet_wire::CameraFault;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use url::Url;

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
    /// The authenticator for the camera's most recent challenge.
    auth: Option<PasswordClient>,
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
    pub(super) fn new(stream: S, url: &'a Url, credentials: Option<&'a Credentials>) -> Self {
        Self {
            rtsp: Connection::new(stream),
            url,
            credentials,
            auth: None,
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

    /// Sends a request, and retries once with credentials if the camera challenges it.
    async fn request(
        &mut self,
        method: &str,
        url: &str,
        headers: &str,
    ) -> Result<Response, CameraFault> {
        let answer = self.exchange(method, url, headers).await?;
        if answer.status != 401 || self.credentials.is_none() {
            return Ok(answer);
        }
        let mut builder = PasswordClient::builder();
        for challenge in answer.headers("WWW-Authenticate") {
            builder = builder.challenges(challenge);
        }
        self.auth = Some(builder.build().map_err(unsupported_challenge)?);
        self.exchange(method, url, headers).await
    }

    async fn exchange(
        &mut self,
        method: &str,
        url: &str,
        headers: &str,
    ) -> Result<Response, CameraFault> {
        let auth = match self.auth.as_mut().zip(self.credentials) {
            Some((auth, Credentials { user, password })) => {
                let body = Some(&b""[..]);
                let authorization = auth.respond(&PasswordParams {
                    username: user,
                    password,
                    uri: url,
                    method,
                    body,
                });
                format!(
                    "Authorization: {}\r\n",
                    with_unescaped_user(authorization.map_err(unsupported_challenge)?, user)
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

/// Handles a camera that requires an unsupported authentication scheme. No credentials were sent,
/// so this is not reported as a wrong password, and MediaMTX may keep trying to connect.
fn unsupported_challenge(why: String) -> CameraFault {
    tracing::warn!(why, "camera requires an unsupported authentication scheme");
    CameraFault::Other
}

/// Rewrites a Digest header to contain the user name unescaped, as MediaMTX sends it (gortsplib
/// 5.6). Cameras do not support any form of escaping.
fn with_unescaped_user(auth: String, user: &str) -> String {
    match auth.split_once(", realm=") {
        Some((_, rest)) => format!("Digest username=\"{user}\", realm={rest}"),
        None => auth,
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
