//! Verifies JSON Web Tokens (RFC 7519) against a published key set (RFC 7517 and 7518), and reads
//! MediaMTX's permissions claim. `token` parses a token, `keys` checks its signature, and `claims`
//! says what it allows. None of them may accept what MediaMTX refuses, which `tests/differential`
//! checks.
//!
//! If the key set cannot be refreshed, the cached keys stay in use. MediaMTX instead rejects all
//! clients when its hourly refresh fails.
//!
//! We do not use `jsonwebtoken`, because it has no backend for `ring` and would add a second
//! cryptography library.

mod claims;
mod keys;
mod token;

use std::sync::Arc;
use std::time::Duration;

use mtxfleet_sys::clock::Clock;
use mtxfleet_sys::last_error::LastError;
use mtxfleet_wire::with_causes;
use tokio::sync::Mutex;
use tokio::time::Instant;

use self::claims::Claims;
use self::keys::KeySet;
use self::token::Token;
use super::settings;
use super::{AUTH_TIMEOUT, AuthRequest};

/// How often the key set is refreshed. A key that was removed from the set stays valid for up to
/// this long.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);

/// The minimum delay before another fetch after a failed one.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The minimum interval between key set fetches that are triggered by a token with an unknown key.
/// Anyone can forge such tokens, so these fetches must be limited. As a result, tokens signed with
/// a new key may be rejected for this long.
const UNKNOWN_KEY_DELAY: Duration = Duration::from_secs(2);

/// The maximum size of a downloaded JSON Web Key Set, in bytes.
const MAX_JWKS_BYTES: usize = 256 * 1024;

#[derive(Debug)]
pub(super) struct TokenVerifier {
    settings: settings::JwtSettings,
    client: reqwest::Client,
    known: Mutex<CachedKeys>,
    pub(super) last_error: LastError,
}

#[derive(Debug, Default)]
struct CachedKeys {
    keys: Arc<KeySet>,
    read: Option<Instant>,
    failed: bool,
}

impl TokenVerifier {
    pub(super) fn new(settings: settings::JwtSettings, client: reqwest::Client) -> Self {
        Self {
            settings,
            client,
            known: Mutex::default(),
            last_error: LastError::default(),
        }
    }

    pub(super) async fn allow(&self, request: &AuthRequest) -> bool {
        let Some(token) = Token::parse(&request.token) else {
            return false;
        };
        // A provider may replace a key and keep its ID, so only the signature shows that a token's
        // key is known.
        let cached = Arc::clone(&self.known.lock().await.keys);
        let is_known = cached.verifies(&token);
        let keys = self.keys(is_known).await;
        let is_signed = if keys == cached {
            is_known
        } else {
            keys.verifies(&token)
        };
        if !is_signed {
            return false;
        }

        match Claims::parse(&token.claims, &self.settings.claim) {
            Ok(claims) => {
                claims.are_valid(&self.settings, Clock::wall().0 / 1000) && claims.allow(request)
            }
            Err(error) => {
                tracing::warn!(
                    client = request.ip,
                    error,
                    "refusing a correctly signed token with invalid claims"
                );
                false
            }
        }
    }

    /// Returns the keys, refreshing them first if necessary. Concurrent callers wait for the same
    /// refresh. `is_known` says whether the cached keys verify the caller's token.
    async fn keys(&self, is_known: bool) -> Arc<KeySet> {
        let mut known = self.known.lock().await;
        let after = match (known.failed, is_known) {
            (true, _) => RETRY_DELAY,
            (false, true) => REFRESH_INTERVAL,
            (false, false) => UNKNOWN_KEY_DELAY,
        };
        if known.read.is_none_or(|read| read.elapsed() >= after) {
            // Mark the fetch as failed until it completes, because this future is dropped if the
            // client disconnects.
            known.read = Some(Instant::now());
            known.failed = true;

            // Every client with a token waits for this fetch, so use a shorter timeout if cached
            // keys are available as a fallback.
            let within = if known.keys.is_empty() {
                AUTH_TIMEOUT
            } else {
                AUTH_TIMEOUT / 4
            };
            let set = tokio::time::timeout(within, self.read()).await;
            let set = set.unwrap_or_else(|_| Err("timed out".to_owned()));
            known.failed = set.is_err();

            match set {
                Ok(keys) => {
                    if keys != known.keys {
                        keys.log_unsupported();
                    }
                    known.keys = keys;
                    self.last_error.note(None);
                }
                Err(error) => {
                    tracing::warn!(
                        error,
                        "cannot fetch access.jwks; continuing with the cached keys"
                    );
                    if !is_known {
                        self.last_error.note(Some(error));
                    }
                }
            }
        }

        Arc::clone(&known.keys)
    }

    async fn read(&self) -> Result<Arc<KeySet>, String> {
        let describe = |error: reqwest::Error| with_causes(&error.without_url());
        let answer = self
            .client
            .get(self.settings.jwks.clone())
            .send()
            .await
            .map_err(describe)?;
        let mut answer = answer.error_for_status().map_err(describe)?;
        let mut body = Vec::new();
        while let Some(piece) = answer.chunk().await.map_err(describe)? {
            if body.len() + piece.len() > MAX_JWKS_BYTES {
                return Err(format!("more than {MAX_JWKS_BYTES} bytes"));
            }
            body.extend_from_slice(&piece);
        }

        KeySet::parse(&body)
            .map(Arc::new)
            .map_err(|error| error.to_string())
    }
}

/// For fuzzing only. Parses a token and a key set on the next line, and evaluates the claims even
/// if the signature is invalid.
pub(crate) fn read(text: &str) -> Option<bool> {
    let (token, set) = text.split_once('\n').unwrap_or((text, ""));
    let token = Token::parse(token)?;
    let is_signed = KeySet::parse(set.as_bytes()).is_ok_and(|keys| keys.verifies(&token));
    let claims = Claims::parse(&token.claims, "mediamtx_permissions").ok()?;
    let request = AuthRequest {
        action: "read".to_owned(),
        path: "cam1".to_owned(),
        ..AuthRequest::default()
    };
    Some(claims.allow(&request) && is_signed)
}

#[cfg(test)]
mod tests;
