//! AWS Signature Version 4, used by the test client to sign requests and by the model to verify
//! them (docs.aws.amazon.com/IAM/latest/UserGuide/reference_sigv-create-signed-request.html).

use std::collections::BTreeMap;

use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::{Digest as _, Sha256};

use super::refusal::AwsError;

pub const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// The parts of a request that the signature covers. Header names are lowercase.
#[derive(Debug)]
pub struct Signable<'a> {
    pub method: &'a str,
    pub path: &'a str,
    /// The query string as it appears in the URL, without the question mark.
    pub query: &'a str,
    pub headers: &'a BTreeMap<String, String>,
    pub body: &'a [u8],
}

/// A parsed `Authorization` header.
#[derive(Debug)]
pub struct Authorization<'a> {
    pub key_id: &'a str,
    /// The credential scope: date, region, service and `aws4_request`.
    pub scope: &'a str,
    signed_headers: &'a str,
    signature: &'a str,
}

impl<'a> Authorization<'a> {
    /// Parses the request's AWS Signature Version 4 `Authorization` header.
    ///
    /// # Errors
    ///
    /// Returns the error that AWS sends for a missing or malformed signature.
    pub fn parse(headers: &'a BTreeMap<String, String>) -> Result<Self, AwsError> {
        let absent = || {
            AwsError::new(
                403,
                "MissingAuthenticationToken",
                "Request is missing Authentication Token",
            )
        };
        let header = headers.get("authorization").ok_or_else(absent)?;
        let odd = |what: &str| {
            let message = format!(
                "Authorization header requires '{what}' parameter. Authorization={ALGORITHM}"
            );
            AwsError::new(400, "IncompleteSignature", message)
        };
        let fields = header
            .strip_prefix(ALGORITHM)
            .ok_or_else(|| odd("Credential"))?;
        let field = |name: &str| {
            let mut fields = fields
                .split(',')
                .filter_map(|field| field.trim().split_once('='));
            fields
                .find(|(key, _)| *key == name)
                .map(|(_, value)| value)
                .ok_or_else(|| odd(name))
        };

        let (key_id, scope) = field("Credential")?
            .split_once('/')
            .ok_or_else(|| odd("Credential"))?;
        Ok(Self {
            key_id,
            scope,
            signed_headers: field("SignedHeaders")?,
            signature: field("Signature")?,
        })
    }

    /// Verifies the request's signature with the secret access key.
    ///
    /// # Errors
    ///
    /// Fails if the request was modified after signing, or was signed with a different secret.
    pub fn check(&self, signed: &Signable<'_>, secret: &str) -> Result<(), AwsError> {
        if self.signature == signature(signed, self.signed_headers, self.scope, secret) {
            return Ok(());
        }
        let message = "The request signature we calculated does not match the signature you provided. \
             Check your AWS Secret Access Key and signing method. Consult the service \
             documentation for details.";
        Err(AwsError::new(403, "SignatureDoesNotMatch", message))
    }
}

/// Returns the `Authorization` header for a request. The signature covers all `headers`, which must
/// include `x-amz-date`.
#[must_use]
pub fn sign(
    signed: &Signable<'_>,
    region: &str,
    service: &str,
    key_id: &str,
    secret: &str,
) -> String {
    let names: Vec<&str> = signed.headers.keys().map(String::as_str).collect();
    let names = names.join(";");
    let date = signed
        .headers
        .get("x-amz-date")
        .map_or("", |time| time.split('T').next().unwrap_or_default());
    let scope = format!("{date}/{region}/{service}/aws4_request");
    let signature = signature(signed, &names, &scope, secret);
    format!("{ALGORITHM} Credential={key_id}/{scope}, SignedHeaders={names}, Signature={signature}")
}

fn signature(signed: &Signable<'_>, names: &str, scope: &str, secret: &str) -> String {
    let header = |name: &str| signed.headers.get(name).map_or("", |value| value.trim());
    let headers: String = names
        .split(';')
        .map(|name| format!("{name}:{}\n", header(name)))
        .collect();
    let mut query: Vec<&str> = signed
        .query
        .split('&')
        .filter(|pair| !pair.is_empty())
        .collect();
    query.sort_unstable();

    let canonical = [
        signed.method,
        signed.path,
        &query.join("&"),
        &headers,
        names,
        &hex(&Sha256::digest(signed.body)),
    ];
    let canonical = hex(&Sha256::digest(canonical.join("\n")));
    let text = [ALGORITHM, header("x-amz-date"), scope, &canonical].join("\n");
    let key = scope
        .split('/')
        .fold(format!("AWS4{secret}").into_bytes(), |key, part| {
            mac(&key, part)
        });

    hex(&mac(&key, &text))
}

fn mac(key: &[u8], text: &str) -> Vec<u8> {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes keys of any length");
    mac.update(text.as_bytes());
    mac.finalize().into_bytes().to_vec()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses the case `get-vanilla` from the test suite that AWS publishes.
    #[test]
    fn signs_the_aws_example_and_rejects_modified_requests() {
        let headers = BTreeMap::from([
            ("host".to_owned(), "example.amazonaws.com".to_owned()),
            ("x-amz-date".to_owned(), "20150830T123600Z".to_owned()),
        ]);
        let call = |body| Signable {
            method: "GET",
            path: "/",
            query: "",
            headers: &headers,
            body,
        };
        let secret = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY";
        let signed = sign(&call(b""), "us-east-1", "service", "AKIDEXAMPLE", secret);

        assert_eq!(
            signed,
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/service/aws4_request, \
             SignedHeaders=host;x-amz-date, \
             Signature=5fa00fa31553b73ebf1942676e86291e8372ff2a2260956d9b8aae1d763fbf31"
        );

        let headers = BTreeMap::from([("authorization".to_owned(), signed)]);
        let found = Authorization::parse(&headers).expect("complete");
        assert_eq!(found.check(&call(b""), secret), Ok(()));

        for wrong in [
            found.check(&call(b"x"), secret),
            found.check(&call(b""), "another"),
        ] {
            assert_eq!(wrong.expect_err("changed").code, "SignatureDoesNotMatch");
        }

        assert_eq!(
            Authorization::parse(&BTreeMap::new())
                .expect_err("none")
                .code,
            "MissingAuthenticationToken"
        );
    }
}
