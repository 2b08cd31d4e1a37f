//! Passes grace periods on to a node that has not seen the earlier retention, such as a new one.
//!
//! Only retentions that are shorter than a grace period matter. Under a longer one, nothing that
//! the node records can expire before the period ends.

use std::time::Duration;

use mediamtx_config::Retention;
use mtxfleet_wire::{GracePeriod, StreamName, UnixMillis};

use super::ledger::{Entry, GRACE_PERIOD, Hold, Ledger, OTHER_STREAMS, Origin};

/// Limits the size of a node's gossip.
const MAX_SHARED: usize = 10;

impl Ledger {
    /// Returns the grace periods that a new node needs, beginning with the fleet's.
    pub(crate) fn shared_grace_periods(&self) -> Vec<GracePeriod> {
        let of_fleet = self.streams.get(OTHER_STREAMS).and_then(protection);
        let mut shared = Vec::new();
        for (name, entry) in &self.streams {
            let follows_fleet = name != OTHER_STREAMS
                && entry.current.origin != Origin::Camera
                && protection(entry) == of_fleet;
            if let Some((retention, until)) = protection(entry)
                && entry.current.retention < Retention::For(GRACE_PERIOD)
                && !follows_fleet
            {
                shared.push(GracePeriod {
                    stream: StreamName::new(name).ok(),
                    retention_seconds: retention.delete_after().as_secs(),
                    current_seconds: entry.current.retention.delete_after().as_secs(),
                    until,
                });
            }
        }
        shared.truncate(MAX_SHARED);
        shared
    }

    /// Applies another node's grace period, unless this node has one that protects as much.
    pub(crate) fn inherit(&mut self, period: &GracePeriod, now: UnixMillis) {
        let Some(template) = self.streams.get(OTHER_STREAMS).cloned() else {
            return;
        };
        if let Some(stream) = &period.stream {
            self.streams.entry(stream.to_string()).or_insert(template);
        }

        let retention = Retention::of_delete_after(Duration::from_secs(period.retention_seconds));
        for (name, entry) in &mut self.streams {
            let applies = match &period.stream {
                Some(stream) => stream.as_str() == name,
                None => entry.current.origin != Origin::Camera,
            };
            // The other node's retention may come from its own MediaMTX settings.
            let is_same =
                entry.current.retention.delete_after().as_secs() == period.current_seconds;
            let is_covered = entry
                .grace_periods()
                .any(|(own, deadline)| own >= retention && deadline > now);
            if applies && is_same && !is_covered && period.until > now {
                entry.hold(Hold::until(period.until, retention, now));
            }
        }
    }
}

/// Combines an entry's grace periods into one that protects at least as much.
fn protection(entry: &Entry) -> Option<(Retention, UnixMillis)> {
    entry
        .grace_periods()
        .reduce(|(longest, latest), (retention, deadline)| {
            (longest.max(retention), latest.max(deadline))
        })
}
