//! What nodes report about the recordings that they keep, and about those that they will delete.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::{StreamName, UnixMillis};

const MAX_SHOWN_NAME_BYTES: usize = 200;

/// What an ingestion node gossips about its recordings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RecordingReport {
    /// How long MediaMTX keeps the recordings of cameras that have no retention of their own. 0
    /// means forever. Absent if unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_seconds: Option<u64>,
    /// Whether `[recording]` sets a retention for any camera.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub fleet_retention: bool,
    /// The recordings that an operator asked to keep and that exist only on this node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kept: Option<KeptRecordings>,
    /// The longest retention of any camera. 0 means forever. Absent if unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub longest_retention_seconds: Option<u64>,
    /// The start of the oldest recording on the disk. Absent if there is none, or if the agent
    /// cannot read the files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest: Option<UnixMillis>,
    /// The name of the volume with the recordings, if it outlives the node. Nodes that report the
    /// same name have the same recordings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// A random name that stays with the recording directory. Absent if the agent cannot read it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<String>,
    /// The recordings that exist only on this node, because they are waiting for their upload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unarchived: Option<KeptRecordings>,
    /// Up to ten grace periods that a starting node adopts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub grace_periods: Vec<GracePeriod>,
}

/// An earlier retention that still applies, because it was shortened recently.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GracePeriod {
    /// Absent if it applies to all streams that have no retention of their own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<StreamName>,
    /// The earlier retention. 0 means forever.
    pub retention_seconds: u64,
    /// The retention that replaces it.
    pub current_seconds: u64,
    /// When the period ends.
    pub until: UnixMillis,
}

/// A summary of recordings, such as those that would be lost with a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct KeptRecordings {
    /// The number of streams.
    pub streams: u32,
    /// The names of the first ten streams.
    pub first: Vec<StreamName>,
    /// The approximate start of the period that the recordings cover. Absent if the agent cannot
    /// read the files.
    pub from: Option<UnixMillis>,
    /// The approximate end of the period that the recordings cover. Absent if the agent cannot read
    /// the files.
    pub to: Option<UnixMillis>,
}

impl KeptRecordings {
    pub const MAX_NAMES: usize = 10;

    pub fn add(&mut self, stream: &StreamName, period: Range<UnixMillis>) {
        self.merge(&Self {
            streams: 1,
            first: vec![stream.clone()],
            from: Some(period.start),
            to: Some(period.end),
        });
    }

    /// A stream that both summaries include without naming it is counted twice.
    pub fn merge(&mut self, other: &Self) {
        let new: Vec<&StreamName> = other
            .first
            .iter()
            .filter(|name| !self.first.contains(name))
            .collect();
        let shared = (other.first.len() - new.len()) as u32;
        self.streams = self
            .streams
            .saturating_add(other.streams.saturating_sub(shared));
        self.first.extend(new.into_iter().cloned());
        self.first.truncate(Self::MAX_NAMES);
        self.from = self.from.into_iter().chain(other.from).min();
        self.to = self.to.max(other.to);
    }
}

impl std::fmt::Display for KeptRecordings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // A problem's text has a limit, and long names must not push the times out of it.
        let mut bytes = 0;
        let fitting = self.first.iter().take_while(|name| {
            bytes += name.as_str().len();
            bytes <= MAX_SHOWN_NAME_BYTES.max(name.as_str().len())
        });
        let names: Vec<&str> = fitting.map(StreamName::as_str).collect();
        write!(f, "recordings of {}", names.join(", "))?;
        match (self.streams as usize).saturating_sub(names.len()) {
            0 => {}
            more => write!(f, " and {more} more")?,
        }

        self.from.zip(self.to).map_or(Ok(()), |(from, to)| {
            write!(f, " from {} to {} UTC", minute(from), minute(to))
        })
    }
}

/// The body of `POST /v1/expire`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ExpireCommand {
    /// Change nothing, and report what the end of the grace period will delete.
    #[serde(default)]
    pub dry_run: bool,
}

/// An estimate of what a node deletes because a retention was shortened.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PendingDeletion {
    /// When the deletion begins.
    pub at: UnixMillis,
    /// The number of files.
    pub files: u64,
    /// The total size of the files.
    pub bytes: u64,
    /// The affected streams and times.
    pub recordings: KeptRecordings,
}

impl PendingDeletion {
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        self.recordings.merge(&other.recordings);
        Self {
            at: self.at.min(other.at),
            files: self.files + other.files,
            bytes: self.bytes + other.bytes,
            ..self
        }
    }
}

impl std::fmt::Display for PendingDeletion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "about {} in {} will be deleted at {} UTC: {}",
            file_size(self.bytes),
            crate::counted(self.files as usize, "file"),
            minute(self.at),
            self.recordings
        )
    }
}

/// Formats a size, as in `477 kB` or `1.5 GB`.
pub fn file_size(bytes: u64) -> String {
    match bytes {
        ..1_000_000 => format!("{} kB", bytes.div_ceil(1_000)),
        1_000_000..1_000_000_000 => format!("{:.1} MB", bytes as f64 / 1e6),
        _ => format!("{:.1} GB", bytes as f64 / 1e9),
    }
}

fn minute(time: UnixMillis) -> String {
    time.to_rfc3339()
        .chars()
        .take(16)
        .collect::<String>()
        .replace('T', " ")
}
