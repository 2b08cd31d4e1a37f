//! Finds out why a Deployment lacks pods. A pod that never starts has no agent, so only the API
//! server knows the reason.

use mtxfleet_leader::cloud::CloudError;

use super::KubernetesSettings;
use super::client::Client;
use super::objects::{Condition, Pod};

/// The reasons for which a container waits during every normal start.
const STARTING: [&str; 3] = ["", "ContainerCreating", "PodInitializing"];

/// Reads the conditions of Deployments and their pods.
#[derive(Debug)]
pub struct BlockedPods(Client);

impl BlockedPods {
    /// # Errors
    /// Fails if the API server's address or certificate authority is missing.
    pub fn new(settings: &KubernetesSettings) -> anyhow::Result<Self> {
        Client::new(settings).map(Self)
    }

    /// Quotes why a pod of this Deployment cannot be created, scheduled or started, if there is
    /// such a pod.
    ///
    /// # Errors
    /// Fails if the Deployment or its pods cannot be read.
    pub async fn reason(&self, name: &str) -> Result<Option<String>, CloudError> {
        let deployment = self.0.deployment(name).await?;
        let refusal = quote(&deployment.status.conditions, "ReplicaFailure", "True");
        if refusal.is_some() || deployment.status.unavailable_replicas == 0 {
            return Ok(refusal);
        }
        let pods = self.0.pods(&deployment).await?;
        Ok(pods.iter().filter(|pod| pod.counts()).find_map(of_pod))
    }
}

fn quote(conditions: &[Condition], kind: &str, status: &str) -> Option<String> {
    let found = conditions
        .iter()
        .find(|it| it.r#type == kind && it.status == status)?;
    Some(format!("{}: {}", found.reason, found.message))
}

fn of_pod(Pod { metadata, status }: &Pod) -> Option<String> {
    let reason = quote(&status.conditions, "PodScheduled", "False").or_else(|| {
        let containers = status
            .init_container_statuses
            .iter()
            .chain(&status.container_statuses);
        containers
            .filter_map(|container| container.state.waiting.as_ref())
            .find(|waiting| !STARTING.contains(&waiting.reason.as_str()))
            .map(|waiting| format!("{}: {}", waiting.reason, waiting.message))
    })?;
    Some(format!("pod {}: {reason}", metadata.name))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_pod_that_cannot_start_has_a_reason() {
        let waits = |reason| json!([{"state": {"waiting": {"reason": reason, "message": "why"}}}]);
        let unscheduled = json!([
            {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "why"}
        ]);
        for (key, value, expected) in [
            ("conditions", unscheduled, Some("pod a: Unschedulable: why")),
            (
                "initContainerStatuses",
                waits("ErrImagePull"),
                Some("pod a: ErrImagePull: why"),
            ),
            (
                "containerStatuses",
                waits("CrashLoopBackOff"),
                Some("pod a: CrashLoopBackOff: why"),
            ),
            ("containerStatuses", waits("PodInitializing"), None),
        ] {
            let pod = json!({"metadata": {"name": "a"}, "status": {key: value}});
            assert_eq!(
                of_pod(&serde_json::from_value(pod).unwrap()).as_deref(),
                expected
            );
        }
    }
}
