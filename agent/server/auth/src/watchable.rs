//! Finds the streams that a client may watch, for the list of cameras in the browser.

use std::net::IpAddr;
use std::sync::atomic::Ordering;

use futures::future::join_all;

use crate::{AuthRequest, Authenticator};

/// An authentication server decides on one stream per request. This many are sent at a time.
const MAX_CONCURRENT_REQUESTS: usize = 8;

#[derive(Debug, PartialEq, Eq)]
pub enum Watchable {
    /// The list may be empty if the client is known.
    Streams(Vec<String>),
    /// The credentials are missing or wrong.
    Refused,
    /// The authentication server did not respond.
    Unknown,
}

impl Authenticator {
    /// Selects the `streams` for which `request` would be allowed. The password is verified once,
    /// however many streams there are.
    pub async fn watchable(&self, request: &AuthRequest, streams: &[String]) -> Watchable {
        let rules = self.rules();
        let named = rules.users.iter().filter(|user| user.name == request.user);
        let hashes: Vec<String> = named.filter_map(|user| user.password.clone()).collect();
        if hashes.is_empty() && !request.password.is_empty() {
            // Hash anyway, so that the response time does not reveal which user names exist.
            let any = rules.users.iter().find_map(|user| user.password.clone());
            self.recordings_verifier
                .matching(Vec::from_iter(any), &request.password)
                .await;
        }
        let valid = self
            .recordings_verifier
            .matching(hashes, &request.password)
            .await;
        let entries: Vec<_> = rules
            .users
            .iter()
            .filter(|user| {
                user.matches_client(request)
                    && user
                        .password
                        .as_ref()
                        .is_none_or(|hash| valid.contains(hash))
            })
            .collect();

        let has_credentials = !request.token.is_empty();
        let mut is_known = entries
            .iter()
            .any(|user| user.password.is_some() || !has_credentials && user.may_watch_something());
        let may_ask_server = rules.http.is_some() && !self.has_fleet_password(request, true).await;
        let unanswered = self.counts.unanswered.load(Ordering::Relaxed);

        let mut allowed = Vec::new();
        for batch in streams.chunks(MAX_CONCURRENT_REQUESTS) {
            let mut requests = Vec::new();
            for stream in batch {
                requests.push(AuthRequest {
                    path: stream.clone(),
                    ..request.clone()
                });
            }
            let answers = join_all(
                requests
                    .iter()
                    .map(|request| self.is_allowed_externally(request, may_ask_server)),
            )
            .await;
            if may_ask_server && self.counts.unanswered.load(Ordering::Relaxed) != unanswered {
                return Watchable::Unknown;
            }

            for (request, is_external) in requests.into_iter().zip(answers) {
                is_known |= is_external;
                if is_external || entries.iter().any(|user| user.may(&request)) {
                    allowed.push(request.path);
                }
            }
        }

        if is_known {
            Watchable::Streams(allowed)
        } else {
            Watchable::Refused
        }
    }

    async fn is_allowed_externally(&self, request: &AuthRequest, may_ask_server: bool) -> bool {
        self.rules().external_networks.allow(request)
            && (self.has_token(request).await
                || may_ask_server && self.send_to_auth_server(request).await)
    }

    /// Whether `access.balancers` lists the address, so that it may report its clients' addresses.
    pub fn is_balancer(&self, address: IpAddr) -> bool {
        self.rules()
            .balancers
            .iter()
            .any(|network| network.contains(address))
    }
}
