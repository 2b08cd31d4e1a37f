//! Writes the small files that a drain needs, even if their disk has filled up.
//!
//! A spare file holds one disk block and one inode for each such file. Overwriting and renaming it
//! needs no free space, except on a file system that copies on write.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

const SPARE_BYTES: usize = 4096;

/// Sets space aside for the next [`write()`] of `path`. Errors are ignored, because the space is
/// needed only on a full disk.
pub fn reserve(path: &Path) {
    _ = overwrite(&spare(path), &[b' '; SPARE_BYTES]);
}

/// Replaces the file. That is atomic, unless the file exists and its disk is full.
///
/// # Errors
/// Fails if the disk is not writable, or if it is full and no space was reserved.
pub fn write(path: &Path, content: &[u8]) -> io::Result<()> {
    let new = temporary(path);
    let Err(error) = std::fs::write(&new, content).and_then(|()| std::fs::rename(&new, path))
    else {
        return Ok(());
    };
    _ = std::fs::remove_file(new);

    let candidates = [path.to_owned(), spare(path)];
    let allocated = candidates.iter().find(|it| it.exists()).ok_or(error)?;
    overwrite(allocated, content)?;
    std::fs::rename(allocated, path)
}

/// Writes a file in place, and creates it if necessary. Unlike [`std::fs::write`], this does not
/// release the file's disk block first.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    file.write_all(content)?;
    file.set_len(content.len() as u64)
}

fn spare(path: &Path) -> PathBuf {
    path.with_added_extension("spare")
}

fn temporary(path: &Path) -> PathBuf {
    path.with_added_extension(std::process::id().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_file_is_written_when_no_file_can_be_created() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("request");
        // Simulate a full disk: this directory makes writing the temporary file fail.
        std::fs::create_dir(temporary(&path)).unwrap();
        assert!(write(&path, b"refused").is_err());

        reserve(&path);
        assert!(!path.exists());
        for content in ["the first request", "another"] {
            write(&path, content.as_bytes()).unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), content);
        }
    }
}
