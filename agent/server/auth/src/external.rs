//! Decides on the clients of the authentication server, and those with a JSON Web Token.

use std::collections::BTreeSet;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;

use mtxfleet_config_reader::Credentials;
use mtxfleet_tls::proof;
use mtxfleet_wire::{GRANT_PREFIX, REFUSED_PARAMETER};
use reqwest::header::CONTENT_TYPE;
use reqwest::{StatusCode, redirect};
use url::Url;

use crate::{ApiUser, AuthRequest, Authenticator, password};

impl Authenticator {
    /// Sets the tokens with which balancers sign the addresses of SRT clients.
    pub fn set_balancer_tokens(&self, tokens: Vec<String>) {
        *self
            .balancer_tokens
            .write()
            .unwrap_or_else(PoisonError::into_inner) = tokens;
    }

    /// Sets the users of the control API, whose passwords the authentication server must not get.
    pub fn set_api_users(&self, users: Vec<ApiUser>) {
        *self
            .api_users
            .write()
            .unwrap_or_else(PoisonError::into_inner) = users;
    }

    pub(super) async fn is_external_user(&self, request: &AuthRequest, is_local: bool) -> bool {
        let mut request = request.clone();
        if request.text("protocol") == "srt"
            && request.address().is_some_and(|from| self.is_balancer(from))
        {
            request.is_proxied = self.restore_srt_address(&mut request).is_none();
            if request.is_proxied {
                // The authentication server would decide by the balancer's address.
                return self.rules().external_networks.allow(&request)
                    && self.has_token(&request).await;
            }
        }

        // The authentication server must not grant a proxy's permissions to its clients.
        if request.is_proxied {
            request.ip.clear();
        }
        request.parameter(REFUSED_PARAMETER).is_none()
            && self.rules().external_networks.allow(&request)
            && (self.has_token(&request).await || self.ask_auth_server(&request, is_local).await)
    }

    /// Moves the address that a balancer has appended to the query into the field `ip`.
    fn restore_srt_address(&self, request: &mut AuthRequest) -> Option<()> {
        let query = request.text("query").to_owned();
        let (of_client, last) = query.rsplit_once('&').unwrap_or(("", &query));
        let tokens = self
            .balancer_tokens
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        request.ip = tokens
            .iter()
            .find_map(|token| proof::verify_client_address(token, last))?
            .to_string();
        request.rest.insert("query".to_owned(), of_client.into());
        Some(())
    }

    /// Whether the request has a password or a token of the fleet, even if that has expired or is
    /// not valid for this stream or action.
    pub(super) async fn has_fleet_password(&self, request: &AuthRequest, is_local: bool) -> bool {
        let rules = self.rules();
        let is_internal = |member: &Credentials| {
            password::constant_time_eq(member.password.as_bytes(), request.password.as_bytes())
        };
        if request.password.starts_with(GRANT_PREFIX)
            || rules.fleet.iter().any(is_internal)
            || self.has_fleet_token(request)
        {
            return true;
        }

        !self
            .verifier_for(is_local)
            .matching(self.password_hashes(&request.user), &request.password)
            .await
            .is_empty()
    }

    fn has_fleet_token(&self, request: &AuthRequest) -> bool {
        let tokens = self
            .balancer_tokens
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        let sent = [&request.password, &request.token];
        sent.into_iter()
            .filter(|sent| !sent.is_empty())
            .any(|sent| {
                tokens
                    .iter()
                    .any(|token| password::constant_time_eq(token.as_bytes(), sent.as_bytes()))
            })
    }

    fn password_hashes(&self, user: &str) -> Vec<String> {
        let rules = self.rules();
        let api_users = self
            .api_users
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        let valid = rules
            .users
            .iter()
            .filter_map(|entry| Some((&entry.name, entry.password.as_ref()?)));
        let hashes: BTreeSet<&String> = valid
            .chain(rules.expired_logins.iter().map(|(name, hash)| (name, hash)))
            .chain(api_users.iter().map(|entry| (&entry.name, &entry.password)))
            .filter(|(name, hash)| *name == user && !hash.is_empty())
            .map(|(_, hash)| hash)
            .collect();
        hashes.into_iter().cloned().collect()
    }

    pub(super) async fn has_token(&self, request: &AuthRequest) -> bool {
        match &self.rules().tokens {
            Some((_, tokens)) if !request.token.is_empty() => tokens.allow(request).await,
            _ => false,
        }
    }

    async fn ask_auth_server(&self, request: &AuthRequest, is_local: bool) -> bool {
        self.rules().http.is_some()
            && !self.has_fleet_password(request, is_local).await
            && self.send_to_auth_server(request).await
    }

    /// The caller must have checked that the request has no password of the fleet.
    pub(super) async fn send_to_auth_server(&self, request: &AuthRequest) -> bool {
        let Some((http, last_error)) = self.rules().http.clone() else {
            return false;
        };

        let Ok(body) = serde_json::to_vec(request) else {
            return false;
        };

        let answer = self
            .client
            .post(http)
            .header(CONTENT_TYPE, "application/json")
            .body(body)
            .send()
            .await;
        let answer = answer.and_then(|answer| match answer.status() {
            // These statuses come from a proxy that cannot reach the authentication server.
            StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT => answer.error_for_status(),
            _ => Ok(answer),
        });

        match answer {
            Ok(answer) => {
                last_error.note(None);
                answer.status().is_success()
            }
            Err(error) => {
                self.counts.unanswered.fetch_add(1, Ordering::Relaxed);
                // Omit the URL from the error, because it may contain a secret.
                let error = mtxfleet_wire::with_causes(&error.without_url());
                tracing::warn!(
                    error,
                    "the authentication server (access.http) is not responding, so its users \
                     are rejected"
                );
                last_error.note(Some(error));
                false
            }
        }
    }
}

/// Follows only redirects that repeat the request at the same server, with the same path apart from
/// a final slash. Any other target could be a sign-in page, whose status 200 would admit the
/// client.
pub(super) fn follow_redirect(attempt: redirect::Attempt<'_>) -> redirect::Action {
    let repeats_request = matches!(
        attempt.status(),
        StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT
    );
    let endpoint = |url: &Url| (url.origin(), url.path().trim_end_matches('/').to_owned());
    let is_same_endpoint =
        matches!(attempt.previous(), [first] if endpoint(first) == endpoint(attempt.url()));
    if repeats_request && is_same_endpoint {
        return attempt.follow();
    }

    if !repeats_request {
        return attempt.stop();
    }
    let status = attempt.status().as_u16();
    attempt.error(format!(
        "the server redirects with status {status}; set access.http to the final URL"
    ))
}
