//! The `[[webhook]]` tables.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mtxfleet_config_reader::Secret;
use mtxfleet_config_reader::addresses::http_url;
use mtxfleet_config_reader::section::Section;
use mtxfleet_wire::EventKind;
use url::Url;

/// One `[[webhook]]` table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebhookSettings {
    pub url: Url,
    pub secret: Secret,
    pub events: Vec<String>,
}

/// Reads one `[[webhook]]` table.
pub fn webhook(section: &Section<'_>) -> Option<WebhookSettings> {
    section.about("A receiver for [events](events.md#webhooks). Each node sends its own events.");
    let url = section
        .key("url", "URL that events are posted to.")
        .required("https://hooks.example/mtxfleet", http_url);
    let secret = section
        .key(
            "secret",
            "Secret for signing events: `whsec_` followed by 24 to 64 bytes in base64. Generate \
             one with `echo whsec_$(openssl rand -base64 32)`.",
        )
        .required("whsec_...", |text| {
            let wrong = "must be whsec_ followed by 24 to 64 bytes in base64; generate one with \
                         `echo whsec_$(openssl rand -base64 32)`";
            key_of(text)
                .map(|_| Secret::new(text))
                .ok_or_else(|| wrong.to_owned())
        });

    let events = section
        .key(
            "events",
            "The [event types](http-api.md#fleetevent) to send. An empty list sends all events.",
        )
        .list(&["drain.*", "node.state"], |text| {
            if EventKind::NAMES.iter().any(|event| matches(text, event)) {
                Ok(text.to_owned())
            } else {
                Err(format!(
                    "{text:?} is not an event type; choose from {}",
                    EventKind::NAMES.join(", ")
                ))
            }
        });

    Some(WebhookSettings {
        url: url?,
        secret: secret?,
        events,
    })
}

/// Decodes the signing key. Returns `None` if the secret is malformed.
pub fn key_of(secret: &str) -> Option<Vec<u8>> {
    STANDARD
        .decode(secret.strip_prefix("whsec_")?)
        .ok()
        .filter(|key| (24..=64).contains(&key.len()))
}

/// Returns true if the event name matches `wanted`, which is either a full name or a prefix
/// followed by `*`.
pub fn matches(wanted: &str, event: &str) -> bool {
    match wanted.strip_suffix('*') {
        Some(prefix) => event.starts_with(prefix),
        None => wanted == event,
    }
}
