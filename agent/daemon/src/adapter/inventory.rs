//! Watches the inventory of pulled cameras, which comes from a file, the fleet settings or the
//! `cameras` hash in Redis.
//!
//! Each change is parsed and sent to the node, together with any errors in individual entries. If
//! the inventory cannot be read at all, that is reported once and the node keeps its current
//! cameras.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_config::{CameraFields, ClusterKey, ConfigErrors, Inventory, MAX_INVENTORY_BYTES};
use mtxfleet_node::inventory::InventoryUpdate;
use mtxfleet_paths::{Fields, Paths};
use mtxfleet_wire::decode_text;
use tokio::io::AsyncReadExt as _;
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;

use super::new_cameras::NewCameras;

/// How often the file is read. Unchanged contents are not parsed again.
const READ_INTERVAL: Duration = Duration::from_secs(2);

/// A change is accepted only if the contents are the same after this delay, because the file may be
/// half written.
const SETTLE_DELAY: Duration = Duration::from_millis(500);

/// The maximum number of reads while waiting for the file to stop changing, which amounts to 20 s.
/// A file that changes for that long is being rewritten continuously, not copied slowly.
const MAX_SETTLE_READS: usize = 40;

/// Watches `path` until the receiver is dropped. The file may be replaced, rewritten in place, or
/// temporarily missing.
pub fn watch_file(path: PathBuf, key: ClusterKey) -> mpsc::Receiver<InventoryUpdate> {
    let (update, receiver) = mpsc::channel(4);
    tokio::spawn(async move {
        let mut reading = InventoryReader::for_file(path.display().to_string(), key);
        let mut interval = tokio::time::interval(READ_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = interval.tick() => {}
                () = update.closed() => return,
            }

            let found = tokio::select! {
                found = settled(&path, reading.last.as_ref()) => found,
                () = update.closed() => return,
            };
            if let Some(found) = reading.process(found)
                && update.send(found).await.is_err()
            {
                return;
            }
        }
    });

    receiver
}

/// Watches the cameras in the fleet settings. Sends nothing until the settings first contain a
/// camera. The text is always complete and validated.
pub fn watch_settings(
    mut texts: watch::Receiver<Option<Arc<str>>>,
    key: ClusterKey,
    mut new_cameras: NewCameras,
    for_node: impl Fn(Fields) -> Fields + Send + Sync + 'static,
) -> mpsc::Receiver<InventoryUpdate> {
    let (update, receiver) = mpsc::channel(4);
    tokio::spawn(async move {
        let mut reading = InventoryReader::new(move |text: &String| {
            let paths =
                Paths::parse(text).map_err(|problem| ConfigErrors::one("paths", problem))?;
            Ok(Inventory::from_settings(text, &key)?.with_paths(&paths, &for_node, &key))
        });
        let mut has_begun = false;
        loop {
            let text = texts.borrow_and_update().as_ref().map(ToString::to_string);
            let found = text.clone().and_then(|text| reading.process(Ok(text)));
            if let (Some(InventoryUpdate::Loaded(inventory)), Some(text)) = (&found, &text) {
                new_cameras.prepare(inventory, text).await;
            }
            has_begun |= match &found {
                Some(InventoryUpdate::Loaded(inventory)) => inventory.names().next().is_some(),
                found => found.is_some(),
            };

            if let Some(found) = found.filter(|_| has_begun)
                && update.send(found).await.is_err()
            {
                return;
            }
            if texts.changed().await.is_err() {
                return;
            }
        }
    });

    receiver
}

/// Returns the file's contents once they stop changing, or immediately if they equal `last`.
async fn settled(path: &Path, last: Option<&Result<String, String>>) -> Result<String, String> {
    let mut found = read(path).await;
    for _ in 0..MAX_SETTLE_READS {
        if last == Some(&found) {
            return found;
        }
        tokio::time::sleep(SETTLE_DELAY).await;
        let before = std::mem::replace(&mut found, read(path).await);
        if before == found {
            return found;
        }
    }

    Err(format!(
        "{file} keeps changing; the file must stay unchanged for one second to be loaded",
        file = path.display()
    ))
}

async fn read(path: &Path) -> Result<String, String> {
    let unreadable = |error: std::io::Error| format!("cannot read {}: {error}", path.display());
    let file = tokio::fs::File::open(path).await.map_err(unreadable)?;
    let mut bytes = Vec::new();
    file.take(MAX_INVENTORY_BYTES as u64 + 1)
        .read_to_end(&mut bytes)
        .await
        .map_err(unreadable)?;

    if bytes.len() > MAX_INVENTORY_BYTES {
        return Err(format!(
            "{} is larger than {} MiB",
            path.display(),
            MAX_INVENTORY_BYTES >> 20
        ));
    }

    let text = decode_text(bytes).map_err(unreadable)?;
    mtxfleet_config_reader::file::check_toml_size(&text).map_err(unreadable)?;
    // Reject an empty file. A full disk or a power failure can leave one behind, and that must not
    // remove all cameras.
    if text.trim().is_empty() {
        return Err(format!(
            "{file} is empty, so it was not loaded; if you want an inventory without cameras, \
             put a comment line in the file",
            file = path.display()
        ));
    }
    Ok(text)
}

type Parse<T> = Box<dyn Fn(&T) -> Result<Inventory, ConfigErrors> + Send + Sync>;

/// Parses an inventory and remembers the last input, so that only changes are reported. `T` is the
/// text of a file or the [`CameraFields`] of the Redis hash.
pub struct InventoryReader<T> {
    parse: Parse<T>,
    last: Option<Result<T, String>>,
    last_update: Option<InventoryUpdate>,
    has_password_files: bool,
}

impl InventoryReader<String> {
    fn for_file(name: String, key: ClusterKey) -> Self {
        Self::new(move |text| Inventory::parse(text, &name, &key))
    }
}

impl InventoryReader<CameraFields> {
    pub fn for_registry(passwords: PathBuf, key: ClusterKey) -> Self {
        Self::new(move |fields| Inventory::from_fields(fields, &passwords, &key))
    }
}

impl<T: PartialEq> InventoryReader<T> {
    fn new(parse: impl Fn(&T) -> Result<Inventory, ConfigErrors> + Send + Sync + 'static) -> Self {
        Self {
            parse: Box::new(parse),
            last: None,
            last_update: None,
            has_password_files: true,
        }
    }

    pub fn process(&mut self, read: Result<T, String>) -> Option<InventoryUpdate> {
        // A password file can change while the inventory stays the same.
        if !self.has_password_files && self.last.as_ref() == Some(&read) {
            return None;
        }

        let parsed = read.as_ref().map(|text| (self.parse)(text));
        if let Ok(parsed) = &parsed {
            // If parsing failed, assume that the inventory has password files.
            self.has_password_files = parsed
                .as_ref()
                .map_or(true, |inventory| inventory.has_password_files);
        }

        let (error_lines, update) = match parsed {
            Ok(Ok(inventory)) => (
                inventory.problems.lines().collect(),
                InventoryUpdate::Loaded(Arc::new(inventory)),
            ),
            Ok(Err(errors)) => {
                let error_lines: Vec<String> = errors.lines().collect();
                let problems = error_lines.len() as u32;
                (
                    error_lines,
                    InventoryUpdate::Refused {
                        problems,
                        first: errors.first(),
                    },
                )
            }
            Err(why) => (Vec::new(), InventoryUpdate::Unavailable(why.clone())),
        };

        self.last = Some(read);
        if self.last_update.as_ref() == Some(&update) {
            return None;
        }

        error_lines
            .iter()
            .for_each(|line| tracing::error!("{line}"));
        if let InventoryUpdate::Loaded(inventory) = &update {
            inventory.notes().for_each(|note| tracing::warn!("{note}"));
        }
        self.last_update = Some(update);
        self.last_update.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: ClusterKey = ClusterKey::new([7; 32]);

    fn reading() -> InventoryReader<String> {
        InventoryReader::for_file("cameras.toml".to_owned(), KEY)
    }

    fn one(name: &str) -> Result<String, String> {
        Ok(format!(
            "[[camera]]\nname = \"{name}\"\nurl = \"rtsp://10.0.0.1/s\"\n"
        ))
    }

    #[test]
    fn only_changes_are_reported() {
        let mut reading = reading();
        assert!(matches!(
            reading.process(one("a")),
            Some(InventoryUpdate::Loaded(_))
        ));
        assert_eq!(reading.process(one("a")), None);
        assert!(matches!(
            reading.process(Ok("x".to_owned())),
            Some(InventoryUpdate::Refused { .. })
        ));
        assert_eq!(reading.process(Ok("x".to_owned())), None);
        assert!(matches!(
            reading.process(Err("gone".to_owned())),
            Some(InventoryUpdate::Unavailable(_))
        ));
        assert!(
            matches!(reading.process(one("a")), Some(InventoryUpdate::Loaded(_))),
            "the earlier inventory is restored"
        );
    }

    #[test]
    fn invalid_entry_is_skipped_until_its_password_file_appears() {
        let dir = tempfile::tempdir().unwrap();
        let mut reading =
            InventoryReader::for_file(dir.path().join("cameras.toml").display().to_string(), KEY);
        let text = one("a").unwrap()
            + "user = \"u\"\npassword_file = \"cam.password\"\n"
            + &one("b").unwrap();
        let names = |update: Option<InventoryUpdate>| match update {
            Some(InventoryUpdate::Loaded(inventory)) => (
                inventory.cameras.len(),
                inventory.invalid.len(),
                inventory.problems.errors().len(),
            ),
            other => panic!("{other:?}"),
        };

        assert_eq!(names(reading.process(Ok(text.clone()))), (1, 1, 1));
        assert_eq!(
            reading.process(Ok(text.clone())),
            None,
            "reported only once"
        );
        std::fs::write(dir.path().join("cam.password"), "secret\n").unwrap();
        assert_eq!(names(reading.process(Ok(text))), (2, 0, 0));
    }

    #[test]
    fn changed_password_file_triggers_an_update() {
        let dir = tempfile::tempdir().unwrap();
        let secret = dir.path().join("cam.password");
        let mut reading =
            InventoryReader::for_file(dir.path().join("cameras.toml").display().to_string(), KEY);
        let text = one("a").unwrap() + "user = \"u\"\npassword_file = \"cam.password\"\n";
        std::fs::write(&secret, "first\n").unwrap();
        assert!(matches!(
            reading.process(Ok(text.clone())),
            Some(InventoryUpdate::Loaded(_))
        ));
        assert_eq!(reading.process(Ok(text.clone())), None);

        std::fs::write(&secret, "second\n").unwrap();
        let Some(InventoryUpdate::Loaded(inventory)) = reading.process(Ok(text)) else {
            panic!("it changed")
        };

        assert!(
            inventory
                .cameras
                .values()
                .all(|camera| camera.source().contains("second"))
        );
    }

    #[test]
    fn redis_password_files_are_confined_to_their_directory_and_reloaded() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("passwords");
        std::fs::create_dir(&dir).unwrap();
        let secret = dir.join("gate.password");
        let fields = |file: &Path| -> CameraFields {
            let json =
                format!(r#"{{"url":"rtsp://10.0.0.1/s","user":"u","password_file":{file:?}}}"#);
            [("site/gate".to_owned(), json)].into()
        };

        // Someone with write access to Redis must not be able to steal the cluster key by naming
        // its file as the `password_file` of a rogue camera.
        std::fs::write(root.path().join("cluster.key"), "0f0f\n").unwrap();
        for outside in [
            root.path().join("cluster.key"),
            "../cluster.key".into(),
            dir.join("../cluster.key"),
        ] {
            let read = Inventory::from_fields(&fields(&outside), &dir, &KEY).unwrap();
            assert!(
                read.cameras.is_empty() && read.problems.to_string().contains("is outside"),
                "{outside:?}"
            );
        }

        let fields = fields(&secret);
        let mut reading = InventoryReader::for_registry(dir, KEY);
        let good = |update: Option<InventoryUpdate>| match update {
            Some(InventoryUpdate::Loaded(inventory)) => inventory.cameras.len(),
            other => panic!("{other:?}"),
        };
        assert_eq!(good(reading.process(Ok(fields.clone()))), 0);
        assert_eq!(
            reading.process(Ok(fields.clone())),
            None,
            "reported only once"
        );

        std::fs::write(&secret, "first\n").unwrap();
        assert_eq!(good(reading.process(Ok(fields))), 1);
    }

    #[tokio::test]
    async fn file_changes_and_absence_are_reported() {
        tokio::time::pause();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cameras.toml");
        let mut update = watch_file(path.clone(), KEY);
        assert!(matches!(
            update.recv().await,
            Some(InventoryUpdate::Unavailable(_))
        ));

        std::fs::write(&path, one("a").unwrap()).unwrap();
        let Some(InventoryUpdate::Loaded(first)) = update.recv().await else {
            panic!("it is there")
        };

        std::fs::write(&path, one("b").unwrap()).unwrap();
        let Some(InventoryUpdate::Loaded(second)) = update.recv().await else {
            panic!("it changed")
        };

        assert_ne!(first.hash, second.hash);
        std::fs::write(&path, "").unwrap();
        assert!(
            matches!(update.recv().await, Some(InventoryUpdate::Unavailable(_))),
            "an empty file removes no cameras"
        );

        std::fs::write(&path, "# none").unwrap();
        let Some(InventoryUpdate::Loaded(none)) = update.recv().await else {
            panic!("a comment is a valid empty inventory")
        };
        assert!(none.cameras.is_empty());
    }

    #[tokio::test]
    async fn partially_written_file_is_not_loaded() {
        tokio::time::pause();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cameras.toml");
        let text = |cameras: usize| {
            (0..cameras)
                .map(|n| one(&format!("cam{n}")).unwrap())
                .collect::<String>()
        };
        std::fs::write(&path, text(20)).unwrap();

        let mut update = watch_file(path.clone(), KEY);
        assert!(
            matches!(update.recv().await, Some(InventoryUpdate::Loaded(all)) if all.cameras.len() == 20)
        );

        // Keep writing for longer than the read interval.
        for written in 1..=30 {
            std::fs::write(&path, text(written)).unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        let Some(InventoryUpdate::Loaded(all)) = update.recv().await else {
            panic!("it changed")
        };
        assert_eq!(all.cameras.len(), 30);
    }
}
