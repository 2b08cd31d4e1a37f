//! Reads the keys of `[mediamtx]` that control the generated `mediamtx.yml`.

use std::net::SocketAddr;
use std::path::PathBuf;

use mediamtx_config::{Protocols, WebRtc};
use mtxfleet_config_reader::addresses::{host, path, socket};
use mtxfleet_config_reader::section::Section;

/// MediaMTX's default port for WebRTC media.
const WEBRTC_MEDIA: u16 = 8189;

/// The name of the file with the fleet's certificate and private key.
pub const FLEET_PEM: &str = "fleet.pem";

/// The node-specific inputs for rendering MediaMTX's configuration.
#[derive(Debug, Clone)]
pub struct ServerFile {
    pub file: Option<PathBuf>,
    pub own_settings: Option<PathBuf>,
    pub program: String,
    pub rtsp_listen: Option<SocketAddr>,
    pub rtsps: Option<SocketAddr>,
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// The path at which the agent writes [`FLEET_PEM`]: next to `file` if that is set, otherwise
    /// next to the agent's configuration.
    pub fleet_pem: PathBuf,
    pub hls: Option<SocketAddr>,
    pub webrtc: Option<WebRtc>,
    pub protocols: Protocols,
    pub record: bool,
}

pub(super) fn server_file(section: &Section<'_>) -> ServerFile {
    let relative_path = |text: &str| path(text).map(|path| section.dir().join(path));
    let file = section
        .key(
            "file",
            "The path of `mediamtx.yml`. If set, the agent [generates this file \
             automatically](../operate/settings.md#mediamtx-settings). `mtxfleet init` sets it. \
             Otherwise, generate the file with `mtxfleet render mediamtx`.",
        )
        .optional("/etc/mtxfleet/mediamtx.yml", relative_path);
    let own_settings = section
        .key(
            "overrides",
            "A file with your own MediaMTX settings, in the format of `mediamtx.yml`. They are \
             merged into the generated file.",
        )
        .optional("/etc/mtxfleet/own.yml", relative_path);

    if file.is_some() && file == own_settings {
        section.refuse(
            "overrides",
            "is the same file that the agent generates: put your own settings in a different file",
        );
    }

    let fleet_pem = file.as_ref().map_or_else(
        || section.dir().join(FLEET_PEM),
        |file| file.with_file_name(FLEET_PEM),
    );
    let program = section
        .key(
            "program",
            "The MediaMTX executable, which validates a new `file` before it is installed. If \
             it is missing, the file is not replaced while MediaMTX is running.",
        )
        .text("mediamtx", |text| path(text).map(|_| text.to_owned()));
    let address = |key, example, meaning| section.key(key, meaning).optional(example, socket);
    let rtsp_listen = section
        .key(
            "rtsp_listen",
            "The address on which MediaMTX listens for RTSP.",
        )
        .otherwise("all addresses, port of `rtsp`")
        .optional("0.0.0.0:8554", socket);

    let rtsps = address(
        "rtsps",
        "0.0.0.0:8322",
        "The address for RTSP over TLS. With `cluster.tls`, it defaults to the RTSP port minus \
         232.",
    );
    let certificate = section
        .key(
            "certificate",
            "A PEM certificate for `rtsps` to use instead of the fleet's. It is reloaded when \
             it changes. Without `cluster.tls`, set it on all nodes or none, because it reduces \
             the maximum packet size by 10 bytes.",
        )
        .optional("/etc/mtxfleet/tls.crt", relative_path);

    let key = section
        .key(
            "certificate_key",
            "The PEM file with the private key for `certificate`.",
        )
        .optional("/etc/mtxfleet/tls.key", relative_path);
    let is_whole = rtsps.is_some() && certificate.is_some() && key.is_some();
    if (certificate.is_some() || key.is_some())
        && !is_whole
        && section.are_valid(&["rtsps", "certificate", "certificate_key"])
    {
        section.refuse(
            "rtsps",
            "a custom certificate needs rtsps, certificate and certificate_key: set all three",
        );
    }

    ServerFile {
        file,
        own_settings,
        program,
        rtsp_listen,
        rtsps,
        certificate: certificate.zip(key),
        fleet_pem: std::path::absolute(&fleet_pem).unwrap_or(fleet_pem),
        hls: address(
            "hls",
            "0.0.0.0:8888",
            "The address for HLS. An ingestion node serves only its own streams, and ignores \
             this key and `webrtc` if it has a `[cloud]` section.",
        ),
        webrtc: webrtc(section),
        protocols: Protocols {
            rtmp: address(
                "rtmp",
                "0.0.0.0:1935",
                "The address for RTMP, which also works [through the \
                 balancer](../operate/balancers.md#rtmp-srt-and-moq).",
            ),
            srt: address("srt", "0.0.0.0:8890", "The UDP address for SRT."),
            moq: address(
                "moq",
                "0.0.0.0:8892",
                "The TCP and UDP address for MoQ. Plain QUIC uses the next port.",
            ),
        },
        record: section
            .key(
                "record",
                "Whether ingestion nodes keep a rolling recording, from which workers recover \
                 the frames that they missed in a crash. If `overrides` turns recording off, set \
                 this to `false` as well.",
            )
            .flag(true),
    }
}

fn webrtc(section: &Section<'_>) -> Option<WebRtc> {
    let address = section
        .key(
            "webrtc",
            "The address for WebRTC signalling: WHEP on distribution nodes, and WHIP on \
             ingestion nodes.",
        )
        .optional("0.0.0.0:8889", socket);
    let udp = section
        .key("webrtc_media", "The UDP address for WebRTC media.")
        .otherwise("port 8189 of `webrtc`")
        .optional("0.0.0.0:8189", socket);
    let tcp = section
        .key(
            "webrtc_media_tcp",
            "The TCP address for WebRTC media, for networks that block UDP.",
        )
        .optional("0.0.0.0:8189", socket);
    let additional_hosts = section
        .key(
            "webrtc_public",
            "Additional addresses or host names at which WebRTC viewers reach this node, for \
             example behind NAT.",
        )
        .list(&["203.0.113.7"], host);

    let address = address?;
    Some(WebRtc {
        address,
        udp: udp.unwrap_or(SocketAddr::new(address.ip(), WEBRTC_MEDIA)),
        tcp,
        additional_hosts,
    })
}
