//! Reads the `[mediamtx]` section of the agent's configuration, which describes the local MediaMTX
//! server.

mod file;
pub mod recording;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_config_reader::addresses::{host_port, http_url, is_host_port, path};
use mtxfleet_config_reader::section::Section;
use mtxfleet_config_reader::{Credentials, units};
use mtxfleet_node::health::faults::HealthSettings;
use mtxfleet_node::settings::AnonymousRtsp;
use mtxfleet_wire::{Bitrate, NodeId};
use url::Url;

use self::file::server_file;
pub use self::file::{FLEET_PEM, ServerFile};
use super::{MediaMtx, MediaMtxSettings, SettingsError, Warmer, WarmerSettings};

/// The maximum number of streams that this node opens in advance, so that readers from draining
/// nodes can move here without waiting.
const MAX_WARM_STREAMS: usize = 200;

/// The parsed `[mediamtx]` section.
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
    /// Creates the API client and the stream warmer. `fleet` holds the credentials that nodes use
    /// with each other.
    ///
    /// # Errors
    /// The same as for [`MediaMtx::new`].
    pub fn start(
        &self,
        node: &NodeId,
        fleet: &Credentials,
    ) -> Result<(Arc<MediaMtx>, Warmer), SettingsError> {
        // Default to the fleet's credentials. A server without authentication ignores them.
        let credentials = Some(self.credentials.as_ref().unwrap_or(fleet).clone());
        let settings = MediaMtxSettings {
            api: self.api.clone(),
            credentials,
            timeout: self.timeout,
        };
        let mediamtx = Arc::new(MediaMtx::new(settings)?);
        let warmer = Warmer::new(WarmerSettings {
            rtsp: self.rtsp.clone(),
            tls_only_at: Arc::clone(&mediamtx.tls_only_at),
            credentials: Some(fleet.clone()),
            node: node.clone(),
            max: MAX_WARM_STREAMS,
        });

        Ok((mediamtx, warmer))
    }

    /// Returns the `host:port` at which other nodes and workers read streams, given
    /// `node.advertise`.
    pub fn advertised_rtsp(&self, advertise: &str) -> String {
        host_port(advertise, self.advertise_rtsp_port)
    }

    /// Returns the port on which MediaMTX listens for RTSP.
    pub fn rtsp_port(&self) -> u16 {
        port_of(&self.rtsp)
    }
}

pub fn mediamtx(section: &Section<'_>) -> MediaMtxSection {
    section.about("The MediaMTX server on this node.");
    let api = section
        .key("api", "The URL of MediaMTX's control API.")
        .text("http://127.0.0.1:9997", |text| match http_url(text)? {
            url if url.scheme() == "http"
                && url.username().is_empty()
                && url.password().is_none() =>
            {
                Ok(url)
            }
            _ => Err(
                "must be a plain http URL without credentials: put those in mediamtx.user and \
                 mediamtx.password"
                    .to_owned(),
            ),
        });

    let metrics = section
        .key("metrics", "The URL of MediaMTX's metrics endpoint.")
        .text("http://127.0.0.1:9998", http_url);
    let playback = section
        .key(
            "playback",
            "The URL of MediaMTX's playback server, on ingestion nodes.",
        )
        .text("http://127.0.0.1:9996", http_url);
    let rtsp = section
        .key(
            "rtsp",
            "The address at which the agent reaches MediaMTX's RTSP server.",
        )
        .text("127.0.0.1:8554", is_host_port);
    let advertise_rtsp_port = section
        .key(
            "advertise_rtsp_port",
            "The RTSP port that other nodes and workers use at `node.advertise`.",
        )
        .otherwise("port of `rtsp`")
        .integer(port_of(&rtsp).into(), 1..=65_535) as u16;

    let user = section
        .key(
            "user",
            "The user for MediaMTX's API. Set this only if your own `mediamtx.yml` does not \
             accept the fleet's user.",
        )
        .optional("fleet", not_empty);
    let password = section
        .key("password", "The password for `user`.")
        .optional("...", not_empty);
    if section.has("user") != section.has("password") {
        let (here, other) = if section.has("user") {
            ("user", "password")
        } else {
            ("password", "user")
        };
        section.refuse(here, format!("requires {other}: set both or neither"));
    }

    let sample_every = section
        .key(
            "poll_interval",
            "The interval between polls of MediaMTX. Values above 3 s are treated as 3 s, \
             because other nodes discard metrics after 10 s.",
        )
        .duration("1s", "100ms"..="1m");
    let timeout = section
        .key(
            "timeout",
            "The timeout for one poll of MediaMTX. Other requests get 10 ms more for each path.",
        )
        .duration("2s", "100ms"..="1m");
    let capacity = section
        .key(
            "capacity",
            "The maximum outbound bit rate that this node should carry. For ingestion \
                 nodes, autoscaling and rebalancing use this limit.",
        )
        .bitrate("1Gbit/s");
    let readers = [
        ("worker", AnonymousRtsp::Worker),
        ("viewer", AnonymousRtsp::Viewer),
    ];
    let rtsp_readers = section
        .key(
            "rtsp_readers",
            "How a drain treats RTSP readers that do not use the worker library. As workers, \
             they are disconnected in phase 3. As viewers, they are disconnected in phase 4.",
        )
        .choice(&readers);

    let rendered = server_file(section);
    let recording_dir = section
        .key(
            "recording_dir",
            "The directory to which MediaMTX records. The agent monitors its free space, and \
             must be able to read the files to serve them to workers.",
        )
        .optional("/var/lib/mediamtx/recordings", path);
    let min_disk_free = section
        .key(
            "min_disk_free",
            "If the recordings disk has less free space than this, the node accepts no new \
             connections. Existing ones continue.",
        )
        .text("1GiB", units::size);

    let restart_command = section
        .key(
            "restart_command",
            "The command that restarts MediaMTX when it is \
             [unhealthy](../operate/health.md#unhealthy-nodes). It runs as the agent's user, \
             without a shell, with a timeout of 25 s.",
        )
        .list(&["systemctl", "restart", "mediamtx"], not_empty);
    let back_off = section
        .key(
            "restart_back_off",
            "The delay between the first and second restarts. The third and last restart \
             follows after three times this delay. Without a `restart_command`, an unhealthy \
             node asks to be replaced after four times this delay.",
        )
        .duration("30s", "100ms"..="10m");

    let disk_full_timeout = section
        .key(
            "disk_full_timeout",
            "How long the recordings disk may stay full before the node asks to be replaced.",
        )
        .duration("10m", "1s"..="1d");
    MediaMtxSection {
        api,
        metrics,
        playback,
        rtsp,
        advertise_rtsp_port,
        credentials: user
            .zip(password)
            .map(|(user, password)| Credentials { user, password }),
        sample_every,
        timeout,
        capacity,
        rtsp_readers,
        rendered,
        recording_dir,
        min_disk_free,
        health: HealthSettings {
            can_restart: !restart_command.is_empty(),
            back_off,
            disk_full_timeout,
        },
        restart_command,
    }
}

/// Returns the port of a validated `host:port`.
fn port_of(address: &str) -> u16 {
    address
        .rsplit_once(':')
        .and_then(|(_, port)| port.parse().ok())
        .unwrap_or(8554)
}

fn not_empty(text: &str) -> Result<String, String> {
    if text.is_empty() {
        Err("must not be empty".to_owned())
    } else {
        Ok(text.to_owned())
    }
}
