//! Reads Auto Scaling groups from `packaging/aws/fleet.yaml`, so that agents under test meet the
//! same lifecycle hooks as in a user's stack.

use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::Deserialize;
use serde_json::Value;

use super::Group;
use super::hooks::{Hook, HookResult, Transition};

const TEMPLATE: &str = include_str!("../../../packaging/aws/fleet.yaml");

/// The properties of an `AWS::AutoScaling::AutoScalingGroup`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Properties {
    new_instances_protected_from_scale_in: bool,
    lifecycle_hook_specification_list: Vec<Specification>,
    tags: Vec<Tag>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Specification {
    lifecycle_hook_name: String,
    lifecycle_transition: String,
    /// The hook's timeout in seconds.
    heartbeat_timeout: u64,
    default_result: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Tag {
    key: String,
    value: String,
}

impl Specification {
    fn hook(self) -> Result<Hook> {
        let Self {
            lifecycle_hook_name: name,
            lifecycle_transition,
            heartbeat_timeout,
            default_result,
        } = self;
        let transition = Transition::parse(&lifecycle_transition).context(lifecycle_transition)?;
        let default_result = HookResult::parse(&default_result).context(default_result)?;
        Ok(Hook {
            name,
            transition,
            heartbeat_timeout: Duration::from_secs(heartbeat_timeout),
            default_result,
        })
    }
}

/// Returns a group with the hooks, tags and scale-in protection of this template resource. Its
/// minimum, maximum and desired size are zero.
///
/// # Errors
/// Fails if the template uses a value that the model does not support.
pub fn group(resource: &str, stack: &str) -> Result<Group> {
    // The properties read here use no other CloudFormation functions.
    let text = TEMPLATE
        .replace("!Ref AWS::StackName", stack)
        .replace("${AWS::StackName}", stack);
    let template: Value = serde_saphyr::from_str(&text)?;
    let properties = Properties::deserialize(&template["Resources"][resource]["Properties"])?;
    let hooks = properties
        .lifecycle_hook_specification_list
        .into_iter()
        .map(Specification::hook);
    Ok(Group {
        hooks: hooks.collect::<Result<_>>()?,
        tags: properties
            .tags
            .into_iter()
            .map(|tag| (tag.key, tag.value))
            .collect(),
        protects_new_instances: properties.new_instances_protected_from_scale_in,
        ..Group::new(resource, 0, 0, 0)
    })
}
