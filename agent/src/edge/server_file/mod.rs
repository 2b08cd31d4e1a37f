//! MediaMTX's own file, written by the agent where `mediamtx.file` names it, again whenever the operator's own settings change.
//!
//! MediaMTX reads it at each change, ends when it refuses it, and forgets each path that is not in it. So another MediaMTX has to
//! accept it first, the cameras that are pulled stand in it as they were added by the API, and what would cut somebody off waits
//! until nobody is connected, as after a drain.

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

/// The operator's settings are read this often.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Looks in a row that find MediaMTX down: then it is not just starting.
const DOWN_FOR: u32 = 2;

/// Lines, or settings, that are named; everybody in the fleet hears them.
const NAMED: usize = 5;

/// Keeps the file.
#[derive(Debug)]
pub struct ServerFileWriter {
    file: PathBuf,
    /// As it is now.
    config: watch::Receiver<Arc<Config>>,
    mediamtx: Arc<MediaMtx>,
    /// Cameras that are to be pulled here; `None`: nobody has said yet.
    pulls: Option<watch::Receiver<Option<PullOrders>>>,
    clock: Clock,
    /// The last text that another MediaMTX was shown, and what it said.
    tried: Option<(String, Result<(), Refusal>)>,
    /// Where the operator's own settings contradict the fleet.
    told: Vec<String>,
    /// Looks in a row that found MediaMTX down.
    down: u32,
    /// The file was written while MediaMTX did not answer. It follows its file from the end of its start on, so that it may have
    /// missed that.
    is_missed: bool,
    /// After the last look the file had the users of the configuration, whatever else it lacked.
    has_users: bool,
}

/// What came of a look.
#[derive(Debug, PartialEq, Eq)]
enum Kept {
    AsItWas,
    /// Nobody has said which cameras are pulled here.
    NotYet,
    Written,
    /// But for these settings, which would cut somebody off.
    Waits(Vec<String>),
}

/// MediaMTX at this moment.
enum ServerNow {
    Up(ServerSample),
    Down,
    /// An answer that is late, or odd, says nothing of who is connected.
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

    /// Until it is dropped. What is wrong is told once, and leaves the file as it is. `unwritten` is set with each other configuration,
    /// and cleared here.
    pub async fn run(mut self, unwritten: watch::Sender<bool>) {
        let mut every = tokio::time::interval(LOOK_EVERY);
        every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut configs = self.config.clone();
        loop {
            tokio::select! {
                _ = every.tick() => {}
                // A new user need not wait.
                Ok(()) = configs.changed() => {}
            }
            let kept = self.look().await;
            if self.has_users && matches!(configs.has_changed(), Ok(false)) {
                unwritten.send_if_modified(std::mem::take);
            }
            let word = self.word(kept);
            // The node tells it, and shows it in its status.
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
                    "these settings wait until nobody is connected here, since MediaMTX closes connections for a change of them; \
                     `mtxfleet apply` sees to it: {}",
                    few(&cuts, ", ")
                );
                (Some(why), cuts)
            }
            // What waited still does.
            Err(error) => {
                let waiting = self.mediamtx.file_word.borrow().waiting.clone();
                (Some(format!("mediamtx.yml stays as it is: {error:#}")), waiting)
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
            // Of two errors the first is told.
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

    /// Whoever is no user any more does not get in for what else is wrong with a new file.
    async fn follow_users(&mut self) -> anyhow::Result<Kept> {
        let config = self.config();
        let new = tokio::task::spawn_blocking(move || fleets(&config)).await??;
        let text = tokio::fs::read_to_string(&self.file).await?;
        anyhow::ensure!(Document::is_rendered(&text), "it was written by hand");
        let old = Document::parse(&text).map_err(anyhow::Error::msg)?.without_marked(MARK_KEY, MARK);
        match old.with_users_of(&new) {
            Some(document) => self.change_to(document).await,
            None => Ok(Kept::AsItWas),
        }
    }

    /// `document` is without the cameras that are pulled.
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
        // The whole, also where a part of it has to wait: it is told now if that is wrong.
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

    /// Gives MediaMTX the time to read it.
    async fn write(&self, text: String) -> anyhow::Result<()> {
        let file = self.file.clone();
        let _deaf = self.mediamtx.deaf.lock().await;
        let write = move || {
            let kept = keep_beside(&file).context("what is there was written by hand, and cannot be kept beside")?;
            replace_anew(&file, &text).context("it cannot be written")?;
            anyhow::Ok(kept)
        };
        if let Some(kept) = tokio::task::spawn_blocking(write).await?? {
            tracing::warn!(
                kept = %kept.display(),
                "the mediamtx.yml that was there was written by hand: it is kept there, and out of use; what you need of it \
                 belongs into mediamtx.own_settings"
            );
        }
        tracing::info!(file = %self.file.display(), "MediaMTX's file is written anew");
        tokio::time::sleep(HEARS_AGAIN).await;
        self.mediamtx.read_again().await;
        Ok(())
    }

    fn config(&self) -> Arc<Config> {
        Arc::clone(&self.config.borrow())
    }

    /// # Errors
    /// When another MediaMTX refuses this text, or cannot be asked while one runs that would end.
    async fn try_out(&mut self, text: &str) -> Result<(), Refusal> {
        let is_known = |(last, said): &(String, _)| last == text && !matches!(said, Err(Refusal::Untried(_)));
        if !self.tried.as_ref().is_some_and(is_known) {
            let said = accepts(&self.config().mediamtx.rendered.program, text).await;
            self.tried = Some((text.to_owned(), said));
        }
        match &self.tried {
            Some((_, Err(Refusal::Untried(why)))) if self.down > 0 => {
                tracing::warn!(why, "MediaMTX's new file is not tried by another MediaMTX");
                Ok(())
            }
            Some((_, said)) => said.clone(),
            None => Ok(()),
        }
    }

    /// Name and settings of each that is pulled here; `None` while that is not known. `old`: the file that is there.
    async fn cameras(&self, old: Option<&Document>, seen: &ServerNow) -> anyhow::Result<Option<Vec<(String, String)>>> {
        let Some(pulls) = &self.pulls else { return Ok(Some(Vec::new())) };
        let in_file = || old.map(|old| old.marked(MARK_KEY, MARK)).unwrap_or_default();
        let orders = pulls.borrow().clone();
        let Some(orders) = orders else {
            // Without a file MediaMTX does not start, and it may be down for what its file says: before it answers nobody says what is
            // pulled.
            return Ok((old.is_none() || self.down >= DOWN_FOR).then(in_file));
        };
        let mut cameras: Vec<_> = orders.pull.iter().map(|camera| camera_path(camera)).collect();
        // Nobody knows better than MediaMTX how these should be. Started again, it has what its file has.
        if matches!(seen, ServerNow::Down) {
            let is_kept = |name: &str| orders.keep.iter().any(|camera| camera.as_str() == name);
            cameras.extend(in_file().into_iter().filter(|(name, _)| is_kept(name)));
        } else {
            let kept = self.mediamtx.kept(&orders.keep).await;
            cameras.extend(kept.context("cameras would be lost that the inventory does not tell of")?);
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

/// Leaves out what would cut somebody off now, and names it. `old` is what MediaMTX has read.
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

/// The first of them, and how many there are beside.
fn few(all: &[String], between: &str) -> String {
    let named = all[..all.len().min(NAMED)].join(between);
    if all.len() > NAMED { format!("{named}{between}and {} more", all.len() - NAMED) } else { named }
}

fn with_cameras(document: &Document, cameras: &[(String, String)]) -> anyhow::Result<String> {
    let mut document = document.clone();
    document.add_paths(cameras.iter().cloned()).map_err(anyhow::Error::msg)?;
    Ok(document.to_string())
}

/// `None` when there is none.
async fn there(file: &Path) -> anyhow::Result<Option<Document>> {
    match tokio::fs::read_to_string(file).await {
        Ok(text) => Document::parse(&text).map(Some).map_err(|why| {
            let advice = "move it away, and your own settings into mediamtx.own_settings";
            anyhow::anyhow!("the agent cannot read what is there ({why}): {advice}")
        }),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).context("it cannot be read"),
    }
}

#[cfg(test)]
mod tests;
