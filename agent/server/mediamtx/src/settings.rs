//! `[mediamtx]`: the server beside this agent.

mod file;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_config_reader::addresses::{host_port, http_url, is_host_port, path};
use mtxfleet_config_reader::section::Section;
use mtxfleet_config_reader::{Credentials, units};
use mtxfleet_node::health::ills::HealthSettings;
use mtxfleet_node::server::readers::AnonymousRtsp;
use mtxfleet_wire::{Bitrate, NodeId};
use url::Url;

use self::file::server_file;
pub use self::file::{FLEET_PEM, ServerFile};
use super::{MediaMtx, MediaMtxSettings, SettingsError, Warmer, WarmerSettings};

/// Streams that this node opens for draining neighbours, at most.
const WARM_AT_MOST: usize = 200;

/// `[mediamtx]`.
#[derive(Debug, Clone)]
pub struct MediaMtxSection {
    pub api: Url,
    pub metrics: Url,
    pub playback: Url,
    pub rtsp: String,
    pub advertise_rtsp_port: u16,
    pub credentials: Option<Credentials>,
    pub sample_every: Duration,
    pub timeout: Duration,
    pub capacity: Bitrate,
    pub rtsp_readers: AnonymousRtsp,
    pub rendered: ServerFile,
    pub recording_dir: Option<PathBuf>,
    pub min_disk_free: u64,
    pub restart_command: Vec<String>,
    pub health: HealthSettings,
}

impl MediaMtxSection {
    /// What looks at the server, and what keeps streams of it open. `fleet`: what members let each other in by.
    ///
    /// # Errors
    /// As [`MediaMtx::new`].
    pub fn start(&self, node: &NodeId, fleet: &Credentials) -> Result<(Arc<MediaMtx>, Warmer), SettingsError> {
        // An operator's own, or the fleet's: a server that asks for none takes any.
        let credentials = Some(self.credentials.as_ref().unwrap_or(fleet).clone());
        let settings = MediaMtxSettings { api: self.api.clone(), credentials, timeout: self.timeout };
        let mediamtx = Arc::new(MediaMtx::new(settings)?);
        let warmer = Warmer::new(WarmerSettings {
            rtsp: self.rtsp.clone(),
            tls_only_at: Arc::clone(&mediamtx.tls_only_at),
            credentials: Some(fleet.clone()),
            node: node.clone(),
            max: WARM_AT_MOST,
        });
        Ok((mediamtx, warmer))
    }

    /// `host:port` at which other nodes and workers read, given `node.advertise`.
    pub fn advertised_rtsp(&self, advertise: &str) -> String {
        host_port(advertise, self.advertise_rtsp_port)
    }

    /// The port that it listens on.
    pub fn rtsp_port(&self) -> u16 {
        port_of(&self.rtsp)
    }
}

pub fn mediamtx(section: &Section<'_>) -> MediaMtxSection {
    section.about("The server beside this agent.");
    let api =
        section.key("api", "MediaMTX's control API.").text("http://127.0.0.1:9997", |text| match http_url(text)? {
            url if url.scheme() == "http" && url.username().is_empty() && url.password().is_none() => Ok(url),
            _ => Err("must be plain http, without user and password: these are mediamtx.user and mediamtx.password"
                .to_owned()),
        });
    let metrics = section.key("metrics", "Its metrics.").text("http://127.0.0.1:9998", http_url);
    let playback =
        section.key("playback", "Its playback server, on ingestion nodes.").text("http://127.0.0.1:9996", http_url);
    let rtsp = section.key("rtsp", "Where the agent itself reads from it.").text("127.0.0.1:8554", is_host_port);
    let advertise_rtsp_port = section
        .key("advertise_rtsp_port", "Port of its RTSP server as others reach it at `node.advertise`.")
        .otherwise("port of `rtsp`")
        .integer(port_of(&rtsp).into(), 1..=65_535) as u16;
    let user = section
        .key("user", "For its API, where a file of your own asks for another user than the fleet's.")
        .optional("fleet", not_empty);
    let password = section.key("password", "Beside `user`.").optional("...", not_empty);
    if section.has("user") != section.has("password") {
        let (here, other) = if section.has("user") { ("user", "password") } else { ("password", "user") };
        section.refuse(here, format!("stands without {other}; write both or none"));
    }
    let sample_every = section
        .key(
            "sample_every",
            "Time between two looks at the server. It is never more than 3 s, whatever stands here: other nodes \
             forget a figure after 10 s.",
        )
        .duration("1s", "100ms"..="1m");
    let timeout = section.key("timeout", "Bound on one look, and on one disconnection.").duration("2s", "100ms"..="1m");
    let capacity =
        section.key("capacity", "Outbound rate that this node is meant to carry at most.").bitrate("1Gbit/s");
    let readers = [("worker", AnonymousRtsp::Worker), ("viewer", AnonymousRtsp::Viewer)];
    let rtsp_readers = section
        .key(
            "rtsp_readers",
            "What a drain takes an RTSP reader for that does not use the library: it is cut off in phase 3, or in \
             phase 4.",
        )
        .choice(&readers);
    let rendered = server_file(section);
    let recording_dir = section
        .key(
            "recording_dir",
            "Where it records. The disk is watched, and the agent must be able to read the files, which it hands \
             out to workers.",
        )
        .optional("/var/lib/mtxfleet/recordings", path);
    let min_disk_free = section
        .key("min_disk_free", "With less free on that disk the node gets nobody new; what runs goes on.")
        .text("1GiB", units::size);
    let restart_command = section
        .key(
            "restart_command",
            "Starts MediaMTX again when it is [ill](../guide/health.md#ill-nodes): run as the agent's user, \
             without a shell, for 25 s at most.",
        )
        .list(&["systemctl", "restart", "mediamtx"], not_empty);
    let back_off = section
        .key(
            "restart_back_off",
            "From the first restart to the second; three times as long to the third and last. Without a command, \
             an ill node asks to be replaced after four times as long.",
        )
        .duration("30s", "100ms"..="10m");
    let disk_patience = section
        .key("disk_patience", "With a full disk the node asks to be replaced after so long.")
        .duration("10m", "1s"..="1d");
    MediaMtxSection {
        api,
        metrics,
        playback,
        rtsp,
        advertise_rtsp_port,
        credentials: user.zip(password).map(|(user, password)| Credentials { user, password }),
        sample_every,
        timeout,
        capacity,
        rtsp_readers,
        rendered,
        recording_dir,
        min_disk_free,
        health: HealthSettings { can_restart: !restart_command.is_empty(), back_off, disk_patience },
        restart_command,
    }
}

/// Of a `host:port` that was checked.
fn port_of(address: &str) -> u16 {
    address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(8554)
}

fn not_empty(text: &str) -> Result<String, String> {
    if text.is_empty() { Err("must not be empty".to_owned()) } else { Ok(text.to_owned()) }
}
