//! Tests the verification of token signatures and claims.

use base64::Engine as _;
use base64::engine::general_purpose::{URL_SAFE, URL_SAFE_NO_PAD};
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _,
};
use serde_json::{Value, json};

use super::*;

/// The modulus of a key from `openssl genrsa 2048`. The private key was discarded.
const RSA: &str = "0PAfjQsuPxqhl719UokD8emxIdUoJIzvHvJM0JaT27XbJJ3h-_qIE6NAYwgkOK8vzaNYEgkOljk2NYSw2DN-tzSN1qdB7PmUEtpx6Wc6N5dODbZsC29Zx_ehyNoTzAM3EbdWylVWBwK4XcKnQWVQ-L3Q0U3GsXWc8RWEmDG9fmjzFY0xZEhcoQNmbuPSoG0V19Ul7hiUPP8rrhfdY5jnHAEvpvAPCSl93OeP1C6tFsr_y_R-liZ977qxRMXQ-b_NSlbc_hRSggkAYycDCk9wldRdq__0zOLTG-Dln_Jxn3pmRnSRehMSp92S6_pe6INFen8m5mStb6Vnx2Niuj2VKw";
/// A token that allows reading `cam1`. It was signed with `openssl dgst -sha256 -sign`, using the
/// private key that belongs to `RSA`.
const BY_RSA: &str = "eyJhbGciOiJSUzI1NiIsImtpZCI6InJzYSJ9.eyJtZWRpYW10eF9wZXJtaXNzaW9ucyI6W3siYWN0aW9uIjoicmVhZCIsInBhdGgiOiJjYW0xIn1dfQ.mG4JdlpObDHJuesShTpKporS0Kj9DgGUk_YvDYw3WillefOQWS20Tr3p0lgpTLGa-mD33Wp51U6XjBm2UGg4uwUQ2c0k0p_sQC3T1SIF7ZnLbmmnt46ESmBDw9MHQfXFYUh8ZhxCyWLsxMyIxQpntVd2jduq1VS_wtLaARKstSdA-8h7ZWYNi1DRGR1Nb9jsJt9aA2w5yMIjtuDAaITSnBbV0U60PbbfmdOdCExWgRSh-jOKO062boMHNqfwAOdcNiu2r9wUFXE11muR9eZsAoXgxd6pRWeDvtX0Csv4edjxMJqff0k_46hye740SepdTit3RITP-rMMBAzDRIsOKQ";

fn encoded(value: &Value) -> String {
    URL_SAFE_NO_PAD.encode(value.to_string())
}

fn signed(header: &Value, claims: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
    let text = format!("{}.{}", encoded(header), encoded(claims));
    let signature = URL_SAFE_NO_PAD.encode(sign(text.as_bytes()));
    format!("{text}.{signature}")
}

fn keys(set: &[Value]) -> KeySet {
    KeySet::parse(json!({"keys": set}).to_string().as_bytes()).unwrap()
}

fn is_good(token: &str, keys: &KeySet) -> bool {
    Token::parse(token).is_some_and(|token| keys.verifies(&token))
}

fn ed25519() -> (Ed25519KeyPair, Value) {
    let pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap();
    let public = URL_SAFE_NO_PAD.encode(pair.public_key());
    (
        pair,
        json!({"kty": "OKP", "crv": "Ed25519", "kid": "ed", "x": public}),
    )
}

#[test]
fn token_verifies_only_with_its_signing_key() {
    let claims = json!({"mediamtx_permissions": [{"action": "read"}]});
    let (pair, ed) = ed25519();
    let by_ed = |header: Value| signed(&header, &claims, |text| pair.sign(text).as_ref().to_vec());
    let random = SystemRandom::new();
    let document = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random).unwrap();
    let p256 =
        EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, document.as_ref(), &random)
            .unwrap();
    let (x, y) = p256.public_key().as_ref()[1..].split_at(32);
    let x = URL_SAFE_NO_PAD.encode(x);
    let y = URL_SAFE_NO_PAD.encode(y);
    let ec = json!({"kty": "EC", "crv": "P-256", "use": "sig", "x": x, "y": y});
    let by_ec = signed(&json!({"alg": "ES256"}), &claims, |text| {
        p256.sign(&random, text).unwrap().as_ref().to_vec()
    });
    let rsa = json!({"kty": "RSA", "kid": "rsa", "n": RSA, "e": "AQAB"});

    let all = keys(&[
        rsa.clone(),
        json!({"kty": "oct", "k": "AAAA"}),
        ec.clone(),
        ed.clone(),
    ]);
    let good = by_ed(json!({"alg": "EdDSA", "kid": "ed"}));
    for token in [&good, &by_ec, BY_RSA] {
        assert!(is_good(token, &all), "{token}");
    }

    assert!(!is_good(&good, &keys(&[rsa, ec])) && !is_good(BY_RSA, &keys(&[ed])));
    for other in [
        json!({"alg": "EdDSA", "kid": null}),
        json!(["EdDSA", "ed"]),
        json!({"alg": "none", "kid": "ed"}),
        json!({"alg": "HS256", "kid": "ed"}),
        json!({"alg": "EdDSA", "kid": "x"}),
    ] {
        assert!(!is_good(&by_ed(other.clone()), &all), "{other}");
    }

    let (text, signature) = good.rsplit_once('.').unwrap();
    let forged = format!(
        "{}.{}.{signature}",
        text.split_once('.').unwrap().0,
        encoded(&json!({"exp": 1}))
    );
    for wrong in [&forged, text, "", "..", "a.b.c", "password", "é.é.é"] {
        assert!(!is_good(wrong, &all), "{wrong}");
    }
}

#[test]
fn claims_are_checked_for_time_issuer_and_audience() {
    let settings = settings::JwtSettings {
        jwks: "http://127.0.0.1:1/".parse().unwrap(),
        issuer: Some("https://id".to_owned()),
        audience: Some("cameras".to_owned()),
        claim: "may".to_owned(),
    };
    let good = json!({"iss": "https://id", "aud": ["x", "cameras"], "exp": 101, "nbf": 100});
    let are_good = |change: Value| {
        let mut claims = good.clone();
        claims
            .as_object_mut()
            .unwrap()
            .extend(change.as_object().unwrap().clone());
        Claims::parse(claims.to_string().as_bytes(), "may")
            .is_ok_and(|claims| claims.are_valid(&settings, 100))
    };

    assert!(are_good(json!({})) && are_good(json!({"aud": "cameras", "exp": "101", "sub": null})));
    for wrong in [
        json!({"exp": 100}),
        json!({"exp": 100.5}),
        json!({"exp": i64::MAX}),
        json!({"Exp": 100}),
        json!({"iat": "today"}),
        json!({"sub": 7}),
        json!({"aud": ["cameras", 7]}),
        json!({"nbf": 101}),
        json!({"iss": "https://other"}),
        json!({"aud": "x"}),
        json!({"aud": null}),
    ] {
        assert!(!are_good(wrong.clone()), "{wrong}");
    }
}

#[test]
fn one_malformed_permission_invalidates_the_token() {
    let request = AuthRequest {
        action: "read".to_owned(),
        path: "site/cam1".to_owned(),
        ..AuthRequest::default()
    };
    let allows = |permissions: Value, claim: &str| {
        Claims::parse(json!({"may": permissions}).to_string().as_bytes(), claim)
            .map(|claims| claims.allow(&request))
    };
    let list =
        json!([{"action": "read", "path": "~^site/"}, {"action": "pprof", "path": null}, {}, null]);
    for permissions in [list.clone(), list.to_string().into()] {
        assert_eq!(allows(permissions.clone(), "may"), Ok(true));
        assert_eq!(allows(permissions, "mediamtx_permissions"), Ok(false));
    }

    for malformed in [
        json!({"action": "read", "paths": ["cam2"]}),
        json!({"action": "read", "Path": "cam2"}),
        json!({"action": "read", "path": ["cam2"]}),
        json!({"action": "watch"}),
        json!(["read"]),
    ] {
        assert!(
            allows(json!([{"action": "read"}, malformed]), "may").is_err(),
            "{malformed}"
        );
    }
}

#[test]
fn key_is_read_and_chosen_as_in_mediamtx() {
    let key = |field: &str, value: Value| {
        let mut key = json!({"kty": "RSA", "kid": "rsa", "alg": "RS256", "n": RSA, "e": "AQAB"});
        key[field] = value;
        key
    };
    let modulus = URL_SAFE_NO_PAD.decode(RSA).unwrap();
    for encoded in [
        URL_SAFE.encode(&modulus),
        URL_SAFE_NO_PAD.encode([&[0], &modulus[..]].concat()),
    ] {
        assert!(is_good(BY_RSA, &keys(&[key("n", encoded.into())])));
    }

    for set in [
        vec![key("kid", Value::Null)],
        vec![key("alg", "RS512".into())],
        vec![key("use", "enc".into())],
        vec![key("e", "Aw".into()), key("use", "sig".into())],
    ] {
        assert!(!is_good(BY_RSA, &keys(&set)), "{set:?}");
    }
}
