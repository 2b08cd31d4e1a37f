//! Temporarily removes paths from MediaMTX while another node pulls their cameras, and restores
//! them afterwards.
//!
//! A path's configuration is saved to `paths.json` before the path is deleted, because the agent
//! may restart before restoring it. If MediaMTX restarts and reloads the paths from its file, they
//! are deleted again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use mtxfleet_state_dir::state_file::StateFile;
use mtxfleet_wire::StreamName;

use super::{MediaMtx, ServerProblem, listing};

/// The delay before retrying after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The JSON configuration of each removed path, as returned by MediaMTX.
pub type Configurations = BTreeMap<StreamName, String>;

/// A handle to the task that removes and restores paths. Dropping it stops the task and leaves the
/// paths unchanged.
#[derive(Debug)]
pub struct RemovedPaths {
    wanted: watch::Sender<Option<Wanted>>,
}

#[derive(Debug, Clone, Default)]
struct Wanted {
    streams: BTreeSet<StreamName>,
    /// Counts the requests to check again that the removed paths are still absent from MediaMTX.
    checks: u64,
}

impl RemovedPaths {
    /// Starts the task that removes and restores MediaMTX paths. It changes nothing until the first
    /// call to `set`.
    ///
    /// `removed` holds the configurations of paths that were removed earlier, as loaded from
    /// `file`.
    pub fn start(
        mediamtx: Arc<MediaMtx>,
        file: StateFile<Configurations>,
        removed: Configurations,
    ) -> Self {
        let (wanted, list) = watch::channel(None);
        let paths = Paths {
            mediamtx,
            file,
            removed,
            done: BTreeSet::new(),
            checked: 0,
        };
        tokio::spawn(paths.run(list));
        Self { wanted }
    }

    /// Replaces the list of paths that must be absent.
    pub fn set(&self, streams: Vec<StreamName>) {
        self.wanted.send_modify(|wanted| {
            wanted.get_or_insert_default().streams = streams.into_iter().collect()
        });
    }

    /// Triggers a recheck. Call this when MediaMTX has a path that should be absent.
    pub fn check(&self) {
        self.wanted.send_modify(|wanted| {
            if let Some(wanted) = wanted {
                wanted.checks += 1;
            }
        });
    }
}

struct Paths {
    mediamtx: Arc<MediaMtx>,
    file: StateFile<Configurations>,
    removed: Configurations,
    /// The paths that are known to be absent from MediaMTX, because they were deleted or never
    /// existed.
    done: BTreeSet<StreamName>,
    /// The value of the counter `Wanted::checks` when the removed paths were last checked. A
    /// different value means that another check was requested.
    checked: u64,
}

impl Paths {
    async fn run(mut self, mut list: watch::Receiver<Option<Wanted>>) {
        let mut complained = false;
        let mut dropped = self.mediamtx.dropped_paths.subscribe();
        loop {
            let dropped_now = dropped.borrow_and_update().clone();
            self.forget(&dropped_now).await;
            let wanted = list.borrow_and_update().clone();
            let failed = match &wanted {
                Some(wanted) => self.reconcile(wanted).await.err(),
                None => None,
            };
            if let (Some(error), false) = (&failed, complained) {
                tracing::warn!(%error, "cannot remove or restore MediaMTX paths, will retry");
            }

            complained = failed.is_some();
            tokio::select! {
                changed = list.changed() => if changed.is_err() { return },
                _ = dropped.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if complained => {}
            }
        }
    }

    /// Discards the saved configuration of paths that the operator no longer wants.
    async fn forget(&mut self, dropped: &BTreeSet<String>) {
        for stream in dropped
            .iter()
            .filter_map(|name| StreamName::new(name.as_str()).ok())
        {
            if self.removed.remove(&stream).is_some() {
                self.save(&stream).await;
            }
        }
    }

    /// Removes and restores paths as needed. A failure on one path does not stop the others.
    async fn reconcile(&mut self, wanted: &Wanted) -> Result<(), ServerProblem> {
        if self.checked != wanted.checks {
            let present = listing::marks(self.mediamtx.configured().await?);
            self.done
                .retain(|stream| !present.contains_key(stream.as_str()));
            self.checked = wanted.checks;
        }

        let mut problem = Ok(());
        let back: Vec<StreamName> = self
            .removed
            .keys()
            .filter(|stream| !wanted.streams.contains(*stream))
            .cloned()
            .collect();
        for stream in back {
            problem = self.restore(&stream).await.and(problem);
        }

        self.done.retain(|stream| wanted.streams.contains(stream));
        for stream in &wanted.streams {
            if !self.done.contains(stream) {
                problem = self.remove(stream).await.and(problem);
            }
        }
        problem
    }

    /// Removes a path from MediaMTX's configuration, which closes it.
    async fn remove(&mut self, stream: &StreamName) -> Result<(), ServerProblem> {
        if let Some(configuration) = self.mediamtx.configuration(stream).await? {
            self.removed.insert(stream.clone(), configuration);
            self.save(stream).await;
        }
        self.mediamtx.delete_path(stream).await?;
        self.done.insert(stream.clone());
        Ok(())
    }

    async fn restore(&mut self, stream: &StreamName) -> Result<(), ServerProblem> {
        // Do not check for the path first, because MediaMTX may still list a path that was just
        // deleted.
        match self
            .mediamtx
            .put_path("add", stream, &self.removed[stream])
            .await
        {
            Ok(_) => {}
            // The path may have been added by something else in the meantime.
            Err(ServerProblem::UnexpectedResponse(_))
                if self.mediamtx.configuration(stream).await?.is_some() => {}
            Err(problem) => return Err(problem),
        }

        self.removed.remove(stream);
        self.save(stream).await;
        tracing::info!(%stream, "resumed pulling camera");
        Ok(())
    }

    async fn save(&self, stream: &StreamName) {
        let removed = Some(self.removed.clone()).filter(|removed| !removed.is_empty());
        if let Err(error) = self.file.save(removed).await {
            tracing::error!(
                %stream, %error,
                "cannot save the path's configuration. Free up space in node.state_dir, or \
                 restart MediaMTX after the drain to restore its paths"
            );
        }
    }
}
