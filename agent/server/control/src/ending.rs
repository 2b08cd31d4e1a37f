//! Delays the response to a write until the streams that it ends are gone from every node and
//! balancer, so that the application's next viewer cannot get the old camera.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_node::inventory::path_name;
use mtxfleet_paths::{is_catch_all, is_pattern};
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{Role, StreamName};
use tokio::time::{sleep, timeout};

use crate::Control;
use crate::changes::has_ended;
use crate::configured::Configured;
use crate::edit::{Edit, Verb};
use crate::peers::Call;
use crate::reply::{elements, text};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// With `BALANCER_DELAY`, this is within common client timeouts.
const END_TIMEOUT: Duration = Duration::from_secs(7);
/// Balancers ask for ended streams twice per second.
const BALANCER_DELAY: Duration = Duration::from_secs(1);

/// The name of each live stream, and when it started on an ingestion node.
type Starts = BTreeSet<(String, String)>;

/// The streams that a write may end, as they were before it.
pub(crate) struct Running {
    /// `None` if the write changes a pattern or the defaults.
    only: Option<StreamName>,
    settings: Arc<Configured>,
    starts: Starts,
}

impl Control {
    pub(crate) async fn running_streams(&self, edit: &Edit) -> Option<Running> {
        let only = match edit.name.as_deref() {
            Some(name) if !is_pattern(name) && !is_catch_all(name) => Some(path_name(name).ok()?),
            _ => None,
        };
        // A new path rarely takes a live stream from a pattern, so a bulk import asks no node.
        let now = self.parts.host.now();
        let is_unused = edit.verb == Verb::Add
            && only.as_ref().is_some_and(|stream| {
                !now.streams
                    .iter()
                    .flat_map(|(_, reports)| reports.iter())
                    .any(|it| it.name == *stream)
            });
        Some(Running {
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
        let mut remaining = old.starts.clone();
        _ = timeout(END_TIMEOUT, async {
            while !remaining.is_empty() {
                sleep(POLL_INTERVAL).await;
                remaining = &self.starts(&old.only).await & &remaining;
            }
        })
        .await;

        // Clients that have connected since the write got the old camera too. A node that misses
        // this call still ends the earlier ones.
        let ended = Vec::from_iter(
            old.starts
                .difference(&remaining)
                .map(|(stream, _)| stream.clone()),
        );
        let is_reused = ended.iter().any(|it| new.paths.find(it).is_some());
        if !ended.is_empty() {
            _ = self.ask_all(None, &Call::End(ended)).await;
        }

        // A name without a path admits no viewer, so the write that adds it again waits instead.
        if is_reused {
            sleep(BALANCER_DELAY).await;
        } else if let Some(stream) = old.only.as_ref().map(StreamName::as_str) {
            let revocations = &self.parts.host.settings().revocations;
            if old.settings.paths.paths.contains_key(stream) {
                _ = self.notice_changes();
            }
            let noticed = revocations.ledger().end_noticed(stream);
            if let Some(noticed) = noticed.filter(|_| new.paths.paths.contains_key(stream)) {
                sleep(BALANCER_DELAY.saturating_sub(Clock::wall().since(noticed))).await;
            }
        }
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
