//! HTTP helpers for requests from a worker to the fleet's agents.

use std::time::Duration;

use mtxfleet_tls::{Trusted, trusting};
use mtxfleet_wire::CLIENT_IDLE_TIMEOUT;
use serde::de::DeserializeOwned;
use url::Url;

use crate::config::Trust;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay between starting requests to successive agents.
const NEXT_AFTER: Duration = Duration::from_millis(200);

/// The timeout for each request to an agent.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum response size in bytes. A list of 10,000 streams is about 4 MiB.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// The maximum length of an error reason, in characters.
const MAX_REASON_CHARS: usize = 300;

/// Builds the HTTP client for agents. For `https://`, it trusts the configured CA certificates in
/// addition to the system's.
pub(crate) fn http_client(trust: &Trust) -> reqwest::Result<reqwest::Client> {
    // The application may already have installed another crypto provider. Any provider works, so
    // the error is ignored.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = || {
        reqwest::Client::builder()
            .no_proxy()
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(CLIENT_IDLE_TIMEOUT)
    };
    let Trust::Authorities(file) = trust else {
        // Every stream builds a client. This configuration loads the system's root certificates
        // once, on first use.
        return builder()
            .tls_backend_preconfigured(trusting(Trusted::Also(Vec::new())))
            .build();
    };

    let own = reqwest::Certificate::from_pem_bundle(&mtxfleet_wire::decode_pem(
        std::fs::read(file).unwrap_or_default(),
    ))?;

    // A minimal container has no system CA certificates, and plain HTTP does not need them.
    builder()
        .tls_certs_merge(own)
        .build()
        .or_else(|_| builder().tls_certs_only([]).build())
}

/// Returns the first successful response. Requests are staggered by `NEXT_AFTER`, so an unreachable
/// agent causes little delay.
pub(crate) async fn first_of<'a, T, F: Future<Output = Result<T, String>>>(
    agents: &'a [Url],
    ask: impl Fn(&'a Url) -> F,
) -> Result<T, String> {
    if agents.is_empty() {
        return Err("no agent is configured".to_owned());
    }
    let asked: Vec<_> = agents
        .iter()
        .map(ask)
        .zip(0..)
        .map(|(asked, before)| {
            Box::pin(async move {
                tokio::time::sleep(NEXT_AFTER * before).await;
                asked.await
            })
        })
        .collect();
    Ok(futures::future::select_ok(asked).await?.0)
}

/// Builds the URL `/v1/{what}` on an agent.
pub(crate) fn url(agent: &Url, what: &str) -> String {
    format!("{}/v1/{what}", agent.as_str().trim_end_matches('/'))
}

/// Sends `GET /v1/{what}` to an agent and parses the JSON response.
pub(crate) async fn get<T: DeserializeOwned>(
    http: &reqwest::Client,
    agent: &Url,
    what: &str,
) -> Result<T, String> {
    let asked = async {
        let mut answer = http
            .get(url(agent, what))
            .send()
            .await?
            .error_for_status()?;
        let mut body = Vec::new();
        while let Some(bytes) = answer.chunk().await? {
            body.extend_from_slice(&bytes);
            if body.len() > MAX_RESPONSE_BYTES {
                break;
            }
        }

        Ok::<_, reqwest::Error>(body)
    };

    let body = tokio::time::timeout(REQUEST_TIMEOUT, asked)
        .await
        .map_err(|_| format!("no answer in {REQUEST_TIMEOUT:?}"))?;
    serde_json::from_slice(&body.map_err(|error| error.to_string())?)
        .map_err(|error| error.to_string())
}

/// Extracts the reason from an error response. Agents send problem details (RFC 9457), but a proxy
/// may send any text.
pub(crate) fn reason(answer: &str) -> String {
    let problem: Option<serde_json::Value> = serde_json::from_str(answer).ok();
    let detail = problem
        .as_ref()
        .and_then(|problem| problem["detail"].as_str().or(problem["error"].as_str()));
    detail
        .unwrap_or(answer)
        .trim()
        .chars()
        .take(MAX_REASON_CHARS)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_builds_without_system_certificates() {
        const FILE: &str = "SSL_CERT_FILE";
        const NONE: &str = "/dev/null";
        if std::env::var_os(FILE).is_some_and(|file| file == NONE) {
            let _ = rustls::crypto::ring::default_provider().install_default();
            assert!(
                reqwest::Client::builder().build().is_err(),
                "the system still has CA certificates"
            );
            http_client(&Trust::Machine).expect("a client");
            return;
        }

        // Run this test again in a process that finds no CA certificates.
        let name = "agent::tests::client_builds_without_system_certificates";
        let mut again = std::process::Command::new(std::env::current_exe().expect("this test"));
        again
            .args(["--exact", name])
            .env(FILE, NONE)
            .env_remove("SSL_CERT_DIR");

        let output = again.output().expect("it runs");
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && said.contains("1 passed"),
            "{said}"
        );
    }
}
