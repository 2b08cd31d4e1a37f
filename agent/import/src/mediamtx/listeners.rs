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

/// A protocol that is turned off is `None`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listeners {
    pub rtsp: Listener,
    pub rtmp: Option<Listener>,
    pub hls: Option<Listener>,
    pub webrtc: Option<Listener>,
    pub webrtc_udp: Option<Listener>,
    pub webrtc_tcp: Option<Listener>,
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
            let is_on = root.get(protocol).is_none_or(is_set)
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
            webrtc_udp: listener("webrtc", "webrtcLocalUDPAddress", ":8189")?,
            webrtc_tcp: listener("webrtc", "webrtcLocalTCPAddress", "")?,
            webrtc_hosts: hosts
                .iter()
                .filter_map(|host| text(Some(host)))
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

/// Returns the web origins whose pages may play streams over any of these listeners.
pub(super) fn origins<'a>(root: &'a Map, listeners: &Listeners) -> Vec<&'a str> {
    let mut origins = Vec::new();
    for (protocol, _) in [("hls", listeners.hls), ("webrtc", listeners.webrtc)]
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
