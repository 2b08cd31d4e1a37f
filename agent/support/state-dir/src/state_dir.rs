//! Opens `node.state_dir` and makes sure that its contents belong to this node.
//!
//! A machine that is launched from another machine's image inherits that machine's state, and could
//! wrongly consider itself drained. The directory therefore records its owner in [`OWNER`], and
//! files from another node or instance are moved aside before anything is read. The state files
//! keep their original format, so that a downgraded agent can still read them.
//!
//! Some releases stored the owner in each file instead ([`Signed`]), and earlier ones did not store
//! it at all. In that last case the owner is inferred from the node named in the drain state, or
//! else from the availability record, which always includes the node that wrote it.

use std::io;
use std::path::{Path, PathBuf};

use mtxfleet_node::health::availability::{History, Record};
use mtxfleet_wire::{AvailabilitySubject, InstanceId, NodeId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::state_file::{StateError, write};

/// The files that belong to one node. `settings.json` is not listed, because it belongs to the
/// fleet and has its own ownership tag.
const FILES: [&str; 7] = [
    "drain.json",
    "terms.json",
    "controls.json",
    "paths.json",
    "balancers.json",
    "generation",
    "availability.json.zst",
];

/// The file that records the directory's [`Writer`].
const OWNER: &str = "owner.json";

/// The subdirectory that receives another node's files. They are kept in case the node was only
/// misnamed temporarily.
const FOREIGN_STATE_DIR: &str = "of-another-node";

/// The limit for a decompressed file. It is far more than an availability record with 4,000 entries
/// needs.
const MAX_BYTES: usize = 64 << 20;

/// The identity of the node that wrote some state, including its cloud instance if it has one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writer {
    pub node: NodeId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<InstanceId>,
}

/// A state file that embeds its writer, as some releases wrote it. Other files contain only the
/// state.
#[derive(Debug, Deserialize)]
struct Signed<T> {
    written_by: Writer,
    state: T,
}

/// A state directory that contains only this node's state.
#[derive(Debug, Clone)]
pub struct StateDir {
    pub(super) path: PathBuf,
}

impl Writer {
    /// Returns true if `self` and `other` are the same node on the same machine. An unknown
    /// instance ID matches any instance ID, because the ID may have been configured after the state
    /// was written.
    fn is(&self, other: &Self) -> bool {
        self.node == other.node
            && (self.instance.is_none()
                || other.instance.is_none()
                || self.instance == other.instance)
    }
}

impl std::fmt::Display for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.instance {
            Some(instance) => write!(f, "{} on {instance}", self.node),
            None => write!(f, "{}", self.node),
        }
    }
}

impl StateDir {
    /// Creates the directory if necessary, and moves aside any state that another node wrote.
    ///
    /// # Errors
    /// Returns [`StateError::Directory`] if the directory cannot be created or the files cannot be
    /// moved.
    pub fn open(path: &Path, writer: Writer) -> Result<Self, StateError> {
        let failed = |source| StateError::Directory {
            dir: path.to_owned(),
            source,
        };
        std::fs::create_dir_all(path).map_err(failed)?;

        let owner = std::fs::read(path.join(OWNER))
            .ok()
            .and_then(|bytes| serde_json::from_slice::<Writer>(&bytes).ok());
        let existing = FILES.into_iter().filter(|name| path.join(name).exists());
        let files: Vec<_> = existing
            .map(|name| (name, written_by(&path.join(name)).or_else(|| owner.clone())))
            .collect();
        let other_owner = match files
            .iter()
            .filter_map(|(_, by)| by.as_ref())
            .find(|by| !by.is(&writer))
        {
            Some(other) => Some(other.to_string()),
            None if files.iter().any(|(_, by)| by.is_some()) => None,
            None => infer_other_owner(path, &writer.node),
        };

        if let Some(other) = other_owner {
            let aside = path.join(FOREIGN_STATE_DIR);
            std::fs::create_dir_all(&aside).map_err(failed)?;
            for (name, _) in files
                .iter()
                .filter(|(_, by)| by.as_ref().is_none_or(|by| !by.is(&writer)))
            {
                std::fs::rename(path.join(name), aside.join(name)).map_err(failed)?;
            }

            tracing::warn!(
                aside = %aside.display(), "node.state_dir contains the state of {other}, but this is {writer}; moved \
                     that state aside"
            );
        }

        // Record the owner, but do not replace a known instance with an unknown one.
        if owner.is_none_or(|owner| {
            owner != writer && (!owner.is(&writer) || writer.instance.is_some())
        }) {
            let written = serde_json::to_vec(&writer).map_err(io::Error::other);
            if let Err(error) = written.and_then(|content| write(&path.join(OWNER), &content)) {
                tracing::warn!(%error, "cannot record the owner of node.state_dir; check its free space");
            }
        }

        Ok(Self {
            path: path.to_owned(),
        })
    }
}

/// Parses a state file, with or without an embedded writer.
pub fn state<T: DeserializeOwned>(content: &[u8]) -> serde_json::Result<T> {
    match signature(content) {
        Some(_) => serde_json::from_slice::<Signed<T>>(content).map(|signed| signed.state),
        None => serde_json::from_slice(content),
    }
}

/// Returns the embedded writer, or `None` if the file has none or is damaged.
fn signature(content: &[u8]) -> Option<Writer> {
    serde_json::from_slice::<Signed<serde::de::IgnoredAny>>(content)
        .ok()
        .map(|signed| signed.written_by)
}

/// Reads a file and decompresses it if necessary.
pub fn content(path: &Path) -> io::Result<Vec<u8>> {
    let bytes = std::fs::read(path)?;
    match path.extension().is_some_and(|extension| extension == "zst") {
        true => zstd::bulk::decompress(&bytes, MAX_BYTES),
        false => Ok(bytes),
    }
}

fn written_by(path: &Path) -> Option<Writer> {
    signature(&content(path).ok()?)
}

/// Infers the owner of a directory that records none. Returns `None` unless it appears to belong to
/// another node.
fn infer_other_owner(path: &Path, node: &NodeId) -> Option<String> {
    let read = |name: &str| content(&path.join(name)).ok();
    let drain: Option<serde_json::Value> =
        read("drain.json").and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let drained = drain.as_ref().and_then(|drain| {
        drain
            .pointer("/draining/order/node")
            .or(drain.pointer("/offline/node"))
    });
    if let Some(drained) = drained.and_then(serde_json::Value::as_str) {
        return (drained != node.as_str()).then(|| drained.to_owned());
    }

    let record: Record = serde_json::from_slice(&read("availability.json.zst")?).ok()?;
    let name = |(subject, _): &(AvailabilitySubject, History)| {
        if let AvailabilitySubject::Node(name) = subject {
            Some(name.clone())
        } else {
            None
        }
    };
    let nodes: Vec<String> = record.kept.iter().filter_map(name).collect();
    let knows_others_only = !nodes.is_empty() && nodes.iter().all(|name| name != node.as_str());
    knows_others_only.then(|| "another node".to_owned())
}

#[cfg(test)]
#[path = "state_dir_tests.rs"]
mod tests;
