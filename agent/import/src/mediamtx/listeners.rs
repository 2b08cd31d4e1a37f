//! Reads the addresses at which clients reach a standalone server, so that `mtxfleet up` can take
//! them over.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};

use serde::{Deserialize, Serialize};

use super::{Map, Yaml, is_set, list, text};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// `None` stands for all addresses of the machine.
    pub ip: Option<IpAddr>,
    pub port: u16,
}

impl Listener {
    pub fn is_private(self) -> bool {
        self.ip.is_some_and(|ip| ip.is_loopback())
    }
}

impl std::fmt::Display for Listener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        SocketAddr::new(self.ip.unwrap_or([0; 4].into()), self.port).fmt(f)
    }
}

/// A protocol that is turned off is `None`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listeners {
    pub rtsp: Listener,
    pub rtmp: Option<Listener>,
    pub hls: Option<Listener>,
    pub webrtc: Option<Listener>,
    pub webrtc_udp: Option<Listener>,
    pub webrtc_tcp: Option<Listener>,
    /// The RTP port of RTSP clients that use UDP.
    pub rtp: Option<Listener>,
    pub srt: Option<Listener>,
    pub api: Option<Listener>,
    pub playback: Option<Listener>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics: Option<Listener>,
    /// The other addresses at which WebRTC clients reach the server.
    #[serde(default)]
    pub webrtc_hosts: Vec<String>,
}

impl Default for Listeners {
    /// Returns MediaMTX's usual ports.
    fn default() -> Self {
        Self::read(&Map::default()).expect("the default addresses are valid")
    }
}

impl Listeners {
    pub(super) fn read(root: &Map) -> Result<Self, String> {
        let listener = |protocol: &str, key: &str, default: &str| {
            let address = text(root.get(key)).unwrap_or(default);
            (is_on(root, protocol) && !address.is_empty())
                .then(|| {
                    parse(address).ok_or_else(|| {
                        format!("{key}: {address:?} is not an address such as :8554")
                    })
                })
                .transpose()
        };
        let either = |former, current| {
            if text(root.get(former)).is_some() {
                former
            } else {
                current
            }
        };
        // In strict mode only the TLS port was open, so its host decides who may connect.
        let plain = |protocol: &str, encryption: &str, default: &str| {
            let plain = listener(protocol, &format!("{protocol}Address"), default)?;
            if text(root.get(encryption)) != Some("strict") {
                return Ok::<_, String>(plain);
            }
            let tls = listener(protocol, &format!("{protocol}sAddress"), default)?;
            Ok(plain.zip(tls).map(|(plain, tls)| Listener {
                ip: tls.ip.or(plain.ip),
                ..plain
            }))
        };
        let hosts = list(
            root.get("webrtcAdditionalHosts")
                .or(root.get("webrtcICEHostNAT1To1IPs")),
            "webrtcAdditionalHosts",
        )?;

        Ok(Self {
            // A balancer needs an RTSP port, so keep it private if the old server had none.
            rtsp: plain("rtsp", either("encryption", "rtspEncryption"), ":8554")?.unwrap_or(
                Listener {
                    ip: Some([127, 0, 0, 1].into()),
                    port: 8554,
                },
            ),
            rtmp: plain("rtmp", "rtmpEncryption", ":1935")?,
            hls: listener("hls", "hlsAddress", ":8888")?,
            webrtc: listener("webrtc", "webrtcAddress", ":8889")?,
            webrtc_udp: listener(
                "webrtc",
                either("webrtcICEUDPMuxAddress", "webrtcLocalUDPAddress"),
                ":8189",
            )?,
            webrtc_tcp: listener(
                "webrtc",
                either("webrtcICETCPMuxAddress", "webrtcLocalTCPAddress"),
                "",
            )?,
            rtp: listener("rtsp", "rtpAddress", ":8000")?.filter(|_| allows_transport(root, "udp")),
            srt: listener("srt", "srtAddress", ":8890")?,
            api: listener("api", "apiAddress", ":9997")?,
            playback: listener("playback", "playbackAddress", ":9996")?,
            metrics: listener("metrics", "metricsAddress", ":9998")?,
            webrtc_hosts: hosts
                .iter()
                .filter_map(|host| text(Some(host)))
                .filter(|host| !["0.0.0.0", "::"].contains(host))
                .map(str::to_owned)
                .collect(),
        })
    }

    /// Returns the ports at which clients are authenticated, with the prefix of their MediaMTX keys.
    pub fn services(&self) -> impl Iterator<Item = (&'static str, Listener)> + use<> {
        Vec::from_iter(
            self.clone()
                .services_mut()
                .map(|(name, listener)| (name, *listener)),
        )
        .into_iter()
    }

    pub(super) fn services_mut(&mut self) -> impl Iterator<Item = (&'static str, &mut Listener)> {
        self.named()
            .filter_map(|(name, listener)| Some((name?, listener)))
    }

    pub fn all_mut(&mut self) -> impl Iterator<Item = &mut Listener> {
        self.named().map(|(_, listener)| listener)
    }

    /// A port that only carries the media of an existing session has no name.
    fn named(&mut self) -> impl Iterator<Item = (Option<&'static str>, &mut Listener)> {
        [
            (Some("rtsp"), Some(&mut self.rtsp)),
            (Some("rtmp"), self.rtmp.as_mut()),
            (Some("hls"), self.hls.as_mut()),
            (Some("webrtc"), self.webrtc.as_mut()),
            (Some("srt"), self.srt.as_mut()),
            (Some("playback"), self.playback.as_mut()),
            (Some("api"), self.api.as_mut()),
            (Some("metrics"), self.metrics.as_mut()),
            (None, self.webrtc_udp.as_mut()),
            (None, self.webrtc_tcp.as_mut()),
            (None, self.rtp.as_mut()),
        ]
        .into_iter()
        .filter_map(|(name, listener)| Some((name, listener?)))
    }

    /// Whether hooks can read and publish at `localhost:$RTSP_PORT`.
    pub fn has_local_rtsp(&self) -> bool {
        self.rtsp.ip.is_none() || self.rtsp.is_private()
    }

    /// Returns the same ports for another machine. Where these listeners name `own`, the address of
    /// this machine, the other machine uses all of its addresses. A port that is private to this
    /// machine stays private there.
    #[must_use]
    pub fn for_other_machine(mut self, own: Option<IpAddr>) -> Self {
        for listener in self.all_mut() {
            listener.ip = listener
                .ip
                .filter(|ip| ip.is_loopback() && Some(*ip) != own);
        }
        self.webrtc_hosts.clear();
        self
    }
}

pub(super) fn is_on(root: &Map, service: &str) -> bool {
    root.get(service)
        .filter(|value| **value != Yaml::Null)
        .map_or(!["api", "playback", "metrics"].contains(&service), is_set)
        && !root.get(&format!("{service}Disable")).is_some_and(is_set)
}

pub(super) fn allows_transport(root: &Map, transport: &str) -> bool {
    let listed = root.get("protocols").or(root.get("rtspTransports"));
    listed.is_none()
        || list(listed, "")
            .unwrap_or_default()
            .iter()
            .any(|item| text(Some(item)) == Some(transport))
}

pub fn parse(address: &str) -> Option<Listener> {
    if let Some(port) = address.strip_prefix(':') {
        return Some(Listener {
            ip: None,
            port: port.parse().ok()?,
        });
    }
    let address = address
        .to_socket_addrs()
        .ok()?
        .min_by_key(SocketAddr::is_ipv6)?;
    Some(Listener {
        ip: Some(address.ip()).filter(|ip| !ip.is_unspecified()),
        port: address.port(),
    })
}

/// Returns the web origins whose pages may use all of these listeners, or `None` if none is on.
pub(super) fn origins(
    root: &Map,
    listeners: impl IntoIterator<Item = (&'static str, Option<Listener>)>,
) -> Option<Vec<&str>> {
    let of = |(protocol, listener): (_, Option<_>)| {
        let [one, several] = ["", "s"].map(|end| root.get(&format!("{protocol}AllowOrigin{end}")));
        listener.map(|_| match (one, several) {
            (None, None) => vec!["*"],
            (None, _) => list(several, "")
                .unwrap_or_default()
                .iter()
                .filter_map(|it| text(Some(it)))
                .collect(),
            _ => Vec::from_iter(text(one)),
        })
    };
    let lists = Vec::from_iter(listeners.into_iter().filter_map(of));
    let mut origins = lists.concat();
    origins.retain(|origin| {
        lists.iter().all(|list| {
            list.iter()
                .any(|it| it == origin || *it == "*" || mtxfleet_auth::origin::matches(it, origin))
        })
    });
    origins.sort_unstable();
    origins.dedup();
    (!lists.is_empty()).then_some(origins)
}
