//! One RTSP connection (a leg). It is opened over TCP with the leg's ID in the URL, read packet by packet, and closed
//! with TEARDOWN.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream as _;
use mtxfleet_wire::{LegId, StreamName, WorkerId};
use retina::client::{
    Described, InitialSequenceNumberPolicy, InitialTimestampPolicy, PacketItem, PlayOptions, Playing, Session,
    SessionGroup, SessionOptions, SetupOptions, UnknownRtcpSsrcPolicy,
};
use retina::codec::{FrameFormat, ParametersRef};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use url::Url;

use crate::config::{CheckedConfig, Credentials};
use crate::connector::{Connector, Route};
use crate::frame::{Codec, Track};
use crate::leg_change::Target;
use crate::tls::Tls;
use crate::tunnel;

/// How long closing waits for the answer to TEARDOWN.
const TEARDOWN: Duration = Duration::from_secs(1);

/// If a leg has not opened after this long, a second connection probes whether the server is reachable. A node that
/// already has the stream responds sooner.
const PROBE_AFTER: Duration = Duration::from_secs(1);
/// The probe's connect timeout. Connecting within a site takes milliseconds, and a lost SYN is retransmitted after one
/// second.
const PROBE_CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long the probe waits for the first byte of a response. This allows for a busy machine.
const PROBE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The time that gossip needs to inform all nodes of a stream's new owner.
const GOSSIP_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of consecutive packets with old sequence numbers. More than this means that the camera restarted
/// its numbering. A camera that duplicates packets sends only one after each new packet.
const MAX_REPEATS: u32 = 64;

/// The default port for `rtsp://` (RFC 7826).
const RTSP_PORT: u16 = 554;

/// The default port for `rtsps://`. This follows MediaMTX, whereas RFC 7826 specifies 322.
const RTSPS_PORT: u16 = 8322;

/// A stream with more tracks than this is refused; cameras have two or three.
const MAX_TRACKS: usize = 16;

#[derive(Debug, thiserror::Error)]
pub(crate) enum LegError {
    /// Only the first line is displayed, because retina appends connection details on further lines.
    #[error("{}", .0.to_string().lines().next().unwrap_or_default())]
    Rtsp(#[from] retina::Error),
    #[error("the server requires a user and password, but none are configured (401)")]
    WantsCredentials,
    #[error("the stream is not published on this server (404)")]
    NotPublished,
    #[error("the server rejected the user and password (401)")]
    WrongCredentials,
    #[error("{address}: {why}")]
    Tunnel { address: String, why: std::io::Error },
    #[error("RTSPS at {address}: {why}")]
    Tls { address: String, why: std::io::Error },
    /// The address does not respond at all, for example because of a firewall.
    #[error("{address} cannot be reached: {why}")]
    Unreachable { address: String, why: std::io::Error },
    #[error("the server offers no readable track")]
    NoTracks,
    #[error("the server offers {0} tracks, more than the maximum of {MAX_TRACKS}")]
    TooManyTracks(usize),
    #[error("the tracks have changed since the stream was opened: {0}")]
    OtherTracks(String),
    #[error("{0:?} is not a valid host:port")]
    BadAddress(String),
}

impl LegError {
    /// Returns whether this is an authentication failure, which a retry with the same credentials would repeat.
    pub(crate) const fn is_refusal(&self) -> bool {
        matches!(self, Self::WantsCredentials | Self::WrongCredentials)
    }

    /// Returns whether the error suggests that the stream is not published. MediaMTX responds with 400 if it timed out
    /// waiting for an upstream server.
    pub(crate) fn may_be_off(&self) -> bool {
        match self {
            Self::NotPublished => true,
            Self::Rtsp(error) => error.status_code() == Some(400),
            _ => false,
        }
    }
}

/// What a leg delivers.
#[derive(Debug)]
pub(crate) enum LegItem {
    Rtp {
        /// Index into the stream's tracks.
        track: usize,
        sequence: u16,
        timestamp: u32,
        marker: bool,
        payload: Bytes,
    },
    /// An RTCP sender report.
    Report { track: usize, ntp: u64, rtp: u32 },
}

/// A leg in the playing state.
pub(crate) struct Leg {
    session: Session<Playing>,
    /// Maps retina's stream index to the stream's track index.
    tracks: Vec<Option<usize>>,
    group: Arc<SessionGroup>,
    /// The number of consecutive duplicate packets.
    repeats: u32,
}

/// Builds `rtsp://host:port/STREAM?worker=ID&leg=UUID`. Agents read the worker and leg IDs from the query in MediaMTX's
/// session list.
pub(crate) fn leg_url(base: &Url, stream: &StreamName, worker: &WorkerId, leg: &LegId) -> Url {
    let mut url = base.clone();
    // Ids hold only characters that need no escape.
    url.set_path(stream.as_str());
    url.set_query(Some(&format!("worker={worker}&leg={leg}")));
    url
}

impl Leg {
    /// Connects and starts playing. Returns the leg and its tracks as this server describes them.
    ///
    /// `wanted` holds the stream's tracks, or is empty for the first leg. The server's tracks are matched to them by
    /// media type and order. There is no timeout, so the caller must apply one.
    pub(crate) async fn open(
        settings: &CheckedConfig,
        target: &Target,
        id: &LegId,
        wanted: &[Track],
    ) -> Result<(Self, Vec<Track>), LegError> {
        let route = match &settings.given.connector {
            Some(connector) => Some(route(&**connector, target).await?),
            None => None,
        };
        let opened = tokio::select! {
            opened = Self::play(settings, target, id, wanted, route.as_ref()) => opened,
            error = unreachable(settings, target, route.as_ref()) => Err(error),
        };
        if let (Some(connector), Some(route), Err(LegError::WantsCredentials | LegError::WrongCredentials)) =
            (&settings.given.connector, &route, &opened)
        {
            connector.refused(route);
        }
        opened
    }

    async fn play(
        settings: &CheckedConfig,
        target: &Target,
        id: &LegId,
        wanted: &[Track],
        route: Option<&Route>,
    ) -> Result<(Self, Vec<Track>), LegError> {
        let base = match (route, target) {
            (None, Target::StableUrl | Target::Apart) => settings.base.clone(),
            (Some(Route { rtsp, .. }), _) | (None, Target::Node { rtsp, .. }) => {
                match Url::parse(&format!("rtsp://{rtsp}")) {
                    Ok(url) if url.host().is_some() && url.username().is_empty() => url,
                    _ => return Err(LegError::BadAddress(rtsp.clone())),
                }
            }
        };
        let base = match &settings.tls {
            Some(tls) => through_tunnel(tls, &base).await?,
            None => base,
        };
        let mut url = leg_url(&base, &settings.stream, &settings.worker, id);
        if *target == Target::Apart {
            tokio::time::sleep(GOSSIP_DELAY).await;
            // With `apart`, the load balancer hashes the whole URL instead of only the stream name.
            url.set_query(url.query().map(|query| format!("{query}&apart")).as_deref());
        }
        if let Some(follow) = &settings.given.follow {
            url.set_query(Some(&follow.query(id)));
        }
        if let Some(Route { query, .. }) = route.filter(|route| !route.query.is_empty()) {
            url.set_query(url.query().map(|own| format!("{own}&{query}")).as_deref());
        }
        let group = Arc::new(SessionGroup::default());
        let configured_credentials = route.map_or_else(|| settings.current_credentials(), |route| route.login.clone());
        let options = || {
            let credentials = configured_credentials
                .clone()
                .map(|Credentials { user, password }| retina::client::Credentials { username: user, password });
            SessionOptions::default()
                .creds(credentials)
                .user_agent(format!("mtxfleet-ai-client/{}", env!("CARGO_PKG_VERSION")))
                .session_group(group.clone())
        };
        let refused = |error: retina::Error| match (error.status_code(), &configured_credentials) {
            (Some(401), None) => LegError::WantsCredentials,
            (Some(401), Some(_)) => LegError::WrongCredentials,
            (Some(404), _) => LegError::NotPublished,
            _ => error.into(),
        };
        let mut described = Session::describe(url.clone(), options()).await;
        if described.as_ref().is_err_and(is_unreadable) {
            described = Session::describe(through_plain_tunnel(url).await?, options()).await;
        }
        let mut session = described.map_err(refused)?;
        let offered = with_formats(session.streams().iter().map(track).collect(), session.sdp());
        let tracks = matched(&offered, wanted)?;
        for (index, _) in tracks.iter().enumerate().filter(|(_, track)| track.is_some()) {
            // The frame format makes retina give parameter sets in Annex B form; packets are untouched by it.
            session.setup(index, SetupOptions::default().frame_format(FrameFormat::SIMPLE)).await?;
        }
        let offered = with_parameter_sets(offered, &session);
        let place = |index| tracks.iter().position(|of| *of == Some(index));
        let described = (0..offered.len()).filter_map(|index| Some(offered[place(index)?].clone())).collect();
        let session = session.play(play_options()).await?;
        Ok((Self { session, tracks, group, repeats: 0 }, described))
    }

    /// Polls for the next packet or sender report. Returns `None` when the server ends the session.
    pub(crate) fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<LegItem, LegError>>> {
        loop {
            let item = match ready!(Pin::new(&mut self.session).poll_next(context)) {
                None => return Poll::Ready(None),
                // retina reports a duplicate packet as an error, but the session can continue.
                Some(Err(error)) if self.repeats < MAX_REPEATS && is_repeat(&error) => {
                    self.repeats += 1;
                    continue;
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error.into()))),
                Some(Ok(item)) => item,
            };
            self.repeats = 0;
            if let Some(item) = self.translated(item) {
                return Poll::Ready(Some(Ok(item)));
            }
        }
    }

    fn translated(&self, item: PacketItem) -> Option<LegItem> {
        let track_of = |stream: usize| self.tracks.get(stream).copied().flatten();
        match item {
            PacketItem::Rtp(packet) => Some(LegItem::Rtp {
                track: track_of(packet.stream_id())?,
                sequence: packet.sequence_number(),
                // retina extends it to 64 bits; the lower 32 are those of the packet.
                timestamp: packet.timestamp().timestamp() as u32,
                marker: packet.mark(),
                payload: packet.into_payload_bytes(),
            }),
            PacketItem::Rtcp(compound) => {
                let report = compound.pkts().next()?.as_sender_report().ok()??;
                let (ntp, rtp) = (report.ntp_timestamp().0, report.rtp_timestamp());
                Some(LegItem::Report { track: track_of(compound.stream_id())?, ntp, rtp })
            }
            _ => None,
        }
    }

    /// Sends TEARDOWN and waits briefly for the response.
    pub(crate) async fn close(self) {
        let group = self.group.clone();
        // Dropping the session makes retina send TEARDOWN from a task of its own.
        drop(self);
        if tokio::time::timeout(TEARDOWN, group.await_teardown()).await.is_err() {
            tracing::debug!("no answer to TEARDOWN");
        }
    }
}

/// Detects a duplicate packet by its message text, because retina does not expose error kinds.
fn is_repeat(error: &retina::Error) -> bool {
    error.to_string().starts_with("Out-of-order packet")
}

/// Probes a server that is slow to open, and completes only if the server is unreachable. A server that is merely
/// pulling the stream keeps this future pending.
async fn unreachable(settings: &CheckedConfig, target: &Target, route: Option<&Route>) -> LegError {
    let address = match (route, target) {
        (Some(Route { is_tunnel: true, .. }), _) => return std::future::pending().await,
        (Some(Route { rtsp, .. }), _) | (None, Target::Node { rtsp, .. }) => rtsp.clone(),
        (None, Target::StableUrl | Target::Apart) => address_of(&settings.base, settings.tls.is_some()),
    };
    tokio::time::sleep(PROBE_AFTER).await;
    let why = match tokio::time::timeout(PROBE_CONNECT_TIMEOUT, TcpStream::connect(&address)).await {
        Ok(Ok(stream)) => {
            let is_node = matches!(target, Target::Node { .. });
            if !is_node || answers(stream, settings.tls.as_ref()).await {
                return std::future::pending().await;
            }
            std::io::Error::new(std::io::ErrorKind::TimedOut, "the server accepts connections but does not respond")
        }
        Ok(Err(error)) => error,
        Err(_) => std::io::ErrorKind::TimedOut.into(),
    };
    LegError::Unreachable { address, why }
}

/// Returns whether the server responds in time to OPTIONS or to a TLS handshake. A proxy may accept connections for an
/// unreachable node, whereas a real server responds immediately, even while it pulls a stream.
async fn answers(mut stream: TcpStream, tls: Option<&Tls>) -> bool {
    let asked = async {
        if let Some(tls) = tls {
            return drop(tls.wrap(stream).await);
        }
        if stream.write_all(b"OPTIONS * RTSP/1.0\r\nCSeq: 1\r\n\r\n").await.is_ok() {
            _ = stream.read_u8().await;
        }
    };
    tokio::time::timeout(PROBE_RESPONSE_TIMEOUT, asked).await.is_ok()
}

fn address_of(url: &Url, has_tls: bool) -> String {
    let port = url.port().unwrap_or(if has_tls { RTSPS_PORT } else { RTSP_PORT });
    format!("{}:{port}", url.host_str().unwrap_or_default())
}

/// Returns whether DESCRIBE succeeded but retina could not parse the SDP. Some cameras write their name in Latin-1 or
/// GBK.
fn is_unreadable(error: &retina::Error) -> bool {
    error.status_code() == Some(200)
}

/// Redirects the URL to a local tunnel that rewrites the SDP to ASCII.
async fn through_plain_tunnel(mut url: Url) -> Result<Url, LegError> {
    let (host, port) = (url.host_str().unwrap_or_default(), url.port().unwrap_or(RTSP_PORT));
    let to_error = |why| LegError::Tunnel { address: format!("{host}:{port}"), why };
    let server = TcpStream::connect((host.trim_matches(['[', ']']), port)).await.map_err(to_error)?;
    let _ = server.set_nodelay(true);
    let tunnel = tunnel::open(server).await.map_err(to_error)?;
    let moved = url.set_ip_host(tunnel.ip()).and_then(|()| url.set_port(Some(tunnel.port())));
    moved.map_err(|()| LegError::BadAddress(tunnel.to_string()))?;
    Ok(url)
}

async fn route(connector: &dyn Connector, target: &Target) -> Result<Route, LegError> {
    let (node, apart) = match target {
        Target::Node { rtsp, .. } => (Some(rtsp.as_str()), false),
        Target::StableUrl | Target::Apart => (None, *target == Target::Apart),
    };
    let to_error = |why| LegError::Unreachable { address: node.unwrap_or("every node").to_owned(), why };
    connector.route(node, apart).await.map_err(to_error)
}

/// Opens a local TLS tunnel to the server and returns the plain RTSP URL for retina to use.
async fn through_tunnel(tls: &Tls, base: &Url) -> Result<Url, LegError> {
    let (host, port) = (base.host_str().unwrap_or_default(), base.port().unwrap_or(RTSPS_PORT));
    let to_error = |why| LegError::Tls { address: format!("{host}:{port}"), why };
    let tunnel = tls.tunnel(host, port).await.map_err(to_error)?;
    let url = format!("rtsp://{tunnel}");
    Url::parse(&url).map_err(|_| LegError::BadAddress(url))
}

/// Returns permissive options, because real servers vary and the stitch validates the packets itself.
fn play_options() -> PlayOptions {
    PlayOptions::default()
        .initial_timestamp(InitialTimestampPolicy::Permissive)
        .initial_seq(InitialSequenceNumberPolicy::Ignore)
        .unknown_rtcp_ssrc(UnknownRtcpSsrcPolicy::DropPackets)
}

fn track(stream: &retina::client::Stream) -> Track {
    let codec = match stream.encoding_name() {
        "h264" => Codec::H264,
        "h265" => Codec::H265,
        _ => Codec::Other,
    };
    Track {
        media: stream.media().to_owned(),
        encoding: stream.encoding_name().to_owned(),
        codec,
        clock_rate: stream.clock_rate_hz(),
        parameter_sets: Bytes::new(),
        payload_type: stream.rtp_payload_type(),
        rtpmap: None,
        fmtp: None,
    }
}

/// Fills in each track's `rtpmap` and `fmtp` from the SDP. retina omits media that it cannot parse, so tracks are
/// matched in order by type and payload type.
fn with_formats(mut tracks: Vec<Track>, sdp: &[u8]) -> Vec<Track> {
    // retina's parser accepts SDPs that this parser rejects. The tracks are usable without the formats.
    let Ok(sdp) = sdp_types::Session::parse(sdp) else { return tracks };
    let mut medias = sdp.medias.iter();
    for track in &mut tracks {
        let payload_type = track.payload_type.to_string();
        let first_format = |media: &sdp_types::Media| media.fmt.split(' ').next() == Some(payload_type.as_str());
        let Some(media) = medias.find(|media| media.media == track.media && first_format(media)) else { break };
        let value = |name: &str| {
            let mut values = media.attributes.iter().filter(|a| a.attribute == name).filter_map(|a| a.value.as_deref());
            let (_, text) = values.find_map(|value| value.split_once(' ').filter(|(of, _)| *of == payload_type))?;
            Some(text.trim().to_owned())
        };
        (track.rtpmap, track.fmtp) = (value("rtpmap"), value("fmtp"));
    }
    tracks
}

fn with_parameter_sets(mut tracks: Vec<Track>, session: &Session<Described>) -> Vec<Track> {
    for (track, stream) in tracks.iter_mut().zip(session.streams()) {
        if let (Codec::H264 | Codec::H265, Some(ParametersRef::Video(video))) = (track.codec, stream.parameters()) {
            track.parameter_sets = Bytes::copy_from_slice(video.extra_data());
        }
    }
    tracks
}

/// Maps each offered track to its index in `wanted`. If `wanted` is empty, all offered tracks are accepted.
fn matched(offered: &[Track], wanted: &[Track]) -> Result<Vec<Option<usize>>, LegError> {
    if offered.is_empty() {
        return Err(LegError::NoTracks);
    }
    if offered.len() > MAX_TRACKS {
        return Err(LegError::TooManyTracks(offered.len()));
    }
    if wanted.is_empty() {
        return Ok((0..offered.len()).map(Some).collect());
    }
    let mut taken: HashMap<&str, usize> = HashMap::new();
    let mut found = vec![None; offered.len()];
    for (index, want) in wanted.iter().enumerate() {
        let nth = taken.entry(&want.media).or_default();
        let offer = offered.iter().enumerate().filter(|(_, offer)| offer.media == want.media).nth(*nth);
        *nth += 1;
        let (want, got) = (format_of(want), offer.map_or_else(|| "nothing".to_owned(), |(_, offer)| format_of(offer)));
        let Some((at, _)) = offer.filter(|_| got == want) else {
            return Err(LegError::OtherTracks(format!("{want} expected, {got} found")));
        };
        found[at] = Some(index);
    }
    Ok(found)
}

/// Describes the decoder settings of a track in a normalized form. For audio this includes the channel count (RFC 8866,
/// section 6.6) and the AAC `config` (RFC 3640, section 4.1), because audio frames do not carry them.
fn format_of(track: &Track) -> String {
    if track.media != "audio" {
        return track.to_string();
    }
    let channels = track.rtpmap.as_deref().and_then(|rtpmap| rtpmap.split('/').nth(2)).unwrap_or("1");
    let fmtp = track.fmtp.as_deref().unwrap_or_default().to_ascii_lowercase();
    let config = fmtp.split([';', ' ']).find(|pair| pair.starts_with("config=")).unwrap_or("no config");
    format!("{track} (channels={channels}, {config})")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn track(media: &str, encoding: &str) -> Track {
        Track {
            media: media.to_owned(),
            encoding: encoding.to_owned(),
            codec: Codec::Other,
            clock_rate: 90_000,
            parameter_sets: Bytes::new(),
            payload_type: 96,
            rtpmap: None,
            fmtp: None,
        }
    }

    #[test]
    fn probe_address_uses_default_ports() {
        for (url, has_tls, address) in [
            ("rtsp://ann:secret@cameras.example", false, "cameras.example:554"),
            ("rtsps://cameras.example", true, "cameras.example:8322"),
            ("rtsp://[::1]:9554", false, "[::1]:9554"),
        ] {
            assert_eq!(address_of(&Url::parse(url).expect("a URL"), has_tls), address);
        }
    }

    #[tokio::test]
    async fn probe_distinguishes_unresponsive_from_slow_nodes() {
        let server = async |answer: &'static [u8]| {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let stream = TcpStream::connect(listener.local_addr().expect("bound")).await.expect("taken");
            let serving = async move {
                let (mut taken, _) = listener.accept().await.expect("connected");
                _ = taken.read_u8().await;
                _ = taken.write_all(answer).await;
                std::future::pending::<()>().await
            };
            (stream, tokio::spawn(serving))
        };
        let ((silent, _one), (slow, _other)) = (server(b"").await, server(b"RTSP/1.0 200 OK\r\n").await);
        assert_eq!(tokio::join!(answers(silent, None), answers(slow, None)), (false, true));
    }

    #[test]
    fn formats_match_the_sdp_when_a_media_is_skipped() {
        let sdp = b"v=0\r\no=- 0 0 IN IP4 127.0.0.1\r\ns=x\r\nt=0 0\r\n\
            m=video 0 RTP/AVP 97\r\na=rtpmap:97 VP9/90000\r\n\
            m=video 0 RTP/AVP 96\r\na=rtpmap:96 H264/90000\r\na=fmtp:96 packetization-mode=1; a=b\r\n\
            m=audio 0 RTP/AVP 0\r\n";
        let found =
            with_formats(vec![track("video", "h264"), Track { payload_type: 0, ..track("audio", "pcmu") }], sdp);
        assert_eq!(found[0].rtpmap.as_deref(), Some("H264/90000"));
        assert_eq!(found[0].fmtp.as_deref(), Some("packetization-mode=1; a=b"));
        assert_eq!((&found[1].rtpmap, &found[1].fmtp), (&None, &None));
        assert_eq!(with_formats(vec![track("video", "h264")], b"no SDP"), [track("video", "h264")]);
    }

    #[test]
    fn leg_url_contains_worker_and_leg_ids() {
        let base = Url::parse("rtsp://[::1]:8554").expect("valid");
        let url = leg_url(
            &base,
            &StreamName::new("site/cam1").expect("valid"),
            &WorkerId::new("anpr-1").expect("valid"),
            &LegId::new("7f").expect("valid"),
        );
        assert_eq!(url.as_str(), "rtsp://[::1]:8554/site/cam1?worker=anpr-1&leg=7f");
    }

    #[test]
    fn tracks_are_matched_by_media_type_and_order() {
        let wanted = [track("video", "h264"), track("audio", "opus"), track("audio", "pcma")];
        let offered =
            [track("audio", "opus"), track("application", "meta"), track("video", "h264"), track("audio", "pcma")];
        assert_eq!(matched(&offered, &wanted).ok(), Some(vec![Some(1), None, Some(0), Some(2)]));
        assert_eq!(matched(&offered, &[]).ok(), Some(vec![Some(0), Some(1), Some(2), Some(3)]));
    }

    #[test]
    fn audio_is_refused_only_if_decoder_settings_differ() {
        let audio = |encoding, rtpmap: Option<&str>, fmtp: Option<&str>| Track {
            rtpmap: rtpmap.map(str::to_owned),
            fmtp: fmtp.map(str::to_owned),
            ..track("audio", encoding)
        };
        let aac = |fmtp| audio("mpeg4-generic", Some("mpeg4-generic/48000/2"), Some(fmtp));
        let pcma = |rtpmap| audio("pcma", rtpmap, None);
        let refusal = |offered, wanted| matched(&[offered], &[wanted]).err().map(|error| error.to_string());
        let other_profile = refusal(aac("config=0990; mode=AAC-hbr"), aac("config=1190; mode=AAC-hbr"));
        assert!(other_profile.is_some_and(|why| why.contains("0990") && why.contains("1190")));
        assert!(refusal(pcma(Some("PCMA/8000/2")), pcma(None)).is_some());
        assert_eq!(refusal(aac("mode=AAC-hbr;Config=11B0"), aac("config=11b0; profile-level-id=1")), None);
        assert_eq!(refusal(pcma(Some("PCMA/8000/1")), pcma(None)), None);
        // Video carries its configuration in-band, so a different `fmtp` is accepted.
        let video = |fmtp: &str| Track { fmtp: Some(fmtp.to_owned()), ..track("video", "mp4v-es") };
        assert_eq!(refusal(video("config=01"), video("config=02")), None);
    }

    #[test]
    fn leg_with_different_codec_or_fewer_tracks_is_refused() {
        let wanted = [track("video", "h264"), track("audio", "opus")];
        assert!(matches!(matched(&[track("video", "h264")], &wanted), Err(LegError::OtherTracks(_))));
        let other = [track("video", "h265"), track("audio", "opus")];
        assert!(matches!(matched(&other, &wanted), Err(LegError::OtherTracks(_))));
        assert!(matches!(matched(&[], &wanted), Err(LegError::NoTracks)));
    }
}
