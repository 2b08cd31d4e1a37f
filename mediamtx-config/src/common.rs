//! What both kinds of node say to MediaMTX, and how it is rendered.
//!
//! Keys are those of MediaMTX 1.20 (its `mediamtx.yml` and the pages Authentication, Control API and RTSP-specific
//! features of its documentation).

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use crate::auth::Auth;
use crate::protocols::Protocols;
use crate::setting::{self, InvalidSetting, invalid};
use crate::yaml::Map;

/// What must be alike on every node of a fleet, since a relay that splits packets otherwise than its source renumbers
/// them, and then two legs of a stream no longer carry the same sequence numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FleetWide {
    /// The fleet's own user: pulls between nodes, playback, API.
    pub credential: Credential,
    /// Accepted beside it, while the fleet goes over to it (none).
    pub next_credential: Option<Credential>,
    /// Largest UDP payload in bytes, 512 to 1472 (1452); RTP packets are cut to 12 bytes less, on TCP too.
    pub udp_max_payload_size: u16,
    /// Takes 10 bytes off the largest packet unless it is `No`, hence alike everywhere.
    pub rtsp_encryption: RtspEncryption,
    /// A PEM file with certificate and key: HLS, WHEP and RTMP then speak nothing but TLS (none).
    pub players_pem: Option<String>,
    /// Packets waiting for one reader before any is discarded; a power of two (2048, which is 3 s at 8 Mbit/s, where
    /// MediaMTX's own 512 is under one).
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

/// A user name and its password, or their `sha256:` / `argon2:` hashes. `Debug` shows no password.
#[derive(Clone, PartialEq, Eq)]
pub struct Credential {
    pub user: String,
    pub password: String,
}

impl Credential {
    pub fn new(user: impl Into<String>, password: impl Into<String>) -> Self {
        Self { user: user.into(), password: password.into() }
    }

    /// For the user part of a URL, where the password must be plain: percent-encoded `user:password`.
    fn check_plain(&self, name: &str) -> Result<(), InvalidSetting> {
        for (part, text) in [("user", &self.user), ("password", &self.password)] {
            let safe = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
            if text.is_empty() || !text.chars().all(safe) {
                let problem = "must not be empty, and may hold A-Z a-z 0-9 . _ - only, since it also stands in a URL";
                return invalid(&format!("{name}.{part}"), problem);
            }
        }
        Ok(())
    }
}

impl std::fmt::Debug for Credential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credential").field("user", &self.user).field("password", &"...").finish()
    }
}

/// RTSP over TLS beside or instead of plain RTSP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RtspEncryption {
    No,
    Optional { address: SocketAddr, key: String, certificate: String },
    Strict { address: SocketAddr, key: String, certificate: String },
}

/// The part of a server's settings that does not depend on its role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Common {
    pub fleet: FleetWide,
    /// Where cameras publish, readers connect and other nodes pull (0.0.0.0:8554).
    pub rtsp: SocketAddr,
    /// Loopback (127.0.0.1:9997).
    pub api: SocketAddr,
    /// Loopback (127.0.0.1:9998).
    pub metrics: SocketAddr,
    /// The operator's own rules (anyone may read, and on an ingestion node publish); the fleet's user may read beside them.
    pub auth: Auth,
    /// Whether API and metrics need no credential from this machine, as MediaMTX has it by default (false).
    pub anonymous_loopback_api: bool,
    /// Addresses and networks of load balancers that tell a client's own address: over RTSP by the PROXY protocol, over HTTP
    /// in `X-Forwarded-For` (none).
    pub trusted_proxies: Vec<String>,
    /// Beside RTSP (none).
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

    /// The beginning of its file, to which each role adds the rest.
    pub(crate) fn render(&self, read_timeout: Duration, playback: Option<SocketAddr>) -> Result<Map, InvalidSetting> {
        self.check(playback)?;
        let mut map = Map::default();
        map.put("logLevel", "info")
            .put("readTimeout", read_timeout)
            .put("writeTimeout", Duration::from_secs(10))
            .put_explained(
                "Alike on every node of the fleet: a relay that splits packets renumbers them.",
                "writeQueueSize",
                u64::from(self.fleet.write_queue_size),
            )
            .put("udpMaxPayloadSize", u64::from(self.fleet.udp_max_payload_size));
        self.render_auth(&mut map);
        // MediaMTX lets pages of every origin ask, by default: one that a user of this machine has open, too.
        let none = Vec::<&str>::new;
        map.put("api", true).put("apiAddress", self.api).put("apiAllowOrigins", none());
        map.put("metrics", true).put("metricsAddress", self.metrics).put("metricsAllowOrigins", none());
        map.put("pprof", false);
        map.put("playback", playback.is_some());
        if let Some(address) = playback {
            map.put("playbackAddress", address).put("playbackAllowOrigins", none());
        }
        self.render_rtsp(&mut map);
        self.protocols.render(&self.trusted_proxies, &mut map);
        if let Some((pem, address)) = self.fleet.players_pem.as_deref().zip(self.protocols.rtmp) {
            map.set("rtmpEncryption", "strict".into());
            map.put("rtmpsAddress", address).put("rtmpServerKey", pem).put("rtmpServerCert", pem);
        }
        Ok(map)
    }

    fn check(&self, playback: Option<SocketAddr>) -> Result<(), InvalidSetting> {
        self.fleet.credential.check_plain("fleet.credential")?;
        if let Some(next) = &self.fleet.next_credential {
            next.check_plain("fleet.next_credential")?;
        }
        if !(512..=1472).contains(&self.fleet.udp_max_payload_size) {
            return invalid("fleet.udp_max_payload_size", "give 512 to 1472 bytes");
        }
        if !self.fleet.write_queue_size.is_power_of_two() || self.fleet.write_queue_size > 1 << 20 {
            return invalid("fleet.write_queue_size", "give a power of two up to 1048576, such as 2048");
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
            RtspEncryption::Optional { address, key, certificate } => ("optional", Some((address, key, certificate))),
            RtspEncryption::Strict { address, key, certificate } => ("strict", Some((address, key, certificate))),
        };
        map.put("rtsp", true)
            .put_explained("UDP cannot cross a TCP load balancer.", "rtspTransports", vec!["tcp"])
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
