//! The samples that the agent takes of its MediaMTX and its machine, normally once per second.
//! Adapters produce them and deliver them to the node as events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mediamtx_config::Retention;
use mtxfleet_wire::{Mono, StreamName, UnixMillis};

/// One sample of MediaMTX's state, taken through its API.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ServerSample {
    /// When the agent began the API requests for this sample.
    pub at: Mono,
    pub paths: Vec<PathSample>,
    /// All reading and publishing sessions, across all enabled protocols.
    pub sessions: Vec<SessionSample>,
    /// MediaMTX's configuration, which is shared between samples because it rarely changes.
    pub own_file: Arc<OwnFile>,
}

/// The parts of MediaMTX's configuration that matter to the fleet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnFile {
    /// The version, such as `v1.20.1`. Empty if MediaMTX reports none.
    pub version: String,
    /// The paths, including regular expressions, whose source starts only when a client reads them.
    pub on_demand: Vec<String>,
    /// The paths whose source is tied to this machine.
    pub pinned: Vec<String>,
    /// Whether any path uses deprecated keys such as `publishPass` or `readUser`.
    pub has_passwords_in_paths: bool,
    /// Which kinds of streams the configured paths accept. `None` if unknown.
    pub accepts: Option<AcceptedSources>,
    /// What clients may do without credentials. `None` if unknown.
    pub open: Option<AnonymousAccess>,
    /// Whether MediaMTX's user list lacks the fleet's own user. Every `mediamtx.yml` that mtxfleet
    /// generates contains that user.
    pub lacks_fleet: bool,
    /// The RTSPS port, if `rtspEncryption: strict` makes it the only RTSP port.
    pub tls_only_at: Option<u16>,
    /// The RTSPS endpoint, if there is one and the agent can read its certificate.
    pub rtsps: Option<mtxfleet_wire::Rtsps>,
    /// Whether HLS, WHEP and RTMP accept only TLS, with the fleet's certificate.
    pub players_by_tls: bool,
    /// The only certificate fingerprint that MediaMTX trusts when it pulls from an ingestion node.
    /// It is the `sourceFingerprint` of the path that asks the agent for streams.
    pub trusts: String,
    /// The `recordPath` values of recordings that workers can read. `None` if unknown.
    pub recorded: Option<BTreeSet<String>>,
    pub retentions: Retentions,
    /// Whether MediaMTX runs in a time zone that differs from UTC, at least in summer.
    pub has_local_time: bool,
    pub status: FileStatus,
}

/// How long MediaMTX keeps recordings according to its running configuration, whether the fleet
/// settings or the operator's overrides set that.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Retentions {
    /// The retention of streams that have no path of their own. If several regular expression paths
    /// have different retentions, this is the longest.
    pub default: Option<Retention>,
    /// The streams whose retention differs from the default.
    pub streams: BTreeMap<String, Retention>,
}

impl Retentions {
    pub(crate) fn longest(&self) -> Option<Retention> {
        self.streams.values().copied().chain(self.default).max()
    }

    pub fn for_stream(&self, stream: &StreamName) -> Option<Retention> {
        self.streams.get(stream.as_str()).copied().or(self.default)
    }
}

/// The status of the configuration file that the agent writes for MediaMTX. Empty if the agent does
/// not manage the file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileStatus {
    /// Why the file does not match the requested configuration. Empty if it does.
    pub text: String,
    /// The MediaMTX names of the settings that are pending until no client is connected.
    pub waiting: Vec<String>,
    /// A keyed hash of the operator's MediaMTX overrides, gossiped to detect nodes whose overrides
    /// differ. Empty if there are none. `None` if the agent does not write the file.
    pub own_settings: Option<String>,
    /// A keyed hash of the access rules, if the file has the current ones.
    pub access: Option<String>,
}

/// The ways in which the paths in MediaMTX's configuration can get a stream: from a publishing
/// camera, or by asking the agent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AcceptedSources {
    /// Whether some path accepts publishing cameras.
    pub publishers: bool,
    /// The loopback ports that MediaMTX uses as the source of a catch-all path. On a distribution
    /// node, the agent's stream resolver should listen on one of them.
    pub resolver_ports: BTreeSet<u16>,
}

/// What a client may do without credentials.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AnonymousAccess {
    pub publish: bool,
    pub watch: bool,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct PathSample {
    pub name: String,
    /// Whether a reader gets media immediately. This is the API's `available` field, called `ready`
    /// before 1.20.
    pub available: bool,
    pub available_since: Option<UnixMillis>,
    /// Whether MediaMTX reported `available_since` in a time zone other than UTC.
    pub has_local_time: bool,
    /// The source type, such as `rtspSession` for a publisher or `rtspSource` for a pull. Empty if
    /// there is no source.
    pub source: String,
    pub inbound_bytes: u64,
    pub outbound_bytes: u64,
    pub readers: u32,
    pub has_hls_readers: bool,
}

impl PathSample {
    /// Whether MediaMTX connects to the source (`rtspSource`, `hlsSource`), as opposed to the
    /// source publishing (`rtspSession`, `webRTCSession`).
    pub fn is_pulled(&self) -> bool {
        self.source.ends_with("Source")
    }
}

#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    Rtsp,
    Rtsps,
    Hls,
    WebRtc,
    Rtmp,
    Rtmps,
    Srt,
    Moq,
}

/// Formats the protocol name as it appears in the registry and in metrics.
impl std::fmt::Display for Protocol {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Rtsp => "rtsp",
            Self::Rtsps => "rtsps",
            Self::Hls => "hls",
            Self::WebRtc => "webrtc",
            Self::Rtmp => "rtmp",
            Self::Rtmps => "rtmps",
            Self::Srt => "srt",
            Self::Moq => "moq",
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionState {
    Idle,
    Read,
    Publish,
}

#[derive(Debug, Clone, PartialEq)]
pub struct SessionSample {
    pub protocol: Protocol,
    /// MediaMTX's session ID, as used by its `kick` endpoints.
    pub id: String,
    pub state: SessionState,
    pub path: String,
    /// The URL query without the `?`, such as `worker=anpr-1&leg=...`. The fleet's own connections
    /// use `pull=NODE` or `warm=NODE`.
    pub query: String,
    /// The client's `host:port` as MediaMTX sees it.
    pub remote: String,
    pub inbound_bytes: u64,
    pub outbound_bytes: u64,
    /// The number of packets discarded because the reader was too slow.
    pub discarded_packets: u64,
}

/// The reason why MediaMTX could not be sampled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServerProblem {
    /// The connection failed or the request timed out.
    #[error("MediaMTX is not responding: {0}")]
    Unreachable(String),
    /// The API responded with something unexpected.
    #[error("unexpected response from MediaMTX: {0}")]
    UnexpectedResponse(String),
}

/// The machine's resource usage, measured with `sysinfo`. `None` means unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct MachineSample {
    /// The share of all CPU cores in use, from 0.0 to 1.0.
    pub cpu: Option<f32>,
    /// The share of memory in use, from 0.0 to 1.0.
    pub memory: Option<f32>,
    /// The free bytes on the disk that holds recordings.
    pub disk_free: Option<u64>,
}

/// The recordings on this node's disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stored {
    pub streams: BTreeMap<StreamName, StoredStream>,
    /// The name by which other nodes recognise the disk.
    pub disk: Option<String>,
    /// The recordings that are waiting for their upload.
    pub unarchived: Option<mtxfleet_wire::KeptRecordings>,
    pub grace_periods: Vec<mtxfleet_wire::GracePeriod>,
}

/// The recordings of one stream on this node's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredStream {
    /// An estimate of the total size.
    pub bytes: u64,
    /// When the oldest file and the newest file were last written.
    pub oldest: UnixMillis,
    pub newest: UnixMillis,
    /// The longest earlier retention that still protects some of the files.
    pub held_for: Option<Retention>,
}
