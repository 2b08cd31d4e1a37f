//! Keeps the ledger on the recording disk, so that it survives whatever the recordings survive.
//! It is read again for each use, because nodes can share a volume and a disk can be mounted late.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::process::{getegid, geteuid};

use super::ledger::Ledger;
use crate::disk::if_exists;

/// No stream can have this name.
const DIRECTORY: &str = "@retention";
const FILE: &str = "ledger.json";
const MAX_BYTES: u64 = 64 << 20;

/// Creates a recording directory that other accounts cannot read, with a subdirectory in which the
/// agent can keep the ledger. Call this as MediaMTX's user, whose group includes the agent.
///
/// # Errors
/// Fails if this user cannot write there.
pub fn prepare_directory(root: &Path) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o750)
        .create(root)?;

    // In the other cases, MediaMTX or the agent may depend on the permissions for others.
    let found = root.metadata()?;
    let is_own = (found.uid(), found.gid()) == (geteuid().as_raw(), getegid().as_raw());
    if is_own && matches!(found.mode() & 0o007, 0o001 | 0o004 | 0o005) {
        fs::set_permissions(root, Permissions::from_mode(found.mode() & !0o007))?;
    }

    let directory = root.join(DIRECTORY);
    match fs::create_dir(&directory) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => {
            created.and_then(|()| fs::set_permissions(directory, Permissions::from_mode(0o770)))
        }
    }
}

#[derive(Debug)]
pub(crate) struct Store {
    root: PathBuf,
    /// Takes the ledger while the recording disk cannot, because it is missing, full or read-only.
    state_dir: PathBuf,
    /// The ledger while neither place can take it.
    unsaved: Option<Ledger>,
}

impl Store {
    pub(crate) const fn new(root: PathBuf, state_dir: PathBuf) -> Self {
        Self {
            root,
            state_dir,
            unsaved: None,
        }
    }

    /// Applies `change` to the ledger, and returns the result.
    ///
    /// # Errors
    /// Fails if a ledger exists but cannot be read. Nothing may then be deleted.
    pub(crate) fn update(&mut self, change: impl FnOnce(&mut Ledger)) -> Result<Ledger, String> {
        // Creating the root itself would give it the wrong owner.
        if self.root.is_dir() {
            _ = prepare_directory(&self.root);
        }
        let directory = self.root.join(DIRECTORY);
        let on_disk = read(&directory)?;
        let spare = read(&self.state_dir)?;

        let is_for_this_disk =
            |newer: &Ledger| on_disk.as_ref().is_none_or(|it| it.disk == newer.disk);
        let newer = self
            .unsaved
            .take()
            .or(spare.clone())
            .filter(is_for_this_disk);
        let mut ledger = newer.or(on_disk.clone()).unwrap_or_else(|| Ledger {
            disk: format!("{:016x}", uuid::Uuid::new_v4().as_u64_pair().1),
            ..Ledger::default()
        });
        change(&mut ledger);

        if on_disk.as_ref() == Some(&ledger) || write(&directory, &ledger).is_ok() {
            if spare.is_some() {
                _ = fs::remove_file(self.state_dir.join(FILE));
            }
        } else if spare.as_ref() != Some(&ledger) && write(&self.state_dir, &ledger).is_err() {
            self.unsaved = Some(ledger.clone());
        }
        Ok(ledger)
    }
}

fn read(directory: &Path) -> Result<Option<Ledger>, String> {
    let path = directory.join(FILE);
    let parsed = File::open(&path).and_then(|file| {
        Ok(serde_json::from_reader(io::BufReader::new(
            file.take(MAX_BYTES),
        ))?)
    });
    if_exists(parsed).map_err(|error| {
        format!(
            "cannot read {} ({error}); repair or remove that file",
            path.display()
        )
    })
}

/// MediaMTX's user can write to the directory too, so this follows no link that it finds there.
fn write(directory: &Path, ledger: &Ledger) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    // The agent's user ID may differ on a rebuilt machine. The directory keeps other accounts out.
    _ = file
        .as_file()
        .set_permissions(Permissions::from_mode(0o644));
    file.write_all(&serde_json::to_vec(ledger)?)?;
    file.as_file().sync_all()?;
    file.persist(directory.join(FILE))?;
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use mediamtx_config::Retention;

    use super::*;

    const RELEASED: &str =
        include_str!("../../../../../tests/data/released/recordings/ledger.json");

    #[test]
    fn ledger_moves_to_the_disk_and_outlives_the_state_directory() {
        let machine = tempfile::tempdir().unwrap();
        let root = machine.path().join("recordings");
        let start = || Store::new(root.clone(), machine.path().to_owned());
        let first = start()
            .update(|ledger| *ledger = serde_json::from_str(RELEASED).unwrap())
            .unwrap();
        assert_eq!(
            first.streams["vault"].longest_hold(),
            Some(Retention::Forever)
        );
        assert!(!root.exists());

        fs::create_dir(&root).unwrap();
        fs::set_permissions(&root, Permissions::from_mode(0o755)).unwrap();
        assert_eq!(start().update(|_| ()).unwrap(), first);
        assert_eq!(root.metadata().unwrap().mode() & 0o777, 0o750);

        let mut rebuilt = Store::new(root.clone(), machine.path().join("new"));
        assert_eq!(rebuilt.update(|_| ()).unwrap(), first);

        fs::remove_dir_all(&root).unwrap();
        assert_ne!(start().update(|_| ()).unwrap().disk, first.disk);
    }

    #[test]
    fn disk_that_is_mounted_late_keeps_its_ledger_and_a_damaged_one_is_an_error() {
        let machine = tempfile::tempdir().unwrap();
        let root = machine.path().join("recordings");
        let mut store = Store::new(root.clone(), machine.path().to_owned());
        store.update(|_| ()).unwrap();

        prepare_directory(&root).unwrap();
        let file = root.join(DIRECTORY).join(FILE);
        fs::write(&file, RELEASED).unwrap();
        assert!(store.update(|_| ()).unwrap().streams.contains_key("vault"));

        fs::write(&file, &RELEASED[..40]).unwrap();
        assert!(store.update(|_| ()).unwrap_err().contains("ledger.json"));
    }
}
