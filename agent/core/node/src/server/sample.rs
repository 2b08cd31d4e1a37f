//! What an agent sees of its own MediaMTX and its own machine, once a second.

use std::collections::BTreeSet;
use std::sync::Arc;

use mtxfleet_wire::{Mono, UnixMillis};

/// One look at MediaMTX's API.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ServerSample {
    /// When the look began.
    pub at: Mono,
    pub paths: Vec<PathSample>,
    /// Every connection that reads or publishes, of all protocols that are on.
    pub sessions: Vec<SessionSample>,
    /// Changes rarely.
    pub own_file: Arc<OwnFile>,
}

/// What the server's configuration had when it was started, as far as a fleet has to know of it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OwnFile {
    /// `v1.20.1`; empty where the server says none.
    pub version: String,
    /// Paths, also those that are expressions, whose source begins when somebody reads it.
    pub on_demand: Vec<String>,
    /// `publishPass`, `readUser` and the like, which are deprecated.
    pub has_passwords_in_paths: bool,
    /// `None`: it does not say.
    pub takes: Option<Takes>,
    /// `None`: it does not say.
    pub open: Option<Open>,
    /// It lists its users, and the fleet's own is none of them, which is in each rendered file.
    pub lacks_fleet: bool,
    /// `rtspEncryption: strict`: its port for RTSP through TLS, as it has no other.
    pub tls_only_at: Option<u16>,
    /// Where it serves RTSP through TLS, if the agent can read the certificate.
    pub rtsps: Option<mtxfleet_wire::Rtsps>,
    /// HLS, WHEP and RTMP speak nothing but TLS, with the fleet's certificate.
    pub players_by_tls: bool,
    /// `sourceFingerprint` of the path that asks the agent: the one certificate of owners that it trusts.
    pub trusts: String,
    /// Where it records what workers can read, as `recordPath` has it; `None`: it does not say.
    pub recorded: Option<BTreeSet<String>>,
    /// MediaMTX runs in a zone whose time is not UTC, or was not in summer.
    pub has_local_time: bool,
    pub word: FileWord,
}

/// What the agent has to say of the file that it writes for MediaMTX; nothing where somebody else does.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileWord {
    /// Why it is not as the operator wants it; empty when it is.
    pub text: String,
    /// Settings that wait until nobody is connected, as MediaMTX calls them.
    pub waiting: Vec<String>,
}

/// Streams that the paths of a configuration have a way for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Takes {
    /// Some that cameras publish.
    pub publishers: bool,
    /// Ports of loopback at which the server asks for those of any name.
    pub asks: BTreeSet<u16>,
}

/// What anybody may do who reaches the server, without a login.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Open {
    pub publish: bool,
    pub watch: bool,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct PathSample {
    pub name: String,
    /// `available` (before 1.20: `ready`): a reader gets media at once.
    pub available: bool,
    pub available_since: Option<UnixMillis>,
    /// That was said in a zone whose time was not UTC.
    pub has_local_time: bool,
    /// Type of its source: `rtspSession` for a publisher, `rtspSource` for a pull; empty when there is none.
    pub source: String,
    pub inbound_bytes: u64,
    pub outbound_bytes: u64,
    pub readers: u32,
}

impl PathSample {
    /// `rtspSource`, `hlsSource`, ...: MediaMTX connects to it. `rtspSession`, `webRTCSession`, ...: it publishes.
    pub fn is_pulled(&self) -> bool {
        self.source.ends_with("Source")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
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

/// As the registry and metrics call it.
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
    /// The server's id of it, which `kick` takes.
    pub id: String,
    pub state: SessionState,
    pub path: String,
    /// The reader's own query, without `?`: `worker=anpr-1&leg=...`; `pull=NODE` and `warm=NODE` are members' own.
    pub query: String,
    /// `host:port` of the peer as MediaMTX sees it.
    pub remote: String,
    pub inbound_bytes: u64,
    pub outbound_bytes: u64,
    /// Packets thrown away since the reader was too slow.
    pub discarded_packets: u64,
}

/// Why there is no sample.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServerProblem {
    /// No connection, or no answer in time.
    #[error("MediaMTX is away: {0}")]
    Away(String),
    /// It answers, but not as MediaMTX should.
    #[error("MediaMTX answers oddly: {0}")]
    Odd(String),
}

/// The machine, by sysinfo. `None` is unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct MachineSample {
    /// Share of all cores in use, 0.0 to 1.0.
    pub cpu: Option<f32>,
    /// Share of memory in use, 0.0 to 1.0.
    pub memory: Option<f32>,
    /// Bytes free on the disk that holds recordings.
    pub disk_free: Option<u64>,
}
