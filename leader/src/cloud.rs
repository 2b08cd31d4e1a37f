//! The provider-independent requests and responses that orchestrators exchange with a cloud driver.
//!
//! The cloud keeps one *group* of instances for each role, like an autoscaling group. Given a
//! desired count, the group launches the missing instances. It never chooses which instance to
//! remove: every instance is protected from scale-in from launch, and a drained node terminates its
//! own instance.

use std::time::Duration;

use mtxfleet_wire::{InstanceId, Mono, NodeId, Role};
use serde::{Deserialize, Serialize};

/// The time limit for one cloud call. Drivers do not retry, but the caller may.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InstanceState {
    /// The instance has been requested but is not running yet.
    Launching,
    /// The cloud reports that the instance is running. The state of its node is known only from
    /// gossip.
    InService,
    /// The instance is terminating and no longer counts towards the group's size.
    #[serde(rename = "ending")]
    Terminating,
}

/// One machine in a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    pub id: InstanceId,
    pub state: InstanceState,
    /// The time since launch, or `None` if the cloud does not report it.
    #[serde(default, with = "seconds", rename = "age_seconds")]
    pub age: Option<Duration>,
    /// The instance's node, if the cloud knows it. The agent also gossips its instance ID.
    #[serde(default)]
    pub node: Option<NodeId>,
    /// The availability zone, or an empty string if it is unknown.
    #[serde(default)]
    pub zone: String,
    /// Whether an operator or the cloud protects the instance from termination.
    #[serde(default)]
    pub protected: bool,
}

impl Instance {
    /// Whether the instance counts towards the group's desired size.
    pub fn counts(&self) -> bool {
        self.state != InstanceState::Terminating
    }
}

/// A *complete* listing of one role's group. A driver that can list only part of the group must
/// return an error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    pub role: Role,
    /// The desired number of instances, excluding those that are terminating.
    pub desired: u32,
    pub min: u32,
    pub max: u32,
    pub instances: Vec<Instance>,
    /// The reason why the cloud group would currently refuse to terminate any instance, such as a
    /// suspended autoscaling process.
    #[serde(default)]
    #[serde(rename = "keeps")]
    pub termination_blocker: Option<String>,
}

impl Group {
    /// Returns the instances that count towards the desired size.
    pub fn present(&self) -> impl Iterator<Item = &Instance> {
        self.instances.iter().filter(|instance| instance.counts())
    }

    pub fn instance(&self, id: &InstanceId) -> Option<&Instance> {
        self.instances.iter().find(|instance| instance.id == *id)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "action")]
pub enum CloudCall {
    /// Lists the group. The response is [`CloudResponse::Group`].
    Describe,
    /// Sets the group's desired size. The value is absolute, not an increment.
    SetDesired { desired: u32 },
    /// Terminates an instance. With `decrement`, the group shrinks by one, and refuses if it is at
    /// its minimum. Without it, the group launches a replacement. Terminating an instance that is
    /// already terminating or gone succeeds and changes nothing.
    End {
        instance: InstanceId,
        decrement: bool,
    },
}

/// A cloud call, with the number that matches it to its response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CloudRequest {
    pub number: u64,
    pub role: Role,
    pub call: CloudCall,
    /// The expiry of the lease that authorizes the call, or `None` if the call needs no lease. The
    /// cloud driver does not start a call that could run past this time.
    pub not_after: Option<Mono>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CloudResponse {
    Group(Group),
    Done,
}

/// A failed cloud call. After [`CloudError::Failed`] or [`CloudError::TimedOut`], the call may or
/// may not have taken effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CloudError {
    /// The cloud rejected the call, for example because the group is at its minimum size, an
    /// autoscaling process is suspended, or the instance is protected.
    #[error("the cloud rejected the request: {0}")]
    Refused(String),
    /// The call exceeded the cloud's rate limit and had no effect.
    #[error("the cloud throttled the request: {0}")]
    Throttled(String),
    /// The cloud listed only some of the group's instances, so the listing cannot be used.
    #[error("the cloud's instance listing is incomplete: {0}")]
    Incomplete(String),
    #[error("the cloud request failed: {0}")]
    Failed(String),
    #[error("the cloud did not respond within {} s", CALL_TIMEOUT.as_secs())]
    TimedOut,
    /// The call was not started, because the lease could have expired before the call finished.
    #[error("the cloud request was skipped because the lease could have expired during it")]
    TooLate,
}

/// Serializes a duration as fractional seconds, the format that external cloud drivers use.
mod seconds {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer>(
        age: &Option<Duration>,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        age.map(|age| age.as_secs_f64()).serialize(out)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        input: D,
    ) -> Result<Option<Duration>, D::Error> {
        let seconds = Option::<f64>::deserialize(input)?;
        let age = seconds.map(|seconds| Duration::try_from_secs_f64(seconds.max(0.0)));
        age.transpose()
            .map_err(|_| serde::de::Error::custom("age_seconds must be a number of seconds"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_json_round_trips_and_invalid_json_is_rejected() {
        let text = r#"{"role": "distribution", "desired": 3, "min": 2, "max": 6, "note": 1, "instances": [
            {"id": "i-1", "state": "in_service", "age_seconds": 61.5, "zone": "a"},
            {"id": "i-2", "state": "ending"}]}"#;
        let group: Group = serde_json::from_str(text).expect("readable");
        assert_eq!(group.instances[0].age, Some(Duration::from_millis(61_500)));
        assert_eq!((group.instances[1].age, group.present().count()), (None, 1));
        assert_eq!(
            serde_json::from_str::<Group>(&serde_json::to_string(&group).expect("json"))
                .expect("read"),
            group
        );

        for (part, other) in [
            ("\"desired\": 3, ", ""),
            ("61.5", "\"x\""),
            ("61.5", "1e300"),
            ("ending", "gone"),
        ] {
            assert!(
                serde_json::from_str::<Group>(&text.replace(part, other)).is_err(),
                "{other}"
            );
        }
    }
}
