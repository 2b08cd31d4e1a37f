//! The optional protocols for publishing and reading, other than RTSP, that nodes of both roles can
//! offer.

use std::net::SocketAddr;

use crate::setting::{self, InvalidSetting, invalid};
use crate::yaml::Map;

/// Each protocol is disabled unless it has an address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Protocols {
    /// The TCP address for RTMP, usually on port 1935.
    pub rtmp: Option<SocketAddr>,
    /// The UDP address for SRT, usually on port 8890.
    pub srt: Option<SocketAddr>,
    /// The address for MoQ, usually on port 8892. It serves the web page on TCP and WebTransport on
    /// UDP. Plain QUIC uses the next port.
    pub moq: Option<SocketAddr>,
}

impl Protocols {
    pub(crate) fn render(&self, trusted_proxies: &[String], map: &mut Map) {
        map.put("rtmp", self.rtmp.is_some());
        if let Some(address) = self.rtmp {
            map.put("rtmpEncryption", "no").put("rtmpAddress", address);
            map.put("rtmpTrustedProxies", trusted_proxies.to_vec());
        }
        map.put("srt", self.srt.is_some());
        if let Some(address) = self.srt {
            map.put("srtAddress", address);
        }

        map.put("moq", self.moq.is_some());
        if let Some(address) = self.moq {
            let quic = SocketAddr::new(address.ip(), address.port().saturating_add(1));
            map.put("moqHTTP2Address", address)
                .put("moqHTTP3Address", address)
                .put("moqQUICAddress", quic);
        }
    }

    /// Checks that the TCP addresses of these protocols and of `others` are all distinct.
    pub(crate) fn check(&self, others: &[(&str, SocketAddr)]) -> Result<(), InvalidSetting> {
        if self.moq.is_some_and(|address| address.port() == u16::MAX) {
            return invalid(
                "protocols.moq",
                "also uses the next port, so it must be at most 65534",
            );
        }

        let ours = [("protocols.rtmp", self.rtmp), ("protocols.moq", self.moq)];
        let ours = ours
            .into_iter()
            .filter_map(|(name, address)| Some((name, address?)));
        setting::distinct(&others.iter().copied().chain(ours).collect::<Vec<_>>())
    }
}
