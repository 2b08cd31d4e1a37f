//! Lists the ports and certificates that a configuration needs. MediaMTX exits if one of them is
//! unavailable, even if the file is valid.

use super::Document;
use crate::yaml::Yaml;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Need {
    /// A TCP address to listen on, such as `:8888`.
    Tcp(String),
    /// A UDP address to listen on.
    Udp(String),
    /// A certificate and its key, as PEM files.
    Certificate { certificate: String, key: String },
}

/// Describes a listener: the boolean settings that must be on to enable it, the name of its address
/// setting, and the default address (`setDefaults` in `internal/conf/conf.go`, v1.20.1).
type Listener = (&'static [&'static str], &'static str, &'static str);

const TCP: [Listener; 12] = [
    (&["api"], "apiAddress", ":9997"),
    (&["metrics"], "metricsAddress", ":9998"),
    (&["pprof"], "pprofAddress", ":9999"),
    (&["playback"], "playbackAddress", ":9996"),
    (&["rtsp"], "rtspAddress", ":8554"),
    (&["rtsp", "rtspEncryption"], "rtspsAddress", ":8322"),
    (&["rtmp"], "rtmpAddress", ":1935"),
    (&["rtmp", "rtmpEncryption"], "rtmpsAddress", ":1936"),
    (&["hls"], "hlsAddress", ":8888"),
    (&["webrtc"], "webrtcAddress", ":8889"),
    (&["webrtc"], "webrtcLocalTCPAddress", ""),
    (&["moq"], "moqHTTP2Address", ":8892"),
];

const UDP: [Listener; 4] = [
    (&["webrtc"], "webrtcLocalUDPAddress", ":8189"),
    (&["srt"], "srtAddress", ":8890"),
    (&["moq"], "moqHTTP3Address", ":8892"),
    (&["moq"], "moqQUICAddress", ":8893"),
];

/// The protocols that MediaMTX enables by default.
const ENABLED_BY_DEFAULT: [&str; 6] = ["rtsp", "rtmp", "hls", "webrtc", "srt", "moq"];

/// The setting prefixes of the protocols that can use a certificate.
const WITH_TLS: [&str; 4] = ["rtsp", "rtmp", "hls", "webrtc"];

impl Document {
    /// Returns the ports and certificates that this configuration needs. It also works for
    /// hand-written files.
    pub fn needs(&self) -> Vec<Need> {
        let text = |key: &str, default: &str| match self.settings.get(key) {
            Some(Yaml::Text(text)) => text.clone(),
            _ => default.to_owned(),
        };
        let is_on = |switch: &str| match self.settings.get(switch) {
            Some(Yaml::Bool(on)) => *on,
            Some(Yaml::Text(text)) => !matches!(text.as_str(), "no" | "false"),
            _ => ENABLED_BY_DEFAULT.contains(&switch),
        };
        let address = |(switches, key, default): &Listener| {
            let is_used = switches.iter().all(|switch| is_on(switch));
            is_used
                .then(|| text(key, default))
                .filter(|address| !address.is_empty())
        };
        let mut needs: Vec<Need> = TCP.iter().filter_map(address).map(Need::Tcp).collect();

        needs.extend(UDP.iter().filter_map(address).map(Need::Udp));
        let encrypted = WITH_TLS
            .into_iter()
            .filter(|name| is_on(name) && is_on(&format!("{name}Encryption")));
        needs.extend(encrypted.map(|name| Need::Certificate {
            certificate: text(&format!("{name}ServerCert"), "server.crt"),
            key: text(&format!("{name}ServerKey"), "server.key"),
        }));
        needs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enabled_protocols_need_their_addresses_and_certificates() {
        let text = "rtsp: yes\nrtspAddress: 127.0.0.1:8554\nrtspEncryption: optional\nrtspServerCert: /a.crt\nrtspServerKey: /a.key\n\
                    hlsEncryption: no\nsrt: yes\nsrtAddress: :9000\nrtmp: no\nrtmpEncryption: strict\nwebrtc: no\nmoq: no\n";
        let certificate = Need::Certificate {
            certificate: "/a.crt".to_owned(),
            key: "/a.key".to_owned(),
        };
        let tcp = |address: &str| Need::Tcp(address.to_owned());
        let expected = [
            tcp("127.0.0.1:8554"),
            tcp(":8322"),
            tcp(":8888"),
            Need::Udp(":9000".to_owned()),
            certificate,
        ];

        assert_eq!(Document::parse(text).unwrap().needs(), expected);
    }
}
