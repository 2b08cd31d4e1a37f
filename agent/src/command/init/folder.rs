//! The folder of a node's configuration: secrets that lie there are taken over, and no file that is there is written to.

use std::fs::Permissions;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use mtxfleet_wire::text_of;
use rustix::fs::OFlags;

/// For whom a file is, beside root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Readers {
    /// The folder's owner: the agent.
    Owner,
    /// Its group as well: MediaMTX, which has a user of its own in Debian's package.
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

/// What it holds; `None` when there is no such file.
pub(super) fn secret(folder: &Path, name: &str) -> anyhow::Result<Option<String>> {
    let path = folder.join(name);
    match std::fs::read(&path).and_then(text_of) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("{} cannot be read", path.display())),
    }
}

/// Writes the files in this order, each whole or not at all, and gives the paths of those that are new. One that is there
/// with the same text is taken over, so that a set-up that was cut off can be done again.
///
/// # Errors
/// When one is there with another text, before any is written.
pub(super) fn write(folder: &Path, files: &[File]) -> anyhow::Result<Vec<PathBuf>> {
    let differs = |file: &&File| std::fs::read(folder.join(file.name)).is_ok_and(|old| old != file.text.as_bytes());
    let taken: Vec<String> =
        files.iter().filter(differs).map(|file| folder.join(file.name).display().to_string()).collect();
    if !taken.is_empty() {
        bail!(
            "{} is there already, and nothing is written; move it away, or name another --directory",
            taken.join(", ")
        );
    }
    make(folder).with_context(|| format!("{} cannot be made", folder.display()))?;
    let mut new = Vec::new();
    for file in files {
        let path = folder.join(file.name);
        if !path.exists() {
            write_one(folder, file, &path).with_context(|| format!("{} cannot be written", path.display()))?;
            new.push(path);
            continue;
        }
        give_to_readers(folder, file)?;
    }
    Ok(new)
}

/// Secrets that root has copied here become the agent's, with whose rights the rest is done.
pub(super) fn hand_over(folder: &Path, names: impl Iterator<Item = &'static str>) -> anyhow::Result<()> {
    for name in names.filter(|name| folder.join(name).is_file()) {
        give_to_readers(folder, &File { name, text: String::new(), readers: Readers::Owner })?;
    }
    Ok(())
}

fn give_to_readers(folder: &Path, file: &File) -> anyhow::Result<()> {
    let path = folder.join(file.name);
    match take_over(folder, file, &path) {
        // A container may have it from outside.
        Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => Ok(()),
        done => done.with_context(|| format!("{} cannot be given to its readers", path.display())),
    }
}

/// A new folder belongs to whom the one around it does.
fn make(folder: &Path) -> std::io::Result<()> {
    if folder.is_dir() {
        return Ok(());
    }
    std::fs::DirBuilder::new().recursive(true).mode(0o750).create(folder)?;
    // Whatever the umask: MediaMTX enters by the group.
    std::fs::set_permissions(folder, std::fs::Permissions::from_mode(0o750))?;
    let around = std::fs::metadata(folder.join(".."))?;
    give(&std::fs::File::open(folder)?, &around)
}

/// Copied here by root a file is closed to the agent, and with the usual rights it is open to everybody: it becomes as if it had been
/// written here.
fn take_over(folder: &Path, file: &File, path: &Path) -> std::io::Result<()> {
    // Where a link leads is somebody else's, and not for root to give away.
    if path.is_symlink() {
        return Ok(());
    }
    let no_link = OFlags::NOFOLLOW.bits().cast_signed();
    let there = std::fs::File::options().read(true).custom_flags(no_link).open(path)?;
    let me = rustix::process::geteuid();
    // Nobody else can, and the unit that sets up a cloud's machine is ended if it tries.
    if me.is_root() {
        give(&there, &std::fs::metadata(folder)?)?;
    }
    if me.is_root() || there.metadata()?.uid() == me.as_raw() {
        there.set_permissions(file.readers.permissions())?;
    }
    Ok(())
}

/// Beside first, and then linked to its name: that fails where a file is, and nobody sees half of one.
fn write_one(folder: &Path, file: &File, path: &Path) -> std::io::Result<()> {
    let beside = folder.join(format!(".{}.new", file.name));
    let _ = std::fs::remove_file(&beside);
    let mut written = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&beside)?;
    give(&written, &std::fs::metadata(folder)?)?;
    written.set_permissions(file.readers.permissions())?;
    written.write_all(file.text.as_bytes())?;
    written.sync_all()?;
    let linked = std::fs::hard_link(&beside, path);
    std::fs::remove_file(&beside)?;
    linked
}

fn give(file: &std::fs::File, like: &std::fs::Metadata) -> std::io::Result<()> {
    let old = file.metadata()?;
    if (old.uid(), old.gid()) == (like.uid(), like.gid()) {
        return Ok(());
    }
    fchown(file, Some(like.uid()), Some(like.gid()))
}
