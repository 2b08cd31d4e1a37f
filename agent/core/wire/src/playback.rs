//! What recordings of a stream there are, and where: body of `GET /v1/recordings/{stream}`.

use serde::{Deserialize, Serialize};

use crate::{NodeId, StreamName, UnixMillis};

/// Beside a worker's token, for recordings: its login as in `Authorization`; empty where it has none, or was not asked for it yet.
pub const LOGIN_HEADER: &str = "mtxfleet-login";
/// And what stands behind the stream's URL, such as `token=...`.
pub const QUERY_HEADER: &str = "mtxfleet-query";

/// The recordings of one stream, of all ingestion nodes that answered.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RecordingsView {
    pub stream: StreamName,
    /// By begin. Spans of two nodes may overlap, when the camera was moved from one to the other.
    pub spans: Vec<RecordedSpan>,
    /// The files of those nodes whose agents read them, by begin.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub segments: Vec<RecordedSegment>,
    /// What time it was at the nodes that answered: theirs may be hours from the reader's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clocks: Vec<NodeClock>,
    /// Ingestion nodes that could not be asked: their recordings, if any, are missing here.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered: Vec<UnansweredNode>,
}

/// A file of a recording. Of the frames in it, and in those of the same run, each follows the one before.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RecordedSegment {
    pub node: NodeId,
    /// Another one whenever recording began anew.
    pub run: String,
    /// Place in its run.
    pub number: u64,
    /// By the node's clock.
    pub start: UnixMillis,
}

/// A piece of recording without a hole, on one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RecordedSpan {
    pub node: NodeId,
    /// By the node's clock, which dates the pictures.
    pub start: UnixMillis,
    /// How long it is by now: it may still grow.
    pub seconds: f64,
}

impl RecordedSpan {
    /// By the node's clock.
    pub fn end(&self) -> UnixMillis {
        // A negative or absurd figure counts as an empty span.
        UnixMillis(self.start.0.saturating_add((self.seconds.max(0.0) * 1000.0) as u64))
    }
}

/// A node's clock, when it was asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeClock {
    pub node: NodeId,
    pub now: UnixMillis,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UnansweredNode {
    pub node: NodeId,
    pub why: String,
}
