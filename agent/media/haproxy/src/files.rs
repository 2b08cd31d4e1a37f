//! Writes the files in the balancer's directory atomically, because HAProxy can read them at any
//! time.

use std::io;
use std::path::Path;

/// Atomically replaces the contents of `file`. Nothing is written if the contents are unchanged.
///
/// # Errors
/// Returns the I/O error and leaves the file unchanged.
pub fn replace(file: &Path, text: &str) -> io::Result<()> {
    if std::fs::read(file).is_ok_and(|old| old == text.as_bytes()) {
        return Ok(());
    }
    let temporary = file.with_extension("new");
    std::fs::write(&temporary, text)?;
    std::fs::rename(&temporary, file)
}
