//! Tells the current proxy process about the clients that retired processes still serve, so that a
//! drain counts them. Each retired process keeps a file, which is valid while it holds its lock.

use std::fs::{File, TryLockError};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

const DIRECTORY: &str = "retired-clients";
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RetiredClients {
    pub connections: usize,
    /// Descriptions of some of the clients, if the balancer has a floating address.
    pub names: Vec<String>,
}

impl RetiredClients {
    /// Returns the clients of all retired processes that are running.
    pub(crate) fn read(dir: &Path) -> Self {
        let entries = std::fs::read_dir(dir.join(DIRECTORY)).into_iter().flatten();
        let mut all = Self::default();
        for one in entries.flatten().filter_map(|it| read_file(&it.path())) {
            all.connections += one.connections;
            all.names.extend(one.names);
        }
        all
    }

    /// Keeps this process's file up to date, and removes it when dropped. Never returns.
    pub(crate) async fn publish(dir: &Path, current: impl Fn() -> Self) {
        let mut own = OwnFile {
            path: dir.join(DIRECTORY).join(std::process::id().to_string()),
            locked: None,
        };
        let mut last = None;
        loop {
            let clients = current();
            if last.as_ref() != Some(&clients) {
                match own.replace(&clients) {
                    Ok(()) => last = Some(clients),
                    Err(error) => tracing::debug!(%error, "cannot list the remaining clients"),
                }
            }
            tokio::time::sleep(UPDATE_INTERVAL).await;
        }
    }
}

fn read_file(path: &Path) -> Option<RetiredClients> {
    let file = File::open(path).ok()?;
    let is_locked = matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
    if !is_locked || path.extension().is_some() {
        return None;
    }
    serde_json::from_reader(io::BufReader::new(file)).ok()
}

struct OwnFile {
    path: PathBuf,
    locked: Option<File>,
}

impl OwnFile {
    fn replace(&mut self, clients: &RetiredClients) -> io::Result<()> {
        std::fs::create_dir_all(self.path.with_file_name(""))?;
        let new = self.path.with_extension("new");
        let mut file = File::create(&new)?;
        file.lock()?;
        file.write_all(&serde_json::to_vec(clients)?)?;
        std::fs::rename(new, &self.path)?;
        self.locked = Some(file);
        Ok(())
    }
}

impl Drop for OwnFile {
    fn drop(&mut self) {
        _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_running_processes_count() {
        let dir = tempfile::tempdir().unwrap();
        let clients = RetiredClients {
            connections: 2,
            names: vec!["camera gate".to_owned()],
        };
        let mut publishing = Box::pin(RetiredClients::publish(dir.path(), || clients.clone()));
        assert!(futures::poll!(&mut publishing).is_pending());
        let of_killed_process = dir.path().join(DIRECTORY).join("0");
        std::fs::write(of_killed_process, r#"{"connections": 5}"#).unwrap();
        assert_eq!(RetiredClients::read(dir.path()), clients);

        drop(publishing);
        assert_eq!(RetiredClients::read(dir.path()), RetiredClients::default());
    }
}
