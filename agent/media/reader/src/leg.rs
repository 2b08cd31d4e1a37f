//! One RTSP connection to one node. A leg is opened with its ID in the URL, read packet by packet,
//! and closed with TEARDOWN.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use mtxfleet_codec::{RtpHeader, RtpPacket, SenderReport};
use mtxfleet_rtsp::Socket;
use mtxfleet_rtsp::client::Client;
use mtxfleet_rtsp::sdp::Description;
use mtxfleet_wire::LegId;
use tokio::net::TcpStream;
use tokio::time::timeout;
use url::Url;

use crate::config::{CheckedConfig, Credentials};
use crate::connector::{LegCredentials, NodeConnection};
use crate::frame::Track;
use crate::leg_error::LegError;
use crate::target::Target;
use crate::tracks::{self, Selection};

const USER_AGENT: &str = concat!("mtxfleet-ai-client/", env!("CARGO_PKG_VERSION"));

/// The timeout for a TCP connection to a node. Connecting within a site takes milliseconds, and
/// this value leaves time for one retransmission.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);

/// How long a node may take to answer OPTIONS. A successful TCP connection does not prove that the
/// node works. The kernel of a frozen node still accepts connections, and so does a proxy in front
/// of an unreachable node.
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// The time that gossip needs to tell all nodes which ingestion node now receives a stream.
const GOSSIP_DELAY: Duration = Duration::from_secs(1);

/// The default port of `rtsp://` (RFC 7826).
const RTSP_PORT: u16 = 554;

/// The default port of `rtsps://` in MediaMTX. RFC 7826 specifies 322.
const RTSPS_PORT: u16 = 8322;

/// What a leg delivers. `track` is an index into the stream's tracks.
#[derive(Debug)]
pub(crate) enum LegItem {
    Rtp {
        track: usize,
        packet: RtpPacket,
    },
    /// An RTCP sender report.
    Report {
        track: usize,
        ntp: u64,
        rtp: u32,
    },
}

/// A server's description of a stream, from its response to DESCRIBE.
#[derive(Debug, Clone)]
pub(crate) struct Described {
    pub tracks: Vec<Track>,
    pub sdp: Arc<Description>,
}

/// A leg that is playing.
pub(crate) struct Leg {
    client: Client,
    routes: Vec<FormatRoute>,
    transparent: bool,
    /// The credentials that the leg was opened with.
    pub leg_credentials: LegCredentials,
}

/// Maps the packets of one RTP payload format to their track.
#[derive(Debug)]
struct FormatRoute {
    rtp_channel: u8,
    rtcp_channel: u8,
    payload_type: u8,
    /// The index of the track that receives the packets, or `None` if they are discarded.
    track: Option<usize>,
    /// The SSRC of the packets, or `None` until the first packet arrives.
    ssrc: Option<u32>,
}

impl Leg {
    /// Connects to a node and starts playing. `wanted` holds the tracks that the stream is known to
    /// have, and is `None` for the stream's first leg. The caller must apply a timeout.
    pub(crate) async fn open(
        settings: &CheckedConfig,
        target: &Target,
        id: &LegId,
        wanted: Option<&Described>,
    ) -> Result<(Self, Described), LegError> {
        if *target == Target::Apart {
            tokio::time::sleep(GOSSIP_DELAY).await;
        }
        let NodeConnection {
            socket,
            address,
            leg_credentials,
        } = connect(settings, target).await?;
        let url = leg_url(settings, &address, target, id, &leg_credentials.query);
        let credentials = leg_credentials
            .login
            .clone()
            .map(|Credentials { user, password }| (user, password));
        let mut client = Client::new(socket, &url, credentials, USER_AGENT);
        // The fleet's own connections skip the anonymous first request, which the node would pass
        // to the authentication server.
        if settings.given.connector.is_some() {
            client.assume_basic_auth();
        }

        if target.node().is_some() || settings.given.connector.is_some() {
            let why = || {
                io::Error::new(
                    io::ErrorKind::TimedOut,
                    "it accepts connections but does not respond",
                )
            };
            timeout(PING_TIMEOUT, client.ping())
                .await
                .map_err(|_| LegError::Unreachable {
                    address,
                    why: why(),
                })??;
        }

        let mut leg = Self {
            client,
            routes: Vec::new(),
            transparent: settings.given.transparent,
            leg_credentials,
        };
        let error = match leg.play(wanted).await {
            Ok(described) => return Ok((leg, described)),
            Err(LegError::Rtsp(error)) => match (error.status(), &leg.leg_credentials.login) {
                (Some(401), None) => LegError::WantsCredentials,
                (Some(401), Some(_)) => LegError::WrongCredentials,
                // An ingestion node redirects the readers of a camera that it does not pull.
                (Some(302 | 404), _) => LegError::NotPublished,
                _ => error.into(),
            },
            Err(error) => error,
        };

        if let Some(connector) = settings
            .given
            .connector
            .as_ref()
            .filter(|_| error.is_refusal())
        {
            connector.refused(&leg.leg_credentials);
        }
        Err(error)
    }

    async fn play(&mut self, wanted: Option<&Described>) -> Result<Described, LegError> {
        let sdp = self.client.describe().await?;
        let Selection {
            tracks,
            track_of_format,
        } = match self.transparent {
            true => tracks::select_all(&sdp, wanted.map(|wanted| &*wanted.sdp))?,
            false => tracks::select_decodable(&sdp, wanted.map_or(&[], |wanted| &wanted.tracks))?,
        };
        let mut track_of_format = track_of_format.into_iter();
        for (index, media) in sdp.medias.iter().enumerate() {
            let formats: Vec<_> = media.formats.iter().zip(&mut track_of_format).collect();
            if formats.iter().any(|(_, track)| track.is_some()) {
                let (rtp_channel, rtcp_channel) = self
                    .client
                    .setup(media.control.as_deref(), 2 * index as u8)
                    .await?;
                self.routes
                    .extend(formats.into_iter().map(|(format, track)| FormatRoute {
                        rtp_channel,
                        rtcp_channel,
                        payload_type: format.payload_type,
                        track,
                        ssrc: None,
                    }));
            }
        }

        self.client.play().await?;
        Ok(Described {
            tracks,
            sdp: Arc::new(sdp),
        })
    }

    /// Returns the next packet or sender report, or `None` if the server closed the connection.
    pub(crate) fn poll_item(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<LegItem, LegError>>> {
        loop {
            let Some((channel, packet)) = ready!(self.client.poll_packet(context))? else {
                return Poll::Ready(None);
            };
            let item = match self
                .routes
                .iter()
                .position(|route| route.rtp_channel == channel)
            {
                Some(first_format) => self.route_rtp(first_format, packet),
                None => self.route_rtcp(channel, &packet).map(Ok),
            };
            if item.is_some() {
                return Poll::Ready(item);
            }
        }
    }

    fn route_rtp(
        &mut self,
        first_format: usize,
        packet: Bytes,
    ) -> Option<Result<LegItem, LegError>> {
        let header = RtpHeader::parse(&packet)?;
        let channel = self.routes[first_format].rtp_channel;
        let is_match = |route: &FormatRoute| {
            route.rtp_channel == channel && route.payload_type == header.payload_type
        };
        let index = self
            .routes
            .iter()
            .position(is_match)
            .unwrap_or(first_format);
        let route = &mut self.routes[index];
        let track = route.track?;

        // A new SSRC restarts the sequence numbers and timestamps. Fail the leg, so that the worker
        // reconnects and keeps its timestamps continuous. Streams that are forwarded to viewers
        // (`transparent`) are exempt.
        if route
            .ssrc
            .replace(header.ssrc)
            .is_some_and(|previous| previous != header.ssrc)
            && !self.transparent
        {
            return Some(Err(LegError::SsrcChanged(track)));
        }

        Some(Ok(LegItem::Rtp {
            track,
            packet: RtpPacket::from_parts(&header, packet),
        }))
    }

    fn route_rtcp(&self, channel: u8, packet: &[u8]) -> Option<LegItem> {
        let report = SenderReport::parse(packet)?;
        let mut candidates = self
            .routes
            .iter()
            .filter(|route| route.rtcp_channel == channel);
        let has_one_format = candidates.clone().count() == 1;
        let route = candidates.find(|route| {
            route
                .ssrc
                .map_or(has_one_format, |ssrc| ssrc == report.ssrc)
        })?;
        Some(LegItem::Report {
            track: route.track?,
            ntp: report.ntp,
            rtp: report.timestamp,
        })
    }

    /// See [`Client::probe`].
    pub(crate) fn probe(&mut self) -> bool {
        self.client.probe()
    }

    /// Sends TEARDOWN and waits briefly for the response.
    pub(crate) async fn close(self) {
        self.client.teardown().await;
    }
}

async fn connect(settings: &CheckedConfig, target: &Target) -> Result<NodeConnection, LegError> {
    let node = match target {
        Target::Node { rtsp, .. } => Some(rtsp.as_str()),
        Target::StableUrl | Target::Apart => None,
    };
    if let Some(connector) = &settings.given.connector {
        return connector
            .connect(node, *target == Target::Apart)
            .await
            .map_err(|why| LegError::Unreachable {
                address: node.unwrap_or("every node").to_owned(),
                why,
            });
    }

    let url = match node.map(|node| (node, Url::parse(&format!("rtsp://{node}")))) {
        None => settings.base.clone(),
        Some((_, Ok(url))) if url.host().is_some() && url.username().is_empty() => url,
        Some((node, _)) => return Err(LegError::BadAddress(node.to_owned())),
    };
    let address = address_of(&url, settings.tls.is_some());
    let tcp = match (
        timeout(CONNECT_TIMEOUT, TcpStream::connect(&address)).await,
        &settings.tls,
    ) {
        (Ok(Ok(tcp)), _) => tcp,
        (Ok(Err(why)), Some(_)) => return Err(LegError::Tls { address, why }),
        (Ok(Err(why)), None) => return Err(LegError::Connect { address, why }),
        (Err(elapsed), _) => {
            return Err(LegError::Unreachable {
                address,
                why: elapsed.into(),
            });
        }
    };

    _ = tcp.set_nodelay(true);
    let socket = match &settings.tls {
        Some(tls) => match tls.wrap(tcp).await {
            Ok(encrypted) => Socket::Tls(Box::new(encrypted)),
            Err(why) => return Err(LegError::Tls { address, why }),
        },
        None => Socket::Tcp(tcp),
    };
    Ok(NodeConnection {
        socket,
        address,
        leg_credentials: LegCredentials {
            login: settings.current_credentials(),
            ..LegCredentials::default()
        },
    })
}

fn address_of(url: &Url, has_tls: bool) -> String {
    let port = url
        .port()
        .unwrap_or(if has_tls { RTSPS_PORT } else { RTSP_PORT });
    format!("{}:{port}", url.host_str().unwrap_or_default())
}

/// Builds `rtsp://HOST:PORT/STREAM?worker=ID&leg=UUID`. Agents find the worker and the leg in
/// MediaMTX's session list. Names and IDs contain no characters that need escaping.
fn leg_url(
    settings: &CheckedConfig,
    address: &str,
    target: &Target,
    leg: &LegId,
    extra_query: &str,
) -> String {
    let mut query = match &settings.given.follow {
        Some(follow) => follow.query(leg),
        None => format!("worker={}&leg={leg}", settings.worker),
    };
    if *target == Target::Apart {
        // The `apart` parameter makes the load balancer hash the whole URL instead of the stream
        // name, so the leg can land on a different node.
        query += "&apart";
    }
    if !extra_query.is_empty() {
        query = format!("{query}&{extra_query}");
    }

    format!("rtsp://{address}/{}?{query}", settings.stream)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StreamConfig;

    fn settings() -> CheckedConfig {
        CheckedConfig::try_from(StreamConfig::new(
            "site/cam1",
            "anpr-1",
            "rtsp://127.0.0.1:1",
            "lab",
        ))
        .unwrap()
    }

    #[test]
    fn address_has_the_default_port_of_its_scheme() {
        for (url, has_tls, address) in [
            (
                "rtsp://ann:secret@cameras.example",
                false,
                "cameras.example:554",
            ),
            ("rtsps://cameras.example", true, "cameras.example:8322"),
            ("rtsp://[::1]:9554", false, "[::1]:9554"),
        ] {
            assert_eq!(
                address_of(&Url::parse(url).expect("a URL"), has_tls),
                address
            );
        }
    }

    #[tokio::test]
    async fn node_that_accepts_connections_but_never_responds_is_unreachable() {
        let frozen = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = Target::Node {
            node: "d1".parse().unwrap(),
            rtsp: frozen.local_addr().unwrap().to_string(),
        };
        let opened = Leg::open(&settings(), &target, &LegId::new("7f").unwrap(), None).await;
        assert!(matches!(opened, Err(LegError::Unreachable { .. })));
    }

    #[test]
    fn url_names_worker_and_leg_in_its_query() {
        let url = leg_url(
            &settings(),
            "[::1]:8554",
            &Target::StableUrl,
            &LegId::new("7f").unwrap(),
            "token=x",
        );
        assert_eq!(
            url,
            "rtsp://[::1]:8554/site/cam1?worker=anpr-1&leg=7f&token=x"
        );
    }
}
