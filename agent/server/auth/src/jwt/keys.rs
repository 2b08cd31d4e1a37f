//! Reads a JSON Web Key Set (RFC 7517), and checks a token's signature with the key that MediaMTX
//! would choose.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{self as sig, RsaPublicKeyComponents, UnparsedPublicKey};
use serde::Deserialize;
use serde_json::Value;

use super::token::Token;

/// The lengths of the RSA moduli that `ring` supports: 2,048 to 8,192 bits.
const MODULUS_BYTES: std::ops::RangeInclusive<usize> = 256..=1024;

#[derive(Debug, Default, PartialEq)]
pub(super) struct KeySet(Vec<Key>);

#[derive(Debug, PartialEq)]
struct Key {
    /// Empty if the key has no ID.
    id: String,
    /// The only algorithm that the key is meant for. Empty if the key does not say.
    algorithm: String,
    is_for_signatures: bool,
    /// `None` if the key is malformed or not supported.
    public: Option<PublicKey>,
}

#[derive(Debug, PartialEq)]
enum PublicKey {
    Rsa { n: Vec<u8>, e: Vec<u8> },
    P256(Vec<u8>),
    P384(Vec<u8>),
    Ed25519(Vec<u8>),
}

impl KeySet {
    pub(super) fn parse(json: &[u8]) -> serde_json::Result<Self> {
        #[derive(Deserialize)]
        struct Document {
            keys: Vec<Value>,
        }
        Ok(Self(
            serde_json::from_slice::<Document>(json)?
                .keys
                .iter()
                .map(Key::parse)
                .collect(),
        ))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// A token with a key ID must be signed by the first key that has this ID. Any key may sign a
    /// token without one.
    pub(super) fn verifies(&self, token: &Token<'_>) -> bool {
        let Some(id) = &token.key_id else {
            return self.0.iter().any(|key| key.verifies(token));
        };
        let key = self.0.iter().find(|key| key.id == *id);
        key.is_some_and(|key| {
            (key.algorithm.is_empty() || key.algorithm == token.algorithm) && key.verifies(token)
        })
    }

    pub(super) fn log_unsupported(&self) {
        for key in self
            .0
            .iter()
            .filter(|key| key.is_for_signatures && key.public.is_none())
        {
            tracing::warn!(
                kid = key.id,
                "a key in access.jwks is malformed or not supported, so its tokens are refused; \
                 use RSA with 2048 to 8192 bits, P-256, P-384 or Ed25519"
            );
        }
    }
}

impl Key {
    fn parse(key: &Value) -> Self {
        let text = |name: &str| key[name].as_str().unwrap_or_default();
        Self {
            id: text("kid").to_owned(),
            algorithm: text("alg").to_owned(),
            is_for_signatures: matches!(text("use"), "" | "sig"),
            public: PublicKey::parse(key),
        }
    }

    fn verifies(&self, token: &Token<'_>) -> bool {
        self.is_for_signatures
            && self
                .public
                .as_ref()
                .is_some_and(|public| public.verifies(token))
    }
}

impl PublicKey {
    /// Some providers pad their base64, add a zero sign byte to numbers, or drop the leading zeros
    /// of a coordinate. RFC 7518 forbids all three, but MediaMTX accepts them.
    fn parse(key: &Value) -> Option<Self> {
        let bytes = |name: &str| {
            URL_SAFE_NO_PAD
                .decode(key[name].as_str()?.trim_end_matches('='))
                .ok()
        };
        let number = |name: &str| {
            Some(Vec::from_iter(
                bytes(name)?.into_iter().skip_while(|byte| *byte == 0),
            ))
        };
        let coordinate = |name: &str, length: usize| {
            let number = number(name)?;
            Some([vec![0; length.checked_sub(number.len())?], number].concat())
        };

        // An uncompressed point (SEC 1, section 2.3.3).
        let point =
            |length| Some([vec![4], coordinate("x", length)?, coordinate("y", length)?].concat());

        Some(match (key["kty"].as_str()?, key["crv"].as_str()) {
            ("RSA", _) => Self::Rsa {
                n: number("n").filter(|n| MODULUS_BYTES.contains(&n.len()))?,
                e: number("e")?,
            },
            ("EC", Some("P-256")) => Self::P256(point(32)?),
            ("EC", Some("P-384")) => Self::P384(point(48)?),
            ("OKP", Some("Ed25519")) => Self::Ed25519(bytes("x")?),
            _ => return None,
        })
    }

    /// The key type limits the algorithms, so that a token cannot choose a weaker one (RFC 8725,
    /// section 3.1).
    fn verifies(&self, token: &Token<'_>) -> bool {
        let signed = token.signed.as_bytes();
        let by = |algorithm, key: &[u8]| {
            UnparsedPublicKey::new(algorithm, key)
                .verify(signed, &token.signature)
                .is_ok()
        };
        match (self, token.algorithm.as_str()) {
            (Self::Rsa { n, e }, algorithm) => {
                let parameters = match algorithm {
                    "RS256" => &sig::RSA_PKCS1_2048_8192_SHA256,
                    "RS384" => &sig::RSA_PKCS1_2048_8192_SHA384,
                    "RS512" => &sig::RSA_PKCS1_2048_8192_SHA512,
                    "PS256" => &sig::RSA_PSS_2048_8192_SHA256,
                    "PS384" => &sig::RSA_PSS_2048_8192_SHA384,
                    "PS512" => &sig::RSA_PSS_2048_8192_SHA512,
                    _ => return false,
                };
                RsaPublicKeyComponents { n, e }
                    .verify(parameters, signed, &token.signature)
                    .is_ok()
            }
            (Self::P256(key), "ES256") => by(&sig::ECDSA_P256_SHA256_FIXED, key),
            (Self::P384(key), "ES384") => by(&sig::ECDSA_P384_SHA384_FIXED, key),
            (Self::Ed25519(key), "EdDSA") => by(&sig::ED25519, key),
            _ => false,
        }
    }
}
