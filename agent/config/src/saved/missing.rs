//! Keeps the operator's token valid in a fleet that has lost its settings, so that a backup can be
//! restored.

use std::path::Path;

use mtxfleet_wire::decode_text;
use toml_edit::{Array, DocumentMut, Item, value};

use crate::edit::item_at;

/// The name of a file next to `agent.toml`. It records that the node has had fleet settings, and it
/// survives the loss of `node.state_dir`. The file lists which of the token keys in [`TOKEN_FILES`]
/// those settings contained.
pub const MARKER: &str = "had-settings";

/// The token keys of `[http]`, and the files next to `agent.toml` to which the agent copies them.
const TOKEN_FILES: [(&str, &str); 2] = [("token", "http.token"), ("worker_token", "worker.token")];

/// Writes the [`MARKER`] file, which records that this node has had fleet settings and which API
/// tokens they defined.
///
/// Errors are ignored, because the directory may be read-only, as in a container.
pub async fn write_marker(marker: &Path, settings: &str) {
    let settings = settings.parse::<toml::Table>().unwrap_or_default();
    let is_set = |key: &&str| {
        settings
            .get("http")
            .is_some_and(|http| http.get(key).is_some())
    };
    let keys: String = TOKEN_FILES
        .iter()
        .map(|(key, _)| *key)
        .filter(is_set)
        .map(|key| format!("{key}\n"))
        .collect();

    if !tokio::fs::read_to_string(marker)
        .await
        .is_ok_and(|old| old == keys)
    {
        _ = tokio::fs::write(marker, keys).await;
    }
}

/// Adds the API tokens that are saved as files in `config_dir` to the settings `text`, so that they
/// stay valid after the fleet settings were lost.
pub fn with_saved_tokens(text: String, config_dir: &Path) -> String {
    let read = |file: &str| {
        std::fs::read(config_dir.join(file))
            .and_then(decode_text)
            .unwrap_or_default()
    };
    let lost = read(MARKER);
    let Some(mut document) = text
        .parse::<DocumentMut>()
        .ok()
        .filter(|_| !lost.is_empty())
    else {
        return text;
    };

    for (key, file) in TOKEN_FILES
        .into_iter()
        .filter(|(key, _)| lost.lines().any(|lost| lost == *key))
    {
        let saved = read(file);
        let saved = saved
            .lines()
            .map(str::trim)
            .filter(|line| mtxfleet_api::settings::token(line).is_ok());
        add_tokens(&mut document, key, saved.map(str::to_owned).collect());
    }
    document.to_string()
}

/// Returns the tokens in `http.KEY`, which holds one token or a list.
pub fn tokens(settings: &DocumentMut, key: &str) -> Vec<String> {
    let item = settings.get("http").and_then(|http| http.get(key));
    let listed = item
        .and_then(Item::as_array)
        .into_iter()
        .flatten()
        .filter_map(|token| token.as_str());
    listed
        .chain(item.and_then(Item::as_str))
        .map(str::to_owned)
        .collect()
}

/// Makes `first` valid in addition to the tokens in `http.KEY`. Commands send the first token of
/// the list.
pub fn add_tokens(settings: &mut DocumentMut, key: &str, first: Vec<String>) {
    let existing = tokens(settings, key);
    let all: Vec<&String> = first
        .iter()
        .chain(existing.iter().filter(|token| !first.contains(token)))
        .collect();
    if !all.iter().copied().eq(&existing)
        && let Ok(item) = item_at(settings, &format!("http.{key}"))
    {
        *item = value(all.into_iter().collect::<Array>());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_marker_keeps_the_tokens_of_lost_settings_valid() {
        let machine = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../../tests/data/released/machine-version-2");
        let settings: DocumentMut = with_saved_tokens(String::new(), &machine)
            .parse()
            .expect("TOML");
        assert_eq!(tokens(&settings, "token"), ["operator-operator"]);
        assert_eq!(tokens(&settings, "worker_token"), ["worker-worker-worker"]);
    }
}
