//! Tests the verification of token signatures and claims.

use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _};
use serde_json::json;

use super::*;

/// The modulus of a key from `openssl genrsa 2048`. The private key was discarded.
const RSA: &str = "0PAfjQsuPxqhl719UokD8emxIdUoJIzvHvJM0JaT27XbJJ3h-_qIE6NAYwgkOK8vzaNYEgkOljk2NYSw2DN-tzSN1qdB7PmUEtpx\
     6Wc6N5dODbZsC29Zx_ehyNoTzAM3EbdWylVWBwK4XcKnQWVQ-L3Q0U3GsXWc8RWEmDG9fmjzFY0xZEhcoQNmbuPSoG0V19Ul7hiU\
     PP8rrhfdY5jnHAEvpvAPCSl93OeP1C6tFsr_y_R-liZ977qxRMXQ-b_NSlbc_hRSggkAYycDCk9wldRdq__0zOLTG-Dln_Jxn3pm\
     RnSRehMSp92S6_pe6INFen8m5mStb6Vnx2Niuj2VKw";
/// A token that allows reading `cam1`. It was signed with `openssl dgst -sha256 -sign`, using the private key that
/// belongs to `RSA`.
const BY_RSA: &str = "eyJhbGciOiJSUzI1NiIsImtpZCI6InJzYSJ9.eyJtZWRpYW10eF9wZXJtaXNzaW9ucyI6W3siYWN0aW9uIjoicmVhZCIsInBhdGg\
     iOiJjYW0xIn1dfQ.mG4JdlpObDHJuesShTpKporS0Kj9DgGUk_YvDYw3WillefOQWS20Tr3p0lgpTLGa-mD33Wp51U6XjBm2UGg4\
     uwUQ2c0k0p_sQC3T1SIF7ZnLbmmnt46ESmBDw9MHQfXFYUh8ZhxCyWLsxMyIxQpntVd2jduq1VS_wtLaARKstSdA-8h7ZWYNi1DR\
     GR1Nb9jsJt9aA2w5yMIjtuDAaITSnBbV0U60PbbfmdOdCExWgRSh-jOKO062boMHNqfwAOdcNiu2r9wUFXE11muR9eZsAoXgxd6p\
     RWeDvtX0Csv4edjxMJqff0k_46hye740SepdTit3RITP-rMMBAzDRIsOKQ";

fn encoded(value: &Value) -> String {
    URL_SAFE_NO_PAD.encode(value.to_string())
}

fn signed(header: &Value, claims: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
    let text = format!("{}.{}", encoded(header), encoded(claims));
    let signature = URL_SAFE_NO_PAD.encode(sign(text.as_bytes()));
    format!("{text}.{signature}")
}

fn keys(set: &[Value]) -> Vec<Key> {
    set.iter().cloned().filter_map(Key::of).collect()
}

fn ed25519() -> (Ed25519KeyPair, Value) {
    let pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap();
    let public = URL_SAFE_NO_PAD.encode(pair.public_key());
    (pair, json!({"kty": "OKP", "crv": "Ed25519", "kid": "ed", "x": public}))
}

#[test]
fn token_verifies_only_with_its_signing_key() {
    let claims = json!({"mediamtx_permissions": [{"action": "read"}]});
    let (pair, ed) = ed25519();
    let by_ed = |header: Value| signed(&header, &claims, |text| pair.sign(text).as_ref().to_vec());
    let random = SystemRandom::new();
    let document = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random).unwrap();
    let p256 = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, document.as_ref(), &random).unwrap();
    let (x, y) = p256.public_key().as_ref()[1..].split_at(32);
    let (x, y) = (URL_SAFE_NO_PAD.encode(x), URL_SAFE_NO_PAD.encode(y));
    let ec = json!({"kty": "EC", "crv": "P-256", "use": "sig", "x": x, "y": y});
    let by_ec = signed(&json!({"alg": "ES256"}), &claims, |text| p256.sign(&random, text).unwrap().as_ref().to_vec());
    let rsa = json!({"kty": "RSA", "kid": "rsa", "n": RSA, "e": "AQAB"});

    let all = keys(&[rsa.clone(), json!({"kty": "oct", "k": "AAAA"}), ec.clone(), ed.clone()]);
    assert_eq!(all.len(), 3, "symmetric keys are ignored, because anyone who reads the set could sign with them");
    let is_good = |token: &str, keys: &[Key]| Token::parse(token).is_some_and(|token| token.claims(keys).is_some());
    let good = by_ed(json!({"alg": "EdDSA", "kid": "ed"}));
    for token in [&good, &by_ec, BY_RSA] {
        assert!(is_good(token, &all), "{token}");
    }
    assert!(!is_good(&good, &keys(&[rsa, ec])) && !is_good(BY_RSA, &keys(&[ed])));
    for other in
        [json!({"alg": "none", "kid": "ed"}), json!({"alg": "HS256", "kid": "ed"}), json!({"alg": "EdDSA", "kid": "x"})]
    {
        assert!(!is_good(&by_ed(other.clone()), &all), "{other}");
    }
    let (text, signature) = good.rsplit_once('.').unwrap();
    let forged = format!("{}.{}.{signature}", text.split_once('.').unwrap().0, encoded(&json!({"exp": 1})));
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
        claims.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        serde_json::from_value::<Claims>(claims).unwrap().are_valid(&settings, 100)
    };
    assert!(are_good(json!({})) && are_good(json!({"aud": "cameras"})));
    for wrong in [
        json!({"exp": 100}),
        json!({"nbf": 101}),
        json!({"iss": "https://other"}),
        json!({"aud": "x"}),
        json!({"aud": null}),
    ] {
        assert!(!are_good(wrong.clone()), "{wrong}");
    }
    let list = json!([{"action": "read", "path": "~^site/"}, {"action": "pprof", "path": null}]);
    for permissions in [list.clone(), list.to_string().into()] {
        let claims: Claims = serde_json::from_value(json!({"may": permissions})).unwrap();
        assert_eq!((claims.permissions("may").len(), claims.permissions("mediamtx_permissions").len()), (2, 0));
    }
}
