//! Writes a node's files to its configuration directory with the right owner and permissions.
//! Existing secrets are reused, and no existing file is overwritten.

use std::fs::Permissions;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown,
};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use mtxfleet_wire::decode_text;
use rustix::fs::OFlags;

/// The accounts other than root that may read a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Readers {
    /// Only the directory's owner, which is the agent's account.
    Owner,
    /// The directory's group too. In the Debian package, MediaMTX runs as a separate user in that
    /// group.
    Group,
}

impl Readers {
    fn permissions(self) -> Permissions {
        Permissions::from_mode(match self {
            Self::Owner => 0o600,
            Self::Group => 0o640,
        })
    }
}

pub(super) struct File {
    pub(super) name: &'static str,
    pub(super) text: String,
    pub(super) readers: Readers,
}

/// Reads a secret file. Returns `None` if the file does not exist.
pub(super) fn secret(dir: &Path, name: &str) -> anyhow::Result<Option<String>> {
    let path = dir.join(name);
    match std::fs::read(&path).and_then(decode_text) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Writes each file atomically, in order, and returns the paths of the new files. An existing file
/// with identical contents is kept, so that an interrupted setup can be run again.
///
/// # Errors
/// Fails before writing anything if a file exists with different contents.
pub(super) fn write(dir: &Path, files: &[File]) -> anyhow::Result<Vec<PathBuf>> {
    let differs = |file: &&File| {
        std::fs::read(dir.join(file.name)).is_ok_and(|old| old != file.text.as_bytes())
    };
    let conflicts: Vec<String> = files
        .iter()
        .filter(differs)
        .map(|file| dir.join(file.name).display().to_string())
        .collect();
    if !conflicts.is_empty() {
        bail!(
            "{file} already exists, so nothing was written; move it or choose another --directory",
            file = conflicts.join(", ")
        );
    }

    create_dir(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let mut new = Vec::new();
    for file in files {
        let path = dir.join(file.name);
        if !path.exists() {
            write_one(dir, file, &path)
                .with_context(|| format!("cannot write {}", path.display()))?;
            new.push(path);
            continue;
        }
        ensure_permissions(dir, file)?;
    }

    Ok(new)
}

/// Gives the agent's account any secrets that root copied into the directory. The rest of `init`
/// runs as that account.
pub(super) fn chown_secrets(
    dir: &Path,
    names: impl Iterator<Item = &'static str>,
) -> anyhow::Result<()> {
    for name in names.filter(|name| dir.join(name).is_file()) {
        ensure_permissions(
            dir,
            &File {
                name,
                text: String::new(),
                readers: Readers::Owner,
            },
        )?;
    }
    Ok(())
}

fn ensure_permissions(dir: &Path, file: &File) -> anyhow::Result<()> {
    let path = dir.join(file.name);
    match adopt_file(dir, file, &path) {
        // A container may have the file mounted read-only.
        Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => Ok(()),
        done => done
            .with_context(|| format!("cannot set the owner and permissions of {}", path.display())),
    }
}

/// Creates the directory with the same owner and group as its parent.
fn create_dir(dir: &Path) -> std::io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o750)
        .create(dir)?;

    // Override the umask, because MediaMTX needs group access.
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o750))?;
    let parent = std::fs::metadata(dir.join(".."))?;
    copy_owner(&std::fs::File::open(dir)?, &parent)
}

/// Gives an existing file the owner and mode that a new file would get. A file that root copied
/// here is usually either unreadable for the agent or world-readable.
fn adopt_file(dir: &Path, file: &File, path: &Path) -> std::io::Result<()> {
    // Root must not change the owner of a symlink's target, which could be any file.
    if path.is_symlink() {
        return Ok(());
    }

    let no_link = OFlags::NOFOLLOW.bits().cast_signed();
    let existing = std::fs::File::options()
        .read(true)
        .custom_flags(no_link)
        .open(path)?;
    let me = rustix::process::geteuid();

    // Change the owner only as root. Other users cannot, and the systemd unit that sets up a cloud
    // instance is killed if it attempts that system call.
    if me.is_root() {
        copy_owner(&existing, &std::fs::metadata(dir)?)?;
    }
    if me.is_root() || existing.metadata()?.uid() == me.as_raw() {
        existing.set_permissions(file.readers.permissions())?;
    }
    Ok(())
}

/// Writes a temporary file and hard-links it to `path`. The link fails if `path` exists, and
/// readers never see a partial file.
fn write_one(dir: &Path, file: &File, path: &Path) -> std::io::Result<()> {
    let temporary = dir.join(format!(".{}.new", file.name));
    let _ = std::fs::remove_file(&temporary);
    let mut written = std::fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&temporary)?;
    copy_owner(&written, &std::fs::metadata(dir)?)?;
    written.set_permissions(file.readers.permissions())?;
    written.write_all(file.text.as_bytes())?;
    written.sync_all()?;

    let linked = std::fs::hard_link(&temporary, path);
    std::fs::remove_file(&temporary)?;
    linked
}

fn copy_owner(file: &std::fs::File, like: &std::fs::Metadata) -> std::io::Result<()> {
    let old = file.metadata()?;
    if (old.uid(), old.gid()) == (like.uid(), like.gid()) {
        return Ok(());
    }
    fchown(file, Some(like.uid()), Some(like.gid()))
}
