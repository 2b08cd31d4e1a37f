//! Answers a viewer's RTSP requests. It accepts the request sequences and URL forms that MediaMTX
//! accepts over TCP.

use std::sync::Arc;

use mtxfleet_connections::target::Target;
use mtxfleet_rtsp::message::{Headers as _, interleaved};
use mtxfleet_wire::StreamName;
use rtsp_types::{HeaderName, Method, Request, Response, StatusCode, Url, Version, headers};

use super::{End, SESSION_TIMEOUT, Session};
use crate::channel::{Channel, StartPosition};
use crate::streams::JoinError;
use crate::writer::Outgoing;

const METHODS: &str =
    "OPTIONS, DESCRIBE, SETUP, PLAY, PAUSE, GET_PARAMETER, SET_PARAMETER, TEARDOWN";

/// The announced session timeout is this much shorter than the real one, because some clients use
/// all of it.
const TIMEOUT_MARGIN_SECONDS: u64 = 5;

/// A response, and whether the connection is closed after it.
pub(super) struct Reply {
    response: Response<Vec<u8>>,
    closes: bool,
}

impl From<StatusCode> for Reply {
    fn from(status: StatusCode) -> Self {
        Self::new(status, &[])
    }
}

impl Reply {
    fn new(status: StatusCode, extra_headers: &[(HeaderName, &str)]) -> Self {
        let mut builder =
            Response::builder(Version::V1_0, status).header(headers::SERVER, "mtxfleet-relay");
        for (name, value) in extra_headers {
            builder = builder.header(name.clone(), *value);
        }
        Self {
            response: builder.build(Vec::new()),
            closes: false,
        }
    }

    fn closing(self) -> Self {
        Self {
            closes: true,
            ..self
        }
    }

    pub(super) fn into_bytes(
        mut self,
        request: Option<&Request<Vec<u8>>>,
        session: Option<&str>,
    ) -> Vec<u8> {
        if let Some(cseq) = request.and_then(|request| request.header(&headers::CSEQ)) {
            self.response.insert_header(headers::CSEQ, cseq.clone());
        }
        if let Some(id) = session {
            let timeout = SESSION_TIMEOUT.as_secs() - TIMEOUT_MARGIN_SECONDS;
            self.response
                .insert_header(headers::SESSION, format!("{id};timeout={timeout}"));
        }

        let mut bytes = Vec::new();
        // Writing to memory cannot fail.
        _ = self.response.write(&mut bytes);
        bytes
    }
}

impl Session {
    /// Whether the request needs a new authorization. That is the case if the connection is
    /// authorized for only one stream, has no RTSP session, and asks for a different stream.
    pub(super) fn needs_new_authorization(&self, request: &Request<Vec<u8>>) -> bool {
        self.is_restricted
            && self.session_id().is_none()
            && matches!(request.method(), Method::Describe | Method::Setup)
            && self
                .lease
                .as_ref()
                .is_some_and(|lease| lease.stream.as_str() != Target::from_request(request).path)
    }

    pub(super) async fn handle(&mut self, request: &Request<Vec<u8>>) -> Result<(), End> {
        let reply = match request.method() {
            Method::Describe => self.describe(request).await,
            Method::Setup if self.session_id().is_none() => self.setup(request).await,
            _ if self.names_other_session(request) => StatusCode::SessionNotFound.into(),
            Method::Setup => self.setup(request).await,
            Method::Options => Reply::new(StatusCode::Ok, &[(headers::PUBLIC, METHODS)]),
            Method::Play => match self.play(request) {
                Ok(()) => return Ok(()),
                Err(reply) => reply,
            },
            Method::Pause => {
                // As in MediaMTX, the viewer misses the frames that arrive while it is paused.
                self.unsubscribe();
                StatusCode::Ok.into()
            }
            Method::Teardown => {
                self.unsubscribe();
                self.sink.channels = Vec::new();
                self.has_played = false;
                StatusCode::Ok.into()
            }
            Method::GetParameter | Method::SetParameter => StatusCode::Ok.into(),
            _ => StatusCode::NotImplemented.into(),
        };

        let status = reply.response.status();
        let closes = reply.closes;
        let bytes = reply.into_bytes(Some(request), self.session_id());
        self.sink
            .queue
            .send(Outgoing::Message(bytes))
            .await
            .map_err(|_| End::Closed)?;
        if request.method() == Method::Teardown && status == StatusCode::Ok {
            if self.is_restricted {
                return Err(End::Released);
            }
            self.lease = None;
        }
        if closes {
            Err(End::Refused(status.into()))
        } else {
            Ok(())
        }
    }

    async fn describe(&mut self, request: &Request<Vec<u8>>) -> Reply {
        let channel = match self.channel_for(&Target::from_request(request)).await {
            Ok(channel) => channel,
            Err(reply) => return reply,
        };

        // Keep the query string in `Content-Base`, so that a token in the query reaches the SETUP
        // request even if that uses a new connection.
        let base = format!(
            "{}/",
            request
                .request_uri()
                .map_or("", Url::as_str)
                .trim_end_matches('/')
        );
        let reply = Reply::new(
            StatusCode::Ok,
            &[
                (headers::CONTENT_BASE, &base),
                (headers::CONTENT_TYPE, "application/sdp"),
            ],
        );

        Reply {
            response: reply.response.replace_body(channel.sdp()),
            ..reply
        }
    }

    async fn setup(&mut self, request: &Request<Vec<u8>>) -> Reply {
        if self.subscription.is_some() {
            return StatusCode::MethodNotValidInThisState.into();
        }

        // Status 461 makes a client that asked for UDP retry with TCP.
        let Some(requested) = request.text(&headers::TRANSPORT).and_then(interleaved) else {
            return StatusCode::UnsupportedTransport.into();
        };

        let target = Target::from_request(request);
        let channel = match self.channel_for(&target).await {
            Ok(channel) => channel,
            Err(reply) => return reply,
        };
        let media = target.track.map_or(Some(0), |id| id.parse().ok());
        let (tracks, others): (Vec<usize>, Vec<usize>) = (0..channel.tracks.len())
            .partition(|track| Some(channel.tracks[*track].media) == media);
        if tracks.is_empty() {
            return StatusCode::NotFound.into();
        }

        self.sink.channels.resize(channel.tracks.len(), None);
        let in_use: Vec<u8> = others
            .iter()
            .filter_map(|track| self.sink.channels[*track])
            .flat_map(<[u8; 2]>::from)
            .collect();
        let is_free =
            |(rtp, rtcp): &(u8, u8)| rtp != rtcp && !in_use.contains(rtp) && !in_use.contains(rtcp);
        let chosen =
            requested.or_else(|| (0..128).map(|pair| (2 * pair, 2 * pair + 1)).find(is_free));
        let Some((rtp, rtcp)) = chosen.filter(is_free) else {
            return StatusCode::BadRequest.into();
        };

        tracks
            .iter()
            .for_each(|track| self.sink.channels[*track] = Some((rtp, rtcp)));
        let mut transport = format!("RTP/AVP/TCP;unicast;interleaved={rtp}-{rtcp}");

        // The `Transport` header can name only one SSRC, and each format has its own. Include it
        // only if the media section has a single format.
        if let [track] = tracks[..] {
            transport += &format!(";ssrc={:08X}", channel.tracks[track].ssrc);
        }
        Reply::new(StatusCode::Ok, &[(headers::TRANSPORT, &transport)])
    }

    /// Handles PLAY. On success, the response has already been queued for the viewer, so that it
    /// precedes the first packet.
    fn play(&mut self, request: &Request<Vec<u8>>) -> Result<(), Reply> {
        let Some(lease) = self.lease.as_ref().filter(|_| self.session_id().is_some()) else {
            return Err(StatusCode::MethodNotValidInThisState.into());
        };
        if self.subscription.is_some() {
            // Some clients repeat PLAY as a keepalive.
            return Err(StatusCode::Ok.into());
        }

        self.sink.wants_fillers = is_vlc(request);
        let subscription = lease
            .channel
            .join(self.sink.clone(), !self.has_played, |starts| {
                let info = self.rtp_info(request, &lease.channel, starts);
                let reply = Reply::new(
                    StatusCode::Ok,
                    &[(headers::RTP_INFO, &info), (headers::RANGE, "npt=now-")],
                );
                reply.into_bytes(Some(request), Some(&self.id))
            });
        let id =
            subscription.ok_or_else(|| Reply::from(StatusCode::ServiceUnavailable).closing())?;

        tracing::info!(stream = %lease.stream, viewer = id, "a viewer has started playing");
        self.subscription = subscription;
        self.has_played = true;
        self.is_shifted |= self.sink.wants_fillers;
        Ok(())
    }

    /// Builds the `RTP-Info` header (RFC 2326, section 12.33). Its URLs have no query, as in
    /// MediaMTX.
    fn rtp_info(
        &self,
        request: &Request<Vec<u8>>,
        channel: &Channel,
        starts: &[Option<StartPosition>],
    ) -> String {
        let url = request
            .request_uri()
            .map_or("", Url::as_str)
            .split('?')
            .next()
            .unwrap_or_default();
        let mut set_up: Vec<usize> = (0..starts.len())
            .filter(|track| self.sink.channels[*track].is_some())
            .collect();
        set_up.dedup_by_key(|track| channel.tracks[*track].media);

        let entry = |track: usize| {
            let start = starts[track].filter(|_| !self.is_shifted);
            let position =
                start.map(|start| format!(";seq={};rtptime={}", start.sequence, start.timestamp));
            let media = channel.tracks[track].media;
            format!(
                "url={}/trackID={media}{}",
                url.trim_end_matches('/'),
                position.unwrap_or_default()
            )
        };
        set_up.into_iter().map(entry).collect::<Vec<_>>().join(",")
    }

    /// Returns the `Channel` that distributes the requested stream's frames, and starts reading the
    /// stream from the fleet if necessary.
    async fn channel_for(&mut self, target: &Target) -> Result<Arc<Channel>, Reply> {
        let stream = StreamName::new(target.path.as_str())
            .map_err(|_| Reply::from(StatusCode::BadRequest).closing())?;
        if let Some(lease) = &self.lease {
            if lease.stream == stream {
                return Ok(Arc::clone(&lease.channel));
            }
            if self.is_restricted || self.session_id().is_some() {
                return Err(StatusCode::MethodNotValidInThisState.into());
            }
        }

        let lease = self.streams.join(&stream).await.map_err(|error| {
            tracing::info!(%stream, %error, "a viewer was refused");
            let status = match error {
                JoinError::TooMany => StatusCode::ServiceUnavailable,
                JoinError::NotOpened(_) | JoinError::TracksDiffer => StatusCode::NotFound,
            };
            Reply::from(status).closing()
        })?;
        self.sink.channels.clear();
        Ok(Arc::clone(&self.lease.insert(lease).channel))
    }

    /// Returns the RTSP session ID if a session exists, which it does from the first successful
    /// SETUP until TEARDOWN.
    pub(super) fn session_id(&self) -> Option<&str> {
        self.sink
            .channels
            .iter()
            .any(Option::is_some)
            .then_some(self.id.as_str())
    }

    /// Whether the request's `Session` header names a different session. The header is optional,
    /// because a connection has only one session.
    fn names_other_session(&self, request: &Request<Vec<u8>>) -> bool {
        let named = request
            .text(&headers::SESSION)
            .and_then(|value| value.split(';').next())
            .map(str::trim);
        named.is_some_and(|named| !named.is_empty() && named != self.id)
    }
}

/// Whether the client is VLC, which needs filler data while no video arrives.
///
/// VLC 3.0 treats 10 s without media as the end of the stream (`live555.cpp`). Other clients get no
/// filler data, because some of them report it as a damaged frame.
fn is_vlc(request: &Request<Vec<u8>>) -> bool {
    request
        .text(&headers::USER_AGENT)
        .is_some_and(|agent| agent.contains("LibVLC"))
}
