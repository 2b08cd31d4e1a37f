//! Reads the addresses at which clients reach a standalone server, so that `mtxfleet up` can take
//! them over.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};

use serde::{Deserialize, Serialize};

use super::{Map, is_set, list, text};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    /// `None` stands for all addresses of the machine.
    pub ip: Option<IpAddr>,
    pub port: u16,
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
            let is_on = root
                .get(protocol)
                .map_or(!["api", "playback", "metrics"].contains(&protocol), is_set)
                && !root.get(&format!("{protocol}Disable")).is_some_and(is_set);
            let address = text(root.get(key)).unwrap_or(default);
            (is_on && !address.is_empty())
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
        let hosts = list(
            root.get("webrtcAdditionalHosts")
                .or(root.get("webrtcICEHostNAT1To1IPs")),
            "webrtcAdditionalHosts",
        )?;

        Ok(Self {
            // A balancer needs an RTSP port, so keep it private if the old server had none.
            rtsp: listener("rtsp", "rtspAddress", ":8554")?.unwrap_or(Listener {
                ip: Some([127, 0, 0, 1].into()),
                port: 8554,
            }),
            rtmp: listener("rtmp", "rtmpAddress", ":1935")?,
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

    /// Returns the same ports for another machine. Where these listeners name `own`, the address of
    /// this machine, the other machine uses all of its addresses. A port that is private to this
    /// machine stays private there.
    #[must_use]
    pub fn for_other_machine(mut self, own: Option<IpAddr>) -> Self {
        let optional = [
            &mut self.rtmp,
            &mut self.hls,
            &mut self.webrtc,
            &mut self.webrtc_udp,
            &mut self.webrtc_tcp,
            &mut self.rtp,
            &mut self.srt,
            &mut self.api,
            &mut self.playback,
            &mut self.metrics,
        ];
        for listener in optional.into_iter().flatten().chain([&mut self.rtsp]) {
            listener.ip = listener
                .ip
                .filter(|ip| ip.is_loopback() && Some(*ip) != own);
        }
        self.webrtc_hosts.clear();
        self
    }
}

pub(super) fn allows_transport(root: &Map, transport: &str) -> bool {
    let listed = root.get("protocols").or(root.get("rtspTransports"));
    listed.is_none()
        || list(listed, "")
            .unwrap_or_default()
            .iter()
            .any(|item| text(Some(item)) == Some(transport))
}

fn parse(address: &str) -> Option<Listener> {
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

/// Returns the web origins whose pages may use any of these listeners.
pub(super) fn origins(
    root: &Map,
    listeners: impl IntoIterator<Item = (&'static str, Option<Listener>)>,
) -> Vec<&str> {
    let mut origins = Vec::new();
    for (protocol, _) in listeners
        .into_iter()
        .filter(|(_, listener)| listener.is_some())
    {
        match (
            root.get(&format!("{protocol}AllowOrigin")),
            root.get(&format!("{protocol}AllowOrigins")),
        ) {
            (None, None) => origins.push("*"),
            (None, several) => origins.extend(
                list(several, "")
                    .unwrap_or_default()
                    .iter()
                    .filter_map(|origin| text(Some(origin))),
            ),
            (one, _) => origins.extend(text(one)),
        }
    }
    origins.sort_unstable();
    origins.dedup();
    origins
}
