//! Replicates the fleet settings on this node. It accepts changes from the API, fetches newer
//! versions from other agents, and triggers a configuration reload when the current version
//! changes.
//!
//! ```text
//!  POST /v1/settings --change--+                       +--> disk (first)
//!                              v                       |
//!  gossip: newer version -----> History ---------------+--> configuration reload
//!      (fetched over HTTP)                             |
//!                                                      +--> gossip: version in effect here
//! ```
//! Gossip carries only version IDs. `mtxfleet-fleet-settings` decides which version wins, and
//! `config/overlay.rs` lists the allowed keys.

#![expect(
    missing_debug_implementations,
    reason = "the components hold callbacks and secrets"
)]

pub mod copies;
pub mod declared_file;
pub mod loss;
pub mod merge;
mod pace;
pub mod secret_store;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Once};
use std::time::Duration;

use mtxfleet_api::fleet_settings::{MAX_TEXT_BYTES, SettingsRefusal, SettingsRequest, exchange};
use mtxfleet_api::{ReloadRequest, Snapshot};
use mtxfleet_config::saved::{closed, disk, missing};
use mtxfleet_config::{Cluster, ClusterKey};
use mtxfleet_fleet_settings::{CONTROL_API, Change, History, Version};
use mtxfleet_node::event::Event;
use mtxfleet_node::problems::kinds;
use mtxfleet_state_dir::state_file::StateFile;
use mtxfleet_sys::agent_credentials::AgentCredentials;
use mtxfleet_sys::clock::Clock;
use mtxfleet_sys::last_error::Finder;
use mtxfleet_wire::{
    Liveness, MemberView, NodeId, ProblemReport, Role, SettingsCommand, SettingsReport,
    SettingsVersion,
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::disk::Saved;
use self::merge::Merger;
use self::pace::Pace;
use mtxfleet_config::saved::declared::Declared;

/// How long gossip takes to reveal all peers, counted from when this node finds its first peer.
const GOSSIP_SETTLE_TIME: Duration = Duration::from_secs(3);
/// The delay after a failed fetch before any peer is tried again. It matches the interval of fleet
/// snapshots.
const FETCH_RETRY_DELAY: Duration = Duration::from_secs(1);

/// How often to retry settings that conflicted with this node's own file, which may have been
/// corrected since.
const RELOAD_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Ensures that the warning that this node keeps refusing all clients is logged only once.
static STAYS_CLOSED: Once = Once::new();
/// Returns all errors that a settings text would cause on this node.
pub type Check = Arc<dyn Fn(&str) -> Vec<String> + Send + Sync>;

pub struct SettingsReplicator {
    pub cluster: Cluster,
    pub file: StateFile<Saved>,
    /// The fleet settings as saved on disk. They are empty if the saved file belonged to another
    /// fleet.
    pub saved: Saved,
    /// The path of the file with a new fleet's initial settings ([`disk::INITIAL_FILE`]). The file
    /// may not exist.
    pub initial_file: PathBuf,
    pub check: Check,
    /// The settings from `settings.file`, which override the replicated ones.
    pub declared: watch::Receiver<Arc<Declared>>,
    /// Versions that were read from a Kubernetes Secret. An empty list means that the Secret holds
    /// no settings.
    pub restored: mpsc::Receiver<Vec<Arc<Version>>>,
    /// The text of the current settings, or `None` if they are not known yet.
    pub text: watch::Sender<Option<Arc<str>>>,
    pub history: watch::Sender<Arc<History>>,
    pub reloads: mpsc::Sender<ReloadRequest>,
    pub node: mpsc::Sender<Event>,
    pub snapshots: watch::Receiver<Arc<Snapshot>>,
    pub client: reqwest::Client,
    pub agent_credentials: AgentCredentials,
    /// True while MediaMTX's configuration file lacks the configured users.
    pub unwritten: watch::Receiver<bool>,
    /// Whether this node last reported that it is waiting for the fleet settings
    /// ([`SettingsReport::waits`]).
    pub waits: bool,
    /// When the settings last failed to load together with this node's own file.
    pub refused: Option<Instant>,
    /// Has a problem while the settings are not on the disk.
    pub unsaved: watch::Sender<Vec<ProblemReport>>,
    pub merger: Merger,
    /// Whether the settings in effect include a merge that is not in the history yet.
    pub is_previewing: bool,
    pub pace: Pace,
}

/// The result of fetching versions from a peer.
struct FetchResult {
    from: NodeId,
    /// The digest of known versions that the peer had gossiped when the fetch started.
    known: u64,
    versions: anyhow::Result<Vec<Arc<Version>>>,
}

impl SettingsReplicator {
    /// Runs until the event loop ends.
    pub async fn run(
        mut self,
        mut changes: mpsc::Receiver<SettingsRequest>,
        mut copies: mpsc::Receiver<copies::Found>,
    ) {
        self.begin().await;
        // Only one fetch runs at a time.
        let mut fetches = JoinSet::<FetchResult>::new();

        // Peers that had nothing new. They are not queried again until either side's history
        // changes.
        let mut fruitless = FruitlessFetches::new();

        // The time since which some peer has had a different settings history, although its current
        // version is not newer than this node's.
        let mut differ: Option<Instant> = None;
        let mut failed: Option<Instant> = None;
        let mut first_peer_at: Option<Instant> = None;
        loop {
            tokio::select! {
                Some((order, answer)) = changes.recv() => {
                    // The client may have disconnected.
                    let _ = answer.send(self.change(order).await);
                }
                Some(fetched) = fetches.join_next() => {
                    let fetched = fetched.expect("a fetch is never aborted and does not panic");
                    failed = fetched.versions.is_err().then(Instant::now);
                    match fetched.versions {
                        Ok(versions) if self.would_open(&versions) => {
                            failed = Some(Instant::now());
                            STAYS_CLOSED.call_once(warn_of_staying_closed);
                        }
                        Ok(versions) => {
                            let before = self.saved.history.digest();
                            self.take(fetched.from.as_str(), versions).await;
                            if self.saved.history.digest() == before {
                                fruitless.insert(fetched.from, (fetched.known, before));
                            }
                        }
                        Err(error) => tracing::warn!(node = %fetched.from, "cannot fetch the fleet settings from \
                                        another node: {error:#}"),
                    }
                }
                () = tokio::time::sleep_until(self.pace.due().unwrap_or_else(Instant::now)),
                    if self.pace.due().is_some() => {
                    self.reload().await;
                    self.report().await;
                }
                Some(versions) = self.restored.recv() => self.restore(versions).await,
                Ok(()) = self.declared.changed() => if !self.is_waiting() {
                    self.reload().await;
                    self.report().await;
                },
                Some((store, versions)) = copies.recv() => if !self.would_open(&versions) { self.take(store, versions).await },
                Ok(()) = self.unwritten.changed() => self.report().await,
                changed = self.snapshots.changed() => if changed.is_err() { return },
                else => return,
            }

            if let Some(history) = self.merged(&self.saved.history.clone()).await {
                self.put(Saved::new(history, false, &self.cluster.key))
                    .await;
            }
            let now = Arc::clone(&self.snapshots.borrow_and_update());
            if self.is_waiting() {
                self.detect_fleet_without_settings(&now, &mut first_peer_at)
                    .await;
            }
            if self
                .refused
                .is_some_and(|refused| refused.elapsed() >= RELOAD_RETRY_INTERVAL)
            {
                self.reload().await;
                self.report().await;
            }

            // A failed write is retried in the background.
            if !self.unsaved.borrow().is_empty() && !self.file.is_unsaved() {
                self.report().await;
            }

            let (newer, others) = self.fetch_candidates(&now, &fruitless);
            differ = others
                .is_some()
                .then(|| differ.unwrap_or_else(Instant::now));

            // Wait before fetching from a peer whose history merely differs. Most such peers are
            // only behind, and are about to fetch from this node.
            let others = others
                .filter(|_| differ.is_some_and(|since| since.elapsed() >= GOSSIP_SETTLE_TIME));
            let may_fetch = fetches.is_empty()
                && failed.is_none_or(|failed| failed.elapsed() >= FETCH_RETRY_DELAY);
            if may_fetch && let Some((member, known)) = newer.or(others) {
                let client = self.client.clone();
                let agent_credentials = self.agent_credentials.clone();
                let keys: Vec<ClusterKey> = self.cluster.accepted_keys().copied().collect();
                let from = member.node.clone();
                let has = self.saved.history.ids();
                let http = member
                    .facts
                    .as_ref()
                    .map(mtxfleet_wire::NodeFacts::agent_url)
                    .unwrap_or_default();
                fetches.spawn(async move {
                    FetchResult {
                        from,
                        known,
                        versions: exchange::fetch_missing(
                            &client,
                            &agent_credentials,
                            &keys,
                            &http,
                            has,
                        )
                        .await,
                    }
                });
            }
        }
    }

    /// Imports the initial settings from `mtxfleet init` if there is no history yet, then applies
    /// the saved settings.
    async fn begin(&mut self) {
        if let Ok(text) = std::fs::read_to_string(&self.initial_file) {
            let mut is_saved = true;
            if self.saved.history.newest().is_none() {
                let history = History::starting_with(&text, random(), Clock::wall());
                self.saved = Saved::new(history, false, &self.cluster.key);
                is_saved = self.save().await;
            }
            if is_saved && let Err(error) = std::fs::remove_file(&self.initial_file) {
                tracing::warn!(file = %self.initial_file.display(), %error, "the initial fleet settings were imported, but their file cannot be \
                     deleted; remove it manually");
            }
        }

        self.history
            .send_replace(Arc::new(self.saved.history.clone()));
        if self.saved.text().is_some() {
            // Tag the settings with the current key. After a key rotation, the old tag would make
            // them look like another fleet's.
            let of_this_key = Saved::new(
                self.saved.history.clone(),
                self.saved.none,
                &self.cluster.key,
            );
            if std::mem::replace(&mut self.saved, of_this_key) != self.saved {
                self.save().await;
            }

            // Reload, because the agent may have fallen back to an older version of the settings at
            // startup.
            self.reload().await;
        }

        self.report().await;
    }

    async fn change(&mut self, order: SettingsCommand) -> Result<SettingsVersion, SettingsRefusal> {
        let SettingsCommand {
            from,
            text,
            by,
            why,
            settles,
        } = order;
        if text.len() > MAX_TEXT_BYTES {
            return Err(SettingsRefusal::Invalid(format!(
                "the settings are larger than {} KiB",
                MAX_TEXT_BYTES >> 10
            )));
        }

        // The text may come from an older agent, and must be validated in the form in which it
        // takes effect.
        let text = mtxfleet_fleet_settings::reveal(text);
        let has_settings = |member: &MemberView| {
            member
                .settings
                .as_ref()
                .is_some_and(|report| report.version.is_some())
        };
        if self.is_waiting() && others(&self.snapshots.borrow()).any(has_settings) {
            let why = "this node has not received the fleet settings yet; try again, or ask another \
                 node with --agent";
            return Err(SettingsRefusal::Invalid(why.to_owned()));
        }

        let current = if self.is_waiting() {
            closed::NO_USERS
        } else {
            self.saved.text().unwrap_or_default()
        };
        let declared = Arc::clone(&self.declared.borrow());
        let effective = closed::keep_closed(
            &declared.apply(current),
            mtxfleet_config_reader::renamed::to_former(&text),
        );
        let mut text = declared
            .subtract(&effective, self.saved.text().unwrap_or_default())
            .map_err(|entries| {
                let refusal = |entry| {
                    format!(
                        "{entry} is declared in settings.file or the Helm values; change it there"
                    )
                };
                SettingsRefusal::Invalid(
                    entries
                        .into_iter()
                        .map(refusal)
                        .collect::<Vec<_>>()
                        .join("\n"),
                )
            })?;

        if self.saved.text().is_none() {
            // This node has no settings, possibly because they were lost. Add the saved API tokens,
            // so that this change does not revoke the token that authorized it.
            text = missing::with_saved_tokens(text, &self.initial_file.with_file_name(""));
        }

        let mut history = self.saved.history.clone();
        let change = Change {
            from,
            text: text.clone(),
            by,
            why,
            settles,
        };
        let version = history
            .change(change, random(), Clock::wall())
            .map_err(SettingsRefusal::Outdated)?;
        let errors = self.new_errors(text).await;
        if !errors.is_empty() {
            return Err(SettingsRefusal::Invalid(errors.join("\n")));
        }

        let view = history.view(&version);
        tracing::info!(version = %version.id, by = version.by, why = version.why, "fleet settings changed on this node");
        self.put(Saved::new(history, false, &self.cluster.key))
            .await;
        Ok(view)
    }

    /// Returns the errors of `text` that the current settings do not have.
    async fn new_errors(&self, text: String) -> Vec<String> {
        let check = Arc::clone(&self.check);
        let declared = Arc::clone(&self.declared.borrow());
        let before = self.saved.text().map(str::to_owned);
        let errors = tokio::task::spawn_blocking(move || {
            let mut errors = check(&declared.apply(&text));
            if !errors.is_empty() {
                let known = check(&declared.apply(&before.unwrap_or_default()));
                errors.retain(|error| !known.contains(error));
            }
            errors
        });
        errors.await.unwrap_or_else(|error| vec![error.to_string()])
    }

    /// Returns `history` with the lost changes merged, if there are any and the result is valid.
    async fn merged(&mut self, history: &History) -> Option<History> {
        let merged = self.merger.merge_due(history)?;
        let newest = merged.newest()?;
        if !self.is_valid(&newest.text).await {
            tracing::warn!("concurrent changes to the fleet settings are not valid together");
            return None;
        }
        tracing::info!(version = %newest.id, "{}", newest.why);
        Some(merged)
    }

    async fn is_valid(&self, text: &str) -> bool {
        text.len() <= MAX_TEXT_BYTES && self.new_errors(text.to_owned()).await.is_empty()
    }

    /// Returns the settings as they will be after the merges that are still waiting. Without those
    /// merges, a removed user would be admitted again, or recordings would be deleted.
    async fn preview(&self) -> Option<Saved> {
        let merged = self.merger.preview(&self.saved.history)?;
        let is_valid = self.is_valid(&merged.newest()?.text).await;
        is_valid.then(|| Saved::new(merged, false, &self.cluster.key))
    }

    /// Whether this node admits no client because it does not know the fleet settings.
    fn is_waiting(&self) -> bool {
        self.saved.text().is_none() && self.cluster.starts_closed
    }

    /// Whether adopting these versions would turn authentication off on this node, although the
    /// other nodes require it through their own configuration.
    fn would_open(&self, versions: &[Arc<Version>]) -> bool {
        let mut history = History::default();
        history.merge(versions.iter().cloned());
        self.is_waiting()
            && self.declared.borrow().is_empty()
            && history
                .newest()
                .is_some_and(|newest| !closed::has_access(&newest.text))
            && others_are_closed(&self.snapshots.borrow())
    }

    async fn take(&mut self, from: &str, versions: Vec<Arc<Version>>) {
        let mut history = self.saved.history.clone();
        if history.merge(versions) {
            let version = history
                .newest()
                .map(|newest| newest.id.to_string())
                .unwrap_or_default();
            tracing::info!(from, version, "received fleet settings");
            // Merge first, so that this node's own changes stay in effect throughout.
            self.merger
                .observe(&self.saved.history, &history, Clock::wall());
            let history = self.merged(&history).await.unwrap_or(history);
            self.put(Saved::new(history, false, &self.cluster.key))
                .await;
        }
    }

    /// Merges the settings versions from the Kubernetes Secret into this node's history.
    ///
    /// If neither has any versions, the fleet is new. A node that has settings from `settings.file`
    /// then stops waiting for replicated ones.
    async fn restore(&mut self, versions: Vec<Arc<Version>>) {
        self.take("kubernetes.settings_secret", versions).await;
        if self.is_waiting() && !self.declared.borrow().is_empty() {
            self.put(Saved::new(History::default(), true, &self.cluster.key))
                .await;
        }
    }

    /// Saves the settings, applies them, and then reports them to peers.
    async fn put(&mut self, saved: Saved) {
        let before = self.saved.text().map(str::to_owned);
        self.saved = saved;
        self.save().await;
        self.history
            .send_replace(Arc::new(self.saved.history.clone()));
        let is_bulk = self
            .saved
            .history
            .newest()
            .is_some_and(|it| it.by == CONTROL_API);
        if is_bulk && self.pace.postpones(Instant::now()) {
            return;
        }
        if before.as_deref() != self.saved.text()
            || self.is_previewing
            || self.refused.is_some()
            || self.pace.due().is_some()
        {
            self.reload().await;
        }
        self.report().await;
    }

    /// Writes the settings to disk. Returns true on success.
    async fn save(&self) -> bool {
        let saved = self.file.save(Some(self.saved.clone())).await;
        if let Err(error) = &saved {
            tracing::error!(%error, "cannot save the fleet settings; check the free space in node.state_dir");
        }
        saved.is_ok()
    }

    /// Reloads the configuration with the current settings, and records whether that failed.
    async fn reload(&mut self) {
        self.pace.reloaded();
        if !self.cluster.starts_closed && self.saved.text().is_some_and(closed::is_closed) {
            let marker = self.initial_file.with_file_name(disk::CLOSED_MARKER);
            if let Err(error) = tokio::fs::write(&marker, "").await {
                let file = marker.display();
                tracing::warn!(%file, %error, "cannot record on disk that the fleet requires authentication, so this node \
                     may accept anonymous clients after a restart; to prevent that, set \
                     cluster.require_auth_at_start = true in agent.toml");
            }
        }
        if let Some(newest) = self.saved.history.newest() {
            missing::write_marker(
                &self.initial_file.with_file_name(missing::MARKER),
                &newest.text,
            )
            .await;
        }

        let preview = self.preview().await;
        self.is_previewing = preview.is_some();
        self.text.send_replace(effective_text(
            preview.as_ref().unwrap_or(&self.saved),
            &self.cluster,
            &self.declared.borrow(),
        ));

        let (answer, answered) = oneshot::channel();
        let is_taken = self.reloads.send(answer).await.is_ok()
            && answered.await.is_ok_and(|result| result.is_ok());
        self.refused = (!is_taken).then(Instant::now);
    }

    async fn report(&mut self) {
        let report = report(&self.saved, &self.cluster);
        let unwritten = *self.unwritten.borrow_and_update();
        self.waits = report.waits || self.waits && unwritten;
        let unsaved = self.file.is_unsaved();
        let node = self.snapshots.borrow().fleet.seen_by.clone();
        let problem = unsaved.then(|| kinds::SETTINGS_NOT_SAVED.found(node, ""));
        self.unsaved.send_replace(Vec::from_iter(problem));
        let report = SettingsReport {
            refused: self.refused.is_some(),
            unwritten,
            unsaved,
            waits: self.waits,
            ..report
        };
        let _ = self.node.send(Event::Settings(report)).await;
    }

    /// Concludes that the fleet has no fleet settings if no peer reports any. This happens in a
    /// fleet of older releases. The joining node then stops waiting for settings, and only its own
    /// `agent.toml` controls access.
    async fn detect_fleet_without_settings(
        &mut self,
        now: &Snapshot,
        first_peer_at: &mut Option<Instant>,
    ) {
        // Ignore peers that are still waiting for the settings themselves.
        let reports = others(now).map(|member| member.settings.as_ref());
        let settled: Vec<_> = reports
            .filter(|report| !report.is_some_and(|report| report.waits))
            .collect();
        *first_peer_at = (!settled.is_empty()).then(|| first_peer_at.unwrap_or_else(Instant::now));

        let has_none = settled
            .iter()
            .flatten()
            .all(|report| report.version.is_none());
        if has_none && first_peer_at.is_some_and(|since| since.elapsed() >= GOSSIP_SETTLE_TIME) {
            if self.declared.borrow().is_empty() && others_are_closed(now) {
                return STAYS_CLOSED.call_once(warn_of_staying_closed);
            }
            tracing::info!(
                "no fleet settings exist yet, so only this node's agent.toml controls access"
            );
            self.put(Saved::new(History::default(), true, &self.cluster.key))
                .await;
        }
    }

    /// Picks two random peers to fetch from: one whose current version this node lacks, and one
    /// whose history merely differs.
    fn fetch_candidates<'a>(
        &self,
        now: &'a Snapshot,
        fruitless: &FruitlessFetches,
    ) -> (Option<Candidate<'a>>, Option<Candidate<'a>>) {
        let history = &self.saved.history;
        let mine = history.digest();
        let mut newer = Vec::new();
        let mut others_known = Vec::new();
        for member in others(now) {
            let Some(settings) = &member.settings else {
                continue;
            };
            let Some(version) = settings.version.as_ref().filter(|_| settings.known != mine) else {
                continue;
            };

            if fruitless.get(&member.node) != Some(&(settings.known, mine)) {
                if history.has(version) {
                    &mut others_known
                } else {
                    &mut newer
                }
                .push((member, settings.known));
            }
        }

        let one =
            |all: Vec<Candidate<'a>>| (!all.is_empty()).then(|| all[random() as usize % all.len()]);
        (one(newer), one(others_known))
    }
}

/// For each peer that had nothing new, its history digest and this node's digest at that time.
type FruitlessFetches = BTreeMap<NodeId, (u64, u64)>;

/// A peer and the digest of the versions that it knows.
type Candidate<'a> = (&'a MemberView, u64);

/// Returns the settings in effect, or `None` if this node knows none or is waiting for them.
pub fn effective_text(saved: &Saved, cluster: &Cluster, declared: &Declared) -> Option<Arc<str>> {
    let replicated = saved
        .text()
        .or((!declared.is_empty() && !cluster.starts_closed).then_some(""))?;
    Some(declared.apply(replicated).into())
}

/// Builds this node's settings report for gossip.
pub fn report(saved: &Saved, cluster: &Cluster) -> SettingsReport {
    let waits = saved.text().is_none() && cluster.starts_closed;
    SettingsReport {
        waits,
        ..saved.history.report()
    }
}

/// Returns the other live nodes that have advertised their agent's address.
fn others(now: &Snapshot) -> impl Iterator<Item = &MemberView> {
    let of_others = now
        .fleet
        .members
        .iter()
        .filter(|member| member.node != now.fleet.seen_by);
    of_others.filter(|member| member.liveness == Liveness::Alive && member.facts.is_some())
}

/// Whether the other ingestion nodes that know their settings all refuse anonymous publishers or
/// viewers.
fn others_are_closed(now: &Snapshot) -> bool {
    let ingestion = others(now).filter(|member| {
        member
            .facts
            .as_ref()
            .is_some_and(|facts| facts.role == Role::Ingestion)
    });
    let settled =
        ingestion.filter(|member| !member.settings.as_ref().is_some_and(|report| report.waits));
    let open: Vec<bool> = settled
        .filter_map(|member| member.load.as_ref())
        .filter_map(|load| Some(load.anybody_publishes? && !load.restricts_viewers))
        .collect();
    !open.is_empty() && !open.contains(&true)
}

fn warn_of_staying_closed() {
    tracing::warn!(
        "this node rejects all clients, because the fleet requires authentication and this node \
         knows no users (the fleet settings have no [access] section). Run `mtxfleet settings \
         adopt` on a node whose agent.toml defines the users, or copy that node's [access] \
         section into this node's agent.toml"
    );
}
/// Returns a random number, which distinguishes versions that two nodes create simultaneously.
fn random() -> u32 {
    uuid::Uuid::new_v4().as_fields().0
}

/// Returns a callback that reports settings changes that were overridden by a concurrent change.
/// They are reported until an operator restores or discards them.
pub fn finder(history: watch::Receiver<Arc<History>>) -> Finder {
    Box::new(move || {
        let history = history.borrow();
        let lost = history.lost().map(|lost| {
            let why = if lost.why.is_empty() {
                String::new()
            } else {
                format!(": {}", lost.why)
            };
            let outcome = history
                .merge_of(&lost.id)
                .map_or("not merged", |merge| &merge.why);
            kinds::SETTINGS_LOST.found(&lost.id, format!("by {}{why}; {outcome}", lost.by))
        });
        lost.collect::<Vec<ProblemReport>>()
    })
}

#[cfg(test)]
mod tests;
