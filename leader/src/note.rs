//! What a decision's own reasons do not say: what the cloud, the registry and the network make of it.

use std::mem::Discriminant;

use mtxfleet_wire::{ImageId, InstanceId, NodeId, Role};

use crate::cloud::CloudError;
use crate::health::replacement::{Postponed, ReplaceReason};

// No error: `thiserror` is here for `Display`, so that the words stand beside their variant.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum Note {
    #[error("{0}")]
    CloudFailed(CloudError),
    /// With its own words.
    #[error("the registry: {0}")]
    RegistryAway(String),
    /// The registry knows a later term.
    #[error("another orchestrator has taken over")]
    TermOver,
    /// More are wanted than the cloud's group may have.
    #[error("the cloud's group may have {max} instances, where {wanted} are wanted: raise its most")]
    GroupAtMost { max: u32, wanted: u32 },
    /// Nobody can be drained, since the cloud would not end this one.
    #[error("the cloud keeps {instance}: {why}")]
    KeptByCloud { instance: InstanceId, why: String },
    #[error("the cloud has {present} instances where {desired} are desired")]
    TooMany { present: u32, desired: u32 },
    #[error("the cloud has {present} instances where {desired} are desired, and has launched none for {seconds} s")]
    LaunchesNone { present: u32, desired: u32, seconds: u64 },
    #[error("{instance} is not ended: {error}")]
    NotEnded { instance: InstanceId, error: CloudError },
    #[error("{instance} is replaced: {why}")]
    Replaced { instance: InstanceId, why: ReplaceReason },
    /// `name`: of an instance, or of a node where none is known. `leaderless`: its role, where no node of it is left.
    #[error("{}{name} is not replaced although {why}: {held}", without_leader(*.leaderless))]
    NotReplaced { leaderless: Option<Role>, name: String, why: ReplaceReason, held: Postponed },
    /// Its instance is not in the cloud's group: nobody would end it.
    #[error("the instance of {node} is not in the cloud's group")]
    Stray { node: NodeId },
    /// Its server answers, and its machine is not replaced yet. `records`: what is to be kept, and nobody uploads it.
    #[error(
        "{node} is not replaced yet: its agent alone is away, and its server answers{}",
        if *.records { NOT_UPLOADED } else { "" }
    )]
    AgentAway { node: NodeId, records: bool },
    /// An operator wants machines replaced, or their cloud takes them back, and so many are left.
    #[error("{left} machine(s) are left to be replaced, one at a time")]
    Renewing { left: u32 },
    /// One of them does not go for now, in its own words.
    #[error("{node} is left for later: {why}. It is tried again within an hour, or after another `mtxfleet renew`")]
    Postponed { node: NodeId, why: String },
    /// It came after that order, and of what was to be replaced.
    #[error(
        "{node} came after the order to replace machines, and has the old image {image}: it was in a warm pool, or \
         its group launches no other yet"
    )]
    OldImage { node: NodeId, image: ImageId },
    /// Well, and not reached by others.
    #[error("{node} is well, and {by} node(s) do not reach its RTSP port ({first}): the network is broken, not it")]
    CutOff { node: NodeId, by: u32, first: NodeId },
}

const NOT_UPLOADED: &str =
    "; nobody uploads what it records, which ends with its machine: start its agent, or pause the role";

fn without_leader(role: Option<Role>) -> String {
    role.map(|role| format!("{role} has no node left to lead it, and ")).unwrap_or_default()
}

impl Note {
    /// Two notes of the same kind about the same are one that goes on, whatever its figures are by now.
    pub fn about(&self) -> (Discriminant<Self>, String) {
        let whom = match self {
            Self::KeptByCloud { instance, .. } | Self::NotEnded { instance, .. } | Self::Replaced { instance, .. } => {
                instance.to_string()
            }
            Self::NotReplaced { name, .. } => name.clone(),
            Self::Stray { node }
            | Self::AgentAway { node, .. }
            | Self::Postponed { node, .. }
            | Self::OldImage { node, .. }
            | Self::CutOff { node, .. } => node.to_string(),
            _ => String::new(),
        };
        (std::mem::discriminant(self), whom)
    }
}
