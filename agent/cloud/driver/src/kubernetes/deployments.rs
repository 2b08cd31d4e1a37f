//! The `kubernetes` cloud driver. Each role's group is a Deployment, and each instance is one of
//! its pods.
//!
//! A ReplicaSet chooses the pod to remove itself. It prefers pending pods, then unready pods, then
//! the lowest deletion cost. To remove a drained pod, the driver therefore lowers the pod's cost,
//! lowers the replica count, and waits for the ReplicaSet. If the ReplicaSet chose a pending pod
//! instead, the driver deletes the drained pod, and the ReplicaSet creates the pending one again.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use mtxfleet_leader::cloud::{CloudCall, CloudError, CloudResponse, Group, InstanceState};
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{InstanceId, Role};
use serde_json::json;

use super::KubernetesSettings;
use super::client::{APPS, ApiError, CORE, Client};
use super::objects::{Deployment, Metadata, Pod};
use crate::driver::Driver;

pub(super) const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
/// The pod annotation that holds the replica count after the pod's removal. It keeps a repeated
/// termination request from lowering the count twice.
const SCALE_TO: &str = "mtxfleet.io/scale-to";

/// The maximum group size that the driver reports. A Deployment has no maximum of its own, so this
/// is the highest `max` that a scaling policy allows.
const MAX_REPLICAS: u32 = 1_000;
/// The maximum number of attempts to update a Deployment. The controller updates a Deployment's
/// status often, so a conflict is common and is retried immediately.
const MAX_ATTEMPTS: usize = 4;
/// How often, and how many times, the driver checks whether the ReplicaSet has applied a lower
/// replica count.
const SHRINK_POLL_INTERVAL: Duration = Duration::from_millis(200);
const SHRINK_POLLS: usize = 10;

#[derive(Debug)]
pub(crate) struct Deployments {
    client: Client,
    ingestion: String,
    distribution: String,
}

/// Returns the reason why no pod can be removed now, if there is one. During a rollout, lowering
/// the replica count may shrink a different ReplicaSet from the one that contains the drained pod.
fn termination_blocker(name: &str, pods: &[Pod]) -> Option<String> {
    let present = pods.iter().filter(|pod| pod.counts());
    let templates: BTreeSet<_> = present
        .map(|pod| pod.metadata.labels.get("pod-template-hash"))
        .collect();
    (templates.len() > 1).then(|| format!("a rollout of Deployment {name} is in progress"))
}

impl Deployments {
    pub(crate) fn new(settings: &KubernetesSettings) -> anyhow::Result<Self> {
        Ok(Self {
            client: Client::new(settings)?,
            ingestion: settings
                .ingestion_deployment
                .clone()
                .context("kubernetes.ingestion_deployment is missing")?,
            distribution: settings
                .distribution_deployment
                .clone()
                .context("kubernetes.distribution_deployment is missing")?,
        })
    }

    /// Sets the replica count. Returns false, having changed nothing, if the Deployment has changed
    /// since it was read.
    async fn scale(&self, deployment: &Deployment, replicas: u32) -> Result<bool, ApiError> {
        let Metadata {
            name,
            resource_version,
            ..
        } = &deployment.metadata;
        let patch = json!({"metadata": {"resourceVersion": resource_version}, "spec": {"replicas": replicas}});
        match self
            .client
            .patch(APPS, &format!("deployments/{name}/scale"), &patch)
            .await
        {
            Err(error) if error.is_conflict() => Ok(false),
            result => result.map(|()| true),
        }
    }

    async fn describe(&self, role: Role, name: &str) -> Result<Group, CloudError> {
        let deployment = self.client.deployment(name).await?;
        let pods = self.client.pods(&deployment).await?;
        let now = Clock::wall();
        Ok(Group {
            role,
            desired: deployment.spec.replicas,
            // Report a minimum size of 0. If a group is at its minimum and has surplus instances,
            // the orchestrator raises the desired size to include them. That would turn the extra
            // pod of a rollout into a permanent replica.
            min: 0,
            max: MAX_REPLICAS,
            instances: pods
                .iter()
                .map(|pod| pod.instance(now))
                .collect::<Result<_, _>>()?,
            termination_blocker: termination_blocker(name, &pods),
        })
    }

    /// Raises the replica count to `desired`. A number below the current count must come from a
    /// delayed request. It is ignored, because it would remove a pod that has not drained.
    async fn grow(&self, name: &str, desired: u32) -> Result<(), CloudError> {
        if desired > MAX_REPLICAS {
            return Err(CloudError::Refused(format!(
                "the number of replicas must not exceed {MAX_REPLICAS}"
            )));
        }

        for _ in 0..MAX_ATTEMPTS {
            let deployment = self.client.deployment(name).await?;
            if deployment.spec.replicas >= desired || self.scale(&deployment, desired).await? {
                return Ok(());
            }
        }
        Err(keeps_changing(name))
    }

    async fn remove(&self, name: &str, id: &InstanceId, decrement: bool) -> Result<(), CloudError> {
        let path = format!("pods/{id}");
        for _ in 0..MAX_ATTEMPTS {
            let deployment = self.client.deployment(name).await?;
            let pods = self.client.pods(&deployment).await?;
            let Some(pod) = pods
                .iter()
                .find(|pod| pod.metadata.name == id.as_str() && pod.counts())
            else {
                return Ok(());
            };

            let scale_to = pod
                .metadata
                .annotations
                .get(SCALE_TO)
                .and_then(|count| count.parse::<u32>().ok());
            let is_scaled = scale_to.is_some_and(|count| deployment.spec.replicas <= count);
            if decrement && !is_scaled && !self.shrink(&deployment, &pods, pod, &path).await? {
                continue;
            }

            if decrement {
                self.wait_until_shrunk(name).await?;
            }
            return match self.client.delete(CORE, &path).await {
                Err(error) if !error.is_not_found() => Err(error.into()),
                _ => Ok(()),
            };
        }

        Err(keeps_changing(name))
    }

    /// Waits briefly until the Deployment has no surplus pod. A lower replica count takes a moment
    /// to reach the ReplicaSet, which would replace a pod that is deleted before then.
    async fn wait_until_shrunk(&self, name: &str) -> Result<(), CloudError> {
        let deployment = self.client.deployment(name).await?;
        for _ in 0..SHRINK_POLLS {
            let present = self
                .client
                .pods(&deployment)
                .await?
                .iter()
                .filter(|pod| pod.counts())
                .count();
            if present <= deployment.spec.replicas as usize {
                break;
            }
            tokio::time::sleep(SHRINK_POLL_INTERVAL).await;
        }

        Ok(())
    }

    /// Marks `pod` as the one to remove and lowers the replica count by one. Returns false after a
    /// conflict.
    async fn shrink(
        &self,
        deployment: &Deployment,
        pods: &[Pod],
        pod: &Pod,
        path: &str,
    ) -> Result<bool, CloudError> {
        let name = &deployment.metadata.name;
        if deployment.spec.replicas <= 1 {
            return Err(CloudError::Refused(format!(
                "Deployment {name} must keep at least one replica"
            )));
        }
        if let Some(blocker) = termination_blocker(name, pods) {
            return Err(CloudError::Refused(blocker));
        }

        // The ReplicaSet removes an unready pod first, regardless of deletion costs. So wait until
        // the drained pod is unready too, which happens at its next readiness probes.
        if pod.is_ready()
            && pods
                .iter()
                .any(|other| other.state() == InstanceState::InService && !other.is_ready())
        {
            return Err(CloudError::Failed(format!(
                "pod {} is still marked as ready",
                pod.metadata.name
            )));
        }

        let replicas = deployment.spec.replicas - 1;
        let annotate = async |annotations| {
            self.client
                .patch(
                    CORE,
                    path,
                    &json!({"metadata": {"annotations": annotations}}),
                )
                .await
        };
        annotate(json!({DELETION_COST: "-1000", SCALE_TO: replicas.to_string()})).await?;

        let result = self.scale(deployment, replicas).await;
        let is_rejected =
            matches!(&result, Err(ApiError::Status { status, .. }) if status.is_client_error());
        if is_rejected || result == Ok(false) {
            // The replica count was not changed. Remove the annotations, because removing another
            // pod may lower the count to the same number.
            annotate(json!({DELETION_COST: null, SCALE_TO: null})).await?;
        }
        Ok(result?)
    }
}

fn keeps_changing(name: &str) -> CloudError {
    CloudError::Failed(format!(
        "Deployment {name} was changed concurrently {MAX_ATTEMPTS} times in a row"
    ))
}

#[async_trait::async_trait]
impl Driver for Deployments {
    async fn call(&self, role: Role, call: &CloudCall) -> Result<CloudResponse, CloudError> {
        let name = match role {
            Role::Ingestion => &self.ingestion,
            Role::Distribution => &self.distribution,
        };
        match call {
            CloudCall::Describe => {
                return self.describe(role, name).await.map(CloudResponse::Group);
            }
            CloudCall::SetDesired { desired } => self.grow(name, *desired).await?,
            CloudCall::End {
                instance,
                decrement,
            } => self.remove(name, instance, *decrement).await?,
        }

        Ok(CloudResponse::Done)
    }
}
