//! Reads a token's claims by the rules of MediaMTX v1.20.1. A single malformed claim or permission
//! invalidates the whole token. Ignoring it could widen access, because a permission without a
//! `path` covers every stream.

use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use crate::rules::Permission;
use crate::{AuthRequest, JwtSettings};

const REGISTERED_NAMES: [&str; 7] = ["iss", "sub", "aud", "exp", "nbf", "iat", "jti"];

const ACTIONS: [&str; 6] = ["publish", "read", "playback", "api", "metrics", "pprof"];

/// Larger times overflow in MediaMTX, which then treats a distant expiry as past.
const MAX_UNIX_SECONDS: f64 = 9e18;

#[derive(Debug)]
pub(super) struct Claims {
    /// In seconds since the Unix epoch, like `not_before`.
    expires: Option<i64>,
    not_before: Option<i64>,
    issuer: Option<String>,
    audiences: Vec<String>,
    permissions: Vec<Permission>,
}

/// The registered claims (RFC 7519, section 4.1). A missing one is null.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Registered {
    iss: Value,
    sub: Value,
    aud: Value,
    exp: Value,
    nbf: Value,
    iat: Value,
    jti: Value,
}

impl Registered {
    /// Ignores the case of the names, as MediaMTX does.
    fn find(members: &[(String, Value)]) -> Result<Self, String> {
        let mut found = Map::new();
        for (name, value) in members {
            let folded = name.to_uppercase().to_lowercase();
            if REGISTERED_NAMES.contains(&folded.as_str())
                && found.insert(folded, value.clone()).is_some()
            {
                return Err(format!("{name} appears more than once"));
            }
        }
        typed(&found.into())
    }
}

impl Claims {
    /// Parses the claims, of which `permissions_claim` holds the permissions. The error names the
    /// invalid claim.
    pub(super) fn parse(json: &[u8], permissions_claim: &str) -> Result<Self, String> {
        let Members(members) = serde_json::from_slice(json).map_err(|error| error.to_string())?;
        let Registered {
            iss,
            sub,
            aud,
            exp,
            nbf,
            iat,
            jti,
        } = Registered::find(&members)?;
        let in_claim = |name| move |problem| format!("{name}: {problem}");

        typed::<Option<String>>(&sub).map_err(in_claim("sub"))?;
        typed::<Option<String>>(&jti).map_err(in_claim("jti"))?;
        unix_seconds(&iat).map_err(in_claim("iat"))?;
        let permissions = match members.iter().rfind(|(name, _)| name == permissions_claim) {
            Some((_, value)) => permissions(value).map_err(in_claim(permissions_claim))?,
            // Such a token is not malformed. It may be meant for the authentication server.
            None => Vec::new(),
        };
        Ok(Self {
            expires: unix_seconds(&exp).map_err(in_claim("exp"))?,
            not_before: unix_seconds(&nbf).map_err(in_claim("nbf"))?,
            issuer: typed(&iss).map_err(in_claim("iss"))?,
            audiences: audiences(&aud).map_err(in_claim("aud"))?,
            permissions,
        })
    }

    pub(super) fn are_valid(&self, wanted: &JwtSettings, now: u64) -> bool {
        let now = now.cast_signed();
        self.expires.is_none_or(|expires| now < expires)
            && self.not_before.is_none_or(|begins| now >= begins)
            && wanted
                .issuer
                .as_ref()
                .is_none_or(|issuer| self.issuer.as_ref() == Some(issuer))
            && wanted
                .audience
                .as_ref()
                .is_none_or(|audience| self.audiences.contains(audience))
    }

    pub(super) fn allow(&self, request: &AuthRequest) -> bool {
        self.permissions
            .iter()
            .any(|permission| permission.allows(request))
    }
}

fn typed<'a, T: Deserialize<'a>>(value: &'a Value) -> Result<T, String> {
    T::deserialize(value).map_err(|error| error.to_string())
}

/// Reads a time, which may be a number in quotes.
fn unix_seconds(value: &Value) -> Result<Option<i64>, String> {
    let seconds = match value {
        Value::Null => return Ok(None),
        Value::String(text) if text.trim() == text => serde_json::from_str::<f64>(text).ok(),
        value => value.as_f64(),
    };
    let seconds = seconds
        .filter(|seconds| seconds.abs() < MAX_UNIX_SECONDS)
        .ok_or("expected seconds since 1970")?;
    Ok(Some(seconds as i64))
}

fn audiences(value: &Value) -> Result<Vec<String>, String> {
    if value.is_array() {
        typed(value)
    } else {
        typed::<Option<String>>(value).map(Vec::from_iter)
    }
}

/// Reads a list of permissions, or a string that contains one.
fn permissions(value: &Value) -> Result<Vec<Permission>, String> {
    let entries: Vec<Option<Map<String, Value>>> = match value {
        Value::String(text) => serde_json::from_str(text).map_err(|error| error.to_string())?,
        list => typed(list)?,
    };
    entries.iter().flatten().map(permission).collect()
}

fn permission(fields: &Map<String, Value>) -> Result<Permission, String> {
    let mut permission = Permission::default();
    for (name, value) in fields {
        match name.as_str() {
            "action" if ACTIONS.iter().any(|action| value == action) => {
                permission.action = typed(value)?
            }
            "action" => return Err(format!("unknown action {value}")),
            "path" => permission.path = typed::<Option<String>>(value)?.unwrap_or_default(),
            _ => {
                return Err(format!(
                    "unknown field {name:?}; a permission has only \"action\" and \"path\""
                ));
            }
        }
    }

    Ok(permission)
}

/// The members of a JSON object, including those with a repeated name.
struct Members(Vec<(String, Value)>);

impl<'de> Deserialize<'de> for Members {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Members {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object of claims")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}
