//! The `local` driver, which calls the HTTP API of `mtxfleet local-cloud`.

use mtxfleet_leader::cloud::{CloudCall, CloudError, CloudResponse};
use mtxfleet_wire::Role;
use reqwest::{Client, StatusCode};
use serde::Deserialize;
use serde_json::json;
use url::Url;

use super::{Driver, Listing};

#[derive(Debug, Clone)]
pub(super) struct Local {
    client: Client,
    /// The base URL, without a trailing slash.
    url: String,
}

#[derive(Debug, Deserialize)]
struct ErrorBody {
    error: String,
}

impl Local {
    pub(super) fn new(url: &Url) -> anyhow::Result<Self> {
        // Do not pool connections. Calls are rare, and a call on a connection that has since closed
        // would fail.
        let client = mtxfleet_sys::agent_credentials::direct()
            .pool_max_idle_per_host(0)
            .build()?;
        Ok(Self {
            client,
            url: url.as_str().trim_end_matches('/').to_owned(),
        })
    }
}

#[async_trait::async_trait]
impl Driver for Local {
    async fn call(&self, role: Role, call: &CloudCall) -> Result<CloudResponse, CloudError> {
        let group = format!("{}/v1/groups/{role}", self.url);
        let request = match call {
            CloudCall::Describe => self.client.get(group),
            CloudCall::SetDesired { desired } => self
                .client
                .put(format!("{group}/desired"))
                .json(&json!({ "desired": desired })),
            CloudCall::End {
                instance,
                decrement,
            } => {
                let body = json!({ "instance": instance, "decrement": decrement });
                self.client.post(format!("{group}/end")).json(&body)
            }
        };

        let failed = |error: reqwest::Error| {
            CloudError::Failed(format!("no response from {}: {error}", self.url))
        };
        let answer = request.send().await.map_err(failed)?;
        let status = answer.status();
        let body = answer.text().await.map_err(failed)?;
        if status.is_success() {
            return match call {
                CloudCall::Describe => serde_json::from_str::<Listing>(&body)
                    .map_err(|error| {
                        CloudError::Failed(format!(
                            "cannot parse the local cloud's listing: {error}"
                        ))
                    })?
                    .validate(role),
                _ => Ok(CloudResponse::Done),
            };
        }

        let why = serde_json::from_str::<ErrorBody>(&body)
            .map_or_else(|_| status.to_string(), |refusal| refusal.error);
        Err(match status {
            StatusCode::TOO_MANY_REQUESTS => CloudError::Throttled(why),
            StatusCode::CONFLICT => CloudError::Refused(why),
            _ => CloudError::Failed(why),
        })
    }
}
