//! Decides who may publish, watch and play recordings. MediaMTX supports only one authentication
//! method at a time, so it delegates to this crate when an authentication server or JSON Web Tokens
//! are configured. The agent's playback API uses it too.
//!
//! ```text
//!  MediaMTX (HTTP authentication) --POST--> Authenticator: 1. the fleet's internal credentials
//!                                                ^         2. [[access.user]]
//!  GET /v1/playback (user credentials) ----------+         3. JSON Web Tokens
//!                                                          4. access.http (request is forwarded)
//! ```
//! MediaMTX rejects every client while no process answers its requests. The agent and
//! `mtxfleet auth-fallback` therefore both listen on `access.auth_listen` with `SO_REUSEPORT`, and
//! Linux passes each connection to one of them.

mod api_access;
mod external;
mod external_networks;
#[doc(hidden)]
pub mod fuzzing;
mod grant;
mod jwt;
pub mod origin;
pub mod password;
mod request;
pub mod revocation;
mod rules;
mod server;
pub mod settings;
pub mod ticket;
mod verifier;
mod watchable;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

pub use api_access::{ApiAccess, ApiUser};
pub use external_networks::ExternalNetworks;
pub use mediamtx_config::Network;
use mtxfleet_config_reader::{ClusterKey, Credentials};
use mtxfleet_node::problems::kinds;
use mtxfleet_sys::last_error::{Finder, LastError};
use mtxfleet_sys::metrics;
use mtxfleet_sys::metrics::Collector;
use mtxfleet_wire::{Attempt, BasicCredentials, Mono, NodeId, Refusals};
pub use request::AuthRequest;
use reqwest::redirect;
pub use server::AuthListener;
pub use settings::{Access, JwtSettings};
use tokio::time::Instant;
use url::Url;
pub use watchable::Watchable;

use self::rules::User;
use self::verifier::Verifier;

/// The timeout for upstream requests. It is below MediaMTX's default `readTimeout` of 10 s for the
/// whole authentication.
const AUTH_TIMEOUT: Duration = Duration::from_secs(8);

/// How long a failure of the authentication server stays in the health summary. Rejected clients
/// retry sooner than this, and each retry either renews or clears the report.
const FAILURE_REPORT_DURATION: Duration = Duration::from_secs(300);

/// The maximum number of concurrent password checks for MediaMTX. Each takes a few milliseconds of
/// CPU time and 4 MiB.
const MAX_CONCURRENT_CHECKS: usize = 4;

/// The maximum number of concurrent password checks for the agent's playback API. The limit is
/// separate so that these checks cannot delay those for MediaMTX.
const MAX_CONCURRENT_LOCAL_CHECKS: usize = 2;

/// Decides authentication requests according to the `[access]` section.
#[derive(Debug)]
pub struct Authenticator {
    rules: RwLock<Arc<Rules>>,
    grant_keys: RwLock<Vec<ClusterKey>>,
    balancer_tokens: RwLock<Vec<String>>,
    api_users: RwLock<Vec<ApiUser>>,
    client: reqwest::Client,
    /// The client for fetching the JSON Web Key Set. Unlike `client`, it honours proxy settings.
    jwks: reqwest::Client,
    verifier: Verifier,
    recordings_verifier: Verifier,
    counts: Counts,
    refusals: Mutex<Refusals>,
    began: Instant,
}

/// The access rules from the current configuration.
#[derive(Debug, Default)]
struct Rules {
    fleet: Vec<Credentials>,
    users: Vec<User>,
    has_access_section: bool,
    balancers: Vec<Network>,
    external_networks: ExternalNetworks,
    expired_users: Vec<String>,
    expired_logins: Vec<(String, String)>,
    /// The URL at which MediaMTX reaches this authenticator, if external authentication is
    /// configured.
    own_url: Option<String>,
    tokens: Option<(JwtSettings, Arc<jwt::TokenVerifier>)>,
    http: Option<(Url, Arc<LastError>)>,
}

#[derive(Debug, Default)]
struct Counts {
    allowed: AtomicU64,
    refused: AtomicU64,
    /// Requests that were rejected because the authentication server did not respond.
    unanswered: AtomicU64,
}

impl Authenticator {
    /// Creates an authenticator. `access` is `None` if there is no `[access]` section. `fleet`
    /// lists the internal credentials that the fleet's nodes may use.
    ///
    /// # Errors
    ///
    /// Fails if an HTTP client cannot be created.
    pub fn new(access: Option<&Access>, fleet: Vec<Credentials>) -> reqwest::Result<Self> {
        let builder = || reqwest::Client::builder().timeout(AUTH_TIMEOUT);
        // Bypass proxies, which must not see passwords.
        let client = builder()
            .no_proxy()
            .redirect(redirect::Policy::custom(external::follow_redirect))
            .build()?;

        // Password hashing must not use every core. Leave one for video, even during a flood of
        // wrong passwords.
        let spare_cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() - 1);
        let authenticator = Self {
            rules: RwLock::default(),
            grant_keys: RwLock::default(),
            balancer_tokens: RwLock::default(),
            api_users: RwLock::default(),
            client,
            jwks: builder().build()?,
            verifier: Verifier::new(spare_cores.clamp(1, MAX_CONCURRENT_CHECKS)),
            recordings_verifier: Verifier::new(MAX_CONCURRENT_LOCAL_CHECKS),
            counts: Counts::default(),
            refusals: Mutex::default(),
            began: Instant::now(),
        };

        authenticator.reconfigure(access, fleet);
        Ok(authenticator)
    }

    /// Replaces the users and the fleet credentials. Without an `[access]` section, every client is
    /// accepted.
    pub fn reconfigure(&self, access: Option<&Access>, fleet: Vec<Credentials>) {
        let has_access_section = access.is_some();
        let open = Access::allow_all();
        let before = self.rules();
        let access = access.unwrap_or(&open);

        // Keep the cached keys, so that tokens stay valid while the key server is down.
        let tokens = access.tokens.clone().map(|tokens| match &before.tokens {
            Some(same) if same.0 == tokens => same.clone(),
            _ => (
                tokens.clone(),
                Arc::new(jwt::TokenVerifier::new(tokens, self.jwks.clone())),
            ),
        });
        let http = access.http.clone().map(|url| match &before.http {
            Some(same) if same.0 == url => same.clone(),
            _ => (url, Arc::default()),
        });
        let rules = Rules {
            fleet,
            users: access.users.iter().map(User::from).collect(),
            has_access_section,
            balancers: access.balancers.clone(),
            external_networks: access.external_networks.clone(),
            expired_users: access.expired_users.clone(),
            expired_logins: access.expired_logins.clone(),
            own_url: access
                .needs_http_auth()
                .then(|| format!("http://{}/", access.auth_listen)),
            tokens,
            http,
        };

        *self.rules.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(rules);
    }

    fn rules(&self) -> Arc<Rules> {
        Arc::clone(&self.rules.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns true if the request's user would still be allowed once authentication is required.
    /// The password is not checked.
    ///
    /// If an authentication server or JSON Web Tokens are configured, the user cannot be looked up
    /// here. Any request with a user name or a token then returns true. An authentication server
    /// may also take any query parameter for a key.
    pub fn knows(&self, request: &AuthRequest) -> bool {
        let rules = self.rules();
        let has_credentials = !request.user.is_empty() || !request.token.is_empty();
        let is_elsewhere = (rules.http.is_some() || rules.tokens.is_some()) && has_credentials;
        let may_have_key = rules.http.is_some() && !request.text("query").is_empty();
        is_elsewhere || may_have_key || self.has_user(request)
    }

    pub fn has_auth_server(&self) -> bool {
        self.rules().http.is_some()
    }

    fn has_user(&self, request: &AuthRequest) -> bool {
        self.rules()
            .users
            .iter()
            .any(|user| !user.is_anonymous() && user.may(request))
    }

    pub fn allows_anonymous(&self) -> bool {
        self.rules().users.iter().any(User::is_anonymous)
    }

    /// Returns true if an `[access]` section exists. Without that section, anyone may watch live
    /// streams, but that does not grant access to recordings.
    pub fn has_access_section(&self) -> bool {
        self.rules().has_access_section
    }

    /// Returns whether to allow the client in an authentication request from MediaMTX.
    pub async fn allows(&self, request: &AuthRequest) -> bool {
        self.answer(request, false).await
    }

    /// Returns whether to allow a client of the agent's playback API. The response time does not
    /// reveal whether the user exists.
    pub async fn allows_local(&self, request: &AuthRequest) -> bool {
        self.answer(request, true).await
    }

    async fn answer(&self, request: &AuthRequest, is_local: bool) -> bool {
        // Only the agent may use MediaMTX's API and metrics, even if the authentication server
        // would allow others.
        if !matches!(request.action.as_str(), "publish" | "read" | "playback") {
            return self.is_member(request);
        }

        let allows = self.is_member(request)
            || self.has_grant(request, is_local)
            || self.is_user(request, is_local).await
            || self.is_external_user(request, is_local).await;
        let count = if allows {
            &self.counts.allowed
        } else {
            &self.counts.refused
        };
        count.fetch_add(1, Ordering::Relaxed);
        if !is_local {
            let AuthRequest {
                ip: address,
                action,
                path: stream,
                user,
                ..
            } = request;
            let wrong = (!allows).then(|| {
                if self.has_user(request) {
                    "with a wrong password"
                } else {
                    "without permission"
                }
            });

            let attempt = Attempt {
                address,
                publishes: action == "publish",
                stream,
                user,
            };
            self.refusals()
                .record(Mono(self.began.elapsed()), attempt, wrong);
        }

        allows
    }

    fn refusals(&self) -> MutexGuard<'_, Refusals> {
        self.refusals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks the fleet's internal credentials. Any node may read streams, but only the local agent
    /// may use the API, metrics and playback.
    fn is_member(&self, request: &AuthRequest) -> bool {
        let is_local = || {
            request
                .address()
                .is_some_and(|address| address.to_canonical().is_loopback())
        };
        let may = match request.action.as_str() {
            "read" => true,
            "api" | "metrics" | "playback" => is_local(),
            _ => false,
        };
        let is = |member: &Credentials| {
            member.user == request.user
                && password::constant_time_eq(
                    member.password.as_bytes(),
                    request.password.as_bytes(),
                )
        };

        may && self.rules().fleet.iter().any(is)
    }

    const fn verifier_for(&self, is_local: bool) -> &Verifier {
        if is_local {
            &self.recordings_verifier
        } else {
            &self.verifier
        }
    }

    async fn is_user(&self, request: &AuthRequest, is_local: bool) -> bool {
        let Rules { users, .. } = &*self.rules();
        let verifier = self.verifier_for(is_local);
        let permitted = users.iter().filter(|user| user.may(request));

        // If a matching user entry has no password, admit the client immediately.

        let Some(hashes) = permitted
            .map(|user| user.password.clone())
            .collect::<Option<Vec<_>>>()
        else {
            return true;
        };

        if hashes.is_empty() && is_local && !request.password.is_empty() {
            // Hash anyway, so that the response time does not reveal which user names exist.
            let any = users.iter().find_map(|user| user.password.clone());
            verifier
                .matching(Vec::from_iter(any), &request.password)
                .await;
        }

        !verifier
            .matching(hashes, &request.password)
            .await
            .is_empty()
    }
    /// Exchanges a user's password for a [`ticket`], which is a substitute credential that MediaMTX
    /// can verify cheaply.
    ///
    /// A wrong password gets a ticket that MediaMTX refuses. Returns `None` if no ticket can stand
    /// in for these credentials. The client's own credentials must then be sent to MediaMTX.
    pub async fn ticket(
        &self,
        key: &ClusterKey,
        BasicCredentials { user, password }: &BasicCredentials,
    ) -> Option<BasicCredentials> {
        let rules = self.rules();
        let entries = rules.users.iter().filter(|entry| entry.name == *user);
        let hashes: Vec<String> = entries.filter_map(|entry| entry.password.clone()).collect();
        let refused = ticket::for_wrong_password(user, hashes.first()?);
        match &self.verifier.matching(hashes, password).await[..] {
            [] => Some(refused),
            [hash] => Some(ticket::issue(key, user, hash)),
            // The password matches several of the user's entries, each hashed with a different
            // salt. Issue no ticket (substitute credential), because it would carry the permissions
            // of only one entry.
            _ => None,
        }
    }

    /// Returns the URL at which MediaMTX must ask this authenticator, if external authentication is
    /// configured.
    pub fn own_url(&self) -> Option<String> {
        self.rules().own_url.clone()
    }

    /// Returns a callback that reports problems for the health summary: an unreachable
    /// authentication or key server, and clients that are rejected repeatedly.
    pub fn finder(self: &Arc<Self>, node: NodeId) -> Finder {
        let authenticator = Arc::clone(self);
        Box::new(move || {
            let Rules { http, tokens, .. } = &*authenticator.rules();
            let of_http = http
                .as_ref()
                .and_then(|(_, last_error)| last_error.recent(FAILURE_REPORT_DURATION));
            let of_tokens = tokens
                .as_ref()
                .and_then(|(_, tokens)| tokens.last_error.recent(FAILURE_REPORT_DURATION));
            let failures = [("http", of_http), ("jwks", of_tokens)];
            let reasons = failures
                .into_iter()
                .filter_map(|(key, why)| Some(format!("access.{key}: {}", why?)));
            let failures = kinds::LOGIN_SERVER_AWAY.found_for(&node, reasons);
            let refused = authenticator
                .refusals()
                .repeated(Mono(authenticator.began.elapsed()))
                .into_iter();

            failures
                .into_iter()
                .chain(
                    refused.map(|refusal| kinds::LOGIN_REFUSED.found(refusal.stream, refusal.why)),
                )
                .collect()
        })
    }

    /// Returns a collector for the counts of allowed and rejected requests.
    pub fn collector(self: &Arc<Self>) -> Collector {
        let authenticator = Arc::clone(self);
        Box::new(move || {
            let Counts {
                allowed,
                refused,
                unanswered,
            } = &authenticator.counts;
            let value = |count: &AtomicU64| count.load(Ordering::Relaxed) as f64;
            vec![
                ANSWERS.labelled(&[("answer", "allowed")], value(allowed)),
                ANSWERS.labelled(&[("answer", "refused")], value(refused)),
                UNANSWERED.sample(value(unanswered)),
            ]
        })
    }
}

metrics! {
    METRICS;
    counter ANSWERS = "mtxfleet_auth_requests_total",
        "Authentication requests that this agent decided. Some rejections are normal: RTSP \
         clients first try without credentials, and so does a balancer that opens streams for \
         HLS viewers every 30 s during a drain. Labels: `answer` (`allowed`, `refused`).";
    counter UNANSWERED = "mtxfleet_auth_server_failures_total", "Requests rejected because the authentication server (`access.http`) did not respond.";
}

#[cfg(test)]
mod tests;
