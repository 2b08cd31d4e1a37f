//! Answers a camera's authentication challenge as MediaMTX does. The probe's result decides whether
//! MediaMTX may connect, so a camera must accept both or neither. A client that follows RFC 7616
//! more closely would be treated differently by some cameras.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mtxfleet_config_reader::Credentials;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Algorithm {
    Md5,
    Sha256,
}

#[derive(Debug)]
pub(super) enum Challenge {
    Basic,
    Digest(Digest),
}

#[derive(Debug)]
pub(super) struct Digest {
    realm: String,
    nonce: String,
    /// The response names the algorithm only if the camera has.
    algorithm: Option<Algorithm>,
    opaque: Option<String>,
    /// Set if the responses use `qop=auth`.
    client_nonce: Option<String>,
    responses: u32,
}

impl Challenge {
    /// Chooses among the `WWW-Authenticate` headers. Without `knows_qop`, the parameters `qop` and
    /// `opaque` are ignored. Returns `None` if no header can be answered.
    pub(super) fn choose<'a>(
        headers: impl Iterator<Item = &'a str>,
        knows_qop: bool,
    ) -> Option<Self> {
        headers
            .filter_map(|header| Self::parse(header, knows_qop))
            .reduce(|chosen, next| match (&chosen, &next) {
                (Self::Basic, _) => next,
                (_, Self::Digest(it)) if it.algorithm == Some(Algorithm::Sha256) => next,
                _ => chosen,
            })
    }

    fn parse(header: &str, knows_qop: bool) -> Option<Self> {
        let (scheme, rest) = header.split_once(' ')?;
        let parameters = parameters(rest)?;
        let get = |name: &str| parameters.get(name).copied();
        let realm = get("realm")?.to_owned();
        match scheme {
            "Basic" => return Some(Self::Basic),
            // Bytes that are not UTF-8 have been replaced, so the response would be wrong.
            "Digest" if !header.contains(char::REPLACEMENT_CHARACTER) => {}
            _ => return None,
        }

        let algorithm = match get("algorithm").map(str::to_ascii_lowercase).as_deref() {
            None => None,
            Some("md5") => Some(Algorithm::Md5),
            Some("sha-256") => Some(Algorithm::Sha256),
            Some(_) => return None,
        };
        let offers_qop = get("qop").is_some_and(|all| all.split(',').any(|it| it.trim() == "auth"));
        Some(Self::Digest(Digest {
            realm,
            nonce: get("nonce")?.to_owned(),
            algorithm,
            opaque: get("opaque").filter(|_| knows_qop).map(str::to_owned),
            client_nonce: (knows_qop && offers_qop)
                .then(|| uuid::Uuid::new_v4().simple().to_string()),
            responses: 0,
        }))
    }

    /// Returns the value of the `Authorization` header for one request.
    pub(super) fn respond(&mut self, credentials: &Credentials, method: &str, url: &str) -> String {
        let Credentials { user, password } = credentials;
        let Self::Digest(digest) = self else {
            return format!("Basic {}", STANDARD.encode(format!("{user}:{password}")));
        };
        digest.responses += 1;
        let Digest { realm, nonce, .. } = &*digest;
        let count = format!("{:08x}", digest.responses);
        let algorithm = digest.algorithm.unwrap_or(Algorithm::Md5);

        let secret = algorithm.hash(&format!("{user}:{realm}:{password}"));
        let request = algorithm.hash(&format!("{method}:{url}"));
        let response = algorithm.hash(&match &digest.client_nonce {
            Some(own) => format!("{secret}:{nonce}:{count}:{own}:auth:{request}"),
            None => format!("{secret}:{nonce}:{request}"),
        });

        // Cameras support no escaping in these values.
        let mut header = format!(
            "Digest username=\"{user}\", realm=\"{realm}\", nonce=\"{nonce}\", uri=\"{url}\", \
             response=\"{response}\""
        );
        if let Some(opaque) = &digest.opaque {
            header += &format!(", opaque=\"{opaque}\"");
        }
        if let Some(own) = &digest.client_nonce {
            header += &format!(", qop=auth, nc={count}, cnonce=\"{own}\"");
        }
        header
            + match digest.algorithm {
                None => "",
                Some(Algorithm::Md5) => ", algorithm=\"MD5\"",
                Some(Algorithm::Sha256) => ", algorithm=\"SHA-256\"",
            }
    }
}

impl Algorithm {
    fn hash(self, text: &str) -> String {
        let bytes = match self {
            Self::Md5 => <md5::Md5 as md5::Digest>::digest(text).to_vec(),
            Self::Sha256 => <sha2::Sha256 as sha2::Digest>::digest(text).to_vec(),
        };
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

/// Splits `a=1, b="2, 3"`. Returns `None` if a quotation is not closed.
fn parameters(mut text: &str) -> Option<BTreeMap<&str, &str>> {
    let mut found = BTreeMap::new();
    while let Some((before, rest)) = text.split_once('=') {
        let (value, rest) = match rest.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => rest.split_once(',').unwrap_or((rest, "")),
        };
        found.insert(before.rsplit(',').next()?.trim_start(), value);
        text = rest;
    }
    Some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Answers with the values of the example in RFC 7616, section 3.9.1.
    fn respond(headers: &[&str], knows_qop: bool) -> Option<String> {
        let headers = Vec::from_iter(headers.iter().map(|header| {
            format!(
                "{header}realm=\"http-auth@example.org\", \
                 nonce=\"7ypf/xlj9XXwfDPEoM4URrv/xwf94BcCAzFZH4GiTo0v\""
            )
        }));
        let mut challenge = Challenge::choose(headers.iter().map(String::as_str), knows_qop)?;
        if let Challenge::Digest(Digest {
            client_nonce: Some(own),
            ..
        }) = &mut challenge
        {
            *own = "f2/wE4q74E6zIJEtWaHKaf5wv/H5QzzpXusqGemxURZJ".to_owned();
        }
        let credentials = Credentials {
            user: "Mufasa".to_owned(),
            password: "Circle of Life".to_owned(),
        };
        Some(challenge.respond(&credentials, "GET", "/dir/index.html"))
    }

    #[test]
    fn responses_with_qop_are_those_of_the_rfc() {
        for (algorithm, expected) in [
            ("MD5", "8ca523f5e9506fed4657c9700eebdbec"),
            ("SHA-256", "753927fa0e85d155564e2e272a28d180"),
        ] {
            let header = format!("Digest qop=\"auth, auth-int\", algorithm={algorithm}, ");
            let response = respond(&[&header], true).unwrap();
            assert!(response.contains(expected), "{response}");
            assert!(response.contains("nc=00000001"), "{response}");
        }
    }

    #[test]
    fn qop_is_ignored_if_mediamtx_ignores_it() {
        assert_eq!(
            respond(&["Digest qop=\"auth\", opaque=\"x\", "], false),
            respond(&["Digest "], false)
        );
    }

    #[test]
    fn sha_256_is_preferred_and_named() {
        let [basic, md5, sha] = ["Basic ", "Digest ", "Digest algorithm=\"sha-256\", "];
        for headers in [[basic, md5, sha], [sha, md5, basic]] {
            let response = respond(&headers, false).unwrap();
            assert!(response.ends_with("algorithm=\"SHA-256\""), "{response}");
        }
    }

    #[test]
    fn challenge_that_cannot_be_answered_gets_no_credentials() {
        for header in [
            "Bearer ",
            "Digest algorithm=MD5-sess, ",
            "Digest opaque=\"\u{fffd}\", ",
        ] {
            assert_eq!(respond(&[header], true), None, "{header}");
        }
    }
}
