//! Keeps the ledger on the recording disk, so that it survives whatever the recordings survive.
//! It is read again for each use, because nodes can share a volume and a disk can be mounted late.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::process::{getegid, geteuid};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::ledger::Ledger;
use crate::disk::if_exists;

/// No stream can have this name.
const DIRECTORY: &str = "@retention";
const FILE: &str = "ledger.json";
/// A copy of the disk's name, which remains if an operator removes a damaged ledger.
const NAME_FILE: &str = "disk.json";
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

    // With another group, the agent may depend on the permissions for others.
    make_private(root, Some(getegid().as_raw()));
    create_ledger_directory(root)
}

/// Keeps other accounts out of `root`, or else out of its subdirectories. It changes only those
/// that have this user and `group`, and to which MediaMTX does not write as one of the others.
fn make_private(root: &Path, group: Option<u32>) {
    let close = |path: &Path, found: fs::Metadata| {
        let is_own = found.uid() == geteuid().as_raw() && group.is_none_or(|it| it == found.gid());
        let closed = found.mode() & !0o007;
        found.mode() == closed
            || (is_own
                && found.is_dir()
                && found.mode() & 0o002 == 0
                && fs::set_permissions(path, Permissions::from_mode(closed)).is_ok())
    };
    if root.metadata().is_ok_and(|found| !close(root, found)) {
        for entry in root.read_dir().into_iter().flatten().flatten() {
            _ = entry.metadata().map(|found| close(&entry.path(), found));
        }
    }
}

fn create_ledger_directory(root: &Path) -> io::Result<()> {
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
    /// Why the recording disk does not have the current ledger.
    pub failure: Option<String>,
}

impl Store {
    pub(crate) const fn new(root: PathBuf, state_dir: PathBuf) -> Self {
        Self {
            root,
            state_dir,
            unsaved: None,
            failure: None,
        }
    }

    /// Applies `change` to the ledger, and returns the result.
    ///
    /// # Errors
    /// Fails if a ledger exists but cannot be read. Nothing may then be deleted.
    pub(crate) fn update(&mut self, change: impl FnOnce(&mut Ledger)) -> Result<Ledger, String> {
        // Creating the root itself would give it the wrong owner.
        _ = create_ledger_directory(&self.root);
        make_private(&self.root, None);
        let directory = self.root.join(DIRECTORY);
        let on_disk = read::<Ledger>(&directory.join(FILE))?;
        let spare = read::<Ledger>(&self.state_dir.join(FILE))?;
        let name = read::<String>(&directory.join(NAME_FILE)).ok().flatten();

        let is_for_this_disk =
            |newer: &Ledger| on_disk.as_ref().is_none_or(|it| it.disk == newer.disk);
        let newer = self
            .unsaved
            .take()
            .or(spare.clone())
            .filter(is_for_this_disk);
        let mut ledger = newer.or(on_disk.clone()).unwrap_or_else(|| Ledger {
            disk: name
                .clone()
                .unwrap_or_else(|| format!("{:016x}", uuid::Uuid::new_v4().as_u64_pair().1)),
            ..Ledger::default()
        });
        change(&mut ledger);

        let written = (on_disk.as_ref() != Some(&ledger)).then(|| write(&directory, FILE, &ledger));
        self.failure = written
            .and_then(Result::err)
            .map(|error| format!("cannot write to {}: {}", directory.display(), error.kind()));
        if self.failure.is_none() {
            if name.as_ref() != Some(&ledger.disk) {
                _ = write(&directory, NAME_FILE, &ledger.disk);
            }
            if spare.is_some() {
                _ = fs::remove_file(self.state_dir.join(FILE));
            }
        } else if spare.as_ref() != Some(&ledger) && write(&self.state_dir, FILE, &ledger).is_err()
        {
            self.unsaved = Some(ledger.clone());
        }
        Ok(ledger)
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, String> {
    let parsed = File::open(path).and_then(|file| {
        Ok(serde_json::from_reader(io::BufReader::new(
            file.take(MAX_BYTES),
        ))?)
    });
    if_exists(parsed).map_err(|error| {
        format!(
            "cannot read {} ({error}); repair it, or remove it and lose the recordings that only \
             an earlier retention protects",
            path.display()
        )
    })
}

/// MediaMTX's user can write to the directory too, so this follows no link that it finds there.
fn write(directory: &Path, name: &str, content: &impl Serialize) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    // The agent's user ID may differ on a rebuilt machine. The directory keeps other accounts out.
    _ = file
        .as_file()
        .set_permissions(Permissions::from_mode(0o644));
    file.write_all(&serde_json::to_vec(content)?)?;
    file.as_file().sync_all()?;
    file.persist(directory.join(name))?;
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use mediamtx_config::Retention;

    use super::super::confirmation::Confirmation;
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
    fn released_disk_name_and_peers_are_read() {
        let samples = Path::new(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../../tests/data/released/recordings"
        ));
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join(DIRECTORY);
        fs::create_dir(&directory).unwrap();
        fs::copy(samples.join(NAME_FILE), directory.join(NAME_FILE)).unwrap();
        let mut store = Store::new(root.path().to_owned(), root.path().join("state"));
        assert_eq!(store.update(|_| ()).unwrap().disk, "9c41d27be0a35f68");

        let peers = read(&samples.join(Confirmation::FILE)).unwrap().unwrap();
        assert_eq!(
            Confirmation::new(peers, Default::default()).peers().len(),
            3
        );
    }

    #[test]
    fn streams_are_made_private_in_a_directory_that_must_stay_open() {
        let root = tempfile::tempdir().unwrap();
        let paths = [root.path(), &root.path().join("gate")];
        for (path, mode) in paths.iter().zip([0o777, 0o755]) {
            fs::create_dir_all(path).unwrap();
            fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        }
        prepare_directory(root.path()).unwrap();
        assert_eq!(
            paths.map(|path| path.metadata().unwrap().mode() & 0o777),
            [0o777, 0o750]
        );
    }

    #[test]
    fn disk_that_is_mounted_late_keeps_its_ledger_and_a_damaged_one_is_an_error() {
        let machine = tempfile::tempdir().unwrap();
        let root = machine.path().join("recordings");
        let mut store = Store::new(root.clone(), machine.path().to_owned());
        store.update(|_| ()).unwrap();
        assert!(store.failure.is_some());

        prepare_directory(&root).unwrap();
        let file = root.join(DIRECTORY).join(FILE);
        fs::write(&file, RELEASED).unwrap();
        assert!(store.update(|_| ()).unwrap().streams.contains_key("vault"));

        fs::write(&file, &RELEASED[..40]).unwrap();
        assert!(store.update(|_| ()).unwrap_err().contains("ledger.json"));

        fs::remove_file(&file).unwrap();
        assert!(RELEASED.contains(&store.update(|_| ()).unwrap().disk));
        assert_eq!(store.failure, None);
    }
}
