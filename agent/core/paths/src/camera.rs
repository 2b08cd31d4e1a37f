//! `[[camera]]` is a second way to write a pulled path. This module converts between the two.

use serde_json::Value;

use crate::{Fields, source};

/// An optional key of `[[camera]]` that stands for a key of the path.
#[derive(Debug)]
pub struct Setting {
    pub key: &'static str,
    pub path_key: &'static str,
    pub kind: Kind,
    pub meaning: &'static str,
}

#[derive(Debug, Clone, Copy)]
pub enum Kind {
    /// The first value is the default.
    Choice(&'static [&'static str]),
    Fingerprint,
    /// Without a value, the path defaults apply.
    Flag,
}

pub const SETTINGS: &[Setting] = &[
    Setting {
        key: "transport",
        path_key: "rtspTransport",
        kind: Kind::Choice(&["tcp", "udp"]),
        meaning: "The RTSP transport. Use `udp` only for cameras that do not support TCP.",
    },
    Setting {
        key: "fingerprint",
        path_key: "sourceFingerprint",
        kind: Kind::Fingerprint,
        meaning: "The SHA-256 fingerprint of the camera's certificate, for `rtsps://` with a \
                  self-signed certificate.",
    },
    Setting {
        key: "absolute_timestamp",
        path_key: "useAbsoluteTimestamp",
        kind: Kind::Flag,
        meaning: "Use the camera's clock instead of the node's (`useAbsoluteTimestamp`).",
    },
    Setting {
        key: "record",
        path_key: "record",
        kind: Kind::Flag,
        meaning: "Whether the node records this camera. Without a recording, workers cannot \
                  recover frames missed during a crash.",
    },
];

impl Kind {
    /// Whether the value is valid and differs from the default.
    pub fn is_stored(self, value: &Value) -> bool {
        let text = value.as_str().unwrap_or_default();
        match self {
            Self::Choice(choices) => choices[1..].contains(&text),
            Self::Fingerprint => text.len() == 64 && text.bytes().all(|c| c.is_ascii_hexdigit()),
            Self::Flag => value.is_boolean(),
        }
    }
}

/// Whether a `[[camera]]` can set this key of its path.
pub fn stores(path_key: &str) -> bool {
    ["source", "sourceOnDemand"].contains(&path_key)
        || SETTINGS.iter().any(|it| it.path_key == path_key)
}

/// Adds what every pulled path has unless it says otherwise.
pub fn with_defaults(mut path: Fields) -> Fields {
    path.entry("sourceOnDemand").or_insert(false.into());
    path.entry("rtspTransport").or_insert("tcp".into());
    path
}

/// Returns `None` if the camera has no valid URL.
pub fn to_path(camera: &Fields) -> Option<Fields> {
    let text = |key| camera.get(key)?.as_str();
    let url = source::camera_url(text("url")?).ok()?;
    let source = source::join(url, text("user").zip(text("password")));
    let settings = SETTINGS
        .iter()
        .filter_map(|it| Some((it.path_key.to_owned(), camera.get(it.key)?.clone())));
    Some(with_defaults(
        settings
            .chain([("source".to_owned(), source.into())])
            .collect(),
    ))
}

/// Returns each key of `[[camera]]` that describes the path, with its value if it needs one.
pub fn of_path(path: &Fields) -> Vec<(&'static str, Option<Value>)> {
    let (url, credentials) = source::split(crate::source(path)).unzip();
    let (user, password) = credentials.flatten().unzip();
    let address = [
        ("url", url.map(String::from)),
        ("user", user),
        ("password", password),
    ];
    let settings = SETTINGS.iter().map(|it| {
        let value = path.get(it.path_key);
        (
            it.key,
            value.filter(|value| it.kind.is_stored(value)).cloned(),
        )
    });
    address
        .into_iter()
        .map(|(key, text)| (key, text.map(Value::from)))
        .chain(settings)
        .collect()
}
