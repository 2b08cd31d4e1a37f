//! What is remembered about the recordings of one node.

use std::ops::Range;
use std::time::Duration;

use mediamtx_config::DEFAULT_RETENTION;
use mtxfleet_wire::{
    KeptRecordings, LoadReport, NodeState, RecordingReport, StreamName, UnixMillis,
};
use serde::{Deserialize, Serialize};

/// The times of a node are saved again when they have moved by this many milliseconds.
const SAVE_STEP: u64 = 600_000;
const MAX_LOSSES: usize = 16;
/// After a power cut, the recordings on a disk can end this much earlier than its node reported.
const MAX_UNSAVED: Duration = Duration::from_secs(600);
/// A cloud replaces a failed instance without an operator, so the loss of the segments that were
/// still open needs no acknowledgement.
const USUAL_BACKLOG: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The start of the node's oldest recording, or 0 if that is unknown.
    pub(super) from: UnixMillis,
    /// When the node left service. Without that, its MediaMTX may have continued to record.
    pub(super) until: Option<UnixMillis>,
    /// When the last recording expires. `None` means never.
    expires: Option<UnixMillis>,
    /// The node's `node.recording_volume`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) volume: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) disk: Option<String>,
    /// Whether a copy of the disk has been seen. It has the same name, so that name no longer shows
    /// where this node's recordings are.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_disk_copied: bool,
    /// What is lost if the node does not return.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) only_copy: Option<KeptRecordings>,
    /// What is lost although a node of this name has been running since.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) losses: Vec<Loss>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Loss {
    pub cause: Cause,
    /// The loss is void if this disk appears again.
    pub disk: Option<String>,
    pub recordings: KeptRecordings,
    /// Nothing after this time is affected.
    pub until: UnixMillis,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub(super) enum Cause {
    #[error("its disk was replaced or emptied")]
    Replaced,
    #[error("it deleted files before their upload, because its disk was nearly full")]
    Overflow,
}

impl Loss {
    /// A replaced disk may have had streams that its last report did not name, and a full list of
    /// names may have been cut.
    pub(super) fn may_include(&self, stream: &StreamName) -> bool {
        let names = &self.recordings.first;
        self.cause == Cause::Replaced
            || names.len() >= KeptRecordings::MAX_NAMES
            || names.contains(stream)
    }
}

impl Holder {
    pub(super) const EMPTY: Self = Self {
        from: UnixMillis(0),
        until: None,
        expires: Some(UnixMillis(0)),
        volume: None,
        disk: None,
        is_disk_copied: false,
        only_copy: None,
        losses: Vec::new(),
    };

    /// Follows the period for which listings name the node if it cannot be asked.
    pub(super) fn update_period(&mut self, load: &LoadReport, has_archive: bool, now: UnixMillis) {
        let is_offline = load.state == NodeState::Offline;
        if has_archive && is_offline && load.unarchived == 0 {
            *self = Self {
                losses: std::mem::take(&mut self.losses),
                ..Self::EMPTY
            };
            return;
        }

        let report = load.recording.as_deref();
        self.until = is_offline.then(|| self.until.unwrap_or(now));
        let after = |seconds: u64| {
            Some(UnixMillis(
                self.until
                    .unwrap_or(now)
                    .0
                    .saturating_add(seconds.saturating_mul(1_000)),
            ))
        };
        self.expires =
            match report.and_then(|it| it.longest_retention_seconds.or(it.retention_seconds)) {
                Some(0) => None,
                Some(seconds) => after(seconds),
                // The node does not know its retention while MediaMTX is down.
                None if self.is_current(now) => self.expires,
                None => after(DEFAULT_RETENTION.as_secs()),
            };
        self.from = report.and_then(|it| it.oldest).unwrap_or_default();
        self.volume = report.and_then(|it| it.volume.clone());
    }

    /// Follows what exists only on the node, and notes a loss if it has another disk than before.
    pub(super) fn update_contents(
        &mut self,
        report: &RecordingReport,
        is_instance: bool,
        now: UnixMillis,
    ) {
        let is_starting =
            report.retention_seconds.is_none() || (self.disk.is_some() && report.disk.is_none());
        if is_starting {
            return;
        }

        let is_unusual = |backlog: &&KeptRecordings| {
            !is_instance
                || backlog
                    .to
                    .zip(backlog.from)
                    .is_none_or(|(to, from)| to.since(from) > USUAL_BACKLOG)
        };
        let only_copy = report
            .kept
            .as_ref()
            .or(report.unarchived.as_ref().filter(is_unusual));
        let old = std::mem::replace(&mut self.only_copy, only_copy.cloned());
        if self.disk == report.disk {
            return;
        }

        // The disk's name also changes in an upgrade, and if the recordings were copied without it.
        let disk = std::mem::replace(&mut self.disk, report.disk.clone());
        let was_copied = std::mem::take(&mut self.is_disk_copied);
        let is_gone = |old: &KeptRecordings| match disk {
            Some(_) => only_copy.is_none_or(|new| new.from != old.from),
            None => old
                .to
                .is_some_and(|to| report.oldest.is_none_or(|oldest| oldest > to)),
        };
        if let Some(recordings) = old.filter(is_gone) {
            self.add(Loss {
                cause: Cause::Replaced,
                disk: disk.filter(|_| !was_copied),
                recordings,
                until: now,
            });
        }
    }

    /// Stops waiting for a lost disk's name if an older copy of that disk has appeared under it.
    pub(super) fn note_older_copy(&mut self, report: &RecordingReport, is_dead: bool) {
        let Some(newest) = report.kept.as_ref().and_then(|kept| kept.to) else {
            return;
        };
        let is_older = |disk: &Option<String>, lost: &KeptRecordings| {
            disk.is_some()
                && *disk == report.disk
                && lost.to.is_some_and(|to| to.since(newest) > MAX_UNSAVED)
        };
        for loss in &mut self.losses {
            if is_older(&loss.disk, &loss.recordings) {
                loss.disk = None;
            }
        }
        self.is_disk_copied |= is_dead && self.only_copy.iter().any(|it| is_older(&self.disk, it));
    }

    pub(super) fn add(&mut self, loss: Loss) {
        let is_full = self.losses.len() >= MAX_LOSSES;
        match self
            .losses
            .iter_mut()
            .find(|it| it.cause == loss.cause && (is_full || it.disk == loss.disk))
        {
            Some(earlier) => {
                // Successive losses mostly concern the same streams.
                let streams = earlier.recordings.streams.max(loss.recordings.streams);
                earlier.recordings.merge(&loss.recordings);
                earlier.recordings.streams = streams.max(earlier.recordings.first.len() as u32);
                earlier.until = earlier.until.max(loss.until);
                earlier
                    .disk
                    .take_if(|disk| Some(&*disk) != loss.disk.as_ref());
            }
            None => self.losses.push(loss),
        }
    }

    pub(super) fn is_current(&self, now: UnixMillis) -> bool {
        self.expires.is_none_or(|expires| now < expires)
    }

    /// Whether the node may have recordings of this period. Those that wait for their upload
    /// outlast the node's retention.
    pub(super) fn may_cover(&self, period: &Range<UnixMillis>, now: UnixMillis) -> bool {
        let is_backlog = self.only_copy.is_some() && self.is_current(period.start);
        (self.is_current(now) || is_backlog)
            && self.from < period.end
            && self.until.is_none_or(|until| period.start < until)
    }

    /// Whether one of these volumes and disks has the node's recordings.
    pub(super) fn is_on(&self, mounted: &[&String]) -> bool {
        self.volume
            .iter()
            .chain(self.disk.iter().filter(|_| !self.is_disk_copied))
            .any(|it| mounted.contains(&it))
    }

    /// Whether the difference is too small to save the file again.
    pub(super) fn is_close_to(&self, saved: &Self) -> bool {
        self.rounded() == saved.rounded()
    }

    fn rounded(&self) -> impl PartialEq {
        let round = |time: Option<UnixMillis>| time.map(|time| time.0 / SAVE_STEP);
        let only_copy = self
            .only_copy
            .as_ref()
            .map(|it| (it.streams, &it.first, round(it.from), round(it.to)));
        (
            round(Some(self.from)),
            self.until,
            round(self.expires),
            (&self.disk, self.is_disk_copied),
            only_copy,
            &self.losses,
        )
    }
}
