//! Session grants let a balancer move a client without presenting its credentials again.
//!
//! A single MediaMTX authenticates a client once. Its token may then expire, and the authentication
//! server may go down. A grant records that first decision. It is a password that is signed with
//! the cluster key, and is valid for one user name, action and stream. The balancer renews it while
//! the client stays connected. Users in the fleet settings get no grant, so removing them works as
//! usual.

use std::net::IpAddr;
use std::sync::PoisonError;
use std::time::Duration;

use mtxfleet_config_reader::ClusterKey;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{
    BasicCredentials, GRANT_PARAMETER, GRANT_PREFIX, GrantRequest, GrantView, UnixMillis,
};
use serde_json::json;

use super::password::constant_time_eq;
use super::{AuthRequest, Authenticator};

/// How long MediaMTX accepts a grant. A balancer renews the grant just before each connection.
const VALID_FOR: Duration = Duration::from_secs(60);

/// How long a grant is accepted together with the worker token. This covers several missed renewals
/// and a difference between the nodes' clocks.
const RENEWABLE_FOR: Duration = Duration::from_secs(900);

impl Authenticator {
    /// Sets the keys that verify grants. The first one also signs them.
    pub fn set_grant_keys(&self, keys: Vec<ClusterKey>) {
        *self
            .grant_keys
            .write()
            .unwrap_or_else(PoisonError::into_inner) = keys;
    }

    /// Authenticates a balancer's client or renews its grant. `caller` is the balancer's address.
    pub async fn grant(
        &self,
        client: GrantRequest,
        caller: Option<IpAddr>,
        now: UnixMillis,
    ) -> GrantView {
        let request = self.request_for(client, caller);
        let is_allowed = if request.password.starts_with(GRANT_PREFIX) {
            self.verify(&request.password, &request, now, RENEWABLE_FOR)
        } else if self.is_member(&request) || self.is_user(&request, false).await {
            return GrantView::default();
        } else {
            self.is_external_user(&request, false).await
        };

        let password = self
            .sign(&request, now)
            .into_iter()
            .next()
            .filter(|_| is_allowed);
        GrantView {
            grant: password.map(|password| BasicCredentials {
                user: request.user,
                password,
            }),
            refused: !is_allowed,
        }
    }

    /// Whether the request has a valid grant, as its password or in its query. A local request to
    /// read has already shown the worker token.
    pub(super) fn has_grant(&self, request: &AuthRequest, is_local: bool) -> bool {
        let lifetime = if is_local { RENEWABLE_FOR } else { VALID_FOR };
        let is_valid = |grant: &str| self.verify(grant, request, Clock::wall(), lifetime);
        let may_use_query = is_local
            || request
                .rest
                .get("protocol")
                .is_some_and(|protocol| protocol == "rtmp");

        !is_local && is_valid(&request.password)
            || may_use_query
                && request
                    .parameter(GRANT_PARAMETER)
                    .is_some_and(|grant| is_valid(&grant))
    }

    fn verify(
        &self,
        grant: &str,
        request: &AuthRequest,
        now: UnixMillis,
        lifetime: Duration,
    ) -> bool {
        let issued = grant
            .strip_prefix(GRANT_PREFIX)
            .and_then(|rest| rest.split_once('.')?.0.parse().ok());
        let Some(issued) = issued.map(UnixMillis) else {
            return false;
        };

        let matches = |expected: &String| constant_time_eq(expected.as_bytes(), grant.as_bytes());
        now.since(issued).max(issued.since(now)) <= lifetime
            && self.sign(request, issued).iter().any(matches)
    }

    /// Returns the grant under each key. Changing the settings of external authentication
    /// invalidates it.
    fn sign(&self, request: &AuthRequest, issued: UnixMillis) -> Vec<String> {
        let rules = self.rules();
        let server = rules.http.as_ref().map(|(url, _)| url.as_str());
        let tokens = rules
            .tokens
            .as_ref()
            .map(|(jwt, _)| (jwt.jwks.as_str(), &jwt.issuer, &jwt.audience, &jwt.claim));
        let scope = json!([
            request.user,
            request.action,
            request.path,
            issued.0,
            server,
            tokens
        ])
        .to_string();

        let keys = self
            .grant_keys
            .read()
            .unwrap_or_else(PoisonError::into_inner);
        keys.iter()
            .map(|key| format!("{GRANT_PREFIX}{}.{}", issued.0, key.grant_signature(&scope)))
            .collect()
    }

    /// Builds the request that MediaMTX would send for this client.
    fn request_for(&self, client: GrantRequest, caller: Option<IpAddr>) -> AuthRequest {
        let is_balancer = caller.is_some_and(|caller| {
            self.rules()
                .balancers
                .iter()
                .any(|network| network.contains(caller))
        });
        let address = client
            .address
            .parse()
            .ok()
            .filter(|_| is_balancer)
            .or(caller);
        let mut request = AuthRequest {
            ip: address
                .map(|address| address.to_canonical().to_string())
                .unwrap_or_default(),
            user: client.user,
            token: client.password.clone(),
            password: client.password,
            action: if client.publishes { "publish" } else { "read" }.to_owned(),
            path: client.stream,
            ..AuthRequest::default()
        }
        .with_details(
            if client.is_rtmp { "rtmp" } else { "rtsp" },
            &client.query,
            &client.user_agent,
        );

        request
            .rest
            .insert("id".to_owned(), uuid::Uuid::new_v4().to_string().into());
        if request.token.is_empty() {
            request.token = request
                .parameter("token")
                .or_else(|| request.parameter("jwt"))
                .unwrap_or_default();
        }
        request
    }
}
