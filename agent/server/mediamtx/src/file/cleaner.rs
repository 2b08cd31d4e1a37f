//! Corrects a generated file with which MediaMTX would delete recordings on its own. Releases
//! before 0.3.0 wrote such files, and MediaMTX deletes as soon as it starts, so a file must be
//! corrected before a server starts with it.

use std::io;
use std::path::Path;

use mediamtx_config::Document;

use super::replace_and_reload;

/// Whether [`stop_unwanted_cleaner`] would change the file.
///
/// # Errors
/// Fails if the file cannot be read, or if it is a generated file that cannot be parsed.
pub fn has_unwanted_cleaner(file: &Path) -> io::Result<bool> {
    Ok(corrected(file)?.is_some())
}

/// Corrects the file, and returns whether that was necessary. A running MediaMTX reloads it. This
/// call blocks for up to [`super::RELOAD_COOLDOWN`].
///
/// # Errors
/// Fails if the file cannot be read, parsed or replaced. It is then unchanged.
pub fn stop_unwanted_cleaner(file: &Path) -> io::Result<bool> {
    match corrected(file)? {
        Some(text) => replace_and_reload(file, &text).map(|()| true),
        None => Ok(false),
    }
}

fn corrected(file: &Path) -> io::Result<Option<String>> {
    Document::without_unwanted_cleaner(&String::from_utf8_lossy(&std::fs::read(file)?))
        .map_err(io::Error::other)
}
