//! Keeps MediaMTX's configuration file (`mediamtx.file`) in sync with the agent's configuration and
//! the operator's additional settings.
//!
//! MediaMTX reloads the file on every change, exits if the file is invalid, and drops any path that
//! the file lacks. The writer therefore takes three precautions:
//!
//! - A second MediaMTX process validates each new file first.
//! - The file includes the pulled cameras exactly as they were added through the API.
//! - Settings that would disconnect clients are deferred until no client is connected, as after a
//!   drain.

mod compose;
pub mod paths;
pub mod placeholders;
mod rejected;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use compose::base_document;
pub use compose::{Composed, compose};
use mediamtx_config::Document;
use mtxfleet_config::{Config, InventorySource};
use mtxfleet_mediamtx::file::back_up;
pub use mtxfleet_mediamtx::file::{
    Refusal, SECRET_MODE, accepts, check_resources, replace, replace_and_reload,
};
use mtxfleet_mediamtx::{MARK, MARK_KEY, MediaMtx, camera_path};
use mtxfleet_node::effect::DesiredPulls;
use mtxfleet_node::inventory::path_name;
use mtxfleet_node::server::sample::{FileStatus, ServerProblem, ServerSample};
use mtxfleet_recordings::DiskState;
use mtxfleet_sys::clock::Clock;
use tokio::sync::watch;

use super::server_upgrade::Upgrade;

/// How often the operator's settings are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// After this many consecutive failed polls, MediaMTX is considered down rather than starting.
const POLLS_UNTIL_DOWN: u32 = 2;

/// The maximum number of warnings or settings to list in the status, which is gossiped to the whole
/// fleet.
const MAX_LISTED: usize = 5;

const MAX_WAITING_REQUESTS: usize = 8;

/// Stands for a pending restart in the list of pending settings.
const NEW_BINARY: &str = "new binary";

/// The task that writes MediaMTX's configuration file.
#[derive(Debug)]
pub struct ServerFileWriter {
    file: PathBuf,
    /// The agent's current configuration.
    config: watch::Receiver<Arc<Config>>,
    mediamtx: Arc<MediaMtx>,
    /// The cameras that this node should pull. The inner value is `None` until the node has
    /// decided.
    pulls: Option<watch::Receiver<Option<DesiredPulls>>>,
    clock: Clock,
    /// The last text that was validated, and the result.
    last_validation: Option<(String, Result<(), Refusal>)>,
    /// The state of the installed binary at the last sync.
    validated_by: Option<Upgrade>,
    rejected: rejected::Rejected,
    /// Warnings about operator settings that conflict with the fleet's requirements.
    warnings: Vec<String>,
    /// A keyed hash of the operator's settings, which other nodes compare with theirs.
    own_settings: Option<String>,
    /// The number of consecutive polls that found MediaMTX down.
    down: u32,
    /// True if the file was written while MediaMTX was not responding. MediaMTX starts watching the
    /// file only once it has started, so it may have missed that write.
    needs_rewrite: bool,
    /// True if the last write failed, as on a full disk. The agent still applies the retentions of
    /// that write, instead of those in the file.
    has_unwritten_expiry: bool,
    /// True if the file had the configured users after the last sync, even if other settings were
    /// deferred.
    has_users: bool,
    /// The state of the recording disk, if the agent looks after it.
    pub disk: Option<watch::Receiver<DiskState>>,
    /// Whether a new binary is installed, if the agent can restart MediaMTX.
    pub upgrade: Option<watch::Receiver<Upgrade>>,
    pub placeholders: Option<placeholders::Placeholders>,
}

/// The outcome of one sync.
#[derive(Debug, PartialEq, Eq)]
enum SyncOutcome {
    Unchanged,
    /// The node has not decided yet which cameras it pulls.
    AwaitingCameras,
    Written,
    /// MediaMTX's file is up to date except for the listed settings, which are postponed because
    /// applying them would disconnect clients.
    Deferred(Vec<String>),
}

/// What a new file changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    Anything,
    /// The agent has checked the users itself, so they need no binary that can validate them.
    Users,
}

/// The current state of MediaMTX.
enum ServerState {
    Up(ServerSample),
    Down,
    /// MediaMTX responded late or unexpectedly, so it is unknown whether clients are connected.
    Unclear,
}

impl ServerFileWriter {
    pub fn new(
        file: PathBuf,
        config: watch::Receiver<Arc<Config>>,
        mediamtx: Arc<MediaMtx>,
        pulls: Option<watch::Receiver<Option<DesiredPulls>>>,
        clock: Clock,
    ) -> Self {
        Self {
            file,
            config,
            mediamtx,
            pulls,
            clock,
            last_validation: None,
            validated_by: None,
            rejected: Default::default(),
            warnings: Vec::new(),
            own_settings: None,
            down: 0,
            needs_rewrite: false,
            has_unwritten_expiry: false,
            has_users: false,
            disk: None,
            upgrade: None,
            placeholders: None,
        }
    }

    /// Syncs the file until the future is dropped. An error is reported once and leaves the file
    /// unchanged. The caller sets `unwritten` on each reload, and this task clears it once the file
    /// has the new users.
    pub async fn run(mut self, unwritten: watch::Sender<bool>) {
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut configs = self.config.clone();
        let (sender, mut requests) = tokio::sync::mpsc::channel(MAX_WAITING_REQUESTS);
        _ = self.mediamtx.file_updates.set(sender);
        loop {
            let _request = tokio::select! {
                _ = ticks.tick() => None,
                // Sync immediately, so that a new user works without delay.
                Ok(()) = configs.changed() => None,
                Some(request) = requests.recv() => Some(request),
            };

            let outcome = self.sync().await;
            if self.has_users && matches!(configs.has_changed(), Ok(false)) {
                unwritten.send_if_modified(std::mem::take);
            }

            let status = self.status(outcome);
            // The node logs this status and includes it in its reports.
            self.mediamtx.file_status.send_if_modified(|current| {
                let is_new = *current != status;
                *current = status;
                is_new
            });
        }
    }

    fn status(&self, outcome: anyhow::Result<SyncOutcome>) -> FileStatus {
        let (why, mut waiting) = match outcome {
            Ok(SyncOutcome::Unchanged | SyncOutcome::AwaitingCameras | SyncOutcome::Written) => {
                (None, Vec::new())
            }
            Ok(SyncOutcome::Deferred(disruptive)) => {
                let risk = if disruptive.iter().any(|key| key.ends_with("TrustedProxies")) {
                    "; the node still trusts the previous list of balancers and proxies"
                } else {
                    ""
                };
                let why = format!(
                    "some MediaMTX settings are not applied yet, because changing them would \
                     disconnect clients{risk}; run `mtxfleet apply` to drain the node and apply these \
                     settings: {keys}",
                    keys = join_truncated(&disruptive, ", ")
                );
                (Some(why), disruptive)
            }
            // Settings that were deferred before the error are still deferred.
            Err(error) => {
                let waiting = self.mediamtx.file_status.borrow().waiting.clone();
                (
                    Some(format!("mediamtx.yml was not updated: {error:#}")),
                    waiting,
                )
            }
        };

        let warnings = (!self.warnings.is_empty()).then(|| join_truncated(&self.warnings, "; "));
        waiting.retain(|setting| setting != NEW_BINARY);
        let access = (self.has_users && waiting.is_empty()).then(|| access_hash(&self.config()));

        let upgrade = self
            .upgrade
            .as_ref()
            .and_then(|upgrade| match &*upgrade.borrow() {
                Upgrade::None => None,
                Upgrade::Pending => {
                    waiting.push(NEW_BINARY.to_owned());
                    let advice = "a new MediaMTX binary is installed; run `mtxfleet apply` to \
                                  start it without losing frames";
                    Some(advice.to_owned())
                }
                Upgrade::Unusable(why) => Some(format!(
                    "the new MediaMTX binary would not start, so install a working one of a \
                     supported version: {why}"
                )),
            });
        let text = warnings
            .into_iter()
            .chain(why)
            .chain(upgrade)
            .collect::<Vec<_>>()
            .join("; ");

        FileStatus {
            text,
            waiting,
            access,
            own_settings: self.own_settings.clone(),
        }
    }

    async fn sync(&mut self) -> anyhow::Result<SyncOutcome> {
        self.follow_binary();
        let outcome = self.sync_all().await;
        self.mediamtx
            .is_file_outdated
            .store(outcome.is_err(), Ordering::Relaxed);
        let has_users = |kept: &SyncOutcome| *kept != SyncOutcome::AwaitingCameras;
        self.has_users = match &outcome {
            Ok(kept) => has_users(kept),
            // If this fails too, only the first error is reported.
            Err(_) => self.sync_users().await.is_ok_and(|kept| has_users(&kept)),
        };
        outcome
    }

    async fn sync_all(&mut self) -> anyhow::Result<SyncOutcome> {
        self.warnings.clear();
        let config = self.config();
        let old = read_existing(&self.file).await?;
        if !std::mem::take(&mut self.has_unwritten_expiry) {
            self.mediamtx
                .expiry
                .send_replace(old.as_ref().and_then(Document::expiry).cloned());
        }
        let disk = self.disk.as_ref().map(|disk| *disk.borrow());
        let is_paused = disk.is_some_and(|disk| disk.is_full);
        self.mediamtx.is_paused.store(is_paused, Ordering::Relaxed);
        let reserved = self
            .pulls
            .as_ref()
            .map(|pulls| pulls.borrow().as_ref()?.reserved.clone());

        let compose = move || {
            let mut composed = compose(&config)?;
            old.iter()
                .for_each(|old| composed.keep_retentions_of(&old.with_own_retentions(), &config));
            if let Some(disk) = disk {
                composed.adapt_to(disk, old.as_ref());
            }
            match (reserved, &old) {
                (Some(Some(names)), _) => {
                    // The inventory follows the settings a moment later. A publisher whose path has
                    // become a pulled camera would fall to the catch-all path in between.
                    let mut names = BTreeSet::from_iter(names.iter().map(|name| name.as_str()));
                    if config
                        .cameras
                        .iter()
                        .any(|it| matches!(it.inventory, InventorySource::Fleet))
                    {
                        let pulled = config.applications.paths.pulled();
                        names.extend(pulled.filter(|name| path_name(name).is_ok()));
                    }
                    composed.document.reserve(names);
                }
                // The agent has not read the inventory yet.
                (Some(None), Some(old)) => composed.document.keep_reservations_of(old),
                _ => {}
            }
            anyhow::Ok((composed, old))
        };
        let (
            Composed {
                mut document,
                warnings,
                own,
            },
            old,
        ) = tokio::task::spawn_blocking(compose).await??;

        let shared = Some(own.shared_settings()).filter(|shared| !shared.is_empty());
        let hash = shared.map(|shared| self.config().cluster.key.inventory_hash(shared.as_bytes()));
        self.warnings = warnings;
        self.own_settings = Some(hash.unwrap_or_default());
        let empty = Document::default();
        let before = old.as_ref().unwrap_or(&empty);
        if let Some(placeholders) = &mut self.placeholders {
            placeholders.adapt(&mut document, before);
        }
        loop {
            let mut usable = document.clone();
            self.warnings
                .extend(self.rejected.revert(&mut usable, before));
            let outcome = self.change_to(usable, old.clone(), Scope::Anything).await;
            let is_refused = outcome
                .as_ref()
                .is_err_and(|error| matches!(error.downcast_ref(), Some(Refusal::Refused(_))));
            let program = &self.config().mediamtx.rendered.program;
            if !is_refused || !self.rejected.search(program, &document, before).await {
                return outcome;
            }
        }
    }

    /// Updates only the users and the cleaner. Even if the rest of the new file is invalid, a
    /// removed user must lose access, and MediaMTX must not delete recordings on its own.
    async fn sync_users(&mut self) -> anyhow::Result<SyncOutcome> {
        let config = self.config();
        let new = tokio::task::spawn_blocking(move || base_document(&config)).await??;
        let text = tokio::fs::read_to_string(&self.file).await?;
        anyhow::ensure!(
            Document::is_rendered(&text),
            "the existing mediamtx.yml was not generated by mtxfleet"
        );

        let old = Document::parse(&text)
            .map_err(anyhow::Error::msg)?
            .without_marked(MARK_KEY, MARK);
        match old.with_users_of(&new) {
            Some(mut document) => {
                document.stop_unwanted_cleaner();
                self.change_to(document, read_existing(&self.file).await?, Scope::Users)
                    .await
            }
            None => Ok(SyncOutcome::Unchanged),
        }
    }

    /// Brings the file in line with `document`, which does not include the pulled cameras. `old` is
    /// the current file.
    async fn change_to(
        &mut self,
        mut document: Document,
        old: Option<Document>,
        scope: Scope,
    ) -> anyhow::Result<SyncOutcome> {
        let without_cameras = |document: &Document| document.without_marked(MARK_KEY, MARK);
        let is_same = old
            .as_ref()
            .is_some_and(|old| without_cameras(old).has_settings_of(&document));
        if is_same && !self.needs_rewrite {
            return Ok(SyncOutcome::Unchanged);
        }

        let mediamtx = Arc::clone(&self.mediamtx);
        let _no_other_change = mediamtx.configuring.lock().await;
        let server_state = self.server_state().await;
        self.down = if matches!(server_state, ServerState::Down) {
            self.down + 1
        } else {
            0
        };

        if is_same && !matches!(server_state, ServerState::Up(_)) {
            return Ok(SyncOutcome::Unchanged);
        }
        let Some(cameras) = self.cameras(old.as_ref(), &server_state).await? else {
            return Ok(SyncOutcome::AwaitingCameras);
        };

        // Validate the complete file even if some settings will be deferred, so that errors are
        // reported now.
        let complete = with_cameras(&document, &cameras)?;

        // Skip the paths that MediaMTX is already running with, unless a change can affect them.
        // With thousands of cameras, validating them would take longer than everything else.
        let accepted = old
            .as_ref()
            .filter(|_| matches!(server_state, ServerState::Up(_)))
            .filter(|old| document.keeps_paths_valid(old));

        if !is_same {
            let untested = accepted.map(|old| complete.without_paths_of(old));
            self.validate(&untested.as_ref().unwrap_or(&complete).to_string(), scope)
                .await?;
        }

        let mut deferred = Vec::new();
        let mut old_paths = Vec::new();
        if let Some(old) = old {
            check_resources(&document, &old, &self.file)?;
            let old = without_cameras(&old);
            old_paths.extend(old.paths().map(str::to_owned));
            (document, deferred) = defer_disruptive(
                document,
                &old,
                &self.server_state().await,
                !cameras.is_empty(),
            );
            // A deferred path has all of its old settings, including its retention.
            document.stop_unwanted_cleaner();

            if old.has_settings_of(&document) && !self.needs_rewrite {
                return Ok(SyncOutcome::Deferred(deferred));
            }
        }

        let text = if deferred.is_empty() {
            complete
        } else {
            with_cameras(&document, &cameras)?
        }
        .to_string();
        if !deferred.is_empty() {
            self.validate(&text, scope).await?;
        }

        self.mediamtx.dropped_paths.send_modify(|dropped| {
            dropped.extend(old_paths);
            document.paths().for_each(|kept| _ = dropped.remove(kept));
        });
        // After a failed write, this is the update of the users, which has the file's retentions.
        if !self.has_unwritten_expiry {
            self.mediamtx
                .expiry
                .send_replace(document.expiry().cloned());
        }
        let written = self.write(text).await;
        self.has_unwritten_expiry |= written.is_err();
        written?;
        self.needs_rewrite = !matches!(server_state, ServerState::Up(_));
        Ok(if deferred.is_empty() {
            SyncOutcome::Written
        } else {
            SyncOutcome::Deferred(deferred)
        })
    }

    /// Writes the file and waits for MediaMTX to reload it.
    async fn write(&self, text: String) -> anyhow::Result<()> {
        let file = self.file.clone();
        let write = move || {
            let kept =
                back_up(&file).context("cannot back up the existing hand-written mediamtx.yml")?;
            replace_and_reload(&file, &text).context("cannot write the file")?;
            anyhow::Ok(kept)
        };
        if let Some(kept) = self.mediamtx.reload_with(write).await? {
            tracing::warn!(
                kept = %kept.display(),
                "replaced a hand-written mediamtx.yml and kept a backup; move any settings that \
                 you still need to the file set in mediamtx.overrides"
            );
        }

        tracing::info!(file = %self.file.display(), "updated MediaMTX's configuration file");
        self.mediamtx.invalidate_configuration().await;
        Ok(())
    }

    fn config(&self) -> Arc<Config> {
        Arc::clone(&self.config.borrow())
    }

    /// Validates the text with a second MediaMTX process.
    ///
    /// # Errors
    /// Fails if that process rejects the text. Also fails if validation is impossible while
    /// MediaMTX is running, because an invalid file would make it exit. A change of the users fails
    /// only if it is the reason for a rejection.
    async fn validate(&mut self, text: &str, scope: Scope) -> Result<(), Refusal> {
        let is_known = |(last, result): &(String, _)| {
            last == text && !matches!(result, Err(Refusal::NotValidated(_)))
        };
        if !self.last_validation.as_ref().is_some_and(is_known) {
            let result = accepts(&self.config().mediamtx.rendered.program, text).await;
            self.last_validation = Some((text.to_owned(), result));
        }

        let Some((_, Err(refusal))) = &self.last_validation else {
            return Ok(());
        };
        let may_write = match refusal {
            Refusal::NotValidated(_) => self.down > 0 || scope == Scope::Users,
            _ => scope == Scope::Users && self.is_current_file_rejected().await,
        };
        if !may_write {
            return Err(refusal.clone());
        }
        tracing::warn!(
            why = %refusal,
            "writing MediaMTX's configuration file without validating it"
        );
        Ok(())
    }

    /// An older binary may have been installed since MediaMTX started. Its verdict on a new file
    /// then says nothing about the running server.
    async fn is_current_file_rejected(&self) -> bool {
        let Ok(text) = tokio::fs::read_to_string(&self.file).await else {
            return false;
        };
        let program = &self.config().mediamtx.rendered.program;
        accepts(program, &text).await.is_err()
    }

    /// Discards the verdicts of a binary that has been replaced.
    fn follow_binary(&mut self) {
        let upgrade = self.upgrade.as_ref().map(|it| it.borrow().clone());
        if self.validated_by != upgrade {
            self.validated_by = upgrade;
            self.last_validation = None;
            self.rejected = Default::default();
        }
    }

    /// Returns the name and path settings of each camera that this node pulls, or `None` if they
    /// are not known yet. `old` is the current file.
    async fn cameras(
        &self,
        old: Option<&Document>,
        server_state: &ServerState,
    ) -> anyhow::Result<Option<Vec<(String, String)>>> {
        let Some(pulls) = &self.pulls else {
            return Ok(Some(Vec::new()));
        };
        let in_file = || {
            old.map(|old| old.marked(MARK_KEY, MARK))
                .unwrap_or_default()
        };
        let commands = pulls.borrow().clone();
        let Some(mut commands) = commands else {
            // The node assigns cameras only after MediaMTX has responded. If the file is missing,
            // or MediaMTX stays down and the file may be the cause, write the file anyway. It then
            // keeps the cameras that it already lists.
            return Ok((old.is_none() || self.down >= POLLS_UNTIL_DOWN).then(in_file));
        };

        // One refused camera would make the whole file invalid, and hold up the removal of a user.
        let refused = self.mediamtx.refused_cameras.borrow().clone();
        let held_back = commands
            .pull
            .extract_if(.., |it| refused.contains(&it.name));
        commands.keep.extend(held_back.map(|it| it.name.clone()));

        let mut cameras: Vec<_> = commands
            .pull
            .iter()
            .map(|camera| camera_path(camera))
            .collect();

        // The cameras in `commands.keep` keep their current path settings, which are normally read
        // from MediaMTX. If MediaMTX is down, only the file still has those settings.
        if matches!(server_state, ServerState::Down) {
            let is_kept = |name: &str| commands.keep.iter().any(|camera| camera.as_str() == name);
            cameras.extend(in_file().into_iter().filter(|(name, _)| is_kept(name)));
        } else {
            let kept = self.mediamtx.kept(&commands.keep).await;
            cameras.extend(kept.context(
                "cannot read the current camera settings from MediaMTX's API; the agent needs \
                 them to update mediamtx.yml without disconnecting cameras",
            )?);
        }

        Ok(Some(cameras))
    }

    async fn server_state(&self) -> ServerState {
        match self.mediamtx.sample(&self.clock).await {
            Ok(sample) => ServerState::Up(sample),
            Err(ServerProblem::UnexpectedResponse(_)) => ServerState::Unclear,
            Err(ServerProblem::Unreachable(_)) => {
                match tokio::net::TcpStream::connect(self.config().mediamtx.rtsp.as_str()).await {
                    Ok(_) => ServerState::Unclear,
                    Err(_) => ServerState::Down,
                }
            }
        }
    }
}

/// Reverts the changes in `new` that would disconnect clients, and returns their names. `old` is
/// the file that MediaMTX has loaded.
fn defer_disruptive(
    new: Document,
    old: &Document,
    server_state: &ServerState,
    pulls: bool,
) -> (Document, Vec<String>) {
    match server_state {
        ServerState::Down => (new, Vec::new()),
        ServerState::Unclear => new.without_disruptive_changes(old, |_| true),
        ServerState::Up(sample) if sample.sessions.is_empty() && !pulls => (new, Vec::new()),
        ServerState::Up(sample) => {
            let live = sample.paths.iter().filter(|path| path.available);
            let live: BTreeSet<&str> = live.map(|path| path.name.as_str()).collect();
            new.without_disruptive_changes(old, |path| live.contains(path))
        }
    }
}

/// Joins the first few items and says how many more there are.
fn join_truncated(all: &[String], between: &str) -> String {
    let named = all[..all.len().min(MAX_LISTED)].join(between);
    if all.len() > MAX_LISTED {
        format!("{named}{between}and {} more", all.len() - MAX_LISTED)
    } else {
        named
    }
}

fn with_cameras(document: &Document, cameras: &[(String, String)]) -> anyhow::Result<Document> {
    let mut document = document.clone();
    document
        .add_paths(cameras.iter().cloned())
        .map_err(anyhow::Error::msg)?;
    Ok(document)
}

/// Balancers compare this hash to learn whether an owner admits the same viewers as the
/// distribution nodes.
fn access_hash(config: &Config) -> String {
    let rules = config.access.as_ref().map(|access| {
        let users: Vec<_> = access
            .users
            .iter()
            .map(|user| (&user.user, &user.password, &user.ips, &user.permissions))
            .collect();
        (users, &access.http, &access.tokens, &access.balancers)
    });
    config
        .cluster
        .key
        .inventory_hash(format!("{rules:?}").as_bytes())
}

/// Reads and parses the current file. Returns `None` if it does not exist.
async fn read_existing(file: &Path) -> anyhow::Result<Option<Document>> {
    match tokio::fs::read_to_string(file).await {
        Ok(text) => Document::parse(&text).map(Some).map_err(|why| {
            let advice = "move mediamtx.yml elsewhere, and put your own settings in the \
                 mediamtx.overrides file";
            anyhow::anyhow!("cannot parse the existing file ({why}); {advice}")
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).context("cannot read the file"),
    }
}

#[cfg(test)]
mod tests;
