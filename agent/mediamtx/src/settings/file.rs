//! What `[mediamtx]` says of MediaMTX's own file.

use std::net::SocketAddr;
use std::path::PathBuf;

use mediamtx_config::{Protocols, WebRtc};
use mtxfleet_settings::addresses::{host, path, socket};
use mtxfleet_settings::section::Section;

/// Port of WebRTC's media, as MediaMTX has it by default.
const WEBRTC_MEDIA: u16 = 8189;

/// The fleet's certificate and its key.
pub const FLEET_PEM: &str = "fleet.pem";

/// What is rendered for MediaMTX, beside what the fleet needs.
#[derive(Debug, Clone)]
pub struct ServerFile {
    /// Where the agent writes it (nowhere: `mtxfleet render mediamtx` does).
    pub file: Option<PathBuf>,
    /// An operator's own settings, which are merged into it (none).
    pub own_settings: Option<PathBuf>,
    /// MediaMTX, which has to accept a new file before the agent writes it (`mediamtx`).
    pub program: String,
    /// Where it listens for RTSP (all addresses, the port of `mediamtx.rtsp`).
    pub rtsp_listen: Option<SocketAddr>,
    /// And for RTSP over TLS (with `cluster.tls` the same address, and a port 232 lower: 8322).
    pub rtsps: Option<SocketAddr>,
    /// The operator's own for that (none: the fleet's).
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// Where the agent writes [`FLEET_PEM`]: beside `file`, or else beside its own.
    pub fleet_pem: PathBuf,
    /// Distribution nodes only, both (none).
    pub hls: Option<SocketAddr>,
    pub webrtc: Option<WebRtc>,
    /// On both roles (none).
    pub protocols: Protocols,
    /// Whether an ingestion node records (true).
    pub record: bool,
}

pub(super) fn server_file(section: &Section<'_>) -> Option<ServerFile> {
    let beside = |text: &str| path(text).map(|path| section.folder().join(path));
    let file = section.optional("file", "none", "/etc/mtxfleet/mediamtx.yml", beside);
    let own_settings = section.optional("own_settings", "none", "/etc/mtxfleet/own.yml", beside);
    let program = section.read("program", "mediamtx", |text| path(text).map(|_| text.to_owned()));
    let address = |key, example| section.optional(key, "none", example, socket);
    let rtsp_listen = section.optional("rtsp_listen", "all addresses, port of `rtsp`", "0.0.0.0:8554", socket);
    let rtsps = address("rtsps", "0.0.0.0:8322");
    let certificate = section.optional("certificate", "none", "/etc/mtxfleet/tls.crt", beside);
    let certificate_key = section.optional("certificate_key", "none", "/etc/mtxfleet/tls.key", beside);
    let (hls, webrtc) = (address("hls", "0.0.0.0:8888"), address("webrtc", "0.0.0.0:8889"));
    let webrtc_media = section.optional("webrtc_media", "port 8189 of `webrtc`", "0.0.0.0:8189", socket);
    let webrtc_media_tcp = address("webrtc_media_tcp", "0.0.0.0:8189");
    let webrtc_public = section.list("webrtc_public", host);
    let (rtmp, srt) = (address("rtmp", "0.0.0.0:1935"), address("srt", "0.0.0.0:8890"));
    let moq = address("moq", "0.0.0.0:8892");
    let record = section.flag("record", true);

    if let (Some(Some(file)), Some(Some(own))) = (&file, &own_settings)
        && file == own
    {
        section.refuse("own_settings", "is the file that the agent writes; put your own settings into another");
        return None;
    }
    let (rtsps, file) = (rtsps?, file?);
    let certificate = match (rtsps, certificate?, certificate_key?) {
        (Some(_), Some(certificate), Some(key)) => Some((certificate, key)),
        (_, None, None) => None,
        _ => {
            section.refuse(
                "rtsps",
                "a certificate of your own needs rtsps, certificate and certificate_key; write all three",
            );
            return None;
        }
    };
    let fleet_pem =
        file.as_ref().map_or_else(|| section.folder().join(FLEET_PEM), |file| file.with_file_name(FLEET_PEM));
    let (webrtc_media, tcp, additional_hosts) = (webrtc_media?, webrtc_media_tcp?, webrtc_public?);
    let webrtc = webrtc?.map(|address| WebRtc {
        address,
        udp: webrtc_media.unwrap_or_else(|| SocketAddr::new(address.ip(), WEBRTC_MEDIA)),
        tcp,
        additional_hosts,
    });
    Some(ServerFile {
        file,
        own_settings: own_settings?,
        program: program?,
        rtsp_listen: rtsp_listen?,
        rtsps,
        certificate,
        fleet_pem: std::path::absolute(&fleet_pem).unwrap_or(fleet_pem),
        hls: hls?,
        webrtc,
        protocols: Protocols { rtmp: rtmp?, srt: srt?, moq: moq? },
        record: record?,
    })
}
