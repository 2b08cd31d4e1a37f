//! The fleet's settings: one text, in versions, and the same on every node in the end.
//!
//! A [`History`] is a set of versions. It grows by changes that are made here ([`History::change`]) and by those that others know
//! ([`History::take`]), and the newest [`KEPT`] stay. The greatest holds: by number, which is one above that of the version it was made
//! from, then by time. So all nodes that know the same versions agree, in whatever order they heard of them.
//!
//! ```text
//!  1 --- 2 --- 3 --- 4     holds
//!         \
//!          3'              made beside 3, by somebody who was cut off: lost, and told until somebody settles it
//! ```
//!
//! Architecture invariant: no sockets, no clock, no randomness, and no idea what the text says.

use std::collections::BTreeSet;
use std::sync::Arc;

use mtxfleet_wire::{SettingsId, SettingsReport, SettingsVersion, UnixMillis, fnv1a};
use serde::{Deserialize, Serialize, Serializer};

/// Versions that are kept.
pub const KEPT: usize = 50;

/// One of the texts that the fleet had.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// Unlike that of any other version.
    pub id: SettingsId,
    pub number: u64,
    /// The one that it was made from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<SettingsId>,
    pub at: UnixMillis,
    /// Who made it.
    #[serde(default)]
    pub by: String,
    #[serde(default)]
    pub why: String,
    /// Lost ones of which nobody is to be reminded any more.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settles: Vec<SettingsId>,
    pub text: String,
}

/// What somebody wants to hold from now on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Change {
    /// The version that it was made from.
    pub from: Option<SettingsId>,
    pub text: String,
    pub by: String,
    pub why: String,
    /// Lost ones that are settled by it.
    pub settles: Vec<SettingsId>,
}

/// Nothing has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "it was made from {}, and {} holds by now: make it again from that",
    from.as_ref().map_or("no version", SettingsId::as_str),
    newest.as_ref().map_or("none", SettingsId::as_str)
)]
pub struct Outdated {
    pub from: Option<SettingsId>,
    pub newest: Option<SettingsId>,
}

/// The greatest is the last.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Vec<Version>")]
pub struct History {
    versions: Vec<Arc<Version>>,
}

impl History {
    /// The one that holds.
    pub fn newest(&self) -> Option<&Arc<Version>> {
        self.versions.last()
    }

    /// The newest first.
    pub fn versions(&self) -> impl Iterator<Item = &Arc<Version>> {
        self.versions.iter().rev()
    }

    /// Makes a version that holds. `random` tells it from others that are made at the same time elsewhere. One that changes nothing is none.
    ///
    /// # Errors
    /// [`Outdated`].
    pub fn change(&mut self, change: Change, random: u32, at: UnixMillis) -> Result<Arc<Version>, Outdated> {
        let newest = self.newest();
        if newest.map(|newest| &newest.id) != change.from.as_ref() {
            return Err(Outdated { from: change.from, newest: newest.map(|newest| newest.id.clone()) });
        }
        if let Some(newest) = newest.filter(|newest| change.settles.is_empty() && newest.text == change.text) {
            return Ok(Arc::clone(newest));
        }
        let number = newest.map_or(0, |newest| newest.number) + 1;
        let version = Arc::new(Version {
            id: SettingsId::new(format!("{number}-{random:08x}")).expect("digits and a hyphen are valid"),
            number,
            from: change.from,
            at,
            by: change.by,
            why: change.why,
            settles: change.settles,
            text: change.text,
        });
        self.put([Arc::clone(&version)]);
        Ok(version)
    }

    /// Takes in what others know. False: all of it was known.
    pub fn take(&mut self, versions: impl IntoIterator<Item = Arc<Version>>) -> bool {
        let before = self.known();
        self.put(versions);
        self.known() != before
    }

    fn put(&mut self, versions: impl IntoIterator<Item = Arc<Version>>) {
        self.versions.extend(versions);
        self.versions.sort_by(|a, b| (a.number, a.at, &a.id).cmp(&(b.number, b.at, &b.id)));
        self.versions.dedup_by(|a, b| a.id == b.id);
        self.versions.drain(..self.versions.len().saturating_sub(KEPT));
    }

    /// Of those that somebody else does not have, the newest first: as many as have this many bytes of text together, and one at least.
    pub fn lacking(&self, has: &BTreeSet<SettingsId>, bytes: usize) -> Vec<Arc<Version>> {
        let mut bytes_left = bytes;
        let fits = |version: &&Arc<Version>| {
            let fits = bytes_left == bytes || version.text.len() <= bytes_left;
            bytes_left = bytes_left.saturating_sub(version.text.len().max(1));
            fits
        };
        self.versions().filter(|version| !has.contains(&version.id)).take_while(fits).cloned().collect()
    }

    /// The same at two nodes that know the same versions.
    pub fn known(&self) -> u64 {
        let ids: Vec<&str> = self.versions.iter().map(|version| version.id.as_str()).collect();
        fnv1a(ids.join(" ").as_bytes())
    }

    pub fn ids(&self) -> BTreeSet<SettingsId> {
        self.versions.iter().map(|version| version.id.clone()).collect()
    }

    /// Changes that were made beside one that holds, and that nobody has settled: the last of each.
    pub fn lost(&self) -> impl Iterator<Item = &Arc<Version>> {
        let led_on: BTreeSet<&SettingsId> = self.versions.iter().filter_map(|version| version.from.as_ref()).collect();
        let settled: BTreeSet<&SettingsId> = self.versions.iter().flat_map(|version| &version.settles).collect();
        let before_newest = self.versions.iter().rev().skip(1);
        before_newest.filter(move |version| !led_on.contains(&version.id) && !settled.contains(&version.id))
    }

    pub fn has(&self, id: &SettingsId) -> bool {
        self.versions.iter().any(|version| version.id == *id)
    }

    /// By its id, or by its number: then it is the one that led to what holds, where there are several.
    pub fn find(&self, name: &str) -> Option<&Arc<Version>> {
        let number = name.parse::<u64>().ok();
        let of_line = self.line().find(|version| Some(version.number) == number);
        of_line
            .or_else(|| self.versions().find(|version| version.id.as_str() == name || Some(version.number) == number))
    }

    /// What holds, and what led to it.
    fn line(&self) -> impl Iterator<Item = &Arc<Version>> {
        let mut next = self.newest().map(|newest| &newest.id);
        self.versions().filter(move |version| {
            let is_next = next == Some(&version.id);
            if is_next {
                next = version.from.as_ref();
            }
            is_next
        })
    }

    /// For gossip.
    pub fn report(&self) -> SettingsReport {
        SettingsReport {
            version: self.newest().map(|newest| newest.id.clone()),
            known: self.known(),
            ..SettingsReport::default()
        }
    }

    /// One as it is shown, without its text.
    pub fn view(&self, version: &Version) -> SettingsVersion {
        SettingsVersion {
            version: version.id.clone(),
            from: version.from.clone(),
            at: version.at,
            by: version.by.clone(),
            why: version.why.clone(),
            lost: self.lost().any(|lost| lost.id == version.id),
        }
    }
}

impl From<Vec<Version>> for History {
    fn from(versions: Vec<Version>) -> Self {
        let mut history = Self::default();
        history.put(versions.into_iter().map(Arc::new));
        history
    }
}

impl Serialize for History {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.versions.iter().map(Arc::as_ref))
    }
}

#[cfg(test)]
mod tests;
