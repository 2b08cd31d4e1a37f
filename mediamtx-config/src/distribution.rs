//! `mediamtx.yml` of a distribution node: viewers and workers read here, and each stream is pulled from its owner on
//! demand. The file never changes while streams come and go: one path matches every name, and its source is the local
//! agent, which answers `302` with the owner's address, or relays the stream; the file is the same either way.

use std::net::SocketAddr;
use std::time::Duration;

use crate::auth::{Action, Auth};
use crate::common::{Common, Credential, FleetWide};
use crate::document::Document;
use crate::setting::{self, InvalidSetting};
use crate::yaml::Map;

const HEADING: &str = "# Distribution node of mtxfleet, for MediaMTX 1.20. Rendered: edit its settings instead.\n";

/// An owner that sends nothing for so long is gone. Beside a camera's rare pictures its MediaMTX sends a report every
/// 10 s (`senderReportPeriod` of gortsplib).
const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// Pass on the wall time that the ingestion node gave each frame, so that every node tells the same time for the
/// same frame. By that time two sessions of `players/mtxfleet.js` over HLS show the same picture when one takes the
/// other's place, and a worker finds in recordings where it was; with the nodes' own times both would be off by what their
/// clocks are.
///
/// It has a price at a cold start: MediaMTX skips what comes before the first sender report, and the owner's MediaMTX sends
/// that one right after the first packet of a keyframe (gortsplib's `rtpsender`, which knows no other packet whose time is
/// sure). So the first keyframe is cut, some 5 to 12 packets of it, and pictures begin with the second. An agent that
/// relays sends the report first, and a stream that somebody reads already is not concerned.
const USE_ABSOLUTE_TIMESTAMP: bool = true;

/// Settings of a distribution node; [`DistributionServer::new`] fills in all that has a default.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DistributionServer {
    pub common: Common,
    /// Id of this node; the pulls carry it as `?pull=ID`, so that nobody takes them for readers.
    pub node: String,
    /// The local agent's resolver, by IP or, for a fixed upstream, any RTSP server's address.
    pub resolver: SocketAddr,
    /// HLS (off).
    pub hls: Option<Hls>,
    /// WebRTC, read over WHEP (off).
    pub webrtc: Option<WebRtc>,
    /// Readers are held so long for the owner to be found and to answer (10 s); over the resolver's own hold.
    pub start_timeout: Duration,
    /// A stream is pulled so long after its last reader left (10 s): a worker that comes back finds it warm.
    pub close_after: Duration,
    /// SHA-256 of the one certificate that owners are trusted by behind `rtsps://` (none: the machine's authorities judge).
    pub trusts: Option<String>,
    /// Sites whose pages may play by HLS and WebRTC, beside MediaMTX's own (none is named: all may).
    pub origins: Option<Vec<String>>,
}

/// Of the variant `lowLatency`, which Apple devices want over TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hls {
    pub address: SocketAddr,
    /// Any balancer is believed what it says of a client's address, and not only `trusted_proxies` (false): a session is held to one
    /// address, and goes on through another balancer so. Nobody may be judged by his address then.
    pub believes_all: bool,
}

impl Hls {
    pub const fn new(address: SocketAddr) -> Self {
        Self { address, believes_all: false }
    }
}

/// Signalling crosses the load balancer; media goes straight to this node, which must be reachable for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebRtc {
    /// WHEP, over HTTP.
    pub address: SocketAddr,
    /// Media.
    pub udp: SocketAddr,
    /// Media over TCP, for viewers whose network lets no UDP through (none).
    pub tcp: Option<SocketAddr>,
    /// Public addresses or names of this node, where they are not those of its interfaces.
    pub additional_hosts: Vec<String>,
}

impl DistributionServer {
    /// `fleet` is the credential that every member uses between nodes, `node` this node's id, `resolver` where its
    /// agent's resolver listens.
    pub fn new(fleet: impl Into<FleetWide>, node: impl Into<String>, resolver: SocketAddr) -> Self {
        Self {
            common: Common::new(fleet.into(), Auth::anyone([Action::Read])),
            node: node.into(),
            resolver,
            hls: None,
            webrtc: None,
            start_timeout: Duration::from_secs(10),
            close_after: Duration::from_secs(10),
            trusts: None,
            origins: None,
        }
    }

    /// The text of `mediamtx.yml`.
    ///
    /// # Errors
    /// [`InvalidSetting`] for the first setting that MediaMTX would refuse or that would open an inner port.
    pub fn render(&self) -> Result<String, InvalidSetting> {
        Ok(self.document()?.to_string())
    }

    /// The same, to be merged with settings of the operator's own.
    ///
    /// # Errors
    /// As [`Self::render`].
    pub fn document(&self) -> Result<Document, InvalidSetting> {
        self.check()?;
        let mut file = self.common.render(READ_TIMEOUT, None)?;
        self.render_hls(&mut file);
        self.render_webrtc(&mut file);

        let Credential { user, password } = &self.common.fleet.credential;
        let source = format!("rtsp://{user}:{password}@{}/$G1?pull={}", self.resolver, self.node);
        let mut path = Map::default();
        path.put_explained(
            "The agent answers 302 with the owner's address, or with the stream itself (distribution.source). The\n\
             credential is kept across the redirect, the query is not: the owner's address brings its own.",
            "source",
            source,
        )
        .put("sourceOnDemand", true)
        .put("sourceOnDemandStartTimeout", self.start_timeout)
        .put("sourceOnDemandCloseAfter", self.close_after)
        .put("rtspTransport", "tcp")
        .put("useAbsoluteTimestamp", USE_ABSOLUTE_TIMESTAMP)
        .put("record", false);
        if let Some(fingerprint) = &self.trusts {
            path.put("sourceFingerprint", fingerprint.as_str());
        }
        let mut paths = Map::default();
        paths.put("~^(.+)$", path);
        file.put("paths", paths);
        Ok(Document::new(HEADING, file))
    }

    fn render_hls(&self, file: &mut Map) {
        file.put("hls", self.hls.is_some());
        if let Some(hls) = &self.hls {
            file.put("hlsAddress", hls.address).put("hlsVariant", "lowLatency").put("hlsAlwaysRemux", false);
            let believed = match hls.believes_all {
                true => vec!["0.0.0.0/0".to_owned(), "::/0".to_owned()],
                false => self.common.trusted_proxies.clone(),
            };
            file.put("hlsTrustedProxies", believed);
            self.render_for_players("hls", file);
        }
    }

    fn render_webrtc(&self, file: &mut Map) {
        file.put("webrtc", self.webrtc.is_some());
        if let Some(webrtc) = &self.webrtc {
            file.put("webrtcAddress", webrtc.address)
                .put("webrtcLocalUDPAddress", webrtc.udp)
                .put("webrtcLocalTCPAddress", webrtc.tcp.map_or_else(String::new, |tcp| tcp.to_string()))
                .put("webrtcAdditionalHosts", webrtc.additional_hosts.clone())
                .put("webrtcTrustedProxies", self.common.trusted_proxies.clone());
            self.render_for_players("webrtc", file);
        }
    }

    fn render_for_players(&self, protocol: &str, file: &mut Map) {
        if let Some(origins) = &self.origins {
            file.put(&format!("{protocol}AllowOrigins"), origins.clone());
        }
        if let Some(pem) = self.common.fleet.players_pem.as_deref() {
            file.put(&format!("{protocol}Encryption"), true);
            file.put(&format!("{protocol}ServerKey"), pem).put(&format!("{protocol}ServerCert"), pem);
        }
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        // It stands in a query, which takes every character of a node's id.
        setting::name("node", &self.node, "._-:~")?;
        setting::positive("start_timeout", self.start_timeout)?;
        setting::positive("close_after", self.close_after)?;
        let Common { rtsp, api, metrics, protocols, .. } = self.common;
        let mut listeners = vec![("rtsp", rtsp), ("resolver", self.resolver), ("api", api), ("metrics", metrics)];
        if let Some(hls) = &self.hls {
            listeners.push(("hls.address", hls.address));
        }
        if let Some(webrtc) = &self.webrtc {
            listeners.push(("webrtc.address", webrtc.address));
            listeners.extend(webrtc.tcp.map(|tcp| ("webrtc.tcp", tcp)));
        }
        protocols.check(&listeners)
    }
}
