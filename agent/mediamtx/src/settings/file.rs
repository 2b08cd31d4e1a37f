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
    pub file: Option<PathBuf>,
    pub own_settings: Option<PathBuf>,
    pub program: String,
    pub rtsp_listen: Option<SocketAddr>,
    pub rtsps: Option<SocketAddr>,
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// Where the agent writes [`FLEET_PEM`]: beside `file`, or else beside its own.
    pub fleet_pem: PathBuf,
    pub hls: Option<SocketAddr>,
    pub webrtc: Option<WebRtc>,
    pub protocols: Protocols,
    pub record: bool,
}

pub(super) fn server_file(section: &Section<'_>) -> Option<ServerFile> {
    let beside = |text: &str| path(text).map(|path| section.folder().join(path));
    let file = section
        .key(
            "file",
            "`mediamtx.yml`, which the agent then [writes by \
             itself](../guide/configure.md#mediamtxs-own-settings). `mtxfleet init` sets it; without it `mtxfleet \
             render mediamtx` writes that file.",
        )
        .optional("/etc/mtxfleet/mediamtx.yml", beside);
    let own_settings = section
        .key("own_settings", "Settings of your own, written as in `mediamtx.yml`, which are merged into it.")
        .optional("/etc/mtxfleet/own.yml", beside);
    let program = section
        .key(
            "program",
            "MediaMTX, which has to accept a new `file` before it is written. Where there is none, the old file \
             stays while MediaMTX runs.",
        )
        .text("mediamtx", |text| path(text).map(|_| text.to_owned()));
    let address = |key, example, meaning| section.key(key, meaning).optional(example, socket);
    let rtsp_listen = section
        .key("rtsp_listen", "Where MediaMTX listens for RTSP.")
        .otherwise("all addresses, port of `rtsp`")
        .optional("0.0.0.0:8554", socket);
    let rtsps = address(
        "rtsps",
        "0.0.0.0:8322",
        "RTSP through TLS. With `cluster.tls` it is served without this key, too, 232 ports below RTSP.",
    );
    let certificate = section
        .key(
            "certificate",
            "For `rtsps`, in PEM, in the place of the fleet's; read again when it changes. Without `cluster.tls` \
             set it on every node or on none: packets are then 10 bytes smaller.",
        )
        .optional("/etc/mtxfleet/tls.crt", beside);
    let certificate_key = section.key("certificate_key", "Its key.").optional("/etc/mtxfleet/tls.key", beside);
    let hls = address("hls", "0.0.0.0:8888", "HLS, on distribution nodes.");
    let webrtc = address("webrtc", "0.0.0.0:8889", "WebRTC's signalling, on distribution nodes.");
    let webrtc_media = section
        .key("webrtc_media", "WebRTC's media, on UDP.")
        .otherwise("port 8189 of `webrtc`")
        .optional("0.0.0.0:8189", socket);
    let webrtc_media_tcp = address("webrtc_media_tcp", "0.0.0.0:8189", "The same on TCP, for networks without UDP.");
    let webrtc_public = section
        .key(
            "webrtc_public",
            "Addresses and names at which viewers reach this node for WebRTC, where its interfaces have others.",
        )
        .list(&["203.0.113.7"], host);
    let rtmp =
        address("rtmp", "0.0.0.0:1935", "RTMP, also [through the balancer](../guide/balancers.md#rtmp-srt-moq).");
    let srt = address("srt", "0.0.0.0:8890", "SRT, on UDP.");
    let moq = address("moq", "0.0.0.0:8892", "MoQ, on TCP and UDP, and plain QUIC at the next port.");
    let record = section
        .key(
            "record",
            "Ingestion nodes keep a rolling recording, from which workers read what a crash cost them. If \
             `own_settings` turn it off, write `false` here, too.",
        )
        .flag(true);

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
