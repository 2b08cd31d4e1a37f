//! Splits a JSON Web Token into its parts (RFC 7515, section 7.1).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Deserialize;
use serde_json::{Map, Value};

/// A token whose signature has not been verified.
#[derive(Debug)]
pub(super) struct Token<'a> {
    pub algorithm: String,
    pub key_id: Option<String>,
    /// The claims as JSON text.
    pub claims: Vec<u8>,
    /// The encoded header and claims, which the signature covers.
    pub signed: &'a str,
    pub signature: Vec<u8>,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
}

impl<'a> Token<'a> {
    /// Returns `None` if the text is not a token, for example if it is a password.
    pub(super) fn parse(text: &'a str) -> Option<Self> {
        let decode = |part: &str| URL_SAFE_NO_PAD.decode(part).ok();
        let (signed, signature) = text.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;

        // MediaMTX refuses two forms that serde would accept: an array in place of the object, and
        // a null key ID.
        let header: Map<String, Value> = serde_json::from_slice(&decode(header)?).ok()?;
        if header.get("kid").is_some_and(Value::is_null) {
            return None;
        }

        let Header {
            alg: algorithm,
            kid: key_id,
        } = Header::deserialize(header).ok()?;
        Some(Self {
            algorithm,
            key_id,
            claims: decode(claims)?,
            signed,
            signature: decode(signature)?,
        })
    }
}
