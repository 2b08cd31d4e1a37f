//! Verifies JSON Web Tokens (RFC 7519) against a published key set (RFC 7517 and 7518), and reads MediaMTX's
//! permissions claim.
//!
//! If the key set cannot be refreshed, the cached keys stay in use. MediaMTX instead rejects all clients when its
//! hourly refresh fails.
//!
//! We do not use `jsonwebtoken`, because it has no backend for `ring` and would add a second cryptography library.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mtxfleet_sys::clock::Clock;
use mtxfleet_sys::last_error::LastError;
use mtxfleet_wire::with_causes;
use ring::signature::{self as sig, RsaPublicKeyComponents, UnparsedPublicKey};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::rules::Permission;
use super::settings;
use super::{AUTH_TIMEOUT, AuthRequest};

/// How often the key set is refreshed. A key that was removed from the set stays valid for up to this long.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);

/// The minimum delay before another fetch after a failed one.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The minimum interval between key set fetches that are triggered by a token with an unknown key. Anyone can forge
/// such tokens, so these fetches must be limited. As a result, tokens signed with a new key may be rejected for this
/// long.
const UNKNOWN_KEY_DELAY: Duration = Duration::from_secs(2);

/// The maximum size of a downloaded JSON Web Key Set, in bytes.
const MAX_JWKS_BYTES: usize = 256 * 1024;

#[derive(Debug)]
pub(super) struct TokenVerifier {
    settings: settings::JwtSettings,
    client: reqwest::Client,
    known: Mutex<KeySet>,
    pub(super) last_error: LastError,
}

#[derive(Debug, Default)]
struct KeySet {
    keys: Arc<[Key]>,
    read: Option<Instant>,
    failed: bool,
}

impl TokenVerifier {
    pub(super) fn new(settings: settings::JwtSettings, client: reqwest::Client) -> Self {
        Self { settings, client, known: Mutex::default(), last_error: LastError::default() }
    }

    pub(super) async fn allow(&self, request: &AuthRequest) -> bool {
        let Some(token) = Token::parse(&request.token) else { return false };
        let keys = self.keys(&token).await;
        let Some(claims) = token.claims(&keys) else { return false };
        let now = Clock::wall().0 / 1000;
        claims.are_valid(&self.settings, now)
            && claims.permissions(&self.settings.claim).iter().any(|permission| permission.allows(request))
    }

    /// Returns the keys, refreshing them first if necessary. Concurrent callers wait for the same refresh.
    async fn keys(&self, token: &Token<'_>) -> Arc<[Key]> {
        let mut known = self.known.lock().await;
        let is_known = known.keys.iter().any(|key| key.matches_key_id(token));
        let after = match (known.failed, is_known) {
            (true, _) => RETRY_DELAY,
            (false, true) => REFRESH_INTERVAL,
            (false, false) => UNKNOWN_KEY_DELAY,
        };
        if known.read.is_none_or(|read| read.elapsed() >= after) {
            // Mark the fetch as failed until it completes, because this future is dropped if the client disconnects.
            (known.read, known.failed) = (Some(Instant::now()), true);
            // Every client with a token waits for this fetch, so use a shorter timeout if cached keys are available as
            // a fallback.
            let within = if known.keys.is_empty() { AUTH_TIMEOUT } else { AUTH_TIMEOUT / 4 };
            let set = tokio::time::timeout(within, self.read()).await;
            let set = set.unwrap_or_else(|_| Err("timed out".to_owned()));
            known.failed = set.is_err();
            match set {
                Ok(keys) => {
                    known.keys = keys;
                    self.last_error.note(None);
                }
                Err(error) => {
                    tracing::warn!(error, "cannot fetch access.jwks; continuing with the cached keys");
                    if !is_known {
                        self.last_error.note(Some(error));
                    }
                }
            }
        }
        Arc::clone(&known.keys)
    }

    async fn read(&self) -> Result<Arc<[Key]>, String> {
        let describe = |error: reqwest::Error| with_causes(&error.without_url());
        let answer = self.client.get(self.settings.jwks.clone()).send().await.map_err(describe)?;
        let mut answer = answer.error_for_status().map_err(describe)?;
        let mut body = Vec::new();
        while let Some(piece) = answer.chunk().await.map_err(describe)? {
            if body.len() + piece.len() > MAX_JWKS_BYTES {
                return Err(format!("more than {MAX_JWKS_BYTES} bytes"));
            }
            body.extend_from_slice(&piece);
        }
        let set: Set = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
        Ok(set.usable_keys().into())
    }
}

#[derive(Debug, Deserialize)]
struct Set {
    keys: Vec<Value>,
}

impl Set {
    /// Returns the keys that can verify signatures, and ignores all others.
    fn usable_keys(self) -> Vec<Key> {
        self.keys.into_iter().filter_map(Key::of).collect()
    }
}

#[derive(Debug)]
struct Key {
    id: Option<String>,
    public: Public,
}

#[derive(Debug)]
enum Public {
    Rsa { n: Vec<u8>, e: Vec<u8> },
    P256(Vec<u8>),
    P384(Vec<u8>),
    Ed25519(Vec<u8>),
}

impl Key {
    /// Parses a JSON Web Key. Returns `None` if it is not a supported signature key.
    fn of(key: Value) -> Option<Self> {
        let text = |name: &str| key.get(name).and_then(Value::as_str);
        let bytes = |name: &str| URL_SAFE_NO_PAD.decode(text(name)?).ok();
        // An uncompressed point (SEC 1, section 2.3.3).
        let point = || Some([vec![4], bytes("x")?, bytes("y")?].concat());
        if text("use").is_some_and(|purpose| purpose != "sig") {
            return None;
        }
        let public = match (text("kty")?, text("crv")) {
            ("RSA", _) => Public::Rsa { n: bytes("n")?, e: bytes("e")? },
            ("EC", Some("P-256")) => Public::P256(point()?),
            ("EC", Some("P-384")) => Public::P384(point()?),
            ("OKP", Some("Ed25519")) => Public::Ed25519(bytes("x")?),
            _ => return None,
        };
        Some(Self { id: text("kid").map(str::to_owned), public })
    }

    fn matches_key_id(&self, token: &Token<'_>) -> bool {
        self.id.is_none() || token.header.kid.is_none() || self.id == token.header.kid
    }

    /// Verifies the signature. The key type limits the algorithms, so that a token cannot choose a weaker one (RFC
    /// 8725, section 3.1).
    fn has_signed(&self, token: &Token<'_>) -> bool {
        let (signed, signature) = (token.signed.as_bytes(), &token.signature);
        let by = |algorithm, key: &[u8]| UnparsedPublicKey::new(algorithm, key).verify(signed, signature).is_ok();
        match (&self.public, token.header.alg.as_str()) {
            (Public::Rsa { n, e }, algorithm) => {
                let parameters = match algorithm {
                    "RS256" => &sig::RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &sig::RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &sig::RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &sig::RSA_PSS_2048_8192_SHA256,
                    "PS384" => &sig::RSA_PSS_2048_8192_SHA384,
                    "PS512" => &sig::RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                RsaPublicKeyComponents { n, e }.verify(parameters, signed, signature).is_ok()
            }
            (Public::P256(key), "ES256") => by(&sig::ECDSA_P256_SHA256_FIXED, key),
            (Public::P384(key), "ES384") => by(&sig::ECDSA_P384_SHA384_FIXED, key),
            (Public::Ed25519(key), "EdDSA") => by(&sig::ED25519, key),
            _ => false,
        }
    }
}

/// A parsed token whose signature has not been verified.
#[derive(Debug)]
struct Token<'a> {
    header: Header,
    /// The encoded header and claims, which the signature covers.
    signed: &'a str,
    signature: Vec<u8>,
}

#[derive(Debug, Deserialize)]
struct Header {
    alg: String,
    #[serde(default)]
    kid: Option<String>,
}

impl<'a> Token<'a> {
    /// Returns `None` if the text is not a token, for example if it is a password.
    fn parse(text: &'a str) -> Option<Self> {
        let (signed, signature) = text.rsplit_once('.')?;
        let (header, _) = signed.split_once('.')?;
        Some(Self { header: part(header)?, signed, signature: URL_SAFE_NO_PAD.decode(signature).ok()? })
    }

    /// Returns the claims, or `None` if none of the keys verifies the signature.
    fn claims(&self, keys: &[Key]) -> Option<Claims> {
        keys.iter().find(|key| key.matches_key_id(self) && key.has_signed(self))?;
        part(self.signed.split_once('.')?.1)
    }
}

fn part<T: DeserializeOwned>(text: &str) -> Option<T> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()
}

#[derive(Debug, Deserialize)]
struct Claims {
    /// The expiry time, in seconds since the Unix epoch.
    exp: Option<f64>,
    nbf: Option<f64>,
    iss: Option<String>,
    #[serde(default)]
    aud: Value,
    #[serde(flatten)]
    rest: serde_json::Map<String, Value>,
}

impl Claims {
    fn are_valid(&self, wanted: &settings::JwtSettings, now: u64) -> bool {
        let is_for = |audience: &String| match &self.aud {
            Value::Array(all) => all.iter().any(|one| one == audience),
            one => one == audience,
        };
        self.exp.is_none_or(|expires| (now as f64) < expires)
            && self.nbf.is_none_or(|begins| now as f64 >= begins)
            && wanted.issuer.as_ref().is_none_or(|issuer| self.iss.as_ref() == Some(issuer))
            && wanted.audience.as_ref().is_none_or(is_for)
    }

    /// Returns the permissions in the claim, which is a list or a string that contains a JSON list.
    fn permissions(&self, claim: &str) -> Vec<Permission> {
        let list = match self.rest.get(claim) {
            Some(Value::String(text)) => serde_json::from_str(text),
            Some(list) => serde_json::from_value(list.clone()),
            None => return Vec::new(),
        };
        list.unwrap_or_default()
    }
}

/// For fuzzing only. Parses a token and a key set on the next line, and evaluates the claims even if the signature is
/// invalid.
pub(crate) fn read(text: &str) -> Option<bool> {
    let (token, set) = text.split_once('\n').unwrap_or((text, ""));
    let keys: Vec<Key> = serde_json::from_str::<Set>(set).map_or_else(|_| Vec::new(), Set::usable_keys);
    let token = Token::parse(token)?;
    let claims: Claims = token.claims(&keys).or_else(|| part(token.signed.split_once('.')?.1))?;
    let request = AuthRequest { action: "read".to_owned(), path: "cam1".to_owned(), ..AuthRequest::default() };
    Some(claims.permissions("mediamtx_permissions").iter().any(|permission| permission.allows(&request)))
}

#[cfg(test)]
mod tests;
