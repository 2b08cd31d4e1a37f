//! Feeds the ledger with MediaMTX's rules, and works out what the end of a grace period will delete.

use std::collections::BTreeMap;

use mediamtx_config::{DEFAULT_RETENTION, RecordingPolicy, Retention};
use mtxfleet_mediamtx::recording_rules::Rules;
use mtxfleet_node::server::sample::StoredStream;
use mtxfleet_wire::{PendingDeletion, StreamName, UnixMillis};

use crate::Disk;
use crate::retention::ledger::{Entry, Ledger, Observation, Origin, Setting};

pub(super) struct Expiry<'a> {
    pub rules: &'a Rules,
    pub policy: &'a RecordingPolicy,
    /// Whether `policy` could not be written to MediaMTX's file, from which `rules` come.
    pub is_file_outdated: bool,
    pub streams: &'a BTreeMap<StreamName, StoredStream>,
}

impl Expiry<'_> {
    pub(super) fn update(&self, ledger: &mut Ledger, now: UnixMillis) {
        let stored = self.streams.keys().map(ToString::to_string);
        let observe = |name: &str| {
            let rule = self.rules.for_stream(name);
            Observation {
                setting: self.setting(name),
                oldest: StreamName::new(name)
                    .ok()
                    .and_then(|name| Some(self.streams.get(&name)?.oldest)),
                former: rule.and_then(|rule| rule.former),
                has_camera_times: rule.is_some_and(|rule| rule.has_camera_times),
            }
        };
        ledger.update(
            &stored.chain(self.rules.with_own_retention()).collect(),
            observe,
            now,
        );
    }

    fn setting(&self, stream: &str) -> Option<Setting> {
        let rule = self
            .rules
            .for_stream(stream)
            .filter(|rule| rule.agent_expires)?;
        let of_fleet = self.policy.defaults.retention;
        let of_camera = self.policy.cameras.get(stream).and_then(|it| it.retention);
        let (retention, is_own) = match of_camera.or(of_fleet) {
            Some(wanted) if self.is_file_outdated && wanted > rule.retention => {
                (wanted, of_camera.is_some())
            }
            _ => (rule.retention, rule.is_own),
        };

        let origin = if is_own {
            Origin::Camera
        } else if retention.is_long_term() || of_fleet == Some(retention) {
            Origin::Fleet
        } else {
            Origin::Unset
        };
        Some(Setting { retention, origin })
    }

    /// Returns what decides on a stream's files, or `None` if MediaMTX has no path for them.
    pub(super) fn entry(&self, ledger: &Ledger, stream: &StreamName) -> Option<Entry> {
        let rule = self.rules.for_stream(stream.as_str())?;
        let known = ledger.streams.get(stream.as_str()).cloned();
        if rule.agent_expires {
            return known;
        }

        // MediaMTX restarts its cleaner's timer at each configuration change, so it may never run.
        let retention = match rule.retention {
            Retention::For(time) if time != mediamtx_config::ARCHIVE_BUFFER => {
                Retention::For(time.max(DEFAULT_RETENTION) * 2)
            }
            other => other,
        };
        let origin = if rule.retention.is_long_term() {
            Origin::Fleet
        } else {
            Origin::Unset
        };
        let longer = known.filter(|known| {
            known.longest_hold().max(Some(known.current.retention)) > Some(retention)
        });
        longer.is_none().then_some(Entry {
            has_camera_times: rule.has_camera_times,
            ..Entry::new(Setting { retention, origin })
        })
    }
}

/// For each stream that is dated by a camera's clock, sets `oldest` from the modification times.
pub(super) fn correct_camera_times(
    disk: &Disk,
    ledger: &Ledger,
    streams: &mut BTreeMap<StreamName, StoredStream>,
) {
    for (stream, stored) in streams {
        let entry = ledger.streams.get(stream.as_str());
        if entry.is_some_and(|entry| entry.has_camera_times) {
            stored.oldest = disk.earliest_write(stream).unwrap_or(stored.oldest);
        }
    }
}

/// Estimates which of today's files are overdue when their grace period ends, or at `time`.
pub(super) fn pending(
    disk: &Disk,
    ledger: &Ledger,
    streams: &BTreeMap<StreamName, StoredStream>,
    time: Option<UnixMillis>,
) -> Option<PendingDeletion> {
    let mut all = Vec::new();
    for (stream, stored) in streams {
        let Some(entry) = ledger.streams.get(stream.as_str()) else {
            continue;
        };
        let Some(deadline) = entry.next_deadline() else {
            continue;
        };
        let at = time.unwrap_or(deadline);

        for period in entry.lost_by_shortening(at) {
            let counted = if entry.has_camera_times {
                disk.count_written(stream, period.clone())
            } else {
                disk.count(stream, period.clone())
            };
            let Ok((files @ 1.., total)) = counted else {
                continue;
            };
            let mut pending = PendingDeletion {
                at,
                files,
                bytes: stored.bytes / total * files,
                ..PendingDeletion::default()
            };
            let recorded = period.start.max(stored.oldest)..period.end.min(stored.newest);
            pending.recordings.add(stream, recorded);
            all.push(pending);
        }
    }
    all.into_iter().reduce(PendingDeletion::and)
}
