//! The instance's metadata service, version 2: a token first, then texts by path
//! ([AWS](https://docs.aws.amazon.com/AWSEC2/latest/UserGuide/configuring-instance-metadata-service.html)).

use std::time::Duration;

use reqwest::{Client, StatusCode};
use tokio::sync::Mutex;

use crate::endpoints::Resolved;

/// It stands beside the machine: an answer takes a millisecond.
const ANSWERS_WITHIN: Duration = Duration::from_secs(1);
/// The longest that a token may last; one that has ended is answered 401, and another is asked for then.
const TOKEN_SECONDS: &str = "21600";

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MetadataError {
    #[error("the metadata service does not answer: {0}")]
    Away(String),
    #[error("the metadata service gives no token (HTTP {0}), so it speaks version 1 only; version 2 is needed")]
    NoToken(u16),
    #[error("the metadata service is switched off for this instance; launch it with HttpEndpoint=enabled")]
    Off,
    #[error("the metadata service answers HTTP {status} for {path}")]
    Odd { status: u16, path: String },
    /// It has no such thing, and nothing goes on without.
    #[error("the metadata service has no {0}")]
    Missing(String),
}

#[derive(Debug)]
pub struct Metadata {
    /// Without a proxy, and so for AWS's services, too.
    pub(crate) client: Client,
    url: String,
    token: Mutex<Option<String>>,
}

impl Metadata {
    /// # Errors
    /// When the HTTP client cannot be made.
    pub fn new(endpoints: &Resolved) -> reqwest::Result<Self> {
        let client = Client::builder().timeout(ANSWERS_WITHIN).no_proxy().build()?;
        Ok(Self { client, url: endpoints.metadata.clone(), token: Mutex::default() })
    }

    /// The text under `/latest/`; `None` where there is none.
    ///
    /// # Errors
    /// [`MetadataError`]; the next call may do better.
    pub async fn get(&self, path: &str) -> Result<Option<String>, MetadataError> {
        let mut token = self.token.lock().await;
        let mut is_new = false;
        loop {
            let valid = match &*token {
                Some(valid) => valid.clone(),
                None => {
                    is_new = true;
                    token.insert(self.ask_token().await?).clone()
                }
            };
            let request = self.client.get(format!("{}/latest/{path}", self.url));
            let answer = request.header("X-aws-ec2-metadata-token", valid).send().await.map_err(away)?;
            match answer.status() {
                StatusCode::OK => return answer.text().await.map(Some).map_err(away),
                StatusCode::NOT_FOUND => return Ok(None),
                StatusCode::FORBIDDEN => return Err(MetadataError::Off),
                StatusCode::UNAUTHORIZED if !is_new => *token = None,
                status => {
                    *token = None;
                    return Err(MetadataError::Odd { status: status.as_u16(), path: path.to_owned() });
                }
            }
        }
    }

    /// What an instance cannot be without.
    ///
    /// # Errors
    /// As [`Metadata::get`], and [`MetadataError::Missing`].
    pub async fn need(&self, path: &str) -> Result<String, MetadataError> {
        let text = self.get(path).await?.map(|text| text.trim().to_owned()).filter(|text| !text.is_empty());
        text.ok_or_else(|| MetadataError::Missing(path.to_owned()))
    }

    async fn ask_token(&self) -> Result<String, MetadataError> {
        let request = self.client.put(format!("{}/latest/api/token", self.url));
        let answer =
            request.header("X-aws-ec2-metadata-token-ttl-seconds", TOKEN_SECONDS).send().await.map_err(away)?;
        match answer.status() {
            StatusCode::OK => answer.text().await.map_err(away),
            StatusCode::FORBIDDEN => Err(MetadataError::Off),
            status => Err(MetadataError::NoToken(status.as_u16())),
        }
    }
}

/// Without the URL, which every error of this client names.
fn away(error: reqwest::Error) -> MetadataError {
    MetadataError::Away(mtxfleet_wire::with_causes(&error.without_url()))
}
