//! Tracks the authentication failures that nodes return to the balancer's clients.
//!
//! MediaMTX does not report which clients it rejects, but the balancer sees every response. It
//! reports them, and slows down password guessing with [`GuessLimit`].

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mtxfleet_wire::{Attempt, Mono, Refusal, Refusals};
use rtsp_types::{Method, Request, StatusCode, headers};
use tokio::time::Instant;

use crate::guess_limit::GuessLimit;

/// Recent authentication failures, by client and stream. Clones share the same state.
#[derive(Debug, Clone)]
pub struct AuthFailures {
    began: Instant,
    refusals: Arc<Mutex<Refusals>>,
    guesses: Arc<Mutex<GuessLimit>>,
}

impl Default for AuthFailures {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            refusals: Arc::default(),
            guesses: Arc::default(),
        }
    }
}

impl AuthFailures {
    /// Returns false if the request must be refused, because its client is guessing passwords too
    /// fast.
    pub fn allows(&self, client: SocketAddr, request: &Request<Vec<u8>>) -> bool {
        let needs_password = matches!(
            request.method(),
            Method::Announce | Method::Describe | Method::Setup
        );
        let header = request
            .header(&headers::AUTHORIZATION)
            .filter(|_| needs_password);
        header
            .and_then(|header| parse_basic_auth(header.as_str()))
            .is_none_or(|login| self.allows_login(client, &login))
    }

    /// Returns false if these credentials must be refused because the client is guessing passwords
    /// too fast. Unlike [`Self::allows`], it works for any protocol.
    pub fn allows_login(&self, client: SocketAddr, credentials: &(String, String)) -> bool {
        let mut guesses = self.guesses.lock().unwrap_or_else(PoisonError::into_inner);
        let login = guesses.login(client.ip(), credentials);
        guesses.allows(login)
    }

    pub fn record_response(
        &self,
        client: SocketAddr,
        request: &Request<Vec<u8>>,
        status: StatusCode,
    ) {
        let publishes = match request.method() {
            Method::Announce => true,
            Method::Describe => false,
            _ => return,
        };
        let credentials = request
            .header(&headers::AUTHORIZATION)
            .map(|encoded| parse_basic_auth(encoded.as_str()));
        let user = credentials.as_ref().map_or("", |credentials| {
            credentials.as_ref().map_or("somebody", |(user, _)| user)
        });
        let stream = mtxfleet_rtsp::path(request);
        let login = credentials.as_ref().and_then(Option::as_ref);

        self.record(client, publishes, stream, user, login, status);
    }

    /// Records whether a node accepted a client's credentials, as [`Self::record_response`] does,
    /// but for any protocol. `status` is the equivalent RTSP status.
    pub fn record(
        &self,
        client: SocketAddr,
        publishes: bool,
        stream: &str,
        user: &str,
        credentials: Option<&(String, String)>,
        status: StatusCode,
    ) {
        if let Some(credentials) = credentials {
            let mut guesses = self.guesses.lock().unwrap_or_else(PoisonError::into_inner);
            let login = guesses.login(client.ip(), credentials);
            match status {
                StatusCode::Ok => guesses.record_accepted(login),
                StatusCode::Unauthorized => guesses.record_rejected(login),
                _ => {}
            }
        }

        let address = client.ip().to_canonical().to_string();
        let wrong = (status == StatusCode::Unauthorized)
            .then_some("whose password is wrong or who lacks permission");
        let mut refusals = self.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        refusals.record(
            Mono(self.began.elapsed()),
            Attempt {
                address: &address,
                publishes,
                stream,
                user,
            },
            wrong,
        );
    }

    pub fn repeated_failures(&self) -> Vec<Refusal> {
        self.refusals
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .repeated(Mono(self.began.elapsed()))
    }
}

/// Parses the user name and password from a Basic `Authorization` header (RFC 7617, section 2).
pub fn parse_basic_auth(authorization: &str) -> Option<(String, String)> {
    let (scheme, value) = authorization.split_once(' ')?;
    let encoded = STANDARD
        .decode(value.trim())
        .ok()
        .filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let encoded = String::from_utf8(encoded).ok()?;
    let (user, password) = encoded.split_once(':')?;
    Some((user.to_owned(), password.to_owned()))
}

/// Returns the user name in a request's Basic credentials, or an empty string.
pub fn user_of(request: &Request<Vec<u8>>) -> String {
    request
        .header(&headers::AUTHORIZATION)
        .and_then(|value| parse_basic_auth(value.as_str()))
        .map(|(user, _)| user)
        .unwrap_or_default()
}
