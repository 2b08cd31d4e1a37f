//! The report that an ingestion node gossips about its pulled cameras, under the key `cameras`. The
//! report contains no credentials and no camera addresses.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{NodeId, StreamName, WorkerId};

/// The size budget, in bytes, for the names in one [`StreamList`]. Further names are only counted.
/// Six lists of this size fit in one gossip value.
const MAX_NAME_LIST_BYTES: usize = 8 << 10;

/// The JSON overhead, in bytes, of each camera name in a gossiped list, including the camera's
/// [`CameraFault`].
const BYTES_PER_NAME_OVERHEAD: usize = 20;

/// The state of the cameras that one ingestion node pulls.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CamerasReport {
    /// A hash of the node's active camera inventory, keyed with the cluster key. Nodes with
    /// identical inventories report the same hash. A node without an inventory reports no hash and
    /// pulls no cameras.
    pub inventory: Option<String>,
    /// The number of valid cameras in the inventory.
    pub listed: u32,
    /// The number of cameras that this node pulls or is trying to pull.
    pub pulled: u32,
    /// Pulled cameras that have sent no data for a while. MediaMTX keeps retrying them.
    #[serde(default, skip_serializing_if = "StreamList::is_empty")]
    pub unreachable: StreamList,
    /// The cause of the failure for each camera in `unreachable` that the agent has probed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub why: BTreeMap<StreamName, CameraFault>,
    /// Cameras whose name conflicts with a path that the operator defined in this node's
    /// `mediamtx.yml`. The agent does not modify such paths.
    #[serde(default, skip_serializing_if = "StreamList::is_empty")]
    #[serde(rename = "in_the_way")]
    pub conflicting: StreamList,
    /// Cameras whose path could not be added, because MediaMTX rejected the path or the API request
    /// failed.
    #[serde(default, skip_serializing_if = "StreamList::is_empty")]
    pub refused: StreamList,
    /// Cameras that are skipped because their inventory entry is invalid or duplicated. If such a
    /// camera is already being pulled, it keeps its previous settings.
    #[serde(default, skip_serializing_if = "StreamList::is_empty")]
    pub wrong: StreamList,
    /// Cameras that are still connected with their previous credentials. Changed credentials take
    /// effect on the next connection.
    #[serde(default, skip_serializing_if = "StreamList::is_empty")]
    pub old_logins: StreamList,
    /// Opaque hashes of credentials that cameras recently rejected. Other nodes do not try these
    /// credentials.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub refused_logins: BTreeSet<String>,
    /// The cameras that rebalancing or a failed takeover has reassigned, on any node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reassigned: BTreeMap<StreamName, crate::Reassignment>,
    /// The error in the newest inventory, if the node rejected that inventory or skipped some of
    /// its entries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// The reason why a camera sends no data, as found by the agent's probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum CameraFault {
    /// The camera rejected the credentials.
    Password,
    /// The camera's user may not read the stream.
    Forbidden,
    /// The camera has no stream at that path.
    NoSuchStream,
    /// The camera's host name does not resolve.
    UnknownHost,
    /// The camera refused the TCP connection.
    Refused,
    /// The node cannot reach the camera.
    Unreachable,
    /// The camera accepts the connection but does not respond.
    NoAnswer,
    /// The port does not speak RTSP.
    NotRtsp,
    /// The camera's TLS certificate is not trusted.
    Certificate,
    /// The camera does not support RTSP over TCP.
    NoTcp,
    /// The camera does not support RTSP over UDP.
    NoUdp,
    /// The camera has reached its connection limit.
    Busy,
    /// The camera responds correctly to RTSP requests, but MediaMTX receives no media.
    SendsNothing,
    /// Any other error, including values from a newer agent that this version does not recognize.
    #[serde(other)]
    Other,
}

impl CameraFault {
    /// Whether the camera rejected the credentials. Retrying with the same password may lock the
    /// account.
    pub const fn is_auth_failure(self) -> bool {
        matches!(self, Self::Password | Self::Forbidden)
    }

    /// Whether the probe got far enough to send credentials. It did not if the camera was
    /// unreachable or had no free connection.
    pub const fn reached_authentication(self) -> bool {
        !matches!(
            self,
            Self::UnknownHost | Self::Refused | Self::Unreachable | Self::Busy
        )
    }
}

impl std::fmt::Display for CameraFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Password => "wrong or missing password",
            Self::Forbidden => "the user is not allowed to read this stream",
            Self::NoSuchStream => "no such stream at this address",
            Self::UnknownHost => "unknown host name",
            Self::Refused => "connection refused",
            Self::Unreachable => "unreachable",
            Self::NoAnswer => "connected, but no response",
            Self::NotRtsp => "no RTSP server at this address",
            Self::Certificate => "certificate not trusted; the fingerprint may be wrong or missing",
            Self::NoTcp => "RTSP over TCP is not supported; set transport = \"udp\"",
            Self::NoUdp => "RTSP over UDP is not supported; set transport = \"tcp\"",
            Self::Busy => "the camera has reached its connection limit",
            Self::SendsNothing => "responds but sends no media",
            Self::Other => "responds with an error; see the agent's log",
        })
    }
}

/// The result of moving cameras to other nodes while their previous owner stayed in service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HandOverRecord {
    /// The new owner of each camera that moved.
    pub moved: BTreeMap<StreamName, NodeId>,
    /// Cameras that did not move, because they were assigned to this node again or no other node
    /// received their stream.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<StreamName>,
    /// The number of workers that moved to the new owner. A worker counts once per stream.
    pub workers: u32,
    /// Workers that were disconnected because they had not moved by the deadline.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub cut: BTreeSet<WorkerId>,
    /// The duration of the handover.
    pub seconds: f64,
}

/// A list of stream names that is truncated if it is too long. `count` is the total, and `first`
/// holds the names that fit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "Named"))]
pub struct StreamList {
    /// The total number of streams.
    pub count: u32,
    /// The names that fit into the list.
    pub first: Vec<StreamName>,
}

impl StreamList {
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Whether the list contains `name`, or is truncated and therefore might contain it.
    pub fn may_contain(&self, name: &StreamName) -> bool {
        self.count as usize > self.first.len() || self.first.contains(name)
    }
}

impl<'a> FromIterator<&'a StreamName> for StreamList {
    fn from_iter<I: IntoIterator<Item = &'a StreamName>>(names: I) -> Self {
        let mut named = Self::default();
        let mut bytes_left = MAX_NAME_LIST_BYTES;
        for name in names {
            named.count += 1;
            bytes_left = bytes_left.saturating_sub(name.as_str().len() + BYTES_PER_NAME_OVERHEAD);
            if bytes_left > 0 {
                named.first.push(name.clone());
            }
        }
        named
    }
}

impl std::fmt::Display for StreamList {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let names: Vec<&str> = self.first.iter().map(StreamName::as_str).collect();
        f.write_str(&names.join(", "))?;
        match self.count as usize - self.first.len().min(self.count as usize) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_fault_parses_as_other_and_missing_fault_as_none() {
        let report = |why: &str| {
            let text = format!(
                r#"{{"inventory":null,"listed":2,"pulled":2,"unreachable":{{"count":1,"first":["gate"]}}{why}}}"#
            );
            serde_json::from_str::<CamerasReport>(&text).expect("valid report")
        };
        let of = |why| report(why).why.into_values().next();
        assert_eq!(of(r#","why":{"gate":"no_tcp"}"#), Some(CameraFault::NoTcp));
        assert_eq!(of(r#","why":{"gate":"on_fire"}"#), Some(CameraFault::Other));
        assert_eq!(of(""), None);
    }

    #[test]
    fn report_with_full_name_lists_fits_in_a_gossip_value() {
        for (length, named) in [(3, 350), (10, 270), (256, 29)] {
            let name =
                |number: usize| StreamName::new(format!("{number:0length$}")).expect("valid");
            let names: Vec<StreamName> = (0..1_000).map(name).collect();
            let all: StreamList = names.iter().collect();
            assert!(
                all.count == 1_000
                    && all.first.len() >= named
                    && all.first == names[..all.first.len()]
            );

            let report = CamerasReport {
                why: all
                    .first
                    .iter()
                    .map(|name| (name.clone(), CameraFault::NoSuchStream))
                    .collect(),
                unreachable: all.clone(),
                conflicting: all.clone(),
                refused: all.clone(),
                wrong: all.clone(),
                old_logins: all,
                refused_logins: (0..32).map(|number| format!("{number:016}")).collect(),
                ..CamerasReport::default()
            };

            let text = serde_json::to_string(&report).expect("JSON");
            assert!(
                text.len() < crate::MAX_GOSSIP_VALUE * 4 / 5,
                "{} bytes",
                text.len()
            );
        }
    }
}
