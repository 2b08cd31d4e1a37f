//! What a decision's own reasons do not say: what the cloud, the registry and the network make of it.

use std::fmt;
use std::mem::Discriminant;

use mtxfleet_wire::{ImageId, InstanceId, NodeId, Role};

use crate::cloud::CloudError;
use crate::health::replacement::{Postponed, ReplaceReason};

#[derive(Debug, Clone, PartialEq)]
pub enum Note {
    CloudFailed(CloudError),
    /// With its own words.
    RegistryAway(String),
    /// The registry knows a later term.
    TermOver,
    /// More are wanted than the cloud's group may have.
    GroupAtMost {
        max: u32,
        wanted: u32,
    },
    /// Nobody can be drained, since the cloud would not end this one.
    KeptByCloud {
        instance: InstanceId,
        why: String,
    },
    TooMany {
        present: u32,
        desired: u32,
    },
    LaunchesNone {
        present: u32,
        desired: u32,
        seconds: u64,
    },
    NotEnded {
        instance: InstanceId,
        error: CloudError,
    },
    Replaced {
        instance: InstanceId,
        why: ReplaceReason,
    },
    /// `name`: of an instance, or of a node where none is known. `leaderless`: its role, where no node of it is left.
    NotReplaced {
        leaderless: Option<Role>,
        name: String,
        why: ReplaceReason,
        held: Postponed,
    },
    /// Its instance is not in the cloud's group: nobody would end it.
    Stray {
        node: NodeId,
    },
    /// Its server answers, and its machine is not replaced yet. `records`: what is to be kept, and nobody uploads it.
    AgentAway {
        node: NodeId,
        records: bool,
    },
    /// An operator wants machines replaced, or their cloud takes them back, and so many are left.
    Renewing {
        left: u32,
    },
    /// One of them does not go for now, in its own words.
    Postponed {
        node: NodeId,
        why: String,
    },
    /// It came after that order, and of what was to be replaced.
    OldImage {
        node: NodeId,
        image: ImageId,
    },
    /// Well, and not reached by others.
    CutOff {
        node: NodeId,
        by: u32,
        first: NodeId,
    },
}

impl Note {
    /// Two notes of the same kind about the same are one that goes on, whatever its figures are by now.
    #[must_use]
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

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CloudFailed(error) => error.fmt(f),
            Self::RegistryAway(why) => write!(f, "the registry: {why}"),
            Self::TermOver => f.write_str("another orchestrator has taken over"),
            Self::GroupAtMost { max, wanted } => {
                write!(f, "the cloud's group may have {max} instances, where {wanted} are wanted: raise its most")
            }
            Self::KeptByCloud { instance, why } => write!(f, "the cloud keeps {instance}: {why}"),
            Self::TooMany { present, desired } => {
                write!(f, "the cloud has {present} instances where {desired} are desired")
            }
            Self::LaunchesNone { present, desired, seconds } => write!(
                f,
                "the cloud has {present} instances where {desired} are desired, and has launched none for {seconds} s"
            ),
            Self::NotEnded { instance, error } => write!(f, "{instance} is not ended: {error}"),
            Self::Replaced { instance, why } => write!(f, "{instance} is replaced: {why}"),
            Self::NotReplaced { leaderless: None, name, why, held } => {
                write!(f, "{name} is not replaced although {why}: {held}")
            }
            Self::NotReplaced { leaderless: Some(role), name, why, held } => {
                write!(f, "{role} has no node left to lead it, and {name} is not replaced although {why}: {held}")
            }
            Self::Stray { node } => write!(f, "the instance of {node} is not in the cloud's group"),
            Self::AgentAway { node, records } => {
                let lost =
                    "; nobody uploads what it records, which ends with its machine: start its agent, or pause the role";
                let lost = if *records { lost } else { "" };
                write!(f, "{node} is not replaced yet: its agent alone is away, and its server answers{lost}")
            }
            Self::Renewing { left } => {
                write!(f, "{left} machine(s) are left to be replaced, one at a time")
            }
            Self::Postponed { node, why } => write!(
                f,
                "{node} is left for later: {why}. It is tried again within an hour, or after another `mtxfleet renew`"
            ),
            Self::OldImage { node, image } => write!(
                f,
                "{node} came after the order to replace machines, and has the old image {image}: it was in a warm pool, or \
                 its group launches no other yet"
            ),
            Self::CutOff { node, by, first } => write!(
                f,
                "{node} is well, and {by} node(s) do not reach its RTSP port ({first}): the network is broken, not it"
            ),
        }
    }
}
