//! Reads and writes one key of a Secret. Writes use optimistic concurrency, because every agent may
//! attempt one.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::json;

use super::KubernetesSettings;
use super::client::{ApiError, CORE, Client};

/// One key of an existing Secret.
#[derive(Debug, Clone)]
pub struct StoredSecret {
    client: Client,
    path: String,
    key: &'static str,
}

/// The value of one key of a Kubernetes Secret, together with the Secret's version when it was
/// read.
pub struct SecretValue {
    /// The key's value, or `None` if the Secret does not have the key.
    pub bytes: Option<Vec<u8>>,
    resource_version: String,
}

impl std::fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SecretValue")
            .field("resource_version", &self.resource_version)
            .finish_non_exhaustive()
    }
}

impl StoredSecret {
    /// # Errors
    /// Fails if the API server's address or certificate authority is missing.
    pub fn new(
        settings: &KubernetesSettings,
        name: &str,
        key: &'static str,
    ) -> anyhow::Result<Self> {
        Ok(Self {
            client: Client::new(settings)?,
            path: format!("secrets/{name}"),
            key,
        })
    }

    /// # Errors
    /// Fails if the request fails or the Secret does not exist.
    pub async fn read(&self) -> Result<SecretValue, ApiError> {
        #[derive(Deserialize)]
        struct Secret {
            metadata: Metadata,
            #[serde(default)]
            data: BTreeMap<String, String>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Metadata {
            resource_version: String,
        }

        let secret: Secret = self.client.get(CORE, &self.path, &[]).await?;
        let bytes = secret
            .data
            .get(self.key)
            .map(|encoded| STANDARD.decode(encoded))
            .transpose();
        let bytes = bytes.map_err(|_| {
            ApiError::Invalid(format!("{} of {} is not base64", self.key, self.path))
        })?;
        Ok(SecretValue {
            bytes,
            resource_version: secret.metadata.resource_version,
        })
    }

    /// Replaces the value that `previous` was read from.
    ///
    /// # Errors
    /// Fails with a [conflict](ApiError::is_conflict) if the Secret has changed since that read.
    pub async fn replace(&self, previous: &SecretValue, bytes: &[u8]) -> Result<(), ApiError> {
        let patch = json!({
            "metadata": {"resourceVersion": previous.resource_version},
            "data": {self.key: STANDARD.encode(bytes)},
        });
        self.client.patch(CORE, &self.path, &patch).await
    }
}
