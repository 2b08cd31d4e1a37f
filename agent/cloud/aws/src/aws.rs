//! The shared state of the AWS client. It holds the settings, caches the instance role's
//! credentials and builds the SDK clients.

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use aws_sdk_autoscaling as autoscaling;
use aws_sdk_autoscaling::config::http::HttpResponse;
use aws_sdk_autoscaling::config::retry::RetryConfig;
use aws_sdk_autoscaling::config::timeout::TimeoutConfig;
use aws_sdk_autoscaling::config::{
    BehaviorVersion, Credentials, IdentityCache, Region, SharedCredentialsProvider,
    SharedHttpClient,
};
use aws_sdk_autoscaling::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_elasticloadbalancingv2 as elb;
use aws_smithy_http_client::tls::Provider;
use aws_smithy_http_client::tls::rustls_provider::CryptoMode;
use aws_types::SdkConfig;
use jiff::Timestamp;
use mtxfleet_leader::cloud::{CALL_TIMEOUT, CloudError};
use mtxfleet_wire::{ClusterName, Role, UnixMillis};
use serde::Deserialize;
use tokio::sync::OnceCell;

use crate::endpoints::Resolved;
use crate::errors;
use crate::hooks::Hooks;
use crate::machine::Machine;
use crate::metadata::{Metadata, MetadataError};

/// AWS provides new credentials at least this long before the old ones expire
/// ([AWS](https://docs.aws.amazon.com/AWSEC2/latest/UserGuide/instance-metadata-security-credentials.html)).
const RENEWED_BEFORE: Duration = Duration::from_secs(5 * 60);

#[derive(Debug, Clone)]
pub struct AwsSettings {
    pub endpoints: Resolved,
    pub cluster: ClusterName,
    /// This node's role, which is also the role of its own Auto Scaling group.
    pub role: Role,
    pub machine: Machine,
    /// The ARNs of target groups to use in addition to those attached to the Auto Scaling group.
    pub target_groups: Vec<String>,
    pub wall: fn() -> UnixMillis,
}

/// A handle to the AWS client. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct Aws(pub(crate) Arc<Inner>);

#[derive(Debug)]
pub(crate) struct Inner {
    settings: AwsSettings,
    metadata: Metadata,
    http: SharedHttpClient,
    cached: Mutex<Option<CachedCredentials>>,
    /// The name of this instance's Auto Scaling group, if it had to be looked up because the
    /// metadata lacks it.
    pub(crate) group: OnceLock<String>,
    /// `at_launch` holds the Auto Scaling group's launch hooks, and `at_termination` holds its
    /// termination hooks. Both are fetched on first use.
    pub(crate) at_launch: OnceCell<Hooks>,
    pub(crate) at_termination: OnceCell<Hooks>,
    /// Whether zone rebalancing has been suspended, or a request to suspend it is in flight or was
    /// refused.
    pub(crate) rebalancing_handled: AtomicBool,
    /// The distribution instances that were terminated because they were dead. They have no agent
    /// to complete their lifecycle hooks, so this node does it.
    ///
    /// Ingestion instances are not included and wait for the hook's timeout. They may hold the only
    /// copy of recordings, which a restarted agent could still upload.
    pub(crate) terminated_as_dead: Mutex<BTreeSet<String>>,
}

#[derive(Debug, Clone)]
struct CachedCredentials {
    credentials: Credentials,
    expires: UnixMillis,
}

/// The credentials in the metadata service's format. They must never be logged.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CredentialsResponse {
    access_key_id: String,
    secret_access_key: String,
    token: String,
    expiration: String,
}

impl Aws {
    pub fn new(settings: AwsSettings, metadata: Metadata) -> Self {
        let http = aws_smithy_http_client::Builder::new()
            .tls_provider(Provider::Rustls(CryptoMode::Ring))
            .build_https();
        Self(Arc::new(Inner {
            settings,
            metadata,
            http,
            cached: Mutex::default(),
            group: OnceLock::new(),
            at_launch: OnceCell::new(),
            at_termination: OnceCell::new(),
            rebalancing_handled: AtomicBool::new(false),
            terminated_as_dead: Mutex::default(),
        }))
    }

    pub fn settings(&self) -> &AwsSettings {
        &self.0.settings
    }

    pub fn metadata(&self) -> &Metadata {
        &self.0.metadata
    }

    pub(crate) async fn autoscaling(&self) -> Result<autoscaling::Client, CloudError> {
        Ok(autoscaling::Client::new(
            &self.config(&self.settings().endpoints.autoscaling).await?,
        ))
    }

    pub(crate) async fn elb(&self) -> Result<elb::Client, CloudError> {
        Ok(elb::Client::new(
            &self.config(&self.settings().endpoints.elb).await?,
        ))
    }

    async fn config(&self, endpoint: &Option<String>) -> Result<SdkConfig, CloudError> {
        let mut config = SdkConfig::builder()
            .behavior_version(BehaviorVersion::latest())
            .region(Region::new(self.settings().machine.region.clone()))
            .credentials_provider(SharedCredentialsProvider::new(self.credentials().await?))
            .identity_cache(IdentityCache::no_cache())
            .http_client(self.0.http.clone())
            .retry_config(RetryConfig::disabled())
            .timeout_config(
                TimeoutConfig::builder()
                    .operation_timeout(CALL_TIMEOUT)
                    .build(),
            );

        config.set_endpoint_url(endpoint.clone());
        Ok(config.build())
    }

    /// Converts an SDK error from `action` into a [`CloudError`]. If AWS rejected the credentials
    /// as stale, the next call fetches new ones.
    pub(crate) fn failed<E>(&self, action: &str, error: SdkError<E, HttpResponse>) -> CloudError
    where
        E: ProvideErrorMetadata + std::error::Error + 'static,
    {
        if error.code().is_some_and(errors::is_stale) {
            self.forget_credentials();
        }
        errors::classify(action, &error)
    }

    /// Discards the cached credentials after AWS has rejected them, so that the next call fetches
    /// new ones.
    pub(crate) fn forget_credentials(&self) {
        *self.cached() = None;
    }

    fn cached(&self) -> std::sync::MutexGuard<'_, Option<CachedCredentials>> {
        self.0.cached.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the instance role's credentials. If renewal fails, the cached ones are used until
    /// they expire.
    pub(crate) async fn credentials(&self) -> Result<Credentials, CloudError> {
        let now = (self.settings().wall)();
        let cached = self.cached().clone().filter(|cached| cached.expires > now);
        if let Some(cached) = &cached
            && cached.expires.since(now) > RENEWED_BEFORE
        {
            return Ok(cached.credentials.clone());
        }

        match (self.fetch_credentials().await, cached) {
            (Ok(new), _) => Ok(self.cached().insert(new).credentials.clone()),
            (Err(_), Some(old)) => Ok(old.credentials),
            (Err(error), None) => Err(CloudError::Failed(format!(
                "cannot get AWS credentials: {error}"
            ))),
        }
    }

    async fn fetch_credentials(&self) -> Result<CachedCredentials, MetadataError> {
        let base_path = "meta-data/iam/security-credentials";
        let roles = self
            .metadata()
            .get(&format!("{base_path}/"))
            .await?
            .unwrap_or_default();
        let Some(role) = roles
            .lines()
            .next()
            .map(str::trim)
            .filter(|role| !role.is_empty())
        else {
            let none = "IAM role for this instance; give its launch template an instance profile";
            return Err(MetadataError::Missing(none.to_owned()));
        };

        let text = self
            .metadata()
            .require(&format!("{base_path}/{role}"))
            .await?;

        // Leave the response out of the error, because it contains secrets.
        let unreadable =
            || MetadataError::Missing(format!("readable credentials for the role {role}"));
        let response: CredentialsResponse =
            serde_json::from_str(&text).map_err(|_| unreadable())?;
        let expires: Timestamp = response.expiration.parse().map_err(|_| unreadable())?;
        let key = response.access_key_id;
        let secret = response.secret_access_key;
        let token = Some(response.token);
        Ok(CachedCredentials {
            credentials: Credentials::new(key, secret, token, None, "instance metadata"),
            expires: UnixMillis(expires.as_millisecond().max(0).cast_unsigned()),
        })
    }
}
