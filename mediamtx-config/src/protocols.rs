//! Protocols by which cameras publish and viewers read on nodes of either role, beside RTSP.

use std::net::SocketAddr;

use crate::setting::{self, InvalidSetting, invalid};
use crate::yaml::Map;

/// Each is off unless it has an address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Protocols {
    /// TCP (port 1935 by custom).
    pub rtmp: Option<SocketAddr>,
    /// UDP (8890).
    pub srt: Option<SocketAddr>,
    /// Its web page on TCP and WebTransport on UDP (8892); plain QUIC is at the next port.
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
            map.put("moqHTTP2Address", address).put("moqHTTP3Address", address).put("moqQUICAddress", quic);
        }
    }

    /// Where these protocols listen on TCP must be free; `others` do, too.
    pub(crate) fn check(&self, others: &[(&str, SocketAddr)]) -> Result<(), InvalidSetting> {
        if self.moq.is_some_and(|address| address.port() == u16::MAX) {
            return invalid("protocols.moq", "takes the next port, too; give 65534 at most");
        }
        let ours = [("protocols.rtmp", self.rtmp), ("protocols.moq", self.moq)];
        let ours = ours.into_iter().filter_map(|(name, address)| Some((name, address?)));
        setting::distinct(&others.iter().copied().chain(ours).collect::<Vec<_>>())
    }
}
