//! RTSP with a camera (RFC 2326), from `DESCRIBE` to `SETUP`.

use std::time::Duration;

use http_auth::{PasswordClient, PasswordParams};
use mtxfleet_config_reader::Credentials;
use mtxfleet_wire::CameraFault;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use url::Url;

use crate::rtsp::{Answer, Connection, Unanswered, track_url};

/// Some hang on without an answer to it.
const TEARDOWN: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Tcp,
    Udp,
}

impl Transport {
    /// Nothing is sent to these ports: that begins with `PLAY`, which is never asked for.
    const fn header(self) -> &'static str {
        match self {
            Self::Tcp => "Transport: RTP/AVP/TCP;unicast;interleaved=0-1\r\n",
            Self::Udp => "Transport: RTP/AVP;unicast;client_port=35000-35001\r\n",
        }
    }

    /// The camera does not send so.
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
    /// The camera's last challenge.
    login: Option<PasswordClient>,
}

fn fault(answer: &Answer, transport: Transport) -> Result<(), CameraFault> {
    Err(match answer.status {
        // A redirect is followed by MediaMTX.
        200..=399 => return Ok(()),
        401 => CameraFault::Password,
        403 => CameraFault::Forbidden,
        404 | 410 => CameraFault::NoSuchStream,
        453 | 503 => CameraFault::Busy,
        461 => transport.missing(),
        status => {
            tracing::warn!(status, "a camera answers with a status that is not told on");
            CameraFault::Other
        }
    })
}

impl<'a, S: AsyncRead + AsyncWrite + Unpin> Conversation<'a, S> {
    pub(super) const fn new(stream: S, url: &'a Url, credentials: Option<&'a Credentials>) -> Self {
        Self { rtsp: Connection::new(stream), url, credentials, login: None }
    }

    /// Everything but the media.
    pub(super) async fn try_stream(mut self, transport: Transport) -> Result<(), CameraFault> {
        let described = self.ask("DESCRIBE", self.url.as_str(), "Accept: application/sdp\r\n").await?;
        fault(&described, transport)?;
        if described.status >= 300 {
            return Ok(());
        }
        let track = track(&described, self.url.as_str());
        let set_up = self.ask("SETUP", &track, transport.header()).await?;
        fault(&set_up, transport)?;
        // One that serves a single connection is free for the next at once.
        if let Some(session) = set_up.session() {
            let session = format!("Session: {session}\r\n");
            let _whatever_it_says = timeout(TEARDOWN, self.ask("TEARDOWN", self.url.as_str(), &session)).await;
        }
        match set_up.header("Transport") {
            // Some agree, and would send by the other. MediaMTX takes that for an error.
            Some(chosen) if chosen.contains("/TCP") != (transport == Transport::Tcp) => Err(transport.missing()),
            _ => Ok(()),
        }
    }

    /// Answers a challenge, once.
    async fn ask(&mut self, method: &str, url: &str, headers: &str) -> Result<Answer, CameraFault> {
        let answer = self.exchange(method, url, headers).await?;
        if answer.status != 401 || self.credentials.is_none() {
            return Ok(answer);
        }
        let mut builder = PasswordClient::builder();
        for challenge in answer.headers("WWW-Authenticate") {
            builder = builder.challenges(challenge);
        }
        self.login = Some(builder.build().map_err(not_understood)?);
        self.exchange(method, url, headers).await
    }

    async fn exchange(&mut self, method: &str, url: &str, headers: &str) -> Result<Answer, CameraFault> {
        let login = match self.login.as_mut().zip(self.credentials) {
            Some((login, Credentials { user, password })) => {
                let body = Some(&b""[..]);
                let said = login.respond(&PasswordParams { username: user, password, uri: url, method, body });
                format!("Authorization: {}\r\n", plain(said.map_err(not_understood)?, user))
            }
            None => String::new(),
        };
        self.rtsp.ask(method, url, &(login + headers)).await.map_err(|why| match why {
            Unanswered::Broken(_) => CameraFault::NoAnswer,
            Unanswered::NotRtsp => CameraFault::NotRtsp,
        })
    }
}

/// No login was sent: MediaMTX may try on.
fn not_understood(why: String) -> CameraFault {
    tracing::warn!(why, "a camera asks for a login in a way that is not understood");
    CameraFault::Other
}

/// With the user as MediaMTX names it (gortsplib 5.6), whatever its characters. Cameras know none of the ways to escape them.
fn plain(login: String, user: &str) -> String {
    match login.split_once(", realm=") {
        Some((_, rest)) => format!("Digest username=\"{user}\", realm={rest}"),
        None => login,
    }
}

/// The track that would be set up after this answer to `DESCRIBE`.
pub(crate) fn described(answer: &[u8]) -> Option<String> {
    let (answer, _) = Answer::parse(answer).ok()??;
    Some(track(&answer, "rtsp://camera/"))
}

/// The address of the first track with a picture, or else of the first.
fn track(described: &Answer, url: &str) -> String {
    let text = String::from_utf8_lossy(&described.body);
    let sections: Vec<&str> = text.split("\nm=").skip(1).collect();
    let section = sections.iter().find(|section| section.starts_with("video")).or(sections.first());
    let control = section.and_then(|section| section.lines().find_map(|line| line.trim().strip_prefix("a=control:")));
    let base = described.header("Content-Base").or(described.header("Content-Location")).unwrap_or(url);
    track_url(base, control.unwrap_or_default())
}
