//! Validated identifiers. Each kind has its own type, so that a stream name cannot be passed where
//! a node ID is expected.

use serde::{Deserialize, Serialize};

/// The error for a string that is not a valid identifier.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{what} {text:?} is not valid: use 1 to {max} characters from A-Z a-z 0-9 . _ - ~{and_slash}"
)]
pub struct InvalidId {
    pub what: &'static str,
    pub text: String,
    pub max: usize,
    pub and_slash: &'static str,
}

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $what:literal, max $max:literal, slash $slash:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String")]
        pub struct $name(String);

        impl $name {
            /// # Errors
            /// Returns [`InvalidId`] if the text is empty, is too long, or contains a character
            /// that is not allowed.
            pub fn new(text: impl Into<String>) -> Result<Self, InvalidId> {
                let text = text.into();
                let fits = |c: u8| c.is_ascii_alphanumeric() || b"._-~".contains(&c) || ($slash && c == b'/');
                if text.is_empty() || text.len() > $max || !text.bytes().all(fits) {
                    let and_slash = if $slash { " /" } else { "" };
                    return Err(InvalidId { what: $what, text, max: $max, and_slash });
                }
                Ok(Self(text))
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        #[cfg(feature = "schema")]
        impl schemars::JsonSchema for $name {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                let pattern = if $slash { "^[A-Za-z0-9._~/-]+$" } else { "^[A-Za-z0-9._~-]+$" };
                schemars::json_schema!({ "type": "string", "minLength": 1, "maxLength": $max, "pattern": pattern })
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl TryFrom<String> for $name {
            type Error = InvalidId;
            fn try_from(text: String) -> Result<Self, InvalidId> {
                Self::new(text)
            }
        }

        impl std::str::FromStr for $name {
            type Err = InvalidId;
            fn from_str(text: &str) -> Result<Self, InvalidId> {
                Self::new(text)
            }
        }

        impl From<$name> for String {
            fn from(id: $name) -> String {
                id.0
            }
        }
    };
}

id!(
    /// The name of the whole fleet. It is the prefix of every Redis key.
    ClusterName, "cluster name", max 64, slash false
);
id!(
    /// Identifies a node, which is a MediaMTX server together with its agent.
    NodeId, "node id", max 128, slash false
);
id!(
    /// The MediaMTX path of one camera, such as `cam1` or `site/cam1`.
    StreamName, "stream name", max 256, slash true
);
id!(
    /// Identifies a worker, which is a process that reads streams with the client library. The
    /// worker chooses its own ID.
    WorkerId, "worker id", max 128, slash false
);
id!(
    /// Identifies one RTSP connection from a worker to a node. Each connection gets a new UUID.
    LegId, "leg id", max 64, slash false
);
impl LegId {
    /// Whether the worker that opened this connection reports its status ([`crate::WorkerRecord`])
    /// to Redis or to an agent.
    ///
    /// The client library indicates that by using a version 8 UUID (RFC 9562, section 5.8) as the
    /// connection's ID. The status of other workers is unknown.
    pub fn has_record(&self) -> bool {
        self.0.len() == 36 && self.0.as_bytes()[14] == b'8'
    }
}

id!(
    /// The cloud provider's ID for a machine, such as `i-0abc`. The fleet identifies the same
    /// machine by its [`NodeId`].
    InstanceId, "instance id", max 256, slash true
);
id!(
    /// The cloud provider's ID for a machine image, such as `ami-0abc`.
    ImageId, "image id", max 64, slash true
);
id!(
    /// Identifies one drain of one node, from the request to the final record.
    DrainId, "drain id", max 192, slash false
);
id!(
    /// Identifies a version of the fleet settings, such as `7-3fa9c2d1`. The suffix distinguishes
    /// versions that have the same number.
    SettingsId, "version", max 64, slash false
);
id!(
    /// Identifies an event. Receivers use it to drop duplicates, because the same event can arrive
    /// through pub/sub, the event log and SSE.
    EventId, "event id", max 256, slash false
);
