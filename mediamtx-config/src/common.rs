//! The MediaMTX settings that both node roles share, and their rendering.
//!
//! The keys are those of MediaMTX 1.20. See its `mediamtx.yml` and the documentation pages
//! Authentication, Control API and RTSP-specific features.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use crate::auth::Auth;
use crate::defaults;
use crate::protocols::Protocols;
use crate::setting::{self, InvalidSetting, invalid};
use crate::yaml::Map;

/// Settings that must be identical on every node. A server that splits packets differently from its
/// source renumbers them, and two legs of a stream would then have different sequence numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FleetWide {
    /// The fleet's own user, for pulls between nodes, playback and the API.
    pub credential: Credential,
    /// A second credential that is accepted during a key rotation. Default: none.
    pub next_credential: Option<Credential>,
    /// The maximum UDP payload in bytes, from 512 to 1472. RTP payloads are limited to 12 bytes
    /// less, even over TCP. Default: 1452.
    pub udp_max_payload_size: u16,
    /// Whether RTSP over TLS is offered. Any value other than `No` reduces the maximum packet size
    /// by 10 bytes, so the value must match on all nodes.
    pub rtsp_encryption: RtspEncryption,
    /// A PEM file with a certificate and key. If set, HLS, WHEP and RTMP accept only TLS. Default:
    /// none.
    pub players_pem: Option<String>,
    /// The number of packets queued per reader before any are discarded. Must be a power of two.
    /// The default of 2048 holds 3 s at 8 Mbit/s, whereas MediaMTX's default of 512 holds less than
    /// 1 s.
    pub write_queue_size: u32,
}

impl FleetWide {
    pub fn new(credential: Credential) -> Self {
        Self {
            credential,
            next_credential: None,
            udp_max_payload_size: 1452,
            rtsp_encryption: RtspEncryption::No,
            players_pem: None,
            write_queue_size: 2048,
        }
    }
}

impl From<Credential> for FleetWide {
    fn from(credential: Credential) -> Self {
        Self::new(credential)
    }
}

/// A user name and password, or their `sha256:` or `argon2:` hashes. The `Debug` output hides the
/// password.
#[derive(Clone, PartialEq, Eq)]
pub struct Credential {
    pub user: String,
    pub password: String,
}

impl Credential {
    pub fn new(user: impl Into<String>, password: impl Into<String>) -> Self {
        Self {
            user: user.into(),
            password: password.into(),
        }
    }

    /// Checks that the credential can be written into a URL without hashing or percent-encoding.
    fn check_plain(&self, name: &str) -> Result<(), InvalidSetting> {
        for (part, text) in [("user", &self.user), ("password", &self.password)] {
            let safe = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
            if text.is_empty() || !text.chars().all(safe) {
                let problem = "must not be empty and may contain only A-Z a-z 0-9 . _ - because it is \
                     used in a URL";
                return invalid(&format!("{name}.{part}"), problem);
            }
        }
        Ok(())
    }
}

impl std::fmt::Debug for Credential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credential")
            .field("user", &self.user)
            .field("password", &"...")
            .finish()
    }
}

/// Whether RTSP over TLS is offered in addition to plain RTSP, or instead of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RtspEncryption {
    No,
    Optional {
        address: SocketAddr,
        key: String,
        certificate: String,
    },
    Strict {
        address: SocketAddr,
        key: String,
        certificate: String,
    },
}

/// The settings of a server that do not depend on its role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Common {
    pub fleet: FleetWide,
    /// The RTSP address for cameras, readers and other nodes. Default: 0.0.0.0:8554.
    pub rtsp: SocketAddr,
    /// The control API's address, which must be on loopback. Default: 127.0.0.1:9997.
    pub api: SocketAddr,
    /// The metrics address, which must be on loopback. Default: 127.0.0.1:9998.
    pub metrics: SocketAddr,
    /// The operator's access rules. By default, anyone may read, and may publish on an ingestion
    /// node. The fleet's user may always read.
    pub auth: Auth,
    /// Whether local clients may use the API and metrics without credentials, as in MediaMTX's
    /// stock configuration. Default: false.
    pub anonymous_loopback_api: bool,
    /// The addresses and networks of load balancers that are trusted to report a client's address,
    /// with the PROXY protocol for RTSP or `X-Forwarded-For` for HTTP. Default: none.
    pub trusted_proxies: Vec<String>,
    /// Protocols other than RTSP. Default: none.
    pub protocols: Protocols,
}

impl Common {
    pub(crate) fn new(fleet: FleetWide, auth: Auth) -> Self {
        Self {
            fleet,
            rtsp: SocketAddr::from((Ipv4Addr::UNSPECIFIED, 8554)),
            api: SocketAddr::from((Ipv4Addr::LOCALHOST, 9997)),
            metrics: SocketAddr::from((Ipv4Addr::LOCALHOST, 9998)),
            auth,
            anonymous_loopback_api: false,
            trusted_proxies: Vec::new(),
            protocols: Protocols::default(),
        }
    }

    /// Renders the first part of the file. Each role appends its own settings.
    pub(crate) fn render(
        &self,
        read_timeout: Duration,
        playback: Option<SocketAddr>,
    ) -> Result<Map, InvalidSetting> {
        self.check(playback)?;
        let mut map = defaults::global();
        map.put("logLevel", "info")
            .put("readTimeout", read_timeout)
            .put("writeTimeout", Duration::from_secs(10))
            .put_explained(
                "Must be the same on every node, because a server that splits packets renumbers \
                 them.",
                "writeQueueSize",
                u64::from(self.fleet.write_queue_size),
            )
            .put(
                "udpMaxPayloadSize",
                u64::from(self.fleet.udp_max_payload_size),
            );

        self.render_auth(&mut map);
        // Disable CORS. By default, MediaMTX accepts requests from any web page, including one open
        // in a local browser.
        let none = Vec::<&str>::new;
        map.put("api", true)
            .put("apiAddress", self.api)
            .put("apiAllowOrigins", none());
        map.put("metrics", true)
            .put("metricsAddress", self.metrics)
            .put("metricsAllowOrigins", none());
        map.put("pprof", false);
        map.put("playback", playback.is_some());

        if let Some(address) = playback {
            map.put("playbackAddress", address)
                .put("playbackAllowOrigins", none());
        }
        self.render_rtsp(&mut map);
        self.protocols.render(&self.trusted_proxies, &mut map);
        if let Some((pem, address)) = self.fleet.players_pem.as_deref().zip(self.protocols.rtmp) {
            map.set("rtmpEncryption", "strict".into());
            map.put("rtmpsAddress", address)
                .put("rtmpServerKey", pem)
                .put("rtmpServerCert", pem);
        }

        Ok(map)
    }

    fn check(&self, playback: Option<SocketAddr>) -> Result<(), InvalidSetting> {
        self.fleet.credential.check_plain("fleet.credential")?;
        if let Some(next) = &self.fleet.next_credential {
            next.check_plain("fleet.next_credential")?;
        }

        if !(512..=1472).contains(&self.fleet.udp_max_payload_size) {
            return invalid(
                "fleet.udp_max_payload_size",
                "must be from 512 to 1472 bytes",
            );
        }
        if !self.fleet.write_queue_size.is_power_of_two() || self.fleet.write_queue_size > 1 << 20 {
            return invalid(
                "fleet.write_queue_size",
                "must be a power of two up to 1048576, such as 2048",
            );
        }

        setting::loopback("api", self.api)?;
        setting::loopback("metrics", self.metrics)?;
        if let Some(address) = playback {
            setting::loopback("playback", address)?;
        }
        self.auth.check()
    }

    fn render_rtsp(&self, map: &mut Map) {
        let (mode, tls) = match &self.fleet.rtsp_encryption {
            RtspEncryption::No => ("no", None),
            RtspEncryption::Optional {
                address,
                key,
                certificate,
            } => ("optional", Some((address, key, certificate))),
            RtspEncryption::Strict {
                address,
                key,
                certificate,
            } => ("strict", Some((address, key, certificate))),
        };

        map.put("rtsp", true)
            .put_explained(
                "UDP cannot cross a TCP load balancer.",
                "rtspTransports",
                vec!["tcp"],
            )
            .put("rtspEncryption", mode)
            .put("rtspAddress", self.rtsp);
        if let Some((address, key, certificate)) = tls {
            map.put("rtspsAddress", *address)
                .put("rtspServerKey", key.as_str())
                .put("rtspServerCert", certificate.as_str());
        }

        map.put("rtspTrustedProxies", self.trusted_proxies.clone());
    }
}
