//! Relates MediaMTX's retention to what is on this node's disk. It determines whether the node
//! holds recordings that an operator asked to keep, and whether the disk is large enough for the
//! retention.

use std::time::Duration;

use mediamtx_config::Retention;
use mtxfleet_wire::{KeptRecordings, Mono, RecordingReport, Role, StreamName};

use super::Server;
use crate::NodeSettings;
use crate::server::sample::{Retentions, StoredStream};

/// The reason that a node gives for declining a scaling plan's drain while it holds recordings
/// ([`Server::kept`]).
pub(crate) const HOLDS_RECORDINGS: &str = "it holds recordings that are not in an archive";

/// Recordings that are kept forever eventually fill any disk. A problem is reported when the free
/// space will last less than this long.
const FOREVER_WARNING: Duration = Duration::from_secs(7 * 86_400);

impl Server {
    /// Returns what an ingestion node gossips about its recordings.
    pub fn recording_report(&self, settings: &NodeSettings) -> Option<RecordingReport> {
        let stored = self.stored.as_ref();
        let streams = || stored.into_iter().flat_map(|it| it.streams.values());
        let held_for = streams().filter_map(|it| it.held_for);
        (settings.facts.role == Role::Ingestion).then(|| RecordingReport {
            disk: stored.and_then(|it| it.disk.clone()),
            unarchived: stored
                .filter(|_| settings.recording_volume.is_none())
                .and_then(|it| it.unarchived.clone()),
            grace_periods: stored
                .map(|it| it.grace_periods.clone())
                .unwrap_or_default(),
            retention_seconds: self
                .own_file
                .retentions
                .default
                .map(|retention| retention.delete_after().as_secs()),
            fleet_retention: settings.has_retention,
            kept: self.kept.clone(),
            volume: settings.recording_volume.clone(),
            longest_retention_seconds: self
                .own_file
                .retentions
                .longest()
                .map(|longest| held_for.fold(longest, Ord::max))
                .map(|retention| retention.delete_after().as_secs()),
            oldest: streams().map(|stored| stored.oldest).min(),
        })
    }

    /// Tracks the recordings while their directory is unknown or unreadable. Every stream that has
    /// been here is assumed to have recordings until its retention has passed, also if its camera
    /// has left.
    pub(crate) fn remember_recorded(&mut self, now: Mono, settings: &NodeSettings) {
        if self.stored.is_some() || !settings.records || settings.facts.role != Role::Ingestion {
            return;
        }
        let retentions = &self.own_file.retentions;
        let is_long_term = |stream: &StreamName| {
            retentions
                .for_stream(stream)
                .is_some_and(Retention::is_long_term)
        };
        let recording = self
            .streams
            .iter()
            .filter(|report| report.ready && is_long_term(&report.name));
        self.last_recorded
            .extend(recording.map(|report| (report.name.clone(), now)));
        self.last_recorded
            .retain(|stream, last| match retentions.for_stream(stream) {
                Some(Retention::For(retention)) => now.since(*last) < retention,
                Some(Retention::Forever) | None => true,
            });
    }

    /// Recomputes which recordings must be kept and exist only on this node ([`Server::kept`]).
    /// Call this when the recordings or MediaMTX's configuration may have changed.
    pub fn update_kept(&mut self, settings: &NodeSettings) {
        // Keep the last result while MediaMTX's configuration is unknown.
        if self.own_file.retentions == Retentions::default() {
            return;
        }

        let is_long_term = |stream: &StreamName| {
            self.own_file
                .retentions
                .for_stream(stream)
                .is_some_and(Retention::is_long_term)
        };
        let mut streams: Vec<(&StreamName, Option<&StoredStream>)> = match &self.stored {
            Some(stored) => stored
                .streams
                .iter()
                .map(|(stream, stored)| (stream, Some(stored)))
                .collect(),
            None => self
                .last_recorded
                .keys()
                .map(|stream| (stream, None))
                .collect(),
        };

        streams.retain(|(stream, stored)| {
            is_long_term(stream)
                || stored
                    .and_then(|it| it.held_for)
                    .is_some_and(Retention::is_long_term)
        });
        let is_only_copy = settings.facts.role == Role::Ingestion
            && !settings.archives
            && settings.recording_volume.is_none()
            && !streams.is_empty();
        let stored = || streams.iter().filter_map(|(_, stored)| *stored);
        self.kept = is_only_copy.then(|| KeptRecordings {
            streams: streams.len() as u32,
            first: streams
                .iter()
                .take(KeptRecordings::MAX_NAMES)
                .map(|(stream, _)| (*stream).clone())
                .collect(),
            from: stored().map(|stored| stored.oldest).min(),
            to: stored().map(|stored| stored.newest).max(),
        });
    }

    /// Returns an explanation if, at the cameras' current bitrates, the disk is too small to keep
    /// recordings for the configured retention period.
    pub fn disk_shortage(&self, settings: &NodeSettings) -> Option<String> {
        let stored = self.stored.as_ref().filter(|_| settings.records)?;
        let free = self
            .machine
            .disk_free?
            .saturating_sub(settings.min_disk_free) as f64;
        let mut needed = 0.0;
        let mut available = free;
        let mut rate = 0.0;
        let mut has_forever = false;

        // Recordings of cameras that have moved away will expire, which frees their space.
        for (stream, on_disk) in &stored.streams {
            let Some(retention) = self
                .own_file
                .retentions
                .for_stream(stream)
                .filter(|it| it.is_long_term())
            else {
                continue;
            };

            let bytes_per_second = self
                .stream(stream)
                .and_then(|report| report.bitrate)
                .map_or(0.0, |it| it.0 as f64 / 8.0);
            rate += bytes_per_second;
            if let Retention::For(duration) = retention {
                needed += bytes_per_second * duration.as_secs_f64();
                available += on_disk.bytes as f64;
            } else {
                needed += bytes_per_second * FOREVER_WARNING.as_secs_f64();
                has_forever |= bytes_per_second > 0.0;
            }
        }

        (needed > available).then(|| {
            let hours = free / rate / 3_600.0;
            let left = if hours < 48.0 {
                format!("{hours:.0} h")
            } else {
                format!("{:.0} days", hours / 24.0)
            };
            let what = if has_forever {
                "another week of recordings needs"
            } else {
                "the retention needs"
            };
            let mbits = rate * 8.0 / 1e6;
            let needed = needed / 1e9;
            let available = available / 1e9;

            format!(
                "at {mbits:.1} Mbit/s, {what} {needed:.0} GB of the {available:.0} GB \
                 available; full in about {left}"
            )
        })
    }
}
