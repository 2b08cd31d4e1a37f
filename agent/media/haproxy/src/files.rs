//! The balancer's folder.

use std::io;
use std::path::Path;

/// A reader finds the old text or the new one. What is the same is not written.
///
/// # Errors
/// What the disk says; the file is then as it was.
pub fn replace(file: &Path, text: &str) -> io::Result<()> {
    if std::fs::read(file).is_ok_and(|old| old == text.as_bytes()) {
        return Ok(());
    }
    let beside = file.with_extension("new");
    std::fs::write(&beside, text)?;
    std::fs::rename(&beside, file)
}
