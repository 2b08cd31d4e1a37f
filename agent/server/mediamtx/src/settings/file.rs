//! What `[mediamtx]` says of MediaMTX's own file.

use std::net::SocketAddr;
use std::path::PathBuf;

use mediamtx_config::{Protocols, WebRtc};
use mtxfleet_config_reader::addresses::{host, path, socket};
use mtxfleet_config_reader::section::Section;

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

pub(super) fn server_file(section: &Section<'_>) -> ServerFile {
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
    if file.is_some() && file == own_settings {
        section.refuse("own_settings", "is the file that the agent writes; put your own settings into another");
    }
    let fleet_pem =
        file.as_ref().map_or_else(|| section.folder().join(FLEET_PEM), |file| file.with_file_name(FLEET_PEM));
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
    let key = section.key("certificate_key", "Its key.").optional("/etc/mtxfleet/tls.key", beside);
    let is_whole = rtsps.is_some() && certificate.is_some() && key.is_some();
    if (certificate.is_some() || key.is_some())
        && !is_whole
        && section.are_good(&["rtsps", "certificate", "certificate_key"])
    {
        section
            .refuse("rtsps", "a certificate of your own needs rtsps, certificate and certificate_key; write all three");
    }
    ServerFile {
        file,
        own_settings,
        program,
        rtsp_listen,
        rtsps,
        certificate: certificate.zip(key),
        fleet_pem: std::path::absolute(&fleet_pem).unwrap_or(fleet_pem),
        hls: address("hls", "0.0.0.0:8888", "HLS, on distribution nodes."),
        webrtc: webrtc(section),
        protocols: Protocols {
            rtmp: address(
                "rtmp",
                "0.0.0.0:1935",
                "RTMP, also [through the balancer](../guide/balancers.md#rtmp-srt-moq).",
            ),
            srt: address("srt", "0.0.0.0:8890", "SRT, on UDP."),
            moq: address("moq", "0.0.0.0:8892", "MoQ, on TCP and UDP, and plain QUIC at the next port."),
        },
        record: section
            .key(
                "record",
                "Ingestion nodes keep a rolling recording, from which workers read what a crash cost them. If \
                 `own_settings` turn it off, write `false` here, too.",
            )
            .flag(true),
    }
}

fn webrtc(section: &Section<'_>) -> Option<WebRtc> {
    let address = section.key("webrtc", "WebRTC's signalling, on distribution nodes.").optional("0.0.0.0:8889", socket);
    let udp = section
        .key("webrtc_media", "WebRTC's media, on UDP.")
        .otherwise("port 8189 of `webrtc`")
        .optional("0.0.0.0:8189", socket);
    let tcp =
        section.key("webrtc_media_tcp", "The same on TCP, for networks without UDP.").optional("0.0.0.0:8189", socket);
    let additional_hosts = section
        .key(
            "webrtc_public",
            "Addresses and names at which viewers reach this node for WebRTC, where its interfaces have others.",
        )
        .list(&["203.0.113.7"], host);
    let address = address?;
    Some(WebRtc { address, udp: udp.unwrap_or(SocketAddr::new(address.ip(), WEBRTC_MEDIA)), tcp, additional_hosts })
}
