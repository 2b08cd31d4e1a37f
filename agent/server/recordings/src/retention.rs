//! Decides whether a recording may be deleted. [`decide`] is the only place that does so, and it
//! keeps a file whenever it is in doubt.
//!
//! | Input | Module |
//! |---|---|
//! | The current and the earlier retentions of each stream | `ledger`, which `store` keeps next to the recordings |
//! | The grace periods that began before this node joined | `inheritance` |
//! | Whether the other nodes know of no newer retention | `confirmation` |

pub(crate) mod confirmation;
mod inheritance;
pub(crate) mod ledger;
pub(crate) mod store;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::time::Duration;

use mediamtx_config::{ARCHIVE_BUFFER, DEFAULT_RETENTION, Retention};
use mtxfleet_mediamtx::settings::recording::Storage;
use mtxfleet_wire::UnixMillis;

use self::ledger::{Entry, Origin};

/// MediaMTX may still be writing to a file whose last frame is younger than this.
const MIN_AGE: Duration = Duration::from_secs(3);

#[derive(Debug, Clone)]
pub(crate) struct File {
    /// The period of its video. `None` if the fleet did not write the file.
    pub recorded: Option<Range<UnixMillis>>,
    /// Whether the node has an archive that lacks this file.
    pub awaits_upload: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Conditions {
    pub now: UnixMillis,
    pub is_confirmed: bool,
    pub has_archive: bool,
    pub storage: Storage,
}

/// A greater decision allows more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Decision {
    Keep,
    /// The file may be deleted only because the disk is nearly full.
    Expendable,
    Expired,
}

/// Returns the free space below which expendable files are deleted.
///
/// A node with unconfirmed settings may have missed the end of `delete_oldest`. It uses half of its
/// margin before it deletes anything. If it waited longer, new video could be lost instead.
pub(crate) const fn wanted_free_space(min_free: u64, is_confirmed: bool) -> u64 {
    min_free.saturating_add(if is_confirmed { min_free } else { min_free / 2 })
}

pub(crate) fn decide(file: &File, entry: &Entry, conditions: Conditions) -> Decision {
    let Conditions {
        now,
        is_confirmed,
        has_archive,
        storage,
    } = conditions;
    let Some(recorded) = file
        .recorded
        .as_ref()
        .filter(|it| now.since(it.end) >= MIN_AGE)
    else {
        return Decision::Keep;
    };
    let age = Retention::For(now.since(recorded.end));

    let is_buffer = entry.current.origin == Origin::Unset;
    let is_upload_buffer =
        has_archive && is_buffer && entry.current.retention == Retention::For(ARCHIVE_BUFFER);
    let retention = if is_upload_buffer {
        Retention::For(DEFAULT_RETENTION)
    } else {
        entry.current.retention
    };
    let is_held = entry
        .holds
        .iter()
        .any(|hold| hold.covers(recorded.start) && age < hold.setting.retention);
    let is_overdue = !is_held && age >= retention;

    if is_overdue && is_confirmed && !file.awaits_upload {
        Decision::Expired
    } else if (is_overdue && (is_confirmed || is_buffer))
        || (is_upload_buffer && !is_held)
        || (storage.deletes_oldest && age >= Retention::For(storage.min_age))
    {
        Decision::Expendable
    } else {
        Decision::Keep
    }
}
