//! Reads Deployments and their pods, with only the fields that the agent uses.

use std::collections::BTreeMap;

use mtxfleet_leader::cloud::{CloudError, Instance, InstanceState};
use mtxfleet_wire::{InstanceId, UnixMillis};
use serde::Deserialize;

use super::client::{APPS, ApiError, CORE, Client};

const PAGE_SIZE: &str = "250";

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    pub name: String,
    pub uid: String,
    pub resource_version: String,
    pub creation_timestamp: Option<String>,
    pub deletion_timestamp: Option<String>,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    #[serde(rename = "continue")]
    pub next_page: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct Deployment {
    pub metadata: Metadata,
    pub spec: DeploymentSpec,
    #[serde(default)]
    pub status: DeploymentStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct DeploymentStatus {
    pub unavailable_replicas: u32,
    pub conditions: Vec<Condition>,
}

#[derive(Debug, Deserialize)]
pub(super) struct DeploymentSpec {
    pub replicas: u32,
    pub selector: Selector,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Selector {
    pub match_labels: BTreeMap<String, String>,
    pub match_expressions: Vec<serde_json::Value>,
}

#[derive(Debug, Deserialize)]
pub(super) struct PodList {
    pub metadata: Metadata,
    pub items: Vec<Pod>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Pod {
    pub metadata: Metadata,
    #[serde(default)]
    pub status: PodStatus,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodStatus {
    pub phase: String,
    pub conditions: Vec<Condition>,
    pub init_container_statuses: Vec<ContainerStatus>,
    pub container_statuses: Vec<ContainerStatus>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Condition {
    pub r#type: String,
    pub status: String,
    pub reason: String,
    pub message: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ContainerStatus {
    pub state: ContainerState,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ContainerState {
    pub waiting: Option<Waiting>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Waiting {
    pub reason: String,
    pub message: String,
}

impl Pod {
    pub(super) fn state(&self) -> InstanceState {
        match self.status.phase.as_str() {
            _ if self.metadata.deletion_timestamp.is_some() => InstanceState::Terminating,
            // An evicted pod stays listed, but its ReplicaSet has already replaced it.
            "Failed" | "Succeeded" => InstanceState::Terminating,
            "Running" => InstanceState::InService,
            _ => InstanceState::Launching,
        }
    }

    pub(super) fn counts(&self) -> bool {
        self.state() != InstanceState::Terminating
    }

    pub(super) fn is_ready(&self) -> bool {
        self.status
            .conditions
            .iter()
            .any(|condition| condition.r#type == "Ready" && condition.status == "True")
    }

    pub(super) fn instance(&self, now: UnixMillis) -> Result<Instance, CloudError> {
        let Metadata {
            name,
            creation_timestamp,
            labels,
            ..
        } = &self.metadata;
        let id = InstanceId::new(name.as_str())
            .map_err(|error| CloudError::Incomplete(format!("pod {name}: {error}")))?;
        let created = creation_timestamp
            .as_deref()
            .and_then(mtxfleet_sys::rfc3339::parse);
        Ok(Instance {
            id,
            state: self.state(),
            age: created.map(|created| now.since(created)),
            node: None,
            zone: labels
                .get("topology.kubernetes.io/zone")
                .cloned()
                .unwrap_or_default(),
            protected: false,
        })
    }
}

impl Client {
    pub(super) async fn deployment(&self, name: &str) -> Result<Deployment, ApiError> {
        self.get(APPS, &format!("deployments/{name}"), &[]).await
    }

    pub(super) async fn pods(&self, deployment: &Deployment) -> Result<Vec<Pod>, CloudError> {
        let Selector {
            match_labels,
            match_expressions,
        } = &deployment.spec.selector;
        if match_labels.is_empty() || !match_expressions.is_empty() {
            let name = &deployment.metadata.name;
            return Err(CloudError::Refused(format!(
                "the selector of Deployment {name} must use only matchLabels"
            )));
        }

        let selector = match_labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect::<Vec<_>>()
            .join(",");
        let mut pods = Vec::new();
        let mut next_page = String::new();
        loop {
            let query = [
                ("labelSelector", selector.as_str()),
                ("limit", PAGE_SIZE),
                ("continue", &next_page),
            ];
            let page: PodList = self.get(CORE, "pods", &query).await?;
            pods.extend(page.items);
            next_page = page.metadata.next_page;

            if next_page.is_empty() {
                return Ok(pods);
            }
        }
    }
}
