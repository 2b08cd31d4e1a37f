//! Keeps an encrypted copy of the fleet settings outside the fleet, in Redis and in the archive's
//! bucket, so that the settings survive the loss of every machine.
//!
//! A store behaves like one more peer. Each node reads the copy, passes versions that it lacks to
//! the replicator, and writes the copy only once it has them all. A node therefore never overwrites
//! changes that it does not know.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use mtxfleet_api::fleet_settings::exchange;
use mtxfleet_archive::Archive;
use mtxfleet_config::ClusterKey;
use mtxfleet_fleet_settings::{History, Version};
use mtxfleet_node::problems::kinds;
use mtxfleet_registry::SettingsCopy;
use mtxfleet_wire::{Backoff, NodeId, ProblemReport};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// The header line at the start of a stored copy. The data after it has the format in which agents
/// exchange settings versions.
const FORMAT: &[u8] = b"mtxfleet settings 1\n";

/// How often the stored copy is checked. This determines how soon it is written again after Redis
/// has lost its data.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(2);
const SYNC_TIMEOUT: Duration = Duration::from_secs(20);

/// An unchanged copy is written again this often, because the bucket may expire objects after as
/// little as one day.
const REWRITE_INTERVAL: Duration = Duration::from_secs(6 * 3600);

#[derive(Debug)]
pub enum Store {
    Redis(SettingsCopy),
    /// Only ingestion nodes may write to the bucket. They use `scratch` for the file to upload.
    Archive {
        archive: Archive,
        scratch: Option<PathBuf>,
    },
}

impl Store {
    const fn name(&self) -> &'static str {
        match self {
            Self::Redis(_) => "Redis",
            Self::Archive { .. } => "the archive",
        }
    }

    async fn load(&self, name: &str) -> anyhow::Result<Option<Vec<u8>>> {
        match self {
            Self::Redis(redis) => Ok(redis.load(name).await?),
            Self::Archive { archive, .. } => archive.load_settings(name).await,
        }
    }

    async fn save(&self, name: &str, copy: &[u8]) -> anyhow::Result<()> {
        match self {
            Self::Redis(redis) => Ok(redis.save(name, copy).await?),
            Self::Archive { scratch: None, .. } => Ok(()),
            Self::Archive {
                archive,
                scratch: Some(directory),
            } => {
                let file = tempfile::NamedTempFile::new_in(directory)?;
                tokio::fs::write(&file, copy).await?;
                archive
                    .save_settings(name, file.path(), copy.len() as u64)
                    .await
            }
        }
    }
}

/// The name of an external store (Redis or the archive) that has settings versions which this node
/// lacks, and the versions that it holds.
pub type Found = (&'static str, Vec<Arc<Version>>);

/// The task that keeps the backup copy of the fleet settings in one external store (Redis or the
/// archive) in sync with this node.
#[derive(Debug)]
pub struct Copier {
    pub node: NodeId,
    pub store: Store,
    /// The cluster key, followed by the other key that is accepted during a rotation.
    pub keys: Vec<ClusterKey>,
    pub history: watch::Receiver<Arc<History>>,
    pub found: mpsc::Sender<Found>,
}

impl Copier {
    /// Starts the task that syncs the stored copy of the fleet settings, and returns a channel with
    /// the problems that it finds. The task ends when settings replication stops.
    pub fn start(self) -> watch::Receiver<Vec<ProblemReport>> {
        let (problems, reported) = watch::channel(Vec::new());
        tokio::spawn(self.run(problems));
        reported
    }

    async fn run(mut self, problems: watch::Sender<Vec<ProblemReport>>) {
        let mut written = None;
        let mut backoff = Backoff::new(RETRY_DELAY, CHECK_INTERVAL);
        loop {
            let history = Arc::clone(&self.history.borrow_and_update());
            let synced =
                tokio::time::timeout(SYNC_TIMEOUT, self.sync(&history, &mut written)).await;
            let failure = synced.context("the request timed out").flatten().err();
            let failure = failure.map(|error| format!("{}: {error:#}", self.store.name()));
            let pause = if failure.is_some() {
                backoff.fail()
            } else {
                CHECK_INTERVAL
            };

            // A node without settings serves no clients, so it keeps retrying quickly.
            if failure.is_none() || history.newest().is_none() {
                backoff.reset();
            }

            let problem = failure
                .filter(|_| history.newest().is_some())
                .map(|why| kinds::SETTINGS_COPY_FAILS.found(&self.node, why));
            problems.send_replace(Vec::from_iter(problem));

            if let Ok(Err(_)) = tokio::time::timeout(pause, self.history.changed()).await {
                return;
            }
        }
    }

    async fn sync(&self, history: &History, written: &mut Option<Instant>) -> anyhow::Result<()> {
        let mut merged = history.clone();
        let mut in_store = None;
        for (index, key) in self.keys.iter().enumerate() {
            let Some(copy) = self.store.load(&name(key)).await? else {
                continue;
            };

            // A damaged copy is replaced, like a missing one.
            let Ok(versions) = decode(&copy, key).inspect_err(|error| {
                tracing::warn!("ignoring the settings in {}: {error:#}", self.store.name())
            }) else {
                continue;
            };

            if index == 0 {
                in_store = versions.first().map(|newest| newest.id.clone());
            }
            merged.merge(versions);
        }

        let Some(newest) = merged.newest() else {
            return Ok(());
        };
        // A stored version may have a lower number and still hold changes that must be merged, for
        // example after a restore from an older backup. The versions before that backup add nothing.
        let oldest = history.versions().last().map_or(0, |it| it.number);
        if merged
            .versions()
            .any(|it| it.number >= oldest && !history.has(&it.id))
        {
            _ = self
                .found
                .send((self.store.name(), merged.versions().cloned().collect()))
                .await;
        } else if in_store.as_ref() != Some(&newest.id)
            || written.is_none_or(|at| at.elapsed() >= REWRITE_INTERVAL)
        {
            self.store
                .save(&name(&self.keys[0]), &encode(history, &self.keys[0])?)
                .await?;
            *written = Some(Instant::now());
        }

        Ok(())
    }
}

/// Returns the name under which the copy is stored. The name depends on the cluster key, so that a
/// fleet that was started with the wrong key cannot overwrite the only copy.
fn name(key: &ClusterKey) -> String {
    key.inventory_hash(b"settings copy")
}

fn encode(history: &History, key: &ClusterKey) -> anyhow::Result<Vec<u8>> {
    let everything = exchange::KnownVersions {
        has: std::collections::BTreeSet::new(),
    };
    Ok([
        FORMAT,
        &exchange::encrypt_missing(history, &everything, key)?,
    ]
    .concat())
}

/// Returns the versions in a copy, newest first.
fn decode(copy: &[u8], key: &ClusterKey) -> anyhow::Result<Vec<Arc<Version>>> {
    exchange::decrypt(
        copy.strip_prefix(FORMAT)
            .context("the stored copy of the fleet settings has an unknown format")?,
        &[*key],
    )
}

#[cfg(test)]
mod tests;
