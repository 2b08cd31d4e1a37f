//! Finds where a lost version branched off, and records its merge as an ordinary version, which
//! older agents accept.

use std::iter::successors;
use std::sync::Arc;

use mtxfleet_wire::{SettingsId, fnv1a};

use crate::{History, Version, compat};

const MERGE_AUTHOR: &str = "the fleet";

/// The texts that a three-way merge needs.
#[derive(Debug)]
pub struct Branch<'a> {
    /// The last version of the branch that the current version takes into account.
    pub base: &'a str,
    pub lost: &'a str,
    pub current: &'a str,
    /// The texts before and after each change on the winning side. An entry that was added and
    /// removed there shows only in these.
    pub changes: Vec<[&'a str; 2]>,
}

impl Version {
    fn is_merge_of(&self, lost: &SettingsId) -> bool {
        self.by == MERGE_AUTHOR && self.why.starts_with(&format!("merged {lost}"))
    }
}

impl History {
    /// Returns the version that has merged `lost`.
    pub fn merge_of(&self, lost: &SettingsId) -> Option<&Arc<Version>> {
        self.versions().find(|version| version.is_merge_of(lost))
    }

    /// Returns `None` if the start of the branch is no longer in the history.
    pub fn branch<'a>(&'a self, lost: &'a Arc<Version>) -> Option<Branch<'a>> {
        let parent = |version: &&'a Arc<Version>| {
            self.versions()
                .find(|it| Some(&it.id) == version.from.as_ref() && it.number < version.number)
        };
        let is_known = |id: &SettingsId| {
            self.lineage()
                .any(|it| it.id == *id || it.settles.contains(id) || it.is_merge_of(id))
        };
        let base = successors(Some(lost), parent).find(|version| is_known(&version.id))?;
        let later = self
            .lineage()
            .filter(|it| it.number > base.number && it.by != MERGE_AUTHOR);
        Some(Branch {
            base: &base.text,
            lost: &lost.text,
            current: &self.newest()?.text,
            changes: later
                .filter_map(|it| Some([parent(&it)?.text.as_str(), &it.text]))
                .collect(),
        })
    }

    /// Makes `text` the current version. Every node that does the same merge creates the same
    /// version. If there were `conflicts`, the lost version is still reported.
    pub fn add_merge(&mut self, lost: &Version, text: String, conflicts: Option<String>) {
        let Some(current) = self.newest() else { return };
        let number = current.number + 1;
        let hash = fnv1a(format!("{} {} {text}", current.id, lost.id).as_bytes()) as u32;
        let version = Version {
            id: SettingsId::new(format!("{number}-{hash:08x}"))
                .expect("digits and a hyphen are valid"),
            number,
            from: Some(current.id.clone()),
            at: current.at.max(lost.at),
            by: MERGE_AUTHOR.to_owned(),
            settles: Vec::from_iter(conflicts.is_none().then(|| lost.id.clone())),
            why: match conflicts {
                Some(entries) => format!("merged {}, with conflicts in {entries}", lost.id),
                None => format!("merged {}", lost.id),
            },
            text: compat::reveal(text),
            stored: Default::default(),
        };
        self.put([Arc::new(version)]);
    }
}
