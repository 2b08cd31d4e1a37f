//! Disconnects the clients of a stream whose path was deleted or now has another source. They would
//! otherwise wait for the stream, and get the video of the next camera with that name.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mtxfleet_node::inventory::path_name;
use mtxfleet_paths::{Paths, is_pattern, source};
use mtxfleet_wire::UnixMillis;
use tokio::time::Instant;

use crate::configured::Configured;
use crate::reply::Error;
use crate::{Control, lock};

/// Limits the work during a bulk change.
const MIN_INTERVAL: Duration = Duration::from_millis(200);
/// Every node has loaded a version after this long, even in a bulk change.
pub(crate) const LOAD_TIME: Duration = Duration::from_secs(6);
/// A camera that is still live this long after its path was deleted matches another path.
const DISCONNECT_TIME: Duration = Duration::from_secs(30);
const PUBLISHER_RETENTION: Duration = Duration::from_secs(3600);

/// When each stream last had a publisher.
pub(crate) type Published = Mutex<BTreeMap<String, Instant>>;

impl Control {
    pub(crate) async fn follow_changes(self: Arc<Self>) {
        let mut history = self.parts.host.settings().history.clone();
        loop {
            // A node without settings has nothing to compare.
            _ = self.notice_changes();
            tokio::time::sleep(MIN_INTERVAL).await;
            if history.changed().await.is_err() {
                return;
            }
        }
    }

    pub(crate) fn remember_publishers(&self) {
        let now = self.parts.host.now();
        let live = now.streams.iter().flat_map(|(_, reports)| reports.iter());
        let mut published = lock(&self.published);
        published.retain(|_, seen| seen.elapsed() < PUBLISHER_RETENTION);
        published.extend(
            live.filter(|it| it.pushed)
                .map(|it| (it.name.to_string(), Instant::now())),
        );
    }

    /// Acts on the differences since the last call, and returns the newest settings.
    pub(crate) fn notice_changes(&self) -> Result<Arc<Configured>, Error> {
        let mut noticed = lock(&self.noticed);
        let new = self.configured()?;
        let Some(old) = noticed
            .replace(Arc::clone(&new))
            .filter(|old| old.version != new.version)
        else {
            return Ok(new);
        };
        self.expect_new_cameras(&old.paths, &new.paths);
        self.forget_deleted(&old.paths, &new.paths);

        let history = Arc::clone(&self.parts.host.settings().history.borrow());
        let versions = Vec::from_iter(
            history
                .lineage()
                .skip_while(|it| Some(&it.id) != new.version.as_ref()),
        );
        let Some(first) = versions
            .iter()
            .position(|it| it.from.is_some() && it.from == old.version)
        else {
            return Ok(new);
        };

        // A path that was deleted and added again looks unchanged in the newest version, so compare
        // the versions in between too. Skipping those that only add text keeps a bulk import fast.
        let mut compared = Arc::clone(&old);
        let mut previous = old.text.as_str();
        // A node that was down or cut off learns of changes late. It must spare the clients that have
        // connected since, so only the time of the earliest change in a comparison is safe.
        let mut earliest = None;
        for version in versions[1..=first].iter().rev() {
            let at = *earliest.get_or_insert(version.at);
            if !is_insertion(previous, &version.text)
                && let Ok(next) = Configured::parse(None, self.with_overlay(&version.text))
            {
                self.end_streams(&compared.paths, &next.paths, at);
                (compared, earliest) = (Arc::new(next), None);
            }
            previous = &version.text;
        }
        if !Arc::ptr_eq(&compared, &old) {
            self.expect_new_cameras(&compared.paths, &new.paths);
        }
        self.end_streams(
            &compared.paths,
            &new.paths,
            earliest.unwrap_or(versions[0].at),
        );
        Ok(new)
    }

    /// Disconnects the clients from before `at` of the streams that the change has ended.
    fn end_streams(&self, old: &Paths, new: &Paths, at: UnixMillis) {
        let now = self.parts.host.now();
        let live = now.streams.iter().flat_map(|(_, reports)| reports.iter());
        // Other streams come from an inventory or from overrides, whatever pattern they match.
        let (live, foreign): (Vec<_>, Vec<_>) =
            live.partition(|it| it.pushed || old.is_on_demand(it.name.as_str()));
        // Viewers wait for a publisher that has left, also if only a pattern covered its name.
        let published = Vec::from_iter(lock(&self.published).keys().cloned());
        let added = new.paths.keys().filter(|name| {
            !old.paths.contains_key(*name) && foreign.iter().all(|it| it.name.as_str() != *name)
        });
        let names = old
            .paths
            .keys()
            .chain(added)
            .chain(&published)
            .filter(|name| !is_pattern(name));
        for stream in names
            .map(String::as_str)
            .chain(live.iter().map(|it| it.name.as_str()))
        {
            if has_ended(stream, old, new) {
                lock(&self.published).remove(stream);
                lock(&self.expected)
                    .retain(|name, _| name != stream || new.paths.contains_key(name));
                self.parts
                    .host
                    .settings()
                    .revocations
                    .end_stream(stream, at);
            }
        }
    }

    /// A publisher whose path was deleted or now has another source is not missing.
    fn forget_deleted(&self, old: &Paths, new: &Paths) {
        let published = old.paths.keys().filter(|name| {
            (!new.paths.contains_key(*name) || has_ended(name, old, new))
                && source(&old.effective(name)) == "publisher"
        });
        for stream in published.filter_map(|name| path_name(name).ok()) {
            let host = self.parts.host.clone();
            tokio::spawn(async move {
                let is_live = || {
                    host.now()
                        .streams
                        .iter()
                        .flat_map(|(_, reports)| reports.iter())
                        .any(|it| it.name == stream && it.owned && it.pushed)
                };
                let deadline = Instant::now() + DISCONNECT_TIME;
                // The publisher can reconnect until the nodes have loaded the change.
                for delay in [Duration::ZERO, LOAD_TIME] {
                    tokio::time::sleep(delay).await;
                    while is_live() {
                        if Instant::now() > deadline {
                            return;
                        }
                        tokio::time::sleep(MIN_INTERVAL).await;
                    }
                    host.forget(stream.clone()).await;
                }
            });
        }
    }
}

/// Whether `new` is `old` with text added in one place.
fn is_insertion(old: &str, new: &str) -> bool {
    let same = old
        .bytes()
        .zip(new.bytes())
        .take_while(|(a, b)| a == b)
        .count();
    new.as_bytes()[same..].ends_with(&old.as_bytes()[same..])
}

/// New credentials do not make a source another camera.
pub(crate) fn has_ended(stream: &str, old: &Paths, new: &Paths) -> bool {
    let [old, new] = [old, new].map(|paths| {
        let own = &paths.paths[paths.find(stream)?.name];
        Some(source(if own.contains_key("source") {
            own
        } else {
            &paths.defaults
        }))
    });
    let address = |text: &str| source::split(text).map_or(text.to_owned(), |(url, _)| url.into());
    old.is_some() && old != new && old.map(address) != new.map(address)
}
