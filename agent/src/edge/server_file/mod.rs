//! Keeps MediaMTX's configuration file (`mediamtx.file`) in sync with the agent's configuration and the operator's
//! additional settings.
//!
//! MediaMTX reloads the file on every change, exits if the file is invalid, and drops any path that the file lacks. The
//! writer therefore takes three precautions:
//!
//! - A second MediaMTX process validates each new file first.
//! - The file includes the pulled cameras exactly as they were added through the API.
//! - Settings that would disconnect clients are deferred until no client is connected, as after a drain.

mod compose;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use mediamtx_config::Document;
use mtxfleet_mediamtx::file::{HEARS_AGAIN, keep_beside};
use tokio::sync::watch;

use compose::fleets;
pub use compose::{Composed, compose};
pub use mtxfleet_mediamtx::file::{Refusal, SECRET, accepts, finds_all, replace, replace_anew};

use super::clock::Clock;
use super::mediamtx::{MARK, MARK_KEY, MediaMtx, camera_path};
use crate::config::Config;
use crate::node::effect::PullOrders;
use crate::node::server::sample::{FileWord, ServerProblem, ServerSample};

/// How often the operator's settings are checked for changes.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// After this many consecutive failed polls, MediaMTX is considered down rather than starting.
const DOWN_FOR: u32 = 2;

/// The maximum number of warnings or settings to list in the status, which is gossiped to the whole fleet.
const NAMED: usize = 5;

/// The task that writes MediaMTX's configuration file.
#[derive(Debug)]
pub struct ServerFileWriter {
    file: PathBuf,
    /// The agent's current configuration.
    config: watch::Receiver<Arc<Config>>,
    mediamtx: Arc<MediaMtx>,
    /// The cameras that this node should pull. The inner value is `None` until the node has decided.
    pulls: Option<watch::Receiver<Option<PullOrders>>>,
    clock: Clock,
    /// The last text that was validated, and the result.
    tried: Option<(String, Result<(), Refusal>)>,
    /// Warnings about operator settings that conflict with the fleet's requirements.
    told: Vec<String>,
    /// The number of consecutive polls that found MediaMTX down.
    down: u32,
    /// True if the file was written while MediaMTX was not responding. MediaMTX only watches the file once it has
    /// started, so it may have missed that write.
    is_missed: bool,
    /// True if the file had the configured users after the last sync, even if other settings were deferred.
    has_users: bool,
}

/// The outcome of one sync.
#[derive(Debug, PartialEq, Eq)]
enum Kept {
    AsItWas,
    /// The node has not decided yet which cameras it pulls.
    NotYet,
    Written,
    /// The file is current except for these settings, which would disconnect clients.
    Waits(Vec<String>),
}

/// The current state of MediaMTX.
enum ServerNow {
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
        pulls: Option<watch::Receiver<Option<PullOrders>>>,
        clock: Clock,
    ) -> Self {
        let (tried, told, down, is_missed, has_users) = Default::default();
        Self { file, config, mediamtx, pulls, clock, tried, told, down, is_missed, has_users }
    }

    /// Syncs the file until the future is dropped. An error is reported once and leaves the file unchanged. The caller
    /// sets `unwritten` on each reload, and this task clears it once the file has the new users.
    pub async fn run(mut self, unwritten: watch::Sender<bool>) {
        let mut every = tokio::time::interval(LOOK_EVERY);
        every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut configs = self.config.clone();
        loop {
            tokio::select! {
                _ = every.tick() => {}
                // Sync immediately, so that a new user works without delay.
                Ok(()) = configs.changed() => {}
            }
            let kept = self.look().await;
            if self.has_users && matches!(configs.has_changed(), Ok(false)) {
                unwritten.send_if_modified(std::mem::take);
            }
            let word = self.word(kept);
            // The node logs this status and includes it in its reports.
            self.mediamtx.file_word.send_if_modified(|told| {
                let is_new = *told != word;
                *told = word;
                is_new
            });
        }
    }

    fn word(&self, kept: anyhow::Result<Kept>) -> FileWord {
        let (why, waiting) = match kept {
            Ok(Kept::AsItWas | Kept::NotYet | Kept::Written) => (None, Vec::new()),
            Ok(Kept::Waits(cuts)) => {
                let why = format!(
                    "these settings are pending until no client is connected, because changing them makes \
                     MediaMTX close connections; run `mtxfleet apply` to apply them: {}",
                    few(&cuts, ", ")
                );
                (Some(why), cuts)
            }
            // Settings that were deferred before the error are still deferred.
            Err(error) => {
                let waiting = self.mediamtx.file_word.borrow().waiting.clone();
                (Some(format!("mediamtx.yml was not updated: {error:#}")), waiting)
            }
        };
        let told = (!self.told.is_empty()).then(|| few(&self.told, "; "));
        let text = told.into_iter().chain(why).collect::<Vec<_>>().join("; ");
        FileWord { text, waiting }
    }

    async fn look(&mut self) -> anyhow::Result<Kept> {
        let kept = self.follow_settings().await;
        let has_users = |kept: &Kept| *kept != Kept::NotYet;
        self.has_users = match &kept {
            Ok(kept) => has_users(kept),
            // If this fails too, only the first error is reported.
            Err(_) => self.follow_users().await.is_ok_and(|kept| has_users(&kept)),
        };
        kept
    }

    async fn follow_settings(&mut self) -> anyhow::Result<Kept> {
        self.told.clear();
        let config = self.config();
        let Composed { document, told } = tokio::task::spawn_blocking(move || compose(&config)).await??;
        self.told = told;
        self.change_to(document).await
    }

    /// Updates only the users. This ensures that a removed user loses access even if the rest of the new file is
    /// invalid.
    async fn follow_users(&mut self) -> anyhow::Result<Kept> {
        let config = self.config();
        let new = tokio::task::spawn_blocking(move || fleets(&config)).await??;
        let text = tokio::fs::read_to_string(&self.file).await?;
        anyhow::ensure!(Document::is_rendered(&text), "the file was not generated by mtxfleet");
        let old = Document::parse(&text).map_err(anyhow::Error::msg)?.without_marked(MARK_KEY, MARK);
        match old.with_users_of(&new) {
            Some(document) => self.change_to(document).await,
            None => Ok(Kept::AsItWas),
        }
    }

    /// Brings the file in line with `document`, which does not include the pulled cameras.
    async fn change_to(&mut self, mut document: Document) -> anyhow::Result<Kept> {
        let old = there(&self.file).await?;
        let without_cameras = |document: &Document| document.without_marked(MARK_KEY, MARK);
        let is_same = old.as_ref().is_some_and(|old| without_cameras(old).has_settings_of(&document));
        if is_same && !self.is_missed {
            return Ok(Kept::AsItWas);
        }
        let mediamtx = Arc::clone(&self.mediamtx);
        let _no_other_change = mediamtx.configuring.lock().await;
        let seen = self.seen().await;
        self.down = if matches!(seen, ServerNow::Down) { self.down + 1 } else { 0 };
        if is_same && !matches!(seen, ServerNow::Up(_)) {
            return Ok(Kept::AsItWas);
        }
        let Some(cameras) = self.cameras(old.as_ref(), &seen).await? else { return Ok(Kept::NotYet) };
        // Validate the complete file even if some settings will be deferred, so that errors are reported now.
        if !is_same {
            self.try_out(&with_cameras(&document, &cameras)?).await?;
        }
        let mut waits = Vec::new();
        if let Some(old) = old {
            finds_all(&document, &old, &self.file)?;
            let old = without_cameras(&old);
            (document, waits) = spare(document, &old, &self.seen().await, !cameras.is_empty());
            if old.has_settings_of(&document) && !self.is_missed {
                return Ok(Kept::Waits(waits));
            }
        }
        let text = with_cameras(&document, &cameras)?;
        if !is_same {
            self.try_out(&text).await?;
        }
        self.write(text).await?;
        self.is_missed = !matches!(seen, ServerNow::Up(_));
        Ok(if waits.is_empty() { Kept::Written } else { Kept::Waits(waits) })
    }

    /// Writes the file and waits for MediaMTX to reload it.
    async fn write(&self, text: String) -> anyhow::Result<()> {
        let file = self.file.clone();
        let _deaf = self.mediamtx.deaf.lock().await;
        let write = move || {
            let kept = keep_beside(&file).context("cannot back up the existing hand-written file")?;
            replace_anew(&file, &text).context("cannot write the file")?;
            anyhow::Ok(kept)
        };
        if let Some(kept) = tokio::task::spawn_blocking(write).await?? {
            tracing::warn!(
                kept = %kept.display(),
                "replaced a hand-written mediamtx.yml and kept a backup; move any settings that you still \
                 need to mediamtx.own_settings"
            );
        }
        tracing::info!(file = %self.file.display(), "updated MediaMTX's configuration file");
        tokio::time::sleep(HEARS_AGAIN).await;
        self.mediamtx.read_again().await;
        Ok(())
    }

    fn config(&self) -> Arc<Config> {
        Arc::clone(&self.config.borrow())
    }

    /// Validates the text with a second MediaMTX process.
    ///
    /// # Errors
    /// Fails if that process rejects the text. Also fails if validation is impossible while MediaMTX is running,
    /// because an invalid file would make it exit.
    async fn try_out(&mut self, text: &str) -> Result<(), Refusal> {
        let is_known = |(last, said): &(String, _)| last == text && !matches!(said, Err(Refusal::Untried(_)));
        if !self.tried.as_ref().is_some_and(is_known) {
            let said = accepts(&self.config().mediamtx.rendered.program, text).await;
            self.tried = Some((text.to_owned(), said));
        }
        match &self.tried {
            Some((_, Err(Refusal::Untried(why)))) if self.down > 0 => {
                tracing::warn!(why, "writing MediaMTX's configuration file without validating it");
                Ok(())
            }
            Some((_, said)) => said.clone(),
            None => Ok(()),
        }
    }

    /// Returns the name and path settings of each camera that this node pulls, or `None` if they are not known yet.
    /// `old` is the current file.
    async fn cameras(&self, old: Option<&Document>, seen: &ServerNow) -> anyhow::Result<Option<Vec<(String, String)>>> {
        let Some(pulls) = &self.pulls else { return Ok(Some(Vec::new())) };
        let in_file = || old.map(|old| old.marked(MARK_KEY, MARK)).unwrap_or_default();
        let orders = pulls.borrow().clone();
        let Some(orders) = orders else {
            // The node only assigns cameras once MediaMTX responds. If the file is missing or MediaMTX stays down,
            // possibly because of the file, write it anyway with the cameras that it already has.
            return Ok((old.is_none() || self.down >= DOWN_FOR).then(in_file));
        };
        let mut cameras: Vec<_> = orders.pull.iter().map(|camera| camera_path(camera)).collect();
        // MediaMTX has the authoritative settings of kept cameras. If it is down, it will start with those in the file.
        if matches!(seen, ServerNow::Down) {
            let is_kept = |name: &str| orders.keep.iter().any(|camera| camera.as_str() == name);
            cameras.extend(in_file().into_iter().filter(|(name, _)| is_kept(name)));
        } else {
            let kept = self.mediamtx.kept(&orders.keep).await;
            cameras.extend(kept.context("cannot read the settings of pulled cameras that are missing from the inventory, so writing the \
             file would drop them")?);
        }
        Ok(Some(cameras))
    }

    async fn seen(&self) -> ServerNow {
        match self.mediamtx.sample(&self.clock).await {
            Ok(sample) => ServerNow::Up(sample),
            Err(ServerProblem::Odd(_)) => ServerNow::Unclear,
            Err(ServerProblem::Away(_)) => {
                match tokio::net::TcpStream::connect(self.config().mediamtx.rtsp.as_str()).await {
                    Ok(_) => ServerNow::Unclear,
                    Err(_) => ServerNow::Down,
                }
            }
        }
    }
}

/// Reverts the changes in `new` that would disconnect clients, and returns their names. `old` is the file that MediaMTX
/// has loaded.
fn spare(new: Document, old: &Document, seen: &ServerNow, pulls: bool) -> (Document, Vec<String>) {
    match seen {
        ServerNow::Down => (new, Vec::new()),
        ServerNow::Unclear => new.sparing(old, |_| true),
        ServerNow::Up(sample) if sample.sessions.is_empty() && !pulls => (new, Vec::new()),
        ServerNow::Up(sample) => {
            let live = sample.paths.iter().filter(|path| path.available);
            let live: BTreeSet<&str> = live.map(|path| path.name.as_str()).collect();
            new.sparing(old, |path| live.contains(path))
        }
    }
}

/// Joins the first few items and says how many more there are.
fn few(all: &[String], between: &str) -> String {
    let named = all[..all.len().min(NAMED)].join(between);
    if all.len() > NAMED { format!("{named}{between}and {} more", all.len() - NAMED) } else { named }
}

fn with_cameras(document: &Document, cameras: &[(String, String)]) -> anyhow::Result<String> {
    let mut document = document.clone();
    document.add_paths(cameras.iter().cloned()).map_err(anyhow::Error::msg)?;
    Ok(document.to_string())
}

/// Reads and parses the current file. Returns `None` if it does not exist.
async fn there(file: &Path) -> anyhow::Result<Option<Document>> {
    match tokio::fs::read_to_string(file).await {
        Ok(text) => Document::parse(&text).map(Some).map_err(|why| {
            let advice = "move it elsewhere and put your own settings in mediamtx.own_settings";
            anyhow::anyhow!("cannot parse the existing file ({why}); {advice}")
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).context("cannot read the file"),
    }
}

#[cfg(test)]
mod tests;
