//! Delays the response to a write until the streams that it ends are gone from every node and
//! balancer, so that the application's next viewer cannot get the old camera.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_node::inventory::path_name;
use mtxfleet_paths::{CATCH_ALL, Fields, Paths, is_catch_all, is_pattern};
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{Role, StreamName};
use tokio::time::{sleep, timeout};

use crate::changes::{LOAD_TIME, has_ended};
use crate::configured::Configured;
use crate::edit::{Edit, Verb};
use crate::peers::Call;
use crate::reply::{elements, text};
use crate::writer::BULK_INTERVAL;
use crate::{Control, lock};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// With `BALANCER_DELAY`, this is within common client timeouts.
const END_TIMEOUT: Duration = Duration::from_secs(7);
/// With the update of MediaMTX's file, this is within the time limit of a call.
const RELOAD_WAIT: Duration = Duration::from_millis(500);
/// Balancers ask for ended streams twice per second.
const BALANCER_DELAY: Duration = Duration::from_secs(1);

/// The name of each live stream, and when it started on an ingestion node.
type Starts = BTreeSet<(String, String)>;

/// The streams that a write may end, as they were before it.
pub(crate) struct Running {
    /// `None` if the write changes the defaults.
    name: Option<String>,
    /// `None` if the write changes a pattern or the defaults.
    only: Option<StreamName>,
    settings: Arc<Configured>,
    starts: Starts,
    /// Whether the name's path was deleted so recently that a node may still have it.
    had_just_ended: bool,
    /// Whether the name had a publisher, whose last frames a balancer may still have.
    was_published: bool,
}

impl Control {
    pub(crate) async fn running_streams(&self, edit: &Edit) -> Option<Running> {
        let only = match edit.name.as_deref() {
            Some(name) if !is_pattern(name) && !is_catch_all(name) => Some(path_name(name).ok()?),
            _ => None,
        };
        // A new path rarely takes a live stream from a pattern, so a bulk import relies on gossip.
        let now = self.parts.host.now();
        let last_write = self
            .parts
            .host
            .settings()
            .history
            .borrow()
            .newest()
            .map(|it| it.at);
        let is_unused = edit.verb == Verb::Add
            && last_write.is_some_and(|at| Clock::wall().since(at) < BULK_INTERVAL)
            && only.as_ref().is_some_and(|stream| {
                !now.streams
                    .iter()
                    .flat_map(|(_, reports)| reports.iter())
                    .any(|it| it.name == *stream)
            });
        let name = edit.name.as_deref().unwrap_or_default();
        let was_published = lock(&self.published).contains_key(name);
        Some(Running {
            was_published,
            had_just_ended: self.time_since_end(name).is_some_and(|it| it < LOAD_TIME),
            name: edit.name.clone(),
            settings: self.configured().ok()?,
            starts: if is_unused {
                Starts::new()
            } else {
                self.starts(&only).await
            },
            only,
        })
    }

    pub(crate) async fn wait_if_ended(&self, mut old: Running) {
        let Ok(new) = self.configured() else { return };
        old.starts
            .retain(|(stream, _)| has_ended(stream, &old.settings.paths, &new.paths));
        let mut ended = BTreeSet::from_iter(old.starts.iter().map(|(stream, _)| stream.clone()));
        // An idle path counts too, because its old publisher or on-demand source could still start.
        if let Some(name) = old.name {
            let before = &old.settings.paths;
            let is_changed = has_ended(&name, before, &new.paths);
            let is_reused = match (
                before.paths.contains_key(&name),
                new.paths.paths.contains_key(&name),
            ) {
                (true, true) => is_changed,
                (false, true) => old.had_just_ended || old.was_published && is_changed,
                (_, false) => {
                    // This records the time of the deletion for the next write.
                    _ = self.notice_changes();
                    is_changed && !self.continues_bulk_deletion()
                }
            };
            ended.extend(is_reused.then_some(name));
        }
        if ended.is_empty() {
            return;
        }

        let mut remaining = old.starts;
        let load = Call::Load(Vec::from_iter(ended.clone()));
        _ = timeout(END_TIMEOUT, async {
            // A disconnected publisher can return until every MediaMTX has the change.
            while let Ok(answers) = self.ask_all(Some(Role::Ingestion), &load).await
                && answers.iter().any(|(_, is_loaded)| *is_loaded == false)
            {
                sleep(POLL_INTERVAL).await;
            }
            while !remaining.is_empty() {
                sleep(POLL_INTERVAL).await;
                remaining = &self.starts(&old.only).await & &remaining;
            }
        })
        .await;

        // Clients that have connected since the write got the old camera too. A node that misses
        // this call still ends the earlier ones.
        ended.retain(|name| !is_pattern(name) && remaining.iter().all(|(live, _)| live != name));
        let admits_viewers = ended.iter().any(|it| new.paths.find(it).is_some());
        _ = self.ask_all(None, &Call::End(Vec::from_iter(ended))).await;

        // A name without a path admits no viewer, so the write that adds it again waits instead.
        if admits_viewers {
            sleep(BALANCER_DELAY).await;
        }
    }

    /// Whether another path has just been deleted here. Loading a change can take a second, which
    /// would be too slow for each path of a long list.
    fn continues_bulk_deletion(&self) -> bool {
        lock(&self.last_deletion).is_some_and(|last| last.elapsed() < BULK_INTERVAL)
    }

    /// Returns how long ago this node learned that the stream has ended, if it has.
    pub(crate) fn time_since_end(&self, stream: &str) -> Option<Duration> {
        let ledger = self.parts.host.settings().revocations.ledger();
        ledger.end_noticed(stream).map(|at| Clock::wall().since(at))
    }

    /// Waits briefly until this node's MediaMTX has the newest sources of these names. Returns
    /// whether it has.
    pub(crate) async fn load(&self, names: &[String]) -> bool {
        let mut configs = self.parts.config.clone();
        let reloaded = configs.wait_for(|config| {
            let mut loaded = Paths::clone(&config.applications.paths);
            if loaded.catch_all().is_none() && config.applications.unlisted_paths {
                loaded.paths.insert(CATCH_ALL.to_owned(), Fields::new());
            }
            self.configured().is_ok_and(|newest| {
                !names
                    .iter()
                    .any(|name| has_ended(name, &loaded, &newest.paths))
            })
        });
        let is_loaded = timeout(RELOAD_WAIT, reloaded).await.is_ok();
        if is_loaded {
            self.parts.node_mediamtx.update_file().await;
        }
        is_loaded
    }

    /// Ends the sessions that these streams have now.
    pub(crate) fn end_now(&self, streams: &[String]) {
        for stream in streams {
            self.parts
                .host
                .settings()
                .revocations
                .end_stream(stream, Clock::wall());
        }
    }

    async fn starts(&self, only: &Option<StreamName>) -> Starts {
        let call = Call::Streams(only.clone());
        let answers = self.ask_all(Some(Role::Ingestion), &call).await;
        let paths = answers
            .into_iter()
            .flatten()
            .flat_map(|(_, it)| elements(it));
        paths
            .map(|path| {
                (
                    text(&path, "name").to_owned(),
                    text(&path, "readyTime").to_owned(),
                )
            })
            .collect()
    }
}
