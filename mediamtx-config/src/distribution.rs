//! Renders `mediamtx.yml` for a distribution node, which pulls each stream from its owner on
//! demand. The file does not change as streams come and go. A single path matches every name, and
//! its source is the local agent, which either redirects to the owner or relays the stream.

use std::net::SocketAddr;
use std::time::Duration;

use crate::auth::{Action, Auth};
use crate::common::{Common, Credential, FleetWide};
use crate::defaults;
use crate::document::{Document, put_no_recording};
use crate::setting::{self, InvalidSetting};
use crate::yaml::Map;

const HEADING: &str =
    "# Distribution node of mtxfleet, for MediaMTX 1.20. Generated file, do not edit.\n";

/// An owner that sends nothing for this long is considered gone. Even if a camera sends frames
/// rarely, the owner's MediaMTX sends an RTCP report every 10 s (gortsplib's `senderReportPeriod`).
const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// Keeps the wall-clock time that the ingestion node gave each frame, so that all nodes report the
/// same time for the same frame.
///
/// `players/mtxfleet.js` relies on this to switch between HLS sessions at the same frame, and
/// workers rely on it to find their position in recordings. Otherwise both would be off by the
/// nodes' clock skew.
///
/// The setting delays the start of a stream that has no reader yet. MediaMTX drops packets until it
/// receives the first RTCP sender report. The owner sends that report just after the first packet
/// of a keyframe, because gortsplib's `rtpsender` trusts the time of no other packet. The first
/// keyframe therefore loses 5 to 12 packets, and video starts at the second keyframe.
///
/// Rarely, the report overtakes the first packet of the session. MediaMTX then ignores it, because
/// it does not know the SSRC yet, and waits 10 s for the next report.
///
/// Relay mode avoids both delays by sending an empty packet and a report first. Streams that
/// already have a reader are not affected.
const USE_ABSOLUTE_TIMESTAMP: bool = true;

/// The settings of a distribution node. [`DistributionServer::new`] fills in the defaults.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DistributionServer {
    pub common: Common,
    /// This node's ID. Pulls include it as `?pull=ID`, so that owners do not count them as readers.
    pub node: String,
    /// The address from which MediaMTX pulls every stream. This is normally the local agent's
    /// resolver, which finds the stream's owner, but any RTSP server works.
    pub resolver: SocketAddr,
    /// HLS settings. Default: off.
    pub hls: Option<Hls>,
    /// Settings for WebRTC over WHEP. Default: off.
    pub webrtc: Option<WebRtc>,
    /// How long a reader waits for the stream's owner to be found and to respond. Must exceed the
    /// time for which the agent holds a request while it looks for an owner. Default: 10 s.
    pub start_timeout: Duration,
    /// How long a stream stays open after its last reader leaves, so that a returning worker does
    /// not have to wait for it to be pulled again. Default: 10 s.
    pub close_after: Duration,
    /// The SHA-256 fingerprint of the only certificate accepted from owners over `rtsps://`. By
    /// default, the system's certificate authorities are used.
    pub trusts: Option<String>,
    /// The origins of other sites whose pages may play over HLS and WebRTC. By default, all origins
    /// are allowed.
    pub origins: Option<Vec<String>>,
}

/// HLS settings. The variant is always `lowLatency`, for which Apple devices require TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hls {
    pub address: SocketAddr,
    /// Whether to trust `X-Forwarded-For` from any address, not only from `trusted_proxies`.
    /// Default: false.
    ///
    /// MediaMTX ties an HLS session to one client address, so this setting lets a session continue
    /// through another balancer. Access rules must then not depend on client addresses.
    pub trusts_all_proxies: bool,
}

impl Hls {
    pub const fn new(address: SocketAddr) -> Self {
        Self {
            address,
            trusts_all_proxies: false,
        }
    }
}

/// WebRTC settings. Signalling passes through the load balancer, but viewers must be able to reach
/// this node directly for media.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebRtc {
    /// The HTTP address for WHEP signalling.
    pub address: SocketAddr,
    /// The UDP address for media.
    pub udp: SocketAddr,
    /// The TCP address for media, for viewers whose network blocks UDP. Default: none.
    pub tcp: Option<SocketAddr>,
    /// Public addresses or host names of this node that are not assigned to its interfaces.
    pub additional_hosts: Vec<String>,
}

impl DistributionServer {
    /// Creates settings with defaults. `fleet` is the credential that nodes use with each other,
    /// `node` is this node's ID, and `resolver` is the address of its agent's resolver.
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

    /// Returns the text of `mediamtx.yml`.
    ///
    /// # Errors
    /// Returns [`InvalidSetting`] for the first setting that MediaMTX would reject or that would
    /// expose an internal port.
    pub fn render(&self) -> Result<String, InvalidSetting> {
        Ok(self.document()?.to_string())
    }

    /// Returns the configuration as a document, into which the operator's settings can be merged.
    ///
    /// # Errors
    ///
    /// Fails on the first invalid setting, as [`Self::render`] does.
    pub fn document(&self) -> Result<Document, InvalidSetting> {
        self.check()?;
        let mut file = self.common.render(READ_TIMEOUT, None)?;
        self.render_hls(&mut file);
        self.render_webrtc(&mut file);

        let Credential { user, password } = &self.common.fleet.credential;
        let source = format!(
            "rtsp://{user}:{password}@{}/$G1?pull={}",
            self.resolver, self.node
        );
        let mut path = Map::default();
        path.put_explained(
            "The agent redirects to the stream's owner or relays the stream (distribution.source). A redirect keeps the\n\
             credentials but not the query string, so the agent adds that to the owner's address.",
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
        let mut defaults = defaults::for_paths();
        put_no_recording(&mut defaults);
        file.put("pathDefaults", defaults).put("paths", paths);
        Ok(Document::new(HEADING, file))
    }

    fn render_hls(&self, file: &mut Map) {
        file.put("hls", self.hls.is_some());
        if let Some(hls) = &self.hls {
            file.put("hlsAddress", hls.address)
                .put("hlsVariant", "lowLatency")
                .put("hlsAlwaysRemux", false);
            let trusted = match hls.trusts_all_proxies {
                true => vec!["0.0.0.0/0".to_owned(), "::/0".to_owned()],
                false => self.common.trusted_proxies.clone(),
            };
            file.put("hlsTrustedProxies", trusted);
            self.render_for_players("hls", file);
        }
    }

    fn render_webrtc(&self, file: &mut Map) {
        file.put("webrtc", self.webrtc.is_some());
        if let Some(webrtc) = &self.webrtc {
            file.put("webrtcAddress", webrtc.address)
                .put("webrtcLocalUDPAddress", webrtc.udp)
                .put(
                    "webrtcLocalTCPAddress",
                    webrtc.tcp.map_or_else(String::new, |tcp| tcp.to_string()),
                )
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
            file.put(&format!("{protocol}ServerKey"), pem)
                .put(&format!("{protocol}ServerCert"), pem);
        }
    }

    fn check(&self) -> Result<(), InvalidSetting> {
        // The ID is used in a query string, where all characters of a node ID are valid.
        setting::name("node", &self.node, "._-:~")?;
        setting::positive("start_timeout", self.start_timeout)?;
        setting::positive("close_after", self.close_after)?;

        let Common {
            rtsp,
            api,
            metrics,
            protocols,
            ..
        } = self.common;
        let mut listeners = vec![
            ("rtsp", rtsp),
            ("resolver", self.resolver),
            ("api", api),
            ("metrics", metrics),
        ];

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
