//! Notes that are added to a decision's reasons. They describe problems with the cloud, the
//! registry or the network, and the progress of replacements.

use std::mem::Discriminant;

use mtxfleet_wire::{ImageId, InstanceId, NodeId, Role, counted, counted_as};

use crate::cloud::CloudError;
use crate::health::replacement::{Postponed, ReplaceReason};

// This is not an error type. `thiserror` only derives `Display`, which keeps each message next to
// its variant.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Note {
    #[error("{0}")]
    CloudFailed(CloudError),
    /// A registry request failed with this error.
    #[error("registry error: {0}")]
    RegistryUnreachable(String),
    /// Another orchestrator has been elected since this one, according to the registry.
    #[error("another orchestrator has taken over")]
    TermOver,
    /// More instances are needed than the cloud group's maximum.
    #[error(
        "{wanted} instances are needed, but the cloud group's maximum is {max}; raise the \
         group's maximum"
    )]
    GroupAtMax { max: u32, wanted: u32 },
    /// No node can be drained, because the cloud would refuse to terminate this instance.
    #[error("the cloud will not terminate {instance}: {why}")]
    KeptByCloud { instance: InstanceId, why: String },
    #[error("the cloud group has {present} instances, but its desired size is {desired}")]
    TooMany { present: u32, desired: u32 },
    #[error(
        "the cloud group has {present} of {desired} desired instances and has launched none for \
         {seconds} s"
    )]
    LaunchesNone {
        present: u32,
        desired: u32,
        seconds: u64,
    },
    #[error("cannot terminate {instance}: {error}")]
    NotTerminated {
        instance: InstanceId,
        error: CloudError,
    },
    #[error("replacing {instance}: {why}")]
    Replaced {
        instance: InstanceId,
        why: ReplaceReason,
    },
    /// A replacement is postponed. `name` is the instance ID, or the node ID if the instance is
    /// unknown. `leaderless` is set if the machine's role has no nodes left.
    #[error("{}{name} is not replaced although {why}: {held}", without_leader(*.leaderless))]
    NotReplaced {
        leaderless: Option<Role>,
        name: String,
        why: ReplaceReason,
        held: Postponed,
    },
    /// The node's instance is not in the cloud group, so it will never be terminated automatically.
    #[error("the instance of {node} is not in the cloud group")]
    Stray { node: NodeId },
    /// The node's agent is down but its server responds, so its machine is not replaced yet.
    /// `records` is true if the node has recordings that must be kept and are not being uploaded.
    #[error(
        "{node} is not replaced yet: its agent is down, but its server still responds{}",
        if *.records { NOT_UPLOADED } else { "" }
    )]
    AgentDown { node: NodeId, records: bool },
    /// Machines are being replaced because an operator requested it or the cloud is reclaiming
    /// them. `left` is how many remain.
    #[error("{} to be replaced, one at a time", counted_as(.left, "machine remains", "machines remain"))]
    Renewing { left: u32 },
    /// A node declined to be replaced for now, for the reason that it gave in `why`.
    #[error(
        "the replacement of {node} is postponed: {why}. It is retried within an hour, or after \
         another `mtxfleet renew`"
    )]
    Postponed { node: NodeId, why: String },
    /// A node joined after `mtxfleet renew` requested a rolling replacement, but it runs one of the
    /// machine images that are being replaced.
    #[error(
        "{node} joined after the renewal began but has the old image {image}; it came from a \
         warm pool, or its group still launches that image"
    )]
    OldImage { node: NodeId, image: ImageId },
    /// A node is healthy, but other nodes cannot reach it.
    #[error("{node} is healthy, but {}, including {first}, cannot reach its RTSP port; check the \
         network", counted(.by, "node"))]
    Partitioned {
        node: NodeId,
        by: u32,
        first: NodeId,
    },
}

const NOT_UPLOADED: &str = "; its recordings are not being uploaded and will be lost with the machine, so start its \
     agent or pause the role";

fn without_leader(role: Option<Role>) -> String {
    role.map(|role| format!("{role} has no node left to lead it, and "))
        .unwrap_or_default()
}

impl Note {
    /// Returns the note's kind and subject. Two notes with the same key describe the same ongoing
    /// condition, even if their numbers differ.
    pub fn key(&self) -> (Discriminant<Self>, String) {
        let subject = match self {
            Self::KeptByCloud { instance, .. }
            | Self::NotTerminated { instance, .. }
            | Self::Replaced { instance, .. } => instance.to_string(),
            Self::NotReplaced { name, .. } => name.clone(),
            Self::Stray { node }
            | Self::AgentDown { node, .. }
            | Self::Postponed { node, .. }
            | Self::OldImage { node, .. }
            | Self::Partitioned { node, .. } => node.to_string(),
            _ => String::new(),
        };

        (std::mem::discriminant(self), subject)
    }
}
