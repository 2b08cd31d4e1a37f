//! What an ingestion node says of the cameras that it pulls: gossip key `cameras`. No credentials, no addresses.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{NodeId, StreamName, WorkerId};

/// Bytes of the names given of each kind; beyond, they are counted. Six times that has room in a gossip value.
const NAMES_SAID: usize = 8 << 10;

/// What stands beside each name in JSON, with the reason why a camera delivers nothing.
const BESIDE_A_NAME: usize = 20;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CamerasReport {
    /// Hash of the inventory in force here, by the cluster key: alike on every node whose inventory is alike. `None`
    /// while there is none, and the node then takes no camera.
    pub inventory: Option<String>,
    /// Cameras in it, without those that are wrong.
    pub listed: u32,
    /// Cameras that this node pulls, or tries to.
    pub pulled: u32,
    /// Of these, those that deliver nothing for some time; MediaMTX tries on.
    #[serde(default, skip_serializing_if = "Named::is_empty")]
    pub unreachable: Named,
    /// Why those of them that are named deliver nothing, as far as they were asked.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub why: BTreeMap<StreamName, CameraFault>,
    /// Cameras whose name is a path of the operator's own in this node's `mediamtx.yml`, which is left alone.
    #[serde(default, skip_serializing_if = "Named::is_empty")]
    pub in_the_way: Named,
    /// Cameras whose path MediaMTX refused, or that could not be asked of it.
    #[serde(default, skip_serializing_if = "Named::is_empty")]
    pub refused: Named,
    /// Cameras whose entry in the inventory in force is wrong, or whose name stands twice in it: they are left out. One that
    /// is pulled already stays as it is.
    #[serde(default, skip_serializing_if = "Named::is_empty")]
    pub wrong: Named,
    /// Cameras that deliver with the login that they had before: one that has changed is used from the next connection on.
    #[serde(default, skip_serializing_if = "Named::is_empty")]
    pub old_logins: Named,
    /// Logins that devices have refused this node lately, told by a hash that says nothing of them. No other node tries them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub refused_logins: BTreeSet<String>,
    /// What is wrong with the newest inventory: it is not in force at all, or without some of its entries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// Why a camera delivers nothing, as it showed when an agent asked it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum CameraFault {
    Password,
    Forbidden,
    NoSuchStream,
    UnknownHost,
    Refused,
    Unreachable,
    NoAnswer,
    NotRtsp,
    Certificate,
    NoTcp,
    NoUdp,
    Busy,
    /// It answers as it should, and MediaMTX gets nothing all the same.
    SendsNothing,
    /// Also what a newer agent says and this one does not know.
    #[serde(other)]
    Other,
}

impl CameraFault {
    /// Each further login with the same password may lock the camera's users out.
    pub const fn is_about_login(self) -> bool {
        matches!(self, Self::Password | Self::Forbidden)
    }

    /// False where the camera was away, or had no room.
    pub const fn has_tried_login(self) -> bool {
        !matches!(self, Self::UnknownHost | Self::Refused | Self::Unreachable | Self::Busy)
    }
}

impl std::fmt::Display for CameraFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Password => "wrong or missing password",
            Self::Forbidden => "its user may not see this stream",
            Self::NoSuchStream => "no such stream at this address",
            Self::UnknownHost => "unknown host name",
            Self::Refused => "connection refused",
            Self::Unreachable => "unreachable",
            Self::NoAnswer => "connected, and no answer",
            Self::NotRtsp => "no RTSP at this address",
            Self::Certificate => "certificate not trusted; fingerprint may be wrong or missing",
            Self::NoTcp => "no RTSP over TCP; write transport = \"udp\"",
            Self::NoUdp => "no RTSP over UDP; write transport = \"tcp\"",
            Self::Busy => "no connection left for the fleet",
            Self::SendsNothing => "answers, and sends nothing",
            Self::Other => "answers with an error that its agent's log has",
        })
    }
}

/// What became of cameras that were placed elsewhere while their node stayed in service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HandOverRecord {
    /// Who has each now.
    pub moved: BTreeMap<StreamName, NodeId>,
    /// Those that stay after all: they were placed here again, or no other node delivered them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<StreamName>,
    /// Workers that were led over, each counted once for each stream.
    pub workers: u32,
    /// Those that had not left at the deadline, and were disconnected.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub cut: BTreeSet<WorkerId>,
    pub seconds: f64,
}

/// The first names, and how many there are in all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Named {
    pub count: u32,
    pub first: Vec<StreamName>,
}

impl Named {
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Also where it is not among the first.
    pub fn may_hold(&self, name: &StreamName) -> bool {
        self.count as usize > self.first.len() || self.first.contains(name)
    }
}

impl<'a> FromIterator<&'a StreamName> for Named {
    fn from_iter<I: IntoIterator<Item = &'a StreamName>>(names: I) -> Self {
        let (mut named, mut bytes_left) = (Self::default(), NAMES_SAID);
        for name in names {
            named.count += 1;
            bytes_left = bytes_left.saturating_sub(name.as_str().len() + BESIDE_A_NAME);
            if bytes_left > 0 {
                named.first.push(name.clone());
            }
        }
        named
    }
}

impl std::fmt::Display for Named {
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
    fn reasons_of_a_newer_agent_are_some_other_and_an_older_one_gives_none() {
        let report = |why: &str| {
            let text = format!(
                r#"{{"inventory":null,"listed":2,"pulled":2,"unreachable":{{"count":1,"first":["gate"]}}{why}}}"#
            );
            serde_json::from_str::<CamerasReport>(&text).expect("understood")
        };
        let of = |why| report(why).why.into_values().next();
        assert_eq!(of(r#","why":{"gate":"no_tcp"}"#), Some(CameraFault::NoTcp));
        assert_eq!(of(r#","why":{"gate":"on_fire"}"#), Some(CameraFault::Other));
        assert_eq!(of(""), None);
    }

    #[test]
    fn a_site_without_power_is_named_and_a_report_full_of_names_has_room_in_gossip() {
        for (length, named) in [(3, 350), (10, 270), (256, 29)] {
            let name = |number: usize| StreamName::new(format!("{number:0length$}")).expect("valid");
            let names: Vec<StreamName> = (0..1_000).map(name).collect();
            let all: Named = names.iter().collect();
            assert!(all.count == 1_000 && all.first.len() >= named && all.first == names[..all.first.len()]);
            let report = CamerasReport {
                why: all.first.iter().map(|name| (name.clone(), CameraFault::NoSuchStream)).collect(),
                unreachable: all.clone(),
                in_the_way: all.clone(),
                refused: all.clone(),
                wrong: all.clone(),
                old_logins: all,
                refused_logins: (0..32).map(|number| format!("{number:016}")).collect(),
                ..CamerasReport::default()
            };
            let text = serde_json::to_string(&report).expect("JSON");
            assert!(text.len() < crate::MAX_GOSSIP_VALUE * 4 / 5, "{} bytes", text.len());
        }
    }
}
