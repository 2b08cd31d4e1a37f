//! Maintains the credentials and replica counts of a Helm release. The chart's manifests contain
//! neither, so a rollback or another rendering cannot change them.
//!
//! A Job runs this before and after each installation and upgrade. Every step can be repeated, and
//! skips the objects that Helm has not created yet.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::KubernetesSettings;
use super::client::{APPS, ApiError, CORE, Client};
use super::objects::{Deployment, Metadata};

/// The Deployment annotation with the chart's `replicas` value at the last run.
const APPLIED: &str = "mtxfleet.io/applied-replicas";
/// The same value in a release whose manifests still contain `spec.replicas`.
const RENDERED: &str = "mtxfleet.io/replicas";
/// The count before the upgrade of such a release. Client-side apply resets the count to 1 when
/// the field leaves the manifest.
const BEFORE_UPGRADE: &str = "mtxfleet.io/replicas-before-upgrade";

/// Conflicts are frequent during a rollout, because the controller keeps updating the status.
const MAX_ATTEMPTS: usize = 10;

/// A Deployment and the chart's values for it.
#[derive(Debug, Clone, Deserialize)]
pub struct DeclaredDeployment {
    pub name: String,
    pub replicas: Option<u32>,
    /// Whether the fleet sets the count, so that `replicas` is ignored.
    pub autoscaled: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Object {
    metadata: Metadata,
    data: BTreeMap<String, String>,
}

#[derive(Debug)]
pub struct Setup(Client);

impl Setup {
    /// # Errors
    /// Fails outside a pod, or if `namespace` is not a valid name.
    pub fn in_cluster(namespace: &str) -> anyhow::Result<Self> {
        Client::new(&KubernetesSettings::in_cluster(namespace)?).map(Self)
    }

    /// Creates the Secret `name`, or adds the keys of `generated` that it lacks. Kubernetes deletes
    /// the Secret once `state_secret` and all of `deployments` are gone.
    ///
    /// # Errors
    /// Fails if a request fails, or if the Secret changes concurrently. No value is ever replaced.
    pub async fn ensure_credentials(
        &self,
        name: &str,
        generated: &[(&str, String)],
        state_secret: &str,
        deployments: &[DeclaredDeployment],
    ) -> Result<(), ApiError> {
        let owners = self.owners(state_secret, deployments).await?;
        let path = format!("secrets/{name}");
        let existing: Option<Object> = self.find(CORE, &path).await?;
        let missing: BTreeMap<&str, String> = generated
            .iter()
            .filter(|(key, _)| {
                existing
                    .as_ref()
                    .is_none_or(|it| !it.data.contains_key(*key))
            })
            .map(|(key, value)| (*key, STANDARD.encode(value)))
            .collect();

        // The annotations protect a Secret that an earlier chart had in its manifests.
        let annotations = json!({
            "helm.sh/resource-policy": "keep",
            "argocd.argoproj.io/sync-options": "Prune=false",
        });
        let mut secret = json!({
            "metadata": {"name": name, "annotations": annotations, "ownerReferences": owners},
            "data": missing,
        });
        let Some(existing) = existing else {
            return self.0.create(CORE, "secrets", &secret).await;
        };
        secret["metadata"]["resourceVersion"] = existing.metadata.resource_version.into();
        self.0.patch(CORE, &path, &secret).await
    }

    /// Scales the Deployment if its `replicas` value has changed since the last run. Returns the
    /// count, or `None` if the Deployment does not exist yet.
    ///
    /// # Errors
    /// Fails if a request fails. The count and the record of the value change together.
    pub async fn ensure_replicas(
        &self,
        declared: &DeclaredDeployment,
    ) -> Result<Option<u32>, ApiError> {
        let path = format!("deployments/{}", declared.name);
        let mut attempts = 1;
        while let Some(Deployment { metadata, spec, .. }) = self.find(APPS, &path).await? {
            let (replicas, annotations) = plan(declared, spec.replicas, &metadata.annotations);
            // Applying even an unchanged count shares the ownership of the field. It then survives
            // when Helm gives up its own share.
            let object = json!({
                "apiVersion": "apps/v1",
                "kind": "Deployment",
                "metadata": {
                    "name": metadata.name,
                    "resourceVersion": metadata.resource_version,
                    "annotations": annotations,
                },
                "spec": {"replicas": replicas},
            });
            match self.0.apply(APPS, &path, &object).await {
                Err(error) if error.is_conflict() && attempts < MAX_ATTEMPTS => attempts += 1,
                result => return result.map(|()| Some(replicas)),
            }
        }
        Ok(None)
    }

    async fn owners(
        &self,
        state_secret: &str,
        deployments: &[DeclaredDeployment],
    ) -> Result<Vec<Value>, ApiError> {
        let candidates = deployments
            .iter()
            .map(|it| {
                (
                    APPS,
                    "apps/v1",
                    "Deployment",
                    format!("deployments/{}", it.name),
                )
            })
            .chain([(CORE, "v1", "Secret", format!("secrets/{state_secret}"))]);
        let mut owners = Vec::new();
        for (group, version, kind, path) in candidates {
            if let Some(Object { metadata, .. }) = self.find(group, &path).await?
                && metadata.deletion_timestamp.is_none()
            {
                let Metadata { name, uid, .. } = metadata;
                owners.push(json!({"apiVersion": version, "kind": kind, "name": name, "uid": uid}));
            }
        }
        Ok(owners)
    }

    async fn find<T: DeserializeOwned>(
        &self,
        group: &str,
        path: &str,
    ) -> Result<Option<T>, ApiError> {
        match self.0.get(group, path, &[]).await {
            Err(error) if error.is_not_found() => Ok(None),
            result => result.map(Some),
        }
    }
}

type Annotations = BTreeMap<String, String>;

/// Returns the replica count to set, and the annotations for the next run.
fn plan(
    declared: &DeclaredDeployment,
    current: u32,
    annotations: &Annotations,
) -> (u32, Annotations) {
    let value = json!(declared.replicas).to_string();
    let rendered = annotations.get(RENDERED);
    let has_changed = annotations.get(APPLIED).or(rendered) != Some(&value);
    let restored = annotations
        .get(BEFORE_UPGRADE)
        .filter(|_| rendered.is_none() && current == 1)
        .and_then(|count| count.parse().ok());
    let replicas = declared
        .replicas
        .filter(|_| has_changed && !declared.autoscaled)
        .or(restored)
        .unwrap_or(current);

    let mut next = Annotations::from([(APPLIED.to_owned(), value)]);
    next.extend(rendered.map(|_| (BEFORE_UPGRADE.to_owned(), replicas.to_string())));
    (replicas, next)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn declared(replicas: Option<u32>, autoscaled: bool) -> DeclaredDeployment {
        DeclaredDeployment {
            name: "a".to_owned(),
            replicas,
            autoscaled,
        }
    }

    #[test]
    fn value_applies_only_when_it_changes() {
        let (installed, annotations) = plan(&declared(Some(2), false), 1, &Annotations::new());
        assert_eq!(installed, 2);
        for (value, autoscaled, expected) in [
            (Some(2), false, 5),
            (Some(0), false, 0),
            (Some(3), true, 5),
            (None, false, 5),
        ] {
            assert_eq!(
                plan(&declared(value, autoscaled), 5, &annotations).0,
                expected
            );
        }
    }

    #[test]
    fn count_that_an_upgrade_resets_is_restored_once() {
        let declared = declared(Some(2), false);
        let earlier_chart = [(RENDERED.to_owned(), "2".to_owned())].into();
        let (before, annotations) = plan(&declared, 5, &earlier_chart);
        let (after, annotations) = plan(&declared, 1, &annotations);
        let (scaled_later, _) = plan(&declared, 1, &annotations);
        assert_eq!((before, after, scaled_later), (5, 5, 1));
    }
}
