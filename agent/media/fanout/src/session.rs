//! One RTSP connection of a local reader (RFC 2326), and its session.
//!
//! ```text
//!   Idle --DESCRIBE--> Idle, upstream held --SETUP--> Ready --PLAY--> Playing <--PAUSE, PLAY--> Paused
//! ```
//!
//! TEARDOWN, a closed connection, the end of the upstream, and silence while it does not play end it from every state. A request
//! that does not fit the state is answered so and changes nothing; what is no RTSP is answered 400, and ends it.

mod succession;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use mtxfleet_wire::StreamName;
use rtsp_types::{HeaderName, Method, Request, Response, StatusCode, Url, Version, headers};
use socket2::SockRef;
pub(crate) use succession::Movable;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::timeout;

use crate::channel::{Channel, QUEUE_ITEMS, Reader};
use crate::message::{Headers as _, Incoming, MessageReader, interleaved};
use crate::packet::usual_channel;
use crate::streams::{JoinError, Lease, Streams};
use crate::unread::Unread;
use crate::writer::{self, Before, Outgoing};

/// A connection that does not play, and says nothing for this long, is closed. Told to clients, who keep the session
/// alive more often. One that plays lives as long as it takes packets.
const SESSION_TIMEOUT: Duration = Duration::from_secs(60);

/// What waits for a slow reader waits in its queue, which is bounded and counted. The kernel would take 4 MB as well, and
/// then nothing more for as long as the reader needs for a third of them.
const SEND_BUFFER: usize = 128 * 1024;

/// A reader that has asked for the end gets what is left for this long.
const LAST_BYTES: Duration = Duration::from_secs(10);

const METHODS: &str = "OPTIONS, DESCRIBE, SETUP, PLAY, PAUSE, GET_PARAMETER, TEARDOWN";

/// Packets are small, and a reader wants them now.
pub(crate) fn prepare(socket: &TcpStream) {
    let _ = socket.set_nodelay(true);
    let _ = SockRef::from(socket).set_send_buffer_size(SEND_BUFFER);
}

/// Serves one connection in a task of its own, which keeps `place` until it ends.
pub(crate) fn spawn(streams: &Arc<Streams>, place: OwnedSemaphorePermit, socket: TcpStream, read_already: BytesMut) {
    prepare(&socket);
    let ends = socket.local_addr().ok().zip(socket.peer_addr().ok());
    let latest = streams.settings.latest.zip(ends).map(|(latest, (own, peer))| (latest, Unread::new(own, peer)));
    let (read, write) = socket.into_split();
    let peer = ends.map(|(_, peer)| peer);
    let opened = Opened::new(Arc::clone(streams), None);
    streams.tasks.spawn(async move {
        opened.serve(MessageReader::after(read_already, read), write, peer, latest, None).await;
        drop(place);
    });
}

/// A session, and what waits for its reader.
pub(crate) struct Opened {
    session: Session,
    outgoing: mpsc::Receiver<Outgoing>,
    before: Before,
}

impl Opened {
    /// Who has a lease may read no other stream.
    pub(crate) fn new(streams: Arc<Streams>, lease: Option<Lease>) -> Self {
        let (queue, outgoing) = mpsc::channel(QUEUE_ITEMS);
        let (id, is_bound) = (uuid::Uuid::new_v4().simple().to_string(), lease.is_some());
        let (channels, counters, idle) = Default::default();
        let reader = Reader { channels, queue, counters, idle, wants_fillers: false };
        let session = Session { streams, reader, id, lease, is_bound, playing: None, is_paused: false };
        Self { session, outgoing, before: Before::default() }
    }

    /// Until the connection ends, or another process has it.
    pub(crate) async fn serve(
        self,
        reader: MessageReader<impl AsyncRead + Unpin>,
        write: impl AsyncWrite + Unpin + Send + 'static,
        peer: Option<SocketAddr>,
        latest: Option<(Duration, Unread)>,
        movable: Option<Movable>,
    ) {
        let Self { mut session, outgoing, before } = self;
        let (ending, counters) = (session.streams.shutdown.clone(), Arc::clone(&session.reader.counters));
        let shared = (Arc::clone(&counters), Arc::clone(&session.reader.idle));
        let mut writer = tokio::spawn(writer::write_all(write, outgoing, shared, latest, before));
        let (why, at_once) = tokio::select! {
            end = session.run(reader, movable) => match end {
                End::Moved(_pause) => {
                    // Before it goes on, and without its last word to the socket.
                    writer.abort();
                    return drop(writer.await);
                }
                end => (end.to_string(), matches!(end, End::UpstreamEnded)),
            },
            () = ending.cancelled() => (End::UpstreamEnded.to_string(), true),
            failed = &mut writer => (failed.map_or_else(|e| e.to_string(), |done| match done {
                Ok(()) => "closed".to_owned(),
                Err(error) => error.to_string(),
            }), true),
        };
        let stream = session.lease.as_ref().map(|lease| lease.stream.to_string());
        drop(session);
        // The queue is dropped: the writer sends what is left, and closes. A reader that takes it drop by drop is not waited for.
        if !at_once && !writer.is_finished() {
            tokio::select! {
                _ = timeout(LAST_BYTES, &mut writer) => {}
                () = ending.cancelled() => {}
            }
        }
        writer.abort();
        let (packets, discarded) = counters.counts();
        tracing::info!(?peer, stream, why, packets, discarded, "a reader has left");
    }
}

/// Why a connection is over.
#[derive(Debug, thiserror::Error)]
enum End {
    #[error("closed by the reader")]
    Closed,
    #[error(transparent)]
    Broken(#[from] io::Error),
    #[error("silent for {SESSION_TIMEOUT:?} without playing")]
    Silent,
    #[error("the upstream is over")]
    UpstreamEnded,
    #[error("{0} answered {1}")]
    Answered(String, u16),
    /// With what keeps its writer still.
    #[error("another process serves it")]
    Moved(oneshot::Sender<()>),
}

struct Session {
    streams: Arc<Streams>,
    /// What the channel gets when it plays.
    reader: Reader,
    /// Told to the client with its first SETUP.
    id: String,
    /// From the first DESCRIBE or SETUP on.
    lease: Option<Lease>,
    /// It may read no other stream than that of its first lease.
    is_bound: bool,
    /// Our number at the channel.
    playing: Option<u64>,
    is_paused: bool,
}

/// An answer, and whether the connection ends with it.
struct Answer {
    response: Response<Vec<u8>>,
    close: bool,
}

impl From<StatusCode> for Answer {
    fn from(status: StatusCode) -> Self {
        Self::new(status, &[])
    }
}

impl Answer {
    fn new(status: StatusCode, more: &[(HeaderName, &str)]) -> Self {
        let mut builder = Response::builder(Version::V1_0, status).header(headers::SERVER, "mtxfleet-relay");
        for (name, value) in more {
            builder = builder.header(name.clone(), *value);
        }
        Self { response: builder.build(Vec::new()), close: false }
    }

    fn closing(mut self) -> Self {
        self.close = true;
        self
    }

    fn bytes(mut self, request: Option<&Request<Vec<u8>>>, session: Option<&str>) -> Vec<u8> {
        if let Some(sequence) = request.and_then(|request| request.header(&headers::CSEQ)) {
            self.response.insert_header(headers::CSEQ, sequence.clone());
        }
        if let Some(id) = session {
            self.response.insert_header(headers::SESSION, format!("{id};timeout={}", SESSION_TIMEOUT.as_secs()));
        }
        let mut bytes = Vec::new();
        // Writing to memory does not fail.
        let _ = self.response.write(&mut bytes);
        bytes
    }
}

impl Session {
    /// Handles messages until the connection ends.
    async fn run(&mut self, mut reader: MessageReader<impl AsyncRead + Unpin>, movable: Option<Movable>) -> End {
        let (mut tries, mut calling) = (0, None);
        loop {
            let plays = self.playing.is_some() && !self.is_paused;
            calling = movable
                .as_ref()
                .filter(|_| plays)
                .map(|movable| calling.unwrap_or_else(|| Box::pin(movable.call(self.seat(), tries))));
            let called = async {
                match &mut calling {
                    Some(calling) => calling.await,
                    None => std::future::pending().await,
                }
            };
            // One that plays and is gone is noticed by writing to it.
            let patience = if plays { Duration::MAX } else { SESSION_TIMEOUT };
            let message = tokio::select! {
                message = timeout(patience, reader.next()) => message,
                () = ended(self.lease.as_ref()) => return End::UpstreamEnded,
                called = called => {
                    match async { self.give(called?, reader.read()).await }.await {
                        Ok(pause) => return End::Moved(pause),
                        Err(error) => tracing::info!(%error, "a reader stays with this process for now"),
                    }
                    (tries, calling) = (tries + 1, None);
                    continue;
                }
            };
            let request = match message {
                Ok(Ok(Some(Incoming::Request(request)))) => request,
                // Receiver reports, and answers to what was never asked.
                Ok(Ok(Some(Incoming::Data { .. } | Incoming::Response(_)))) => continue,
                Ok(Ok(None)) => return End::Closed,
                Ok(Err(error)) => {
                    if error.kind() == io::ErrorKind::InvalidData {
                        let answer = Answer::from(StatusCode::BadRequest).bytes(None, None);
                        let _ = self.reader.queue.send(Outgoing::Message(answer)).await;
                    }
                    return End::Broken(error);
                }
                Err(_) => return End::Silent,
            };
            if let Err(end) = self.handle(&request).await {
                return end;
            }
        }
    }

    async fn handle(&mut self, request: &Request<Vec<u8>>) -> Result<(), End> {
        let answer = match request.method() {
            _ if !self.is_ours(request) => StatusCode::SessionNotFound.into(),
            Method::Options => Answer::new(StatusCode::Ok, &[(headers::PUBLIC, METHODS)]),
            Method::Describe => self.describe(request).await,
            Method::Setup => self.setup(request).await,
            Method::Play => match self.play(request) {
                // The answer is in the queue, before the first packet.
                None => return Ok(()),
                Some(answer) => answer,
            },
            Method::Pause => self.set_paused(true),
            Method::GetParameter | Method::SetParameter => StatusCode::Ok.into(),
            Method::Teardown => Answer::from(StatusCode::Ok).closing(),
            _ => StatusCode::NotImplemented.into(),
        };
        let (status, close) = (answer.response.status(), answer.close);
        let bytes = answer.bytes(Some(request), self.session_id());
        self.reader.queue.send(Outgoing::Message(bytes)).await.map_err(|_| End::Closed)?;
        match close {
            true => Err(End::Answered(format!("{:?}", request.method()), status.into())),
            false => Ok(()),
        }
    }

    async fn describe(&mut self, request: &Request<Vec<u8>>) -> Answer {
        match self.lease_for(request).await {
            Ok(channel) => {
                // Without the query, behind which a client would put the name of a track.
                let url = request.request_uri().map_or("", Url::as_str).split('?').next().unwrap_or_default();
                let base = format!("{}/", url.trim_end_matches('/'));
                let more = [(headers::CONTENT_BASE, base.as_str()), (headers::CONTENT_TYPE, "application/sdp")];
                let Answer { response, close } = Answer::new(StatusCode::Ok, &more);
                Answer { response: response.replace_body(channel.sdp()), close }
            }
            Err(answer) => answer,
        }
    }

    async fn setup(&mut self, request: &Request<Vec<u8>>) -> Answer {
        if self.playing.is_some() {
            return StatusCode::MethodNotValidInThisState.into();
        }
        let Some(channels) = request.text(&headers::TRANSPORT).and_then(interleaved) else {
            return StatusCode::UnsupportedTransport.into();
        };
        let channel = match self.lease_for(request).await {
            Ok(channel) => channel,
            Err(answer) => return answer,
        };
        self.reader.channels.resize(channel.tracks.len(), None);
        let track = request.request_uri().and_then(|url| track_id(url.as_str()));
        let Some((track, ssrc)) = track.and_then(|track| Some((track, channel.ssrc(track)?))) else {
            return StatusCode::NotFound.into();
        };
        let (rtp, rtcp) = channels.unwrap_or((usual_channel(track), usual_channel(track) + 1));
        let mut others =
            self.reader.channels.iter().enumerate().filter(|(other, _)| *other != track).filter_map(|(_, c)| *c);
        if rtp == rtcp || others.any(|(a, b)| [rtp, rtcp].contains(&a) || [rtp, rtcp].contains(&b)) {
            return StatusCode::BadRequest.into();
        }
        self.reader.channels[track] = Some((rtp, rtcp));
        let transport = format!("RTP/AVP/TCP;unicast;interleaved={rtp}-{rtcp};ssrc={ssrc:08X}");
        Answer::new(StatusCode::Ok, &[(headers::TRANSPORT, &transport)])
    }

    /// `None` when it plays and the answer is on its way.
    fn play(&mut self, request: &Request<Vec<u8>>) -> Option<Answer> {
        let Some(lease) = self.lease.as_ref().filter(|_| self.session_id().is_some()) else {
            return Some(StatusCode::MethodNotValidInThisState.into());
        };
        if self.playing.is_some() {
            // Some clients say PLAY again only to keep the session alive.
            return Some(self.set_paused(false));
        }
        let url = request.request_uri().map_or("", Url::as_str).trim_end_matches('/');
        self.reader.wants_fillers = is_vlc(request);
        let id = lease.channel.join(self.reader.clone(), |starts| {
            let set_up =
                self.reader.channels.iter().zip(starts).enumerate().filter(|(_, (channels, _))| channels.is_some());
            let info = set_up.map(|(track, (_, start))| {
                let known = start.map(|start| format!(";seq={};rtptime={}", start.sequence, start.timestamp));
                format!("url={url}/trackID={track}{}", known.unwrap_or_default())
            });
            let info = info.collect::<Vec<_>>().join(",");
            let more = [(headers::RTP_INFO, info.as_str()), (headers::RANGE, "npt=now-")];
            Answer::new(StatusCode::Ok, &more).bytes(Some(request), Some(&self.id))
        });
        let Some(id) = id else { return Some(Answer::from(StatusCode::ServiceUnavailable).closing()) };
        tracing::info!(stream = %lease.stream, reader = id, "a reader plays");
        self.playing = Some(id);
        None
    }

    /// What passes during a pause is left out, as by MediaMTX.
    fn set_paused(&mut self, is_paused: bool) -> Answer {
        if let (Some(lease), Some(id), true) = (&self.lease, self.playing, self.is_paused != is_paused) {
            self.is_paused = is_paused;
            lease.channel.select(id, if is_paused { &[] } else { &self.reader.channels });
        }
        StatusCode::Ok.into()
    }

    /// The channel of the request's stream, opened where this connection holds none yet.
    async fn lease_for(&mut self, request: &Request<Vec<u8>>) -> Result<Arc<Channel>, Answer> {
        let stream = target(request).ok_or_else(|| Answer::from(StatusCode::BadRequest).closing())?;
        if let Some(lease) = &self.lease {
            if lease.stream == stream {
                return Ok(Arc::clone(&lease.channel));
            }
            if self.is_bound || self.session_id().is_some() {
                return Err(StatusCode::MethodNotValidInThisState.into());
            }
        }
        match self.streams.join(&stream).await {
            Ok(lease) => {
                let channel = Arc::clone(&lease.channel);
                (self.lease, self.reader.channels) = (Some(lease), Vec::new());
                Ok(channel)
            }
            Err(error) => {
                tracing::info!(%stream, %error, "a reader is refused");
                let status = match error {
                    JoinError::TooMany => StatusCode::ServiceUnavailable,
                    JoinError::NotOpened(_) => StatusCode::NotFound,
                };
                Err(Answer::from(status).closing())
            }
        }
    }

    /// From the first SETUP on.
    fn session_id(&self) -> Option<&str> {
        self.reader.channels.iter().any(Option::is_some).then_some(self.id.as_str())
    }

    /// A request may name no session, or this one.
    fn is_ours(&self, request: &Request<Vec<u8>>) -> bool {
        let named = request.text(&headers::SESSION).map(|value| value.split(';').next().unwrap_or_default().trim());
        named.is_none_or(|named| named == self.id)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if let (Some(lease), Some(id)) = (&self.lease, self.playing) {
            lease.channel.leave(id);
        }
    }
}

async fn ended(lease: Option<&Lease>) {
    match lease {
        Some(lease) => lease.channel.closed.cancelled().await,
        None => std::future::pending().await,
    }
}

/// It takes 10 s without media for the stream's end (3.0, `live555.cpp`). No other client gets fillers: some take them for broken frames.
fn is_vlc(request: &Request<Vec<u8>>) -> bool {
    request.text(&headers::USER_AGENT).is_some_and(|agent| agent.contains("LibVLC"))
}

/// The stream that a request's URL names; a SETUP's has the track's control behind it.
fn target(request: &Request<Vec<u8>>) -> Option<StreamName> {
    let path = request.request_uri()?.path().strip_prefix('/')?;
    let path = match (request.method(), path.rsplit_once('/')) {
        (Method::Setup, Some((front, control))) if control.starts_with("trackID=") => front,
        _ => path.trim_end_matches('/'),
    };
    StreamName::new(path).ok()
}

/// The track that a SETUP is for; the first where it does not say.
fn track_id(url: &str) -> Option<usize> {
    match url.rsplit_once("/trackID=") {
        // A query may stand behind it.
        Some((_, id)) => id.split(['?', '/']).next()?.parse().ok(),
        None => Some(0),
    }
}

#[cfg(test)]
mod tests;
