//! A minimal client for one namespace of the Kubernetes API. It authenticates with the pod's
//! service account.

use std::path::PathBuf;

use anyhow::Context as _;
use mtxfleet_leader::cloud::{CALL_TIMEOUT, CloudError};
use mtxfleet_wire::with_causes;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, RequestBuilder, StatusCode};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::KubernetesSettings;
use super::trust::Authorities;

/// The path prefixes of the two API groups that the agent uses.
pub(super) const CORE: &str = "api/v1";
pub(super) const APPS: &str = "apis/apps/v1";

/// The name under which the API server records the fields that mtxfleet has set.
const FIELD_MANAGER: &str = "mtxfleet";

#[derive(Debug, Clone)]
pub(super) struct Client {
    http: reqwest::Client,
    server: String,
    namespace: String,
    token_file: PathBuf,
}

/// A failed request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// The API server gave no response. The request may or may not have taken effect.
    #[error("cannot reach the Kubernetes API server: {0}")]
    Unreachable(String),
    #[error("the Kubernetes API server responded with {status}: {message}")]
    Status { status: StatusCode, message: String },
    #[error("{0}")]
    Invalid(String),
}

impl ApiError {
    /// Whether the object changed after it was read. The request had no effect.
    pub fn is_conflict(&self) -> bool {
        matches!(
            self,
            Self::Status {
                status: StatusCode::CONFLICT,
                ..
            }
        )
    }

    pub(super) fn is_not_found(&self) -> bool {
        matches!(
            self,
            Self::Status {
                status: StatusCode::NOT_FOUND,
                ..
            }
        )
    }
}

impl From<ApiError> for CloudError {
    fn from(error: ApiError) -> Self {
        let text = error.to_string();
        match error {
            ApiError::Status {
                status: StatusCode::TOO_MANY_REQUESTS,
                ..
            } => Self::Throttled(text),
            ApiError::Status {
                status: StatusCode::FORBIDDEN | StatusCode::UNPROCESSABLE_ENTITY,
                ..
            } => Self::Refused(text),
            // The continuation token of a paginated list has expired.
            ApiError::Status {
                status: StatusCode::GONE,
                ..
            } => Self::Incomplete(text),
            _ => Self::Failed(text),
        }
    }
}

impl Client {
    pub(super) fn new(settings: &KubernetesSettings) -> anyhow::Result<Self> {
        let url = settings.api_url.as_ref().context(
            "cannot find the Kubernetes API server because KUBERNETES_SERVICE_HOST is not set; \
             run the agent in a pod, or set kubernetes.api_url",
        )?;
        let builder = if url.scheme() == "https" {
            let file = settings.credentials_dir.join("ca.crt");
            let read = || Authorities::from_pem(&std::fs::read(&file)?);
            let trusted = read().with_context(|| {
                format!("cannot read the API server's CA from {}", file.display())
            })?;
            reqwest::Client::builder().tls_backend_preconfigured(trusted.into_client_config()?)
        } else {
            // This avoids loading the system's certificate authorities, which a minimal image
            // lacks.
            reqwest::Client::builder().tls_certs_only(Vec::<reqwest::Certificate>::new())
        };

        let http = builder
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .timeout(CALL_TIMEOUT)
            .build()?;
        Ok(Self {
            http,
            server: url.as_str().trim_end_matches('/').to_owned(),
            namespace: settings.namespace.clone(),
            token_file: settings.credentials_dir.join("token"),
        })
    }

    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        group: &str,
        path: &str,
        query: &[(&str, &str)],
    ) -> Result<T, ApiError> {
        self.send(self.request(Method::GET, group, path).query(query))
            .await
    }

    /// Applies a JSON merge patch (RFC 7386). If the patch has a `metadata.resourceVersion` and the
    /// object has changed since, the request fails with a conflict.
    pub(super) async fn patch(
        &self,
        group: &str,
        path: &str,
        patch: &serde_json::Value,
    ) -> Result<(), ApiError> {
        let request = self.request(Method::PATCH, group, path);
        self.write(request, "application/merge-patch+json", patch)
            .await
    }

    /// Sets the fields of `object` by server-side apply, even if another manager owns them. Fields
    /// that only the previous call had are removed.
    pub(super) async fn apply(
        &self,
        group: &str,
        path: &str,
        object: &serde_json::Value,
    ) -> Result<(), ApiError> {
        let request = self
            .request(Method::PATCH, group, path)
            .query(&[("force", "true")]);
        self.write(request, "application/apply-patch+yaml", object)
            .await
    }

    /// Creates an object. If it exists, the request fails with a conflict.
    pub(super) async fn create(
        &self,
        group: &str,
        path: &str,
        object: &serde_json::Value,
    ) -> Result<(), ApiError> {
        let request = self.request(Method::POST, group, path);
        self.write(request, "application/json", object).await
    }

    pub(super) async fn delete(&self, group: &str, path: &str) -> Result<(), ApiError> {
        self.send::<IgnoredAny>(self.request(Method::DELETE, group, path))
            .await
            .map(drop)
    }

    async fn write(
        &self,
        request: RequestBuilder,
        content_type: &str,
        body: &serde_json::Value,
    ) -> Result<(), ApiError> {
        let request = request
            .query(&[("fieldManager", FIELD_MANAGER)])
            .header(CONTENT_TYPE, content_type)
            .body(body.to_string());
        self.send::<IgnoredAny>(request).await.map(drop)
    }

    fn request(&self, method: Method, group: &str, path: &str) -> RequestBuilder {
        self.http.request(
            method,
            format!(
                "{}/{group}/namespaces/{}/{path}",
                self.server, self.namespace
            ),
        )
    }

    async fn send<T: DeserializeOwned>(&self, request: RequestBuilder) -> Result<T, ApiError> {
        #[derive(Default, Deserialize)]
        struct Status {
            message: String,
        }

        // Read the token for each request, because the kubelet replaces it well before it expires.
        let token = tokio::fs::read_to_string(&self.token_file)
            .await
            .map_err(|error| {
                ApiError::Invalid(format!(
                    "cannot read the service account token {}: {error}",
                    self.token_file.display()
                ))
            })?;
        let unreachable =
            |error: reqwest::Error| ApiError::Unreachable(with_causes(&error.without_url()));
        let response = request
            .bearer_auth(token.trim())
            .send()
            .await
            .map_err(unreachable)?;
        let status = response.status();
        let body = response.bytes().await.map_err(unreachable)?;

        if !status.is_success() {
            let Status { message } = serde_json::from_slice(&body).unwrap_or_default();
            return Err(ApiError::Status { status, message });
        }

        serde_json::from_slice(&body).map_err(|error| {
            ApiError::Invalid(format!(
                "cannot parse the Kubernetes API server's response: {error}"
            ))
        })
    }
}
