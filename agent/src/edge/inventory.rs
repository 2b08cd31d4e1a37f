//! Watches the inventory of pulled cameras, which comes from a file, the fleet settings or the `cameras` hash in Redis.
//!
//! Each change is parsed and sent to the node, together with any errors in individual entries. If the inventory cannot
//! be read at all, that is reported once and the node keeps its current cameras.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_wire::text_of;
use tokio::io::AsyncReadExt as _;
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;

use crate::config::{CameraFields, ClusterKey, ConfigErrors, Inventory, LONGEST_INVENTORY};
use crate::node::cameras::InventoryNews;

/// How often the file is read. Unchanged contents are not parsed again.
const READ_EVERY: Duration = Duration::from_secs(2);

/// A change is accepted only if the contents are the same after this delay, because the file may be half written.
const SETTLED_AFTER: Duration = Duration::from_millis(500);

/// Gives up after 20 s. A file that changes for that long is being rewritten continuously, not copied slowly.
const LOOKS_AT_MOST: usize = 40;

/// Watches `path` until the receiver is dropped. The file may be replaced, rewritten in place, or temporarily missing.
pub fn watch_file(path: PathBuf, key: ClusterKey) -> mpsc::Receiver<InventoryNews> {
    let (news, receiver) = mpsc::channel(4);
    tokio::spawn(async move {
        let mut reading = Reading::of_file(path.display().to_string(), key);
        let mut interval = tokio::time::interval(READ_EVERY);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = interval.tick() => {}
                () = news.closed() => return,
            }
            let found = tokio::select! {
                found = settled(&path, reading.last.as_ref()) => found,
                () = news.closed() => return,
            };
            if let Some(found) = reading.take(found)
                && news.send(found).await.is_err()
            {
                return;
            }
        }
    });
    receiver
}

/// Watches the cameras in the fleet settings. Sends nothing until the settings first contain a camera. The text is
/// always complete and validated.
pub fn of_settings(mut texts: watch::Receiver<Option<Arc<str>>>, key: ClusterKey) -> mpsc::Receiver<InventoryNews> {
    let (news, receiver) = mpsc::channel(4);
    tokio::spawn(async move {
        let mut reading = Reading::new(move |text: &String| Inventory::of_settings(text, &key));
        let mut has_begun = false;
        loop {
            let text = texts.borrow_and_update().as_ref().map(ToString::to_string);
            let found = text.and_then(|text| reading.take(Ok(text)));
            has_begun |= match &found {
                Some(InventoryNews::Taken(inventory)) => inventory.names().next().is_some(),
                found => found.is_some(),
            };
            if let Some(found) = found.filter(|_| has_begun)
                && news.send(found).await.is_err()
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
    for _ in 0..LOOKS_AT_MOST {
        if last == Some(&found) {
            return found;
        }
        tokio::time::sleep(SETTLED_AFTER).await;
        let before = std::mem::replace(&mut found, read(path).await);
        if before == found {
            return found;
        }
    }
    Err(format!("{} keeps changing; it must stay unchanged for one second to be loaded", path.display()))
}

async fn read(path: &Path) -> Result<String, String> {
    let unreadable = |error: std::io::Error| format!("cannot read {}: {error}", path.display());
    let file = tokio::fs::File::open(path).await.map_err(unreadable)?;
    let mut bytes = Vec::new();
    file.take(LONGEST_INVENTORY as u64 + 1).read_to_end(&mut bytes).await.map_err(unreadable)?;
    if bytes.len() > LONGEST_INVENTORY {
        return Err(format!("{} is larger than {} MiB", path.display(), LONGEST_INVENTORY >> 20));
    }
    let text = text_of(bytes).map_err(unreadable)?;
    // A full disk or a power failure can leave an empty file, which must not remove all cameras.
    if text.trim().is_empty() {
        return Err(format!(
            "{} is empty; to pull no cameras, put a comment in the file",
            path.display()
        ));
    }
    Ok(text)
}

type Parse<T> = Box<dyn Fn(&T) -> Result<Inventory, ConfigErrors> + Send + Sync>;

/// Parses an inventory and remembers the last input, so that only changes are reported. `T` is the text of a file or
/// the [`CameraFields`] of the Redis hash.
pub struct Reading<T> {
    parse: Parse<T>,
    last: Option<Result<T, String>>,
    told: Option<InventoryNews>,
    has_password_files: bool,
}

impl Reading<String> {
    fn of_file(name: String, key: ClusterKey) -> Self {
        Self::new(move |text| Inventory::parse(text, &name, &key))
    }
}

impl Reading<CameraFields> {
    pub fn of_registry(passwords: PathBuf, key: ClusterKey) -> Self {
        Self::new(move |fields| Inventory::of_fields(fields, &passwords, &key))
    }
}

impl<T: PartialEq> Reading<T> {
    fn new(parse: impl Fn(&T) -> Result<Inventory, ConfigErrors> + Send + Sync + 'static) -> Self {
        Self { parse: Box::new(parse), last: None, told: None, has_password_files: true }
    }

    pub fn take(&mut self, read: Result<T, String>) -> Option<InventoryNews> {
        // A password file can change while the inventory stays the same.
        if !self.has_password_files && self.last.as_ref() == Some(&read) {
            return None;
        }
        let parsed = read.as_ref().map(|text| (self.parse)(text));
        if let Ok(parsed) = &parsed {
            // If parsing failed, assume that the inventory has password files.
            self.has_password_files = parsed.as_ref().map_or(true, |inventory| inventory.has_password_files);
        }
        let (wrong, news) = match parsed {
            Ok(Ok(inventory)) => (inventory.problems.lines().collect(), InventoryNews::Taken(Arc::new(inventory))),
            Ok(Err(errors)) => {
                let wrong: Vec<String> = errors.lines().collect();
                let problems = wrong.len() as u32;
                (wrong, InventoryNews::Refused { problems, first: errors.first() })
            }
            Err(why) => (Vec::new(), InventoryNews::Unavailable(why.clone())),
        };
        self.last = Some(read);
        if self.told.as_ref() == Some(&news) {
            return None;
        }
        wrong.iter().for_each(|line| tracing::error!("{line}"));
        if let InventoryNews::Taken(inventory) = &news {
            inventory.notes().for_each(|note| tracing::warn!("{note}"));
        }
        self.told = Some(news);
        self.told.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: ClusterKey = ClusterKey::new([7; 32]);

    fn reading() -> Reading<String> {
        Reading::of_file("cameras.toml".to_owned(), KEY)
    }

    fn one(name: &str) -> Result<String, String> {
        Ok(format!("[[camera]]\nname = \"{name}\"\nurl = \"rtsp://10.0.0.1/s\"\n"))
    }

    #[test]
    fn only_what_changes_is_told() {
        let mut reading = reading();
        assert!(matches!(reading.take(one("a")), Some(InventoryNews::Taken(_))));
        assert_eq!(reading.take(one("a")), None);
        assert!(matches!(reading.take(Ok("x".to_owned())), Some(InventoryNews::Refused { .. })));
        assert_eq!(reading.take(Ok("x".to_owned())), None);
        assert!(matches!(reading.take(Err("gone".to_owned())), Some(InventoryNews::Unavailable(_))));
        assert!(matches!(reading.take(one("a")), Some(InventoryNews::Taken(_))), "the earlier inventory is restored");
    }

    #[test]
    fn an_entry_that_is_wrong_holds_up_no_other_and_is_read_again_when_its_password_file_comes() {
        let folder = tempfile::tempdir().unwrap();
        let mut reading = Reading::of_file(folder.path().join("cameras.toml").display().to_string(), KEY);
        let text = one("a").unwrap() + "user = \"u\"\npassword_file = \"cam.password\"\n" + &one("b").unwrap();
        let names = |news: Option<InventoryNews>| match news {
            Some(InventoryNews::Taken(inventory)) => {
                (inventory.cameras.len(), inventory.wrong.len(), inventory.problems.errors().len())
            }
            other => panic!("{other:?}"),
        };
        assert_eq!(names(reading.take(Ok(text.clone()))), (1, 1, 1));
        assert_eq!(reading.take(Ok(text.clone())), None, "reported only once");
        std::fs::write(folder.path().join("cam.password"), "secret\n").unwrap();
        assert_eq!(names(reading.take(Ok(text))), (2, 0, 0));
    }

    #[test]
    fn a_password_file_that_changes_alone_is_news() {
        let folder = tempfile::tempdir().unwrap();
        let secret = folder.path().join("cam.password");
        let mut reading = Reading::of_file(folder.path().join("cameras.toml").display().to_string(), KEY);
        let text = one("a").unwrap() + "user = \"u\"\npassword_file = \"cam.password\"\n";
        std::fs::write(&secret, "first\n").unwrap();
        assert!(matches!(reading.take(Ok(text.clone())), Some(InventoryNews::Taken(_))));
        assert_eq!(reading.take(Ok(text.clone())), None);
        std::fs::write(&secret, "second\n").unwrap();
        let Some(InventoryNews::Taken(inventory)) = reading.take(Ok(text)) else { panic!("it changed") };
        assert!(inventory.cameras.values().all(|camera| camera.source().contains("second")));
    }

    #[test]
    fn a_password_file_of_a_camera_in_redis_is_one_of_its_folder_and_read_again() {
        let whole = tempfile::tempdir().unwrap();
        let folder = whole.path().join("passwords");
        std::fs::create_dir(&folder).unwrap();
        let secret = folder.join("gate.password");
        let fields = |file: &Path| -> CameraFields {
            let json = format!(r#"{{"url":"rtsp://10.0.0.1/s","user":"u","password_file":{file:?}}}"#);
            [("site/gate".to_owned(), json)].into()
        };
        // Write access to Redis must not allow stealing the cluster key by using it as the password of a rogue camera.
        std::fs::write(whole.path().join("cluster.key"), "0f0f\n").unwrap();
        for outside in [whole.path().join("cluster.key"), "../cluster.key".into(), folder.join("../cluster.key")] {
            let read = Inventory::of_fields(&fields(&outside), &folder, &KEY).unwrap();
            assert!(read.cameras.is_empty() && read.problems.to_string().contains("is outside"), "{outside:?}");
        }
        let fields = fields(&secret);
        let mut reading = Reading::of_registry(folder, KEY);
        let good = |news: Option<InventoryNews>| match news {
            Some(InventoryNews::Taken(inventory)) => inventory.cameras.len(),
            other => panic!("{other:?}"),
        };
        assert_eq!(good(reading.take(Ok(fields.clone()))), 0);
        assert_eq!(reading.take(Ok(fields.clone())), None, "reported only once");
        std::fs::write(&secret, "first\n").unwrap();
        assert_eq!(good(reading.take(Ok(fields))), 1);
    }

    #[tokio::test]
    async fn a_file_is_read_again_when_it_changes_and_missed_when_it_goes() {
        tokio::time::pause();
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("cameras.toml");
        let mut news = watch_file(path.clone(), KEY);
        assert!(matches!(news.recv().await, Some(InventoryNews::Unavailable(_))));
        std::fs::write(&path, one("a").unwrap()).unwrap();
        let Some(InventoryNews::Taken(first)) = news.recv().await else { panic!("it is there") };
        std::fs::write(&path, one("b").unwrap()).unwrap();
        let Some(InventoryNews::Taken(second)) = news.recv().await else { panic!("it changed") };
        assert_ne!(first.hash, second.hash);
        std::fs::write(&path, "").unwrap();
        assert!(matches!(news.recv().await, Some(InventoryNews::Unavailable(_))), "an empty file removes no cameras");
        std::fs::write(&path, "# none").unwrap();
        let Some(InventoryNews::Taken(none)) = news.recv().await else { panic!("a comment is a valid empty inventory") };
        assert!(none.cameras.is_empty());
    }

    #[tokio::test]
    async fn a_file_that_is_being_written_is_not_taken_for_a_shorter_one() {
        tokio::time::pause();
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("cameras.toml");
        let text = |cameras: usize| (0..cameras).map(|n| one(&format!("cam{n}")).unwrap()).collect::<String>();
        std::fs::write(&path, text(20)).unwrap();
        let mut news = watch_file(path.clone(), KEY);
        assert!(matches!(news.recv().await, Some(InventoryNews::Taken(all)) if all.cameras.len() == 20));
        // Keep writing for longer than the read interval.
        for written in 1..=30 {
            std::fs::write(&path, text(written)).unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let Some(InventoryNews::Taken(all)) = news.recv().await else { panic!("it changed") };
        assert_eq!(all.cameras.len(), 30);
    }
}
