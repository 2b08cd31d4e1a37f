//! A client for version 2 of the instance metadata service (IMDSv2). It fetches a session token and
//! then reads values by path
//! ([AWS](https://docs.aws.amazon.com/AWSEC2/latest/UserGuide/configuring-instance-metadata-service.html)).

use std::time::Duration;

use reqwest::{Client, StatusCode};
use tokio::sync::Mutex;

use crate::endpoints::Resolved;

/// The request timeout. The service is local and normally responds within a millisecond.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The requested lifetime of an IMDSv2 session token, which is the maximum that AWS allows. An
/// expired token causes a 401 response, after which a new token is fetched.
const TOKEN_SECONDS: &str = "21600";

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MetadataError {
    #[error("the metadata service is not responding: {0}")]
    Unreachable(String),
    #[error(
        "the metadata service returned no token (HTTP {0}); it seems to support only IMDSv1, \
         but IMDSv2 is required"
    )]
    NoToken(u16),
    #[error(
        "the metadata service is disabled for this instance; launch it with HttpEndpoint=enabled"
    )]
    Off,
    #[error("the metadata service returned HTTP {status} for {path}")]
    UnexpectedStatus { status: u16, path: String },
    /// A required value is missing.
    #[error("the metadata service has no {0}")]
    Missing(String),
}

#[derive(Debug)]
pub struct Metadata {
    /// An HTTP client that bypasses proxies. Calls to other AWS services reuse it.
    pub(crate) client: Client,
    url: String,
    token: Mutex<Option<String>>,
}

impl Metadata {
    /// # Errors
    /// Fails if the HTTP client cannot be created.
    pub fn new(endpoints: &Resolved) -> reqwest::Result<Self> {
        let client = Client::builder().timeout(TIMEOUT).no_proxy().build()?;
        Ok(Self {
            client,
            url: endpoints.metadata.clone(),
            token: Mutex::default(),
        })
    }

    /// Returns the value at `path` under `/latest/`, or `None` if it does not exist.
    ///
    /// # Errors
    /// Returns a [`MetadataError`], which may be temporary.
    pub async fn get(&self, path: &str) -> Result<Option<String>, MetadataError> {
        let mut token = self.token.lock().await;
        let mut is_new = false;
        loop {
            let valid = match &*token {
                Some(valid) => valid.clone(),
                None => {
                    is_new = true;
                    token.insert(self.fetch_token().await?).clone()
                }
            };
            let request = self.client.get(format!("{}/latest/{path}", self.url));
            let answer = request
                .header("X-aws-ec2-metadata-token", valid)
                .send()
                .await
                .map_err(unreachable_error)?;

            match answer.status() {
                StatusCode::OK => return answer.text().await.map(Some).map_err(unreachable_error),
                StatusCode::NOT_FOUND => return Ok(None),
                StatusCode::FORBIDDEN => return Err(MetadataError::Off),
                StatusCode::UNAUTHORIZED if !is_new => *token = None,
                status => {
                    *token = None;
                    return Err(MetadataError::UnexpectedStatus {
                        status: status.as_u16(),
                        path: path.to_owned(),
                    });
                }
            }
        }
    }

    /// Returns a value that must exist.
    ///
    /// # Errors
    /// Returns the errors of [`Metadata::get`], or [`MetadataError::Missing`].
    pub async fn require(&self, path: &str) -> Result<String, MetadataError> {
        let text = self
            .get(path)
            .await?
            .map(|text| text.trim().to_owned())
            .filter(|text| !text.is_empty());
        text.ok_or_else(|| MetadataError::Missing(path.to_owned()))
    }

    async fn fetch_token(&self) -> Result<String, MetadataError> {
        let request = self.client.put(format!("{}/latest/api/token", self.url));
        let answer = request
            .header("X-aws-ec2-metadata-token-ttl-seconds", TOKEN_SECONDS)
            .send()
            .await
            .map_err(unreachable_error)?;
        match answer.status() {
            StatusCode::OK => answer.text().await.map_err(unreachable_error),
            StatusCode::FORBIDDEN => Err(MetadataError::Off),
            status => Err(MetadataError::NoToken(status.as_u16())),
        }
    }
}

/// Converts a request error. The URL is removed because it would be repeated in every error.
fn unreachable_error(error: reqwest::Error) -> MetadataError {
    MetadataError::Unreachable(mtxfleet_wire::with_causes(&error.without_url()))
}
