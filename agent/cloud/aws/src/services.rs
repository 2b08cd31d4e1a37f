//! Signed HTTP calls to AWS services of which only one or two actions are needed, so that their SDK
//! crates need not be linked.

use aws_sdk_autoscaling::config::endpoint::{DefaultResolver, Params, ResolveEndpoint};
use mtxfleet_leader::cloud::{CALL_TIMEOUT, CloudError};
use mtxfleet_wire::with_causes;
use reqwest::Method;
use serde_json::Value;

use crate::aws::Aws;
use crate::errors::{self, ServiceError};
use crate::signing::Signer;
use crate::storage::element;

impl Aws {
    /// Calls a service that uses the JSON protocol. `target` is the value of the `X-Amz-Target`
    /// header.
    pub(crate) async fn post_json(
        &self,
        action: &str,
        target: &str,
        body: &Value,
    ) -> Result<String, ServiceError> {
        let headers = [
            ("content-type", "application/x-amz-json-1.1"),
            ("x-amz-target", target),
        ];
        self.post(action, &headers, body.to_string()).await
    }

    /// Sends a signed POST request and returns the response body. `action` is the IAM action name,
    /// whose prefix selects the service for both the URL and the signature.
    ///
    /// # Errors
    /// Fails if the request fails or is rejected. The error never contains `body`.
    pub(crate) async fn post(
        &self,
        action: &str,
        headers: &[(&str, &str)],
        body: String,
    ) -> Result<String, ServiceError> {
        let failed = |why: String| CloudError::Failed(format!("{action}: {why}"));
        let settings = self.settings();
        let region = &settings.machine.region;
        let service = action.split(':').next().unwrap_or_default();
        let real = address(service, region).await.map_err(failed)?;
        let url = settings
            .endpoints
            .other(&real)
            .map_err(|error| failed(error.to_string()))?;
        let signer = Signer {
            credentials: self.credentials().await?,
            region,
            service,
            now: (settings.wall)(),
        };
        let request_error = |error: reqwest::Error| failed(with_causes(&error.without_url()));
        let request = signer
            .request(
                &self.metadata().client,
                Method::POST,
                &url,
                headers,
                Some(&body),
            )
            .map_err(failed)?;

        let answer = request
            .timeout(CALL_TIMEOUT)
            .body(body)
            .send()
            .await
            .map_err(request_error)?;
        let status = answer.status();
        let text = answer.text().await.map_err(request_error)?;
        if status.is_success() {
            return Ok(text);
        }

        // Extract the error code, such as `AccessDeniedException`. EC2 returns it in XML instead of
        // JSON.
        let refusal: Value = serde_json::from_str(&text).unwrap_or_default();
        let code = refusal["__type"]
            .as_str()
            .or_else(|| element(&text, "Code"))
            .unwrap_or_default();
        if errors::is_stale(code) {
            self.forget_credentials();
        }
        Err(ServiceError {
            code: code.rsplit('#').next().map(str::to_owned),
            error: failed(format!("{status} {code}").trim_end().to_owned()),
        })
    }
}

/// Returns the URL of a service. The domain depends on the region's partition, so it is taken from
/// the SDK's Auto Scaling endpoint.
pub(crate) async fn address(service: &str, region: &str) -> Result<String, String> {
    let parameters = Params::builder()
        .region(region)
        .build()
        .map_err(|error| error.to_string())?;
    let known = DefaultResolver::new();
    let autoscaling = ResolveEndpoint::resolve_endpoint(&known, &parameters)
        .await
        .map_err(|error| error.to_string())?;
    Ok(format!(
        "{}/",
        autoscaling
            .url()
            .replacen("autoscaling", service, 1)
            .trim_end_matches('/')
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn address_uses_the_domain_of_its_partition() {
        for (region, ending) in [
            ("eu-central-1", "amazonaws.com"),
            ("us-gov-west-1", "amazonaws.com"),
            ("cn-northwest-1", "amazonaws.com.cn"),
            ("eusc-de-east-1", "amazonaws.eu"),
        ] {
            let address = address("secretsmanager", region).await;
            assert_eq!(
                address,
                Ok(format!("https://secretsmanager.{region}.{ending}/"))
            );
        }
    }
}
