//! Removes the pulled cameras from a generated file before MediaMTX starts with it.
//!
//! The file lists the cameras that the node pulled when it was written, because a reload closes
//! every other path. Other nodes may have them by now, and some cameras close their first
//! connection when they get a second. The agent adds the node's current cameras after each start.

use std::io;
use std::path::Path;

use mediamtx_config::Document;

use super::SECRET_MODE;
use super::replace::replace_through;
use crate::{MARK, MARK_KEY};

/// The agent may write the file at the same time, so this differs from its temporary file.
const TEMP_SUFFIX: &str = ".start";

/// Call this only while MediaMTX is stopped, because it would otherwise disconnect the cameras.
///
/// # Errors
/// Fails if the file cannot be read, parsed or replaced. It is then unchanged.
pub fn remove_pulled_cameras(file: &Path) -> io::Result<()> {
    let text = String::from_utf8_lossy(&std::fs::read(file)?).into_owned();
    if !Document::is_rendered(&text) || !text.contains(MARK) {
        return Ok(());
    }

    let rest = Document::parse(&text)
        .map_err(io::Error::other)?
        .without_marked(MARK_KEY, MARK);
    let heading = text.lines().next().unwrap_or_default();
    let text = format!("{heading}\n{rest}");
    replace_through(file, TEMP_SUFFIX, &text, SECRET_MODE).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_agents_cameras_are_removed_and_only_from_a_generated_file() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("mediamtx.yml");
        let after_removal = |text: &str| {
            std::fs::write(&file, text).unwrap();
            remove_pulled_cameras(&file).unwrap();
            std::fs::read_to_string(&file).unwrap()
        };
        let own = "rtmp: false\npaths:\n  own:\n    source: rtsp://127.0.0.1:1/own\n";
        let all = format!("{own}  gate:\n    {MARK_KEY}: {MARK}abc\n");
        assert_eq!(after_removal(&all), all);

        let rest = after_removal(&format!("# Ingestion node of mtxfleet, rendered\n{all}"));
        assert!(Document::is_rendered(&rest), "{rest}");
        let [rest, own] = [&rest, own].map(|text| Document::parse(text).unwrap());
        assert!(rest.has_settings_of(&own), "{rest}");
    }
}
