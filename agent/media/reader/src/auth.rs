//! Authenticates requests for recordings with the worker token. If the fleet is in strict mode, the
//! agent also requires the worker's RTSP credentials.
//!
//! The agent then serves only the streams that those credentials may read.

use std::sync::atomic::Ordering::Relaxed;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mtxfleet_wire::{CREDENTIALS_HEADER, QUERY_HEADER};
use reqwest::{RequestBuilder, Response};

use crate::config::{CheckedConfig, Credentials};

/// Sends a request with the worker token. The RTSP credentials are added only after an agent has
/// asked for them, because the connection to agents may be unencrypted even if RTSP uses TLS.
pub(crate) async fn send(
    settings: &CheckedConfig,
    request: RequestBuilder,
) -> reqwest::Result<Response> {
    let Some(token) = settings.token() else {
        return request.send().await;
    };
    let request = request.bearer_auth(token);
    if let Some(without) = request
        .try_clone()
        .filter(|_| !settings.sends_credentials.load(Relaxed))
    {
        let answer = without.header(CREDENTIALS_HEADER, "").send().await?;
        if !answer.headers().contains_key(CREDENTIALS_HEADER) {
            return Ok(answer);
        }
        settings.sends_credentials.store(true, Relaxed);
    }

    let (request, credentials) = match settings
        .given
        .connector
        .as_ref()
        .and_then(|connector| connector.viewer())
    {
        Some((leg_credentials, from)) => (
            request
                .header(QUERY_HEADER, leg_credentials.query)
                .header("x-forwarded-for", from.to_string()),
            leg_credentials.login,
        ),
        None => (request, settings.current_credentials()),
    };

    let basic = |Credentials { user, password }| {
        format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
    };
    request
        .header(
            CREDENTIALS_HEADER,
            credentials.map(basic).unwrap_or_default(),
        )
        .send()
        .await
}
