//! Authentication and authorization for the HTTP API. Each kind of client has its own bearer token
//! (RFC 6750, section 2.1). Recordings also accept a user's Basic credentials (RFC 7617). Every
//! decision is counted in a metric.
//!
//! | Endpoint group | Operator | Worker | Agent | User from `[access]` |
//! |---|---|---|---|---|
//! | commands | yes | no | no | no |
//! | reports | yes, with a warning | yes | yes | no |
//! | recordings | yes, with a warning | yes (in strict mode, only streams it may read) | yes | streams the user may play |
//! | encrypted settings | no | no | yes | no |

mod guesses;
pub(crate) mod visitor;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use axum::http::{HeaderMap, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mtxfleet_auth::{AuthRequest, Authenticator, Network};
use mtxfleet_sys::metrics;
use mtxfleet_wire::{CREDENTIALS_HEADER, QUERY_HEADER, StreamName};
use sha2::{Digest, Sha256};

use self::guesses::GuessLimit;
use super::error::ApiError;
use super::metrics::Collector;

/// The accepted tokens for each kind of client. Several can be valid at once, so that a token can
/// be rotated without downtime.
#[derive(Debug, Clone, Default)]
pub struct Keys {
    pub operators: Vec<String>,
    pub workers: Vec<String>,
    /// The agents' tokens, derived from the cluster key.
    pub agents: Vec<String>,
    /// Checks users' credentials.
    pub authenticator: Option<Arc<Authenticator>>,
    /// Enables strict mode, in which a worker needs valid user credentials as well as its token to
    /// fetch recordings. The value lists the load balancers whose `X-Forwarded-For` header is
    /// trusted.
    pub strict: Option<Vec<Network>>,
}

#[derive(Debug)]
pub struct Auth {
    tokens: RwLock<Vec<(Principal, Token)>>,
    authenticator: Option<Arc<Authenticator>>,
    strict: RwLock<Option<Vec<Network>>>,
    pub(super) guesses: GuessLimit,
    counts: Mutex<BTreeMap<(EndpointGroup, Principal, bool), u64>>,
    /// Whether the warning about a worker using the operator token has been logged.
    warned: AtomicBool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum EndpointGroup {
    Commands,
    Reports,
    Recordings,
    Settings,
}

/// The kind of client that the request's credentials identify.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Principal {
    Operator,
    Worker,
    Agent,
    User,
    /// The credentials are not valid.
    Unknown,
    /// The request has no credentials.
    Anonymous,
}

impl EndpointGroup {
    const fn allows(self, principal: Principal) -> bool {
        match principal {
            Principal::Operator => !matches!(self, Self::Settings),
            Principal::Worker => matches!(self, Self::Reports | Self::Recordings),
            Principal::Agent => !matches!(self, Self::Commands),
            Principal::User => matches!(self, Self::Recordings),
            Principal::Unknown | Principal::Anonymous => false,
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Commands => "orders",
            Self::Reports => "reports",
            Self::Recordings => "recordings",
            Self::Settings => "settings",
        }
    }
}

impl Principal {
    const fn name(self) -> &'static str {
        match self {
            Self::Operator => "operator",
            Self::Worker => "worker",
            Self::Agent => "agent",
            Self::User => "user",
            Self::Unknown => "unknown",
            Self::Anonymous => "none",
        }
    }
}

/// The SHA-256 hash of a token. Comparing hashes prevents timing from revealing how close a guess
/// is.
struct Token([u8; 32]);

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token(hidden)")
    }
}

impl Token {
    fn new(text: &str) -> Self {
        Self(Sha256::digest(text.as_bytes()).into())
    }

    fn is(&self, other: &Self) -> bool {
        mtxfleet_auth::password::constant_time_eq(&self.0, &other.0)
    }
}

impl Auth {
    pub(crate) fn new(keys: Keys) -> Self {
        Self {
            authenticator: keys.authenticator.clone(),
            strict: RwLock::new(keys.strict.clone()),
            tokens: RwLock::new(tokens(keys)),
            guesses: GuessLimit::default(),
            counts: Mutex::default(),
            warned: AtomicBool::new(false),
        }
    }

    /// Replaces all accepted tokens. The user authenticator is not replaced.
    pub fn replace_tokens(&self, keys: Keys) {
        self.strict
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .clone_from(&keys.strict);
        *self.tokens.write().unwrap_or_else(PoisonError::into_inner) = tokens(keys);
    }

    /// Checks that the request carries the operator token.
    pub(super) fn operator(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        if !self.has_token_for(Principal::Operator) {
            return Err(ApiError::forbidden(
                "commands are disabled because no API token is configured. Set `token` or \
                 `token_file` in the [http] section of the agent's configuration, then run: \
                 systemctl reload mtxfleet",
            ));
        }
        self.authorize(EndpointGroup::Commands, self.principal(headers))
    }

    /// Checks that the request may submit worker reports.
    pub(super) fn worker(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        let principal = self.principal(headers);
        if principal != Principal::Agent && !self.accepts_reports() {
            return Err(ApiError::forbidden(
                "worker reports are disabled because no API token is configured. Set \
                 `worker_token` in the [http] section of the agent's configuration, then run: \
                 systemctl reload mtxfleet",
            ));
        }
        self.authorize(EndpointGroup::Reports, principal)
    }

    /// Checks that the request comes from another agent of the fleet.
    pub(super) fn agent(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        self.authorize(EndpointGroup::Settings, self.principal(headers))
    }

    /// Whether a token is configured that workers can use to report.
    pub(crate) fn accepts_reports(&self) -> bool {
        self.has_token_for(Principal::Operator) || self.has_token_for(Principal::Worker)
    }

    /// Returns the client's address, if `peer` is in `access.balancers` and passes one on.
    pub(super) fn forwarded(&self, headers: &HeaderMap, peer: Option<IpAddr>) -> Option<IpAddr> {
        self.authenticator
            .as_ref()?
            .is_balancer(peer?)
            .then(|| forwarded_for(headers))?
    }

    /// Checks that the request may play the recordings of `stream`.
    pub(super) async fn recordings(
        &self,
        headers: &HeaderMap,
        query: &str,
        from: Option<IpAddr>,
        stream: &StreamName,
    ) -> Result<(), ApiError> {
        let authenticator = self
            .authenticator
            .as_ref()
            .filter(|authenticator| authenticator.has_access_section());
        let user_agent = headers
            .get(header::USER_AGENT)
            .and_then(|value| value.to_str().ok());
        let question = || {
            playback_request(
                credential(headers, header::AUTHORIZATION.as_str()),
                from,
                stream,
            )
            .with_details("", query, user_agent.unwrap_or_default())
        };
        let principal = match (self.principal(headers), authenticator) {
            (Principal::Worker, Some(authenticator)) => {
                self.may_watch(authenticator, headers, from, stream).await?;
                Principal::Worker
            }
            // Clients on some networks are allowed without credentials.
            (Principal::Anonymous, Some(authenticator))
                if authenticator.allows_local(&question()).await =>
            {
                Principal::User
            }
            (Principal::Unknown, Some(authenticator))
                if self
                    .guesses
                    .check(
                        self.guesses.client(headers, from),
                        authenticator.allows_local(&question()),
                    )
                    .await =>
            {
                Principal::User
            }
            (principal, _) => principal,
        };

        let requires_credentials = authenticator.is_some();
        if !matches!(principal, Principal::Agent | Principal::User)
            && !requires_credentials
            && !self.accepts_reports()
        {
            return Err(ApiError::forbidden(
                "recordings are disabled because no API token is configured. Set `worker_token` \
                 in the [http] section of the agent's configuration, then run: systemctl reload \
                 mtxfleet",
            ));
        }

        // The Basic challenge makes browsers prompt for a user name and password.
        let with_challenge =
            |refused: ApiError| refused.with_header("www-authenticate", "Basic realm=\"mtxfleet\"");
        self.authorize(EndpointGroup::Recordings, principal)
            .map_err(|refused| {
                if requires_credentials {
                    with_challenge(refused)
                } else {
                    refused
                }
            })
    }

    /// In strict mode, checks that a client with the worker token also has credentials that may
    /// read `stream`.
    async fn may_watch(
        &self,
        authenticator: &Authenticator,
        headers: &HeaderMap,
        from: Option<IpAddr>,
        stream: &StreamName,
    ) -> Result<(), ApiError> {
        let Some(balancers) = self
            .strict
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
        else {
            return Ok(());
        };

        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let is_balancer =
            from.is_some_and(|from| balancers.iter().any(|network| network.contains(from)));
        let from = forwarded_for(headers).filter(|_| is_balancer).or(from);
        let mut asked = AuthRequest {
            action: "read".to_owned(),
            ..playback_request(credential(headers, CREDENTIALS_HEADER), from, stream)
        };
        let query = text(QUERY_HEADER).unwrap_or_default();

        if let Some((_, token)) = url::form_urlencoded::parse(query.as_bytes())
            .find(|(key, _)| key == "token" || key == "jwt")
        {
            asked.token = token.into_owned();
        }
        asked.rest.insert("query".to_owned(), query.into());

        // A worker sends its user credentials only after it has been challenged. A first attempt
        // without credentials therefore does not count as an authentication failure.
        let is_first = text(CREDENTIALS_HEADER) == Some("") && query.is_empty();
        if if is_first {
            authenticator.allows_local(&asked).await
        } else {
            self.guesses
                .check(
                    self.guesses.client(headers, from),
                    authenticator.allows_local(&asked),
                )
                .await
        } {
            return Ok(());
        }

        if !is_first {
            self.count(EndpointGroup::Recordings, Principal::Worker, false);
        }
        let why = "the worker's RTSP user name or password is wrong or missing, or that user may not \
             watch this stream. Older releases of the worker library do not send credentials";
        // This header asks the worker to send its credentials along with its token.
        Err(ApiError::unauthorised(why).with_header(CREDENTIALS_HEADER, "wanted"))
    }

    fn count(&self, group: EndpointGroup, principal: Principal, allowed: bool) {
        *self
            .counts
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry((group, principal, allowed))
            .or_default() += 1;
    }

    fn has_token_for(&self, principal: Principal) -> bool {
        self.tokens
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .iter()
            .any(|(of, _)| *of == principal)
    }

    fn principal(&self, headers: &HeaderMap) -> Principal {
        match credential(headers, header::AUTHORIZATION.as_str()) {
            None => Principal::Anonymous,
            Some((scheme, _)) if !scheme.eq_ignore_ascii_case("bearer") => Principal::Unknown,
            Some((_, sent)) => {
                let sent = Token::new(sent);
                let tokens = self.tokens.read().unwrap_or_else(PoisonError::into_inner);
                tokens
                    .iter()
                    .find(|(_, token)| token.is(&sent))
                    .map_or(Principal::Unknown, |(principal, _)| *principal)
            }
        }
    }

    fn authorize(&self, group: EndpointGroup, principal: Principal) -> Result<(), ApiError> {
        let allowed = group.allows(principal);
        self.count(group, principal, allowed);
        // Warn only if the operator token is used for worker reports. Using it for recordings is
        // normal, for example with `mtxfleet clip`.
        if allowed
            && group == EndpointGroup::Reports
            && principal == Principal::Operator
            && !self.warned.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                "a worker is using http.token, which also allows it to drain nodes. Give workers \
                 http.worker_token instead"
            );
        }

        match principal {
            _ if allowed => Ok(()),
            Principal::Anonymous => Err(ApiError::unauthorised(
                "a token is required: send the header `Authorization: Bearer TOKEN`",
            )),
            Principal::Worker | Principal::Agent if group == EndpointGroup::Commands => {
                Err(ApiError::unauthorised(
                    "this token cannot issue commands: use `http.token` from the agent's \
                     configuration",
                ))
            }
            _ => Err(ApiError::unauthorised(
                "the token does not match this agent's configuration",
            )),
        }
    }

    /// Whether the request has the operator token or MediaMTX's `api` permission.
    pub(super) async fn allows_api(
        &self,
        access: &mtxfleet_auth::ApiAccess,
        headers: &HeaderMap,
        query: &str,
        from: Option<IpAddr>,
    ) -> bool {
        let sent = credential(headers, header::AUTHORIZATION.as_str());
        let request = api_request(sent, from).with_details("", query, "");

        match (self.principal(headers), &self.authenticator) {
            (Principal::Operator, _) => true,
            (Principal::Anonymous, Some(authenticator)) => {
                authenticator.allows_api(access, &request).await
            }
            (Principal::Unknown, Some(authenticator)) => {
                self.guesses
                    .check(from, authenticator.allows_api(access, &request))
                    .await
            }
            _ => false,
        }
    }

    /// Returns the collector for the authentication counters.
    pub(super) fn collector(self: &Arc<Self>) -> Collector {
        let auth = Arc::clone(self);
        Box::new(move || {
            let counts = auth.counts.lock().unwrap_or_else(PoisonError::into_inner);
            let sample = |(&(group, principal, allowed), &count): (
                &(EndpointGroup, Principal, bool),
                &u64,
            )| {
                let answer = if allowed { "allowed" } else { "refused" };
                LOGINS.labelled(
                    &[
                        ("scope", group.name()),
                        ("as", principal.name()),
                        ("answer", answer),
                    ],
                    count as f64,
                )
            };

            counts.iter().map(sample).collect()
        })
    }
}

/// Hashes the tokens. Empty tokens are dropped, so that an empty header never authenticates.
fn tokens(keys: Keys) -> Vec<(Principal, Token)> {
    let of = |principal: Principal, tokens: Vec<String>| {
        tokens
            .into_iter()
            .filter(|text| !text.is_empty())
            .map(move |text| (principal, Token::new(&text)))
    };
    let ours = of(Principal::Operator, keys.operators).chain(of(Principal::Worker, keys.workers));
    ours.chain(of(Principal::Agent, keys.agents)).collect()
}

fn forwarded_for(headers: &HeaderMap) -> Option<IpAddr> {
    let address: IpAddr = headers
        .get("x-forwarded-for")?
        .to_str()
        .ok()?
        .parse()
        .ok()?;
    Some(address.to_canonical())
}

/// Splits an authorization header into its scheme and value.
fn credential<'a>(headers: &'a HeaderMap, name: &str) -> Option<(&'a str, &'a str)> {
    let (scheme, sent) = headers.get(name)?.to_str().ok()?.split_once(' ')?;
    Some((scheme, sent.trim()))
}

/// Unlike MediaMTX, the control API also accepts a colon in the password of `Bearer USER:PASSWORD`.
fn api_request(credential: Option<(&str, &str)>, from: Option<IpAddr>) -> AuthRequest {
    let mut request = playback_request(credential, from, "");
    request.action = "api".to_owned();
    if request.user.is_empty()
        && let Some((user, password)) = request.token.split_once(':')
    {
        request.user = user.to_owned();
        request.password = password.to_owned();
    }
    request
}

/// Builds the same authentication request that MediaMTX sends for its own playback server.
fn playback_request(
    credential: Option<(&str, &str)>,
    from: Option<IpAddr>,
    stream: impl ToString,
) -> AuthRequest {
    let mut question = AuthRequest {
        ip: from
            .map(|address| address.to_canonical().to_string())
            .unwrap_or_default(),
        action: "playback".to_owned(),
        path: stream.to_string(),
        ..AuthRequest::default()
    };
    let Some((scheme, sent)) = credential else {
        return question;
    };

    let login = if scheme.eq_ignore_ascii_case("basic") {
        let decoded = STANDARD.decode(sent).ok();
        decoded.and_then(|login| String::from_utf8(login).ok())
    } else if scheme.eq_ignore_ascii_case("bearer") {
        question.token = sent.to_owned();
        // MediaMTX reads a value with exactly one colon as `USER:PASSWORD`, and any other as a token.
        (sent.matches(':').count() == 1).then(|| sent.to_owned())
    } else {
        None
    };
    if let Some((user, password)) = login.as_deref().and_then(|login| login.split_once(':')) {
        question.user = user.to_owned();
        question.password = password.to_owned();
        question.token = password.to_owned();
    }

    question
}

metrics! {
    METRICS;
    counter LOGINS = "mtxfleet_http_auth_requests_total",
        "Requests to this agent that required credentials, by endpoint group, kind of client \
         and result. Labels: `scope` (`orders`, `reports`, `recordings`, `settings`), `as` \
         (`operator`, `worker`, `agent`, `user`, `unknown`, `none`), `answer` (`allowed`, \
         `refused`).";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_api_accepts_a_bearer_password_with_a_colon() {
        let request = api_request(Some(("Bearer", "a:b:c")), None);
        let found = [request.user, request.password, request.token];
        assert_eq!(found, ["a", "b:c", "a:b:c"]);
    }

    #[test]
    fn credentials_are_read_as_mediamtx_reads_them() {
        for (scheme, sent, expected) in [
            ("Bearer", "token", ["", "", "token"]),
            ("Bearer", "anna:secret", ["anna", "secret", "secret"]),
            ("Bearer", "a:b:c", ["", "", "a:b:c"]),
            ("Basic", &STANDARD.encode("a:b:c"), ["a", "b:c", "b:c"]),
            ("Digest", "anna:secret", ["", "", ""]),
        ] {
            let request = playback_request(Some((scheme, sent)), None, "gate");
            let found = [request.user, request.password, request.token];
            assert_eq!(found, expected, "{scheme} {sent}");
        }
    }
}
