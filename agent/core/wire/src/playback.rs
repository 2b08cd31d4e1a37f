//! The response of `GET /v1/recordings/{stream}`, which lists a stream's recordings and the nodes
//! that store them. Workers use it to recover missed frames.

use serde::{Deserialize, Serialize};

use crate::{NodeId, StreamName, UnixMillis};

/// The header that carries a worker's RTSP credentials in requests for recordings, alongside its
/// API token. The value has the same format as an `Authorization` header. It is empty if the worker
/// has no credentials, or if no agent has asked for them yet.
pub const CREDENTIALS_HEADER: &str = "mtxfleet-login";
/// The header that carries the query string of the worker's stream URL, such as `token=...`, in
/// requests for recordings.
pub const QUERY_HEADER: &str = "mtxfleet-query";

/// The recordings of one stream on all ingestion nodes that responded.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RecordingsView {
    /// The name of the stream.
    pub stream: StreamName,
    /// The recorded spans, sorted by start time. Spans from two nodes can overlap if the camera
    /// moved between them.
    pub spans: Vec<RecordedSpan>,
    /// The recording files, sorted by start time. Only nodes whose agent can read the files list
    /// them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub segments: Vec<RecordedSegment>,
    /// The current time on each node that responded. A node's clock can differ from the reader's
    /// clock by hours.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clocks: Vec<NodeClock>,
    /// Ingestion nodes that could not be queried. Their recordings are missing from this response.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered: Vec<UnansweredNode>,
    /// Files that cannot be read completely, up to 100 per node. A list of more than 256 files
    /// checks only the last files of each recording, and those in which playback has found damage.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<DamagedFile>,
}

/// A recording file that cannot be read completely. Its readable parts are still served.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DamagedFile {
    /// The node that has the file.
    pub node: NodeId,
    /// The file's name in the stream's directory.
    pub file: String,
    /// What is wrong with the file.
    pub why: String,
}

/// One recording file. Frames are contiguous within a file, and across consecutive files that have
/// the same `run` value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RecordedSegment {
    /// The node that has the file.
    pub node: NodeId,
    /// Identifies the period of uninterrupted recording that the file belongs to. The value changes
    /// whenever recording restarts.
    pub run: String,
    /// The position of the file among the files of one uninterrupted recording (those with the same
    /// `run`).
    pub number: u64,
    /// The start time, according to the node's clock.
    pub start: UnixMillis,
}

/// A continuous span of recorded video on one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RecordedSpan {
    /// The node that has the recording.
    pub node: NodeId,
    /// The start time, according to the node's clock. The same clock timestamps the frames.
    pub start: UnixMillis,
    /// The current duration in seconds. It grows while the node is still recording.
    pub seconds: f64,
}

impl RecordedSpan {
    /// Returns the end time, according to the node's clock.
    pub fn end(&self) -> UnixMillis {
        // A negative or NaN duration counts as an empty span.
        UnixMillis(
            self.start
                .0
                .saturating_add((self.seconds.max(0.0) * 1000.0).round() as u64),
        )
    }
}

/// The time on a node's clock when the node was queried.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeClock {
    /// The name of the node.
    pub node: NodeId,
    /// The time on the node's clock.
    pub now: UnixMillis,
}

/// An ingestion node whose recordings could not be listed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UnansweredNode {
    /// The name of the node.
    pub node: NodeId,
    /// The error that prevented listing the node's recordings.
    pub why: String,
}
