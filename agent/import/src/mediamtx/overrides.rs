//! Moves the cameras and the retention of a node's `mediamtx.overrides` to the fleet settings.

use mediamtx_config::Document;
use serde_json::json;

use super::surroundings::Surroundings;
use super::{check_size, paths, retention};
use crate::{Source, abbreviate};

/// Reads an overrides file. Keys that it lacks have the fleet's defaults instead of MediaMTX's.
///
/// # Errors
/// Fails if the file is not valid YAML.
pub fn read(bytes: &[u8], surroundings: &Surroundings) -> Result<Source, String> {
    let own = Document::parse(&crate::text::decode(bytes)?.text)?;
    check_size(own.settings())?;
    let mut source = Source::default();
    let has_retention = paths::all(own.settings(), surroundings, &mut source.errors)
        .iter()
        .any(|path| path.text("recordDeleteAfter").is_some());

    let mut defaults =
        json!({ "record": true, "recordDeleteAfter": "5m", "recordSegmentDuration": "30s" });
    for (key, value) in own.settings().map("pathDefaults").to_json() {
        defaults[key] = value;
    }
    let mut root = own.settings().to_json();
    root.insert("pathDefaults".to_owned(), defaults);
    let complete = Document::from_json(&root);

    let paths = paths::all(complete.settings(), surroundings, &mut Vec::new());
    paths::import(&paths, &mut source);
    let names = Vec::from_iter(source.cameras.iter().map(|camera| &camera.name));
    source.notes.extend((!names.is_empty()).then(|| {
        format!(
            "The import moves these cameras to the fleet settings: {}. Afterwards, remove their \
             paths from the mediamtx.overrides file and run `mtxfleet apply`.",
            abbreviate(&names)
        )
    }));
    if has_retention {
        retention::import_policies(complete.settings(), &paths, &mut source);
    }
    Ok(source)
}
