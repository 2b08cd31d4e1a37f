//! The version history of the fleet settings, which converges to the same state on every node. The
//! agent stores and exchanges the versions, and this crate decides which one wins.
//!
//! A [`History`] is a set of versions. It grows through local changes ([`History::change`]) and
//! versions from peers ([`History::merge`]), and keeps the newest [`MAX_VERSIONS`]. Each version's
//! number is one more than its parent's. The highest number wins, and the later time breaks a tie.
//! Nodes that know the same versions therefore agree, in whatever order they received them.
//!
//! ```text
//!  1 --- 2 --- 3 --- 4     in effect
//!         \
//!          3'              made on a partitioned node: lost until it is merged ([`Branch`]) or discarded
//! ```
//!
//! Architecture invariant: this crate uses no sockets, clock or randomness, and does not parse the
//! settings.

mod branch;
mod compat;
mod initial;
mod stored;

use std::collections::BTreeSet;
use std::sync::Arc;

use mtxfleet_wire::{SettingsId, SettingsReport, SettingsVersion, UnixMillis, fnv1a};
use serde::{Deserialize, Serialize, Serializer};

pub use branch::Branch;
pub use compat::{NEWER_SECTIONS, ignored_by_older_agents, reveal};
pub use initial::continuing;

/// The number of versions that a history keeps.
pub const MAX_VERSIONS: usize = 50;

/// The author of the versions that change paths for an application.
pub const CONTROL_API: &str = "the control API";

/// One version of the fleet settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct Version {
    /// A unique ID, made of the version number and a random suffix.
    pub id: SettingsId,
    pub number: u64,
    /// The parent version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<SettingsId>,
    pub at: UnixMillis,
    /// The author of the change.
    #[serde(default)]
    pub by: String,
    #[serde(default)]
    pub why: String,
    /// The IDs of versions that lost a conflict and that this version resolves. They are then no
    /// longer reported as lost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub settles: Vec<SettingsId>,
    /// The settings as TOML. Whatever older agents would reject is serialized in a form that they
    /// ignore.
    #[serde(skip_serializing, deserialize_with = "compat::deserialize")]
    pub text: String,
    #[serde(skip)]
    stored: stored::Cache,
}

/// A request to create a new version.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Change {
    /// The version that the change is based on.
    pub from: Option<SettingsId>,
    pub text: String,
    pub by: String,
    pub why: String,
    /// The IDs of versions that lost a conflict and that this change resolves.
    pub settles: Vec<SettingsId>,
}

/// The change was rejected because it is not based on the current version.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the change is based on {}, but the current version is {}; redo it on the current version",
    from.as_ref().map_or("no version", SettingsId::as_str),
    newest.as_ref().map_or("none", SettingsId::as_str)
)]
pub struct Outdated {
    pub from: Option<SettingsId>,
    pub newest: Option<SettingsId>,
}

/// A set of versions, sorted so that the current version is last.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Vec<Version>")]
pub struct History {
    versions: Vec<Arc<Version>>,
}

impl History {
    /// Returns the version that is in effect.
    pub fn newest(&self) -> Option<&Arc<Version>> {
        self.versions.last()
    }

    /// Returns all versions, newest first.
    pub fn versions(&self) -> impl Iterator<Item = &Arc<Version>> {
        self.versions.iter().rev()
    }

    /// Creates a new current version. `random` distinguishes it from versions that other nodes
    /// create concurrently. A change that alters nothing returns the current version.
    ///
    /// # Errors
    /// Returns [`Outdated`] if the change is not based on the current version.
    pub fn change(
        &mut self,
        change: Change,
        random: u32,
        at: UnixMillis,
    ) -> Result<Arc<Version>, Outdated> {
        let newest = self.newest();
        if newest.map(|newest| &newest.id) != change.from.as_ref() {
            return Err(Outdated {
                from: change.from,
                newest: newest.map(|newest| newest.id.clone()),
            });
        }
        if let Some(newest) =
            newest.filter(|newest| change.settles.is_empty() && newest.text == change.text)
        {
            return Ok(Arc::clone(newest));
        }

        let number = newest.map_or(0, |newest| newest.number) + 1;
        Ok(self.append(number, change, random, at))
    }

    fn append(&mut self, number: u64, change: Change, random: u32, at: UnixMillis) -> Arc<Version> {
        let version = Arc::new(Version {
            id: SettingsId::new(format!("{number}-{random:08x}"))
                .expect("digits and a hyphen are valid"),
            number,
            from: change.from,
            at,
            by: change.by,
            why: change.why,
            settles: change.settles,
            text: compat::reveal(change.text),
            stored: Default::default(),
        });

        self.put([Arc::clone(&version)]);
        version
    }

    /// Adds versions from a peer. Returns false if the history is unchanged.
    pub fn merge(&mut self, versions: impl IntoIterator<Item = Arc<Version>>) -> bool {
        let before = self.digest();
        self.put(versions);
        self.digest() != before
    }

    fn put(&mut self, versions: impl IntoIterator<Item = Arc<Version>>) {
        self.versions.extend(versions);
        self.versions
            .sort_by(|a, b| (a.number, a.at, &a.id).cmp(&(b.number, b.at, &b.id)));
        self.versions.dedup_by(|a, b| a.id == b.id);
        self.versions
            .drain(..self.versions.len().saturating_sub(MAX_VERSIONS));
    }

    /// Returns the versions whose IDs are not in `has`, newest first, until their text totals
    /// `bytes`. The first version is included even if it alone exceeds that limit.
    pub fn missing_from(&self, has: &BTreeSet<SettingsId>, bytes: usize) -> Vec<Arc<Version>> {
        let mut bytes_left = bytes;
        let fits = |version: &&Arc<Version>| {
            let fits = bytes_left == bytes || version.text.len() <= bytes_left;
            bytes_left = bytes_left.saturating_sub(version.text.len().max(1));
            fits
        };
        self.versions()
            .filter(|version| !has.contains(&version.id))
            .take_while(fits)
            .cloned()
            .collect()
    }

    /// Returns a digest of the version IDs. It is equal on nodes that know the same versions.
    pub fn digest(&self) -> u64 {
        let ids: Vec<&str> = self
            .versions
            .iter()
            .map(|version| version.id.as_str())
            .collect();
        fnv1a(ids.join(" ").as_bytes())
    }

    pub fn ids(&self) -> BTreeSet<SettingsId> {
        self.versions
            .iter()
            .map(|version| version.id.clone())
            .collect()
    }

    /// Returns the last version of each branch that lost a conflict and has not been resolved.
    pub fn lost(&self) -> impl Iterator<Item = &Arc<Version>> {
        let parents: BTreeSet<&SettingsId> = self
            .versions
            .iter()
            .filter_map(|version| version.from.as_ref())
            .collect();
        let settled: BTreeSet<&SettingsId> = self
            .versions
            .iter()
            .flat_map(|version| &version.settles)
            .collect();
        let before_newest = self.versions.iter().rev().skip(1);
        before_newest
            .filter(move |version| !parents.contains(&version.id) && !settled.contains(&version.id))
    }

    pub fn has(&self, id: &SettingsId) -> bool {
        self.versions.iter().any(|version| version.id == *id)
    }

    /// Finds a version by ID or number. If several versions have that number, prefers the ancestor
    /// of the current version.
    pub fn find(&self, name: &str) -> Option<&Arc<Version>> {
        let number = name.parse::<u64>().ok();
        let of_line = self
            .lineage()
            .find(|version| Some(version.number) == number);
        of_line.or_else(|| {
            self.versions()
                .find(|version| version.id.as_str() == name || Some(version.number) == number)
        })
    }

    /// Returns the current version and its ancestors.
    pub fn lineage(&self) -> impl Iterator<Item = &Arc<Version>> {
        let mut next = self.newest().map(|newest| &newest.id);
        self.versions().filter(move |version| {
            let is_next = next == Some(&version.id);
            if is_next {
                next = version.from.as_ref();
            }
            is_next
        })
    }

    /// Returns the summary of this settings history that is sent to other nodes by gossip.
    pub fn report(&self) -> SettingsReport {
        SettingsReport {
            version: self.newest().map(|newest| newest.id.clone()),
            known: self.digest(),
            ..SettingsReport::default()
        }
    }

    /// Returns a version's metadata for the API, without its text.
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
