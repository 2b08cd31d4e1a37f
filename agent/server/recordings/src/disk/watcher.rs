//! Follows the creation and deletion of files with inotify, so that a large directory need not be
//! listed again for each new file.

use std::collections::HashMap;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Mutex;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

use super::Name;
use crate::lock;

/// With more changes than this, listing the directory again is cheaper.
const MAX_CHANGES: usize = 4_096;

/// A file, and whether it exists now.
type Change = (Name, bool);

#[derive(Debug)]
pub(super) struct Watcher {
    /// `None` if the kernel's limit on inotify instances is reached.
    inotify: Option<OwnedFd>,
    /// The changes of each watch. A watch whose changes are not all known has no entry.
    changes: Mutex<HashMap<i32, Vec<Change>>>,
}

impl Watcher {
    pub(super) fn new() -> Self {
        Self {
            inotify: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok(),
            changes: Mutex::default(),
        }
    }

    /// Starts collecting changes. Call this before listing the directory.
    pub(super) fn watch(&self, directory: &Path) -> Option<i32> {
        let events =
            WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE | WatchFlags::MOVE_SELF;
        let watch = inotify::add_watch(self.inotify.as_ref()?, directory, events).ok()?;
        lock(&self.changes).insert(watch, Vec::new());
        Some(watch)
    }

    /// Returns the changes since the last call, or `None` if the directory must be listed again.
    pub(super) fn take(&self, watch: i32) -> Option<Vec<Change>> {
        let mut all = lock(&self.changes);
        let mut buffer = [MaybeUninit::uninit(); 8 << 10];
        let mut reader = inotify::Reader::new(self.inotify.as_ref()?, &mut buffer);

        while let Ok(event) = reader.next() {
            let flags = event.events();
            let file = event
                .file_name()
                .filter(|_| !flags.contains(ReadFlags::ISDIR));
            match (file, all.get_mut(&event.wd())) {
                _ if flags.contains(ReadFlags::QUEUE_OVERFLOW) => all.clear(),
                (Some(file), Some(changes)) if changes.len() < MAX_CHANGES => {
                    let exists = flags.intersects(ReadFlags::CREATE | ReadFlags::MOVED_TO);
                    changes.extend(
                        file.to_str()
                            .ok()
                            .and_then(Name::parse)
                            .map(|name| (name, exists)),
                    );
                }
                _ => _ = all.remove(&event.wd()),
            }
        }
        all.get_mut(&watch).map(std::mem::take)
    }
}
