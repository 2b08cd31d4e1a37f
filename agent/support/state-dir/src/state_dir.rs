//! `node.state_dir`: whose state it holds.
//!
//! A machine that is launched from an image of another one finds that one's state, and would take itself for drained if
//! the other was. So the folder says whose it is ([`OWNER`]), and what another node or another machine wrote is put aside
//! before anything is read. The files themselves are as the first releases read them: whoever goes back to one finds its state.
//!
//! Some releases signed each file instead ([`Signed`]), and those before that named nobody. Where all are such, the node that a
//! drain in them is of tells, and then whom the record of availability knows: a node that was in service is in its own.

use std::io;
use std::path::{Path, PathBuf};

use mtxfleet_node::health::availability::{History, Record};
use mtxfleet_wire::{InstanceId, NodeId, Subject};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::state_file::{StateError, write};

/// All that an agent keeps there of its own node. `settings.json` is the fleet's, says so itself, and stays.
const FILES: [&str; 7] = [
    "drain.json",
    "terms.json",
    "controls.json",
    "paths.json",
    "balancers.json",
    "generation",
    "availability.json.zst",
];

/// Holds a [`Writer`].
const OWNER: &str = "owner.json";

/// Where the files of others are put: whoever named a node wrongly for a moment finds them there.
const ASIDE: &str = "of-another-node";

/// Far more than the record of availability takes with 4,000 things in it.
const MAX_BYTES: usize = 64 << 20;

/// A node, and the machine that it runs on where a cloud names it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writer {
    pub node: NodeId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<InstanceId>,
}

/// A file's content, as some releases wrote it. Otherwise it is the state alone.
#[derive(Debug, Deserialize)]
struct Signed<T> {
    written_by: Writer,
    state: T,
}

/// The folder, with nothing in it but what this node wrote.
#[derive(Debug, Clone)]
pub struct StateDir {
    pub(super) path: PathBuf,
}

impl Writer {
    /// One that does not know its instance may have been told since: that is no other machine.
    fn is(&self, other: &Self) -> bool {
        self.node == other.node
            && (self.instance.is_none() || other.instance.is_none() || self.instance == other.instance)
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
    /// Makes the folder, and puts aside what others wrote.
    ///
    /// # Errors
    /// [`StateError::Directory`] when it is not there and cannot be made, or what others wrote cannot be moved.
    pub fn open(path: &Path, writer: Writer) -> Result<Self, StateError> {
        let failed = |source| StateError::Directory { dir: path.to_owned(), source };
        std::fs::create_dir_all(path).map_err(failed)?;
        let owner =
            std::fs::read(path.join(OWNER)).ok().and_then(|bytes| serde_json::from_slice::<Writer>(&bytes).ok());
        let there = FILES.into_iter().filter(|name| path.join(name).exists());
        let files: Vec<_> = there.map(|name| (name, written_by(&path.join(name)).or_else(|| owner.clone()))).collect();
        let whose = match files.iter().filter_map(|(_, by)| by.as_ref()).find(|by| !by.is(&writer)) {
            Some(other) => Some(other.to_string()),
            None if files.iter().any(|(_, by)| by.is_some()) => None,
            None => unsigned_is_of_another(path, &writer.node),
        };
        if let Some(other) = whose {
            let aside = path.join(ASIDE);
            std::fs::create_dir_all(&aside).map_err(failed)?;
            for (name, _) in files.iter().filter(|(_, by)| by.as_ref().is_none_or(|by| !by.is(&writer))) {
                std::fs::rename(path.join(name), aside.join(name)).map_err(failed)?;
            }
            tracing::warn!(
                aside = %aside.display(), "node.state_dir holds the state of {other}, and this is {writer}: it is not taken up"
            );
        }
        // One that does not know its instance takes none away.
        if owner.is_none_or(|owner| owner != writer && (!owner.is(&writer) || writer.instance.is_some())) {
            let written = serde_json::to_vec(&writer).map_err(io::Error::other);
            if let Err(error) = written.and_then(|content| write(&path.join(OWNER), &content)) {
                tracing::warn!(%error, "node.state_dir does not say whose it is; free space there");
            }
        }
        Ok(Self { path: path.to_owned() })
    }
}

/// The state in a file's content, signed or not.
pub fn state<T: DeserializeOwned>(content: &[u8]) -> serde_json::Result<T> {
    match signature(content) {
        Some(_) => serde_json::from_slice::<Signed<T>>(content).map(|signed| signed.state),
        None => serde_json::from_slice(content),
    }
}

/// `None` for what is not signed, or damaged.
fn signature(content: &[u8]) -> Option<Writer> {
    serde_json::from_slice::<Signed<serde::de::IgnoredAny>>(content).ok().map(|signed| signed.written_by)
}

/// What a file holds, uncompressed.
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

/// Whose a folder is in which no file is signed, unless it is `node`'s own.
fn unsigned_is_of_another(path: &Path, node: &NodeId) -> Option<String> {
    let read = |name: &str| content(&path.join(name)).ok();
    let drain: Option<serde_json::Value> = read("drain.json").and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let drained =
        drain.as_ref().and_then(|drain| drain.pointer("/draining/order/node").or(drain.pointer("/offline/node")));
    if let Some(drained) = drained.and_then(serde_json::Value::as_str) {
        return (drained != node.as_str()).then(|| drained.to_owned());
    }
    let record: Record = serde_json::from_slice(&read("availability.json.zst")?).ok()?;
    let name =
        |(subject, _): &(Subject, History)| if let Subject::Node(name) = subject { Some(name.clone()) } else { None };
    let nodes: Vec<String> = record.kept.iter().filter_map(name).collect();
    let knows_others_only = !nodes.is_empty() && nodes.iter().all(|name| name != node.as_str());
    knows_others_only.then(|| "another node".to_owned())
}

#[cfg(test)]
#[path = "state_dir_tests.rs"]
mod tests;
