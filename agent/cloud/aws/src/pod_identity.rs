//! Obtains temporary credentials for a Kubernetes pod's own AWS identity. It supports the two
//! mechanisms that EKS configures with environment variables: IAM roles for service accounts, and
//! EKS Pod Identity.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aws_sdk_autoscaling::config::Credentials;
use aws_smithy_xml::decode::{Document, ScopedDecoder, try_data};
use futures::FutureExt as _;
use jiff::Timestamp;
use mtxfleet_wire::{UnixMillis, with_causes};
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE};
use serde::Deserialize;
use tokio::sync::Mutex;
use url::Url;

use crate::endpoints;

/// Credentials are renewed this long before they expire.
const RENEWAL_MARGIN: Duration = Duration::from_secs(5 * 60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A source of credentials with a cache that all clones share.
#[derive(Debug, Clone)]
pub struct PodIdentity {
    endpoint: Url,
    /// The kubelet rotates this token, so it is read for every request.
    token_file: PathBuf,
    /// The role to assume at STS. `None` means that `endpoint` is the EKS Pod Identity agent.
    role_arn: Option<String>,
    http: reqwest::Client,
    cached: Arc<Mutex<Option<(Credentials, UnixMillis)>>>,
    /// The region of the cluster, if the environment names it.
    pub region: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Issued {
    access_key_id: String,
    secret_access_key: String,
    token: String,
    expiration: String,
}

impl PodIdentity {
    /// Reads the pod's identity from the environment. Returns `None` if neither IAM roles for
    /// service accounts nor EKS Pod Identity is configured.
    ///
    /// # Errors
    ///
    /// Fails if an endpoint in the environment is invalid.
    pub fn from_env() -> Result<Option<Self>, String> {
        Self::from_variables(|name| std::env::var(name).ok().filter(|value| !value.is_empty()))
    }

    fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Result<Option<Self>, String> {
        let region = variable("AWS_REGION").or_else(|| variable("AWS_DEFAULT_REGION"));
        let web_identity = variable("AWS_ROLE_ARN").zip(variable("AWS_WEB_IDENTITY_TOKEN_FILE"));
        let agent = variable("AWS_CONTAINER_CREDENTIALS_FULL_URI")
            .zip(variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"));
        let (key, endpoint, token_file, role_arn) = match (web_identity, agent) {
            (Some((role_arn, token_file)), _) => {
                // The SDK computes endpoints from built-in rules, so this never waits.
                let default =
                    crate::services::address("sts", region.as_deref().unwrap_or("us-east-1"))
                        .now_or_never()
                        .ok_or("cannot determine the STS endpoint")??;
                let endpoint =
                    variable("AWS_ENDPOINT_URL_STS").or_else(|| variable("AWS_ENDPOINT_URL"));
                (
                    "AWS_ENDPOINT_URL_STS",
                    endpoint.unwrap_or(default),
                    token_file,
                    Some(role_arn),
                )
            }
            (None, Some((endpoint, token_file))) => (
                "AWS_CONTAINER_CREDENTIALS_FULL_URI",
                endpoint,
                token_file,
                None,
            ),
            (None, None) => return Ok(None),
        };

        let endpoint =
            Url::parse(&endpoint).map_err(|error| format!("{key} is not a valid URL: {error}"))?;
        endpoints::check(key, &endpoint).map_err(|error| error.to_string())?;
        let http = reqwest::Client::builder()
            .timeout(REQUEST_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none());

        // The Pod Identity agent has a link-local address, which no proxy can reach.
        let http = if role_arn.is_none() {
            http.no_proxy()
        } else {
            http
        };
        let http = http.build().map_err(|error| with_causes(&error))?;
        Ok(Some(Self {
            endpoint,
            token_file: token_file.into(),
            role_arn,
            http,
            cached: Arc::default(),
            region,
        }))
    }

    /// Returns valid credentials. If their renewal fails, the old ones are used until they expire.
    pub(crate) async fn credentials(&self, now: UnixMillis) -> Result<Credentials, String> {
        let mut cached = self.cached.lock().await;
        let valid = cached.clone().filter(|(_, expires)| *expires > now);
        match valid {
            Some((credentials, expires)) if expires.since(now) > RENEWAL_MARGIN => Ok(credentials),
            valid => match self.request().await {
                Ok(renewed) => Ok(cached.insert(renewed).0.clone()),
                Err(error) => valid.map(|(credentials, _)| credentials).ok_or(error),
            },
        }
    }

    async fn request(&self) -> Result<(Credentials, UnixMillis), String> {
        let token = tokio::fs::read_to_string(&self.token_file).await;
        let token =
            token.map_err(|error| format!("cannot read {}: {error}", self.token_file.display()))?;
        let request = match &self.role_arn {
            Some(role_arn) => {
                let form = url::form_urlencoded::Serializer::new(String::new())
                    .extend_pairs([
                        ("Action", "AssumeRoleWithWebIdentity"),
                        ("Version", "2011-06-15"),
                    ])
                    .extend_pairs([("RoleSessionName", "mtxfleet"), ("RoleArn", role_arn)])
                    .append_pair("WebIdentityToken", token.trim())
                    .finish();
                self.http
                    .post(self.endpoint.clone())
                    .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
                    .body(form)
            }
            None => self
                .http
                .get(self.endpoint.clone())
                .header(AUTHORIZATION, token.trim()),
        };

        let response = request.send().await.map_err(|error| with_causes(&error))?;
        let status = response.status();
        let body = response.text().await.map_err(|error| with_causes(&error))?;
        if !status.is_success() {
            let reason =
                xml_value(&body, "Message").unwrap_or_else(|| body.chars().take(200).collect());
            return Err(format!(
                "{} responded with {status}: {reason}",
                self.endpoint
            ));
        }

        let issued = if self.role_arn.is_some() {
            parse_sts(&body)
        } else {
            serde_json::from_str(&body).ok()
        };

        // Do not quote the response, which contains secrets.
        let invalid = || format!("cannot parse the credentials from {}", self.endpoint);
        let Issued {
            access_key_id,
            secret_access_key,
            token,
            expiration,
        } = issued.ok_or_else(invalid)?;
        let expires: Timestamp = expiration.parse().map_err(|_| invalid())?;
        let credentials = Credentials::new(
            access_key_id,
            secret_access_key,
            Some(token),
            None,
            "pod identity",
        );

        Ok((
            credentials,
            UnixMillis(expires.as_millisecond().max(0).cast_unsigned()),
        ))
    }
}

fn parse_sts(xml: &str) -> Option<Issued> {
    Some(Issued {
        access_key_id: xml_value(xml, "AccessKeyId")?,
        secret_access_key: xml_value(xml, "SecretAccessKey")?,
        token: xml_value(xml, "SessionToken")?,
        expiration: xml_value(xml, "Expiration")?,
    })
}

/// Returns the text of the first element with this name, at any depth.
fn xml_value(xml: &str, name: &str) -> Option<String> {
    fn find(parent: &mut ScopedDecoder<'_, '_>, name: &str) -> Option<String> {
        while let Some(mut child) = parent.next_tag() {
            if child.start_el().local() == name {
                return try_data(&mut child).ok().map(|text| text.trim().to_owned());
            }
            if let Some(found) = find(&mut child, name) {
                return Some(found);
            }
        }
        None
    }

    find(&mut Document::new(xml).root_element().ok()?, name)
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderMap, StatusCode};
    use axum::routing::{get, post};

    use super::*;

    /// The credentials of the mock servers expire one hour after the epoch.
    const EXPIRATION: &str = "1970-01-01T01:00:00Z";

    /// Issues credentials whose access key is the token, unless the token is `revoked`.
    async fn sts(form: String) -> (StatusCode, String) {
        assert!(
            form.contains("Action=AssumeRoleWithWebIdentity")
                && form.contains("RoleArn=arn%3Arole"),
            "{form}"
        );

        match form.rsplit_once("WebIdentityToken=").unwrap().1 {
            "revoked" => (
                StatusCode::FORBIDDEN,
                "<R><Error><Message>Not authorized</Message></Error></R>".to_owned(),
            ),
            token => {
                let fields = format!(
                    "<SessionToken>t</SessionToken><SecretAccessKey>s</SecretAccessKey>\
                     <Expiration>{EXPIRATION}</Expiration><AccessKeyId>{token}</AccessKeyId>"
                );
                (
                    StatusCode::OK,
                    format!(
                        "<R><Result><User><Id>1</Id></User><Credentials>{fields}</Credentials></Result></R>"
                    ),
                )
            }
        }
    }

    async fn agent(headers: HeaderMap) -> (StatusCode, String) {
        match headers["authorization"].to_str().unwrap() {
            "revoked" => (StatusCode::FORBIDDEN, "Not authorized".to_owned()),
            token => {
                let issued = serde_json::json!({
                    "AccessKeyId": token, "SecretAccessKey": "s", "Token": "t", "Expiration": EXPIRATION,
                });
                (StatusCode::OK, issued.to_string())
            }
        }
    }

    #[tokio::test]
    async fn credentials_are_cached_renewed_and_used_until_they_expire() {
        _ = rustls::crypto::ring::default_provider().install_default();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        tokio::spawn(async move {
            axum::serve(
                listener,
                axum::Router::new().route("/", post(sts).merge(get(agent))),
            )
            .await
        });

        let token_file = tempfile::NamedTempFile::new().unwrap();
        let file = token_file.path().to_str().unwrap();
        let service_account = [
            ("AWS_ROLE_ARN", "arn:role"),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", file),
            ("AWS_ENDPOINT_URL_STS", &url),
        ];
        let pod_identity = [
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*url),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", file),
        ];
        for variables in [&service_account[..], &pod_identity] {
            let variable = |name: &str| {
                variables
                    .iter()
                    .find(|(key, _)| *key == name)
                    .map(|(_, value)| (*value).to_owned())
            };
            let identity = PodIdentity::from_variables(variable).unwrap().unwrap();
            let key_at = async |minutes: u64, token: &str| {
                std::fs::write(file, token).unwrap();
                let credentials = identity.credentials(UnixMillis(minutes * 60_000)).await;
                credentials.map(|credentials| credentials.access_key_id().to_owned())
            };

            assert_eq!(key_at(0, "first").await.unwrap(), "first");
            assert_eq!(key_at(50, "second").await.unwrap(), "first");
            assert_eq!(key_at(56, "second").await.unwrap(), "second");
            assert_eq!(key_at(57, "revoked").await.unwrap(), "second");
            assert!(
                key_at(61, "revoked")
                    .await
                    .unwrap_err()
                    .ends_with("403 Forbidden: Not authorized")
            );
        }
    }

    #[test]
    fn sts_endpoint_is_in_the_partition_of_the_region() {
        _ = rustls::crypto::ring::default_provider().install_default();
        let variable = |name: &str| match name {
            "AWS_REGION" => Some("cn-north-1".to_owned()),
            "AWS_ROLE_ARN" | "AWS_WEB_IDENTITY_TOKEN_FILE" => Some("unused".to_owned()),
            _ => None,
        };

        // Tests may use only local endpoints, so the address may appear in an error instead.
        let outcome = PodIdentity::from_variables(variable);
        assert!(
            format!("{outcome:?}").contains("sts.cn-north-1.amazonaws.com.cn"),
            "{outcome:?}"
        );
    }
}
