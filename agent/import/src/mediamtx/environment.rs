//! Applies `MTX_*` variables to a configuration, as MediaMTX does (`internal/conf/env`, v1.20.1).

use mediamtx_config::Document;
use mtxfleet_paths::keys::{self, lists};
use serde_json::{Value, json};

use super::server_keys;

/// The later prefix wins.
const PREFIXES: [&str; 2] = ["RTSP_", "MTX_"];
const KEYS_IN_LISTS: &str =
    "user pass ips permissions action path url username password clientOnly dest";
const LIST_SUFFIXES: &str = "ips IPs Origins Proxies Transports protocols Methods Hosts List Destinations Servers \
     Servers2 Exclude Users permissions";
const MAX_INDEX: usize = 1000;

/// Whether MediaMTX takes a setting from this variable.
pub fn is_setting(name: &str) -> bool {
    let words = PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix));
    let first = words.and_then(|words| words.split('_').next());
    first.is_some_and(|first| server_keys::all().any(|key| key.eq_ignore_ascii_case(first)))
}

pub(super) fn apply(
    document: Document,
    variables: &[(String, String)],
    notes: &mut Vec<String>,
) -> Result<Document, String> {
    let mut root = None;
    let mut applied = Vec::new();
    for prefix in PREFIXES {
        for (name, text) in variables {
            let Some(words) = name
                .strip_prefix(prefix)
                .filter(|_| is_setting(name))
                .map(|name| Vec::from_iter(name.split('_')))
            else {
                continue;
            };

            let root = root.get_or_insert_with(|| Value::from(document.settings().to_json()));
            set(root, &words, text).ok_or_else(|| {
                format!("cannot apply the variable {name}; move that setting into the file")
            })?;
            applied.push(name);
        }
    }

    let Some(Value::Object(root)) = root else {
        return Ok(document);
    };
    notes.push(format!(
        "These variables were applied to the file: {}.",
        crate::abbreviate(&applied)
    ));
    Ok(Document::from_json(&root))
}

fn set(mut place: &mut Value, words: &[&str], text: &str) -> Option<()> {
    let mut key = String::new();
    for word in words {
        if let Some(index) = word
            .parse()
            .ok()
            .filter(|index: &usize| *index < MAX_INDEX && key != "paths")
        {
            if place.is_null() {
                *place = if key == "authInternalUsers" {
                    default_users()
                } else {
                    json!([])
                };
            }
            let items = place.as_array_mut()?;
            items.resize(items.len().max(index + 1), Value::Null);
            place = &mut items[index];
            continue;
        }

        let mut known = server_keys::all()
            .chain(keys::all())
            .chain(KEYS_IN_LISTS.split(' '));
        key = if key == "paths" {
            word.to_lowercase()
        } else {
            known.find(|key| key.eq_ignore_ascii_case(word))?.to_owned()
        };
        if place.is_null() {
            *place = json!({});
        }
        place = place.as_object_mut()?.entry(&key).or_insert(Value::Null);
    }

    if !matches!(words, ["PATHS", _]) {
        *place = parse(&key, text);
    }
    Some(())
}

fn parse(key: &str, text: &str) -> Value {
    let ends_with = |suffixes: &str| suffixes.split(' ').any(|suffix| key.ends_with(suffix));
    match text.to_lowercase().as_str() {
        _ if ends_with(LIST_SUFFIXES) => text.split(',').filter(|item| !item.is_empty()).collect(),
        _ if lists("user pass path username password", key)
            || key.starts_with("runOn") && !ends_with("Restart") =>
        {
            text.into()
        }
        "yes" | "true" => true.into(),
        "no" | "false" => false.into(),
        _ => text
            .parse::<u64>()
            .ok()
            .filter(|_| ends_with("Count Size Port Readers"))
            .map_or(text.into(), Value::from),
    }
}

fn default_users() -> Value {
    let may = |actions: [&str; 3]| actions.map(|action| json!({ "action": action }));
    json!([
        { "user": "any", "permissions": may(["publish", "read", "playback"]) },
        { "user": "any", "ips": ["127.0.0.1", "::1"], "permissions": may(["api", "metrics", "pprof"]) },
    ])
}
