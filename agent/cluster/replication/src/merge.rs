//! Merges concurrent changes to the fleet settings, entry by entry.

mod conflict;
mod entries;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mtxfleet_fleet_settings::{Branch, History};
use mtxfleet_wire::{SettingsId, UnixMillis};
use tokio::time::Instant;

use self::entries::Entries;

/// A command that loses to a concurrent change notices that within 10 s and repeats its edit, which
/// could fail after a merge.
const AUTHOR_RETRY_TIME: Duration = Duration::from_secs(12);

/// The versions that this agent has seen lose, each with the time at which to merge it. One that
/// lost earlier is not merged, because its changes may have been unwanted for months.
#[derive(Debug, Clone, Default)]
pub struct Merger(BTreeMap<SettingsId, Instant>);

impl Merger {
    /// Notes the versions that have lost since `before`.
    pub(crate) fn observe(&mut self, before: &History, after: &History, now: UnixMillis) {
        if before.newest().is_none() {
            return;
        }
        let known = BTreeSet::from_iter(before.lost().map(|it| &it.id));
        for lost in after.lost().filter(|it| !known.contains(&it.id)) {
            self.0.insert(
                lost.id.clone(),
                Instant::now() + AUTHOR_RETRY_TIME.saturating_sub(now.since(lost.at)),
            );
        }
        self.0.retain(|id, _| after.lost().any(|it| it.id == *id));
    }

    /// Returns the history with the merges that are due, if there are any.
    pub(crate) fn merge_due(&mut self, history: &History) -> Option<History> {
        self.merge_until(history, Instant::now())
    }

    /// Returns the history as it will be after the merges that are still waiting, if there are any.
    pub(crate) fn preview(&self, history: &History) -> Option<History> {
        self.clone()
            .merge_until(history, Instant::now() + AUTHOR_RETRY_TIME)
    }

    fn merge_until(&mut self, history: &History, until: Instant) -> Option<History> {
        if self.0.is_empty() {
            return None;
        }
        let mut merged = history.clone();
        for lost in history.lost().map(Arc::clone) {
            // The rest of the branch may still be on its way.
            if self.0.get(&lost.id).is_some_and(|due| *due <= until)
                && merged.merge_of(&lost.id).is_none()
                && let Some(branch) = merged.branch(&lost)
            {
                self.0.remove(&lost.id);
                if let Some((text, conflicts)) = merge(&branch) {
                    merged.add_merge(
                        &lost,
                        text,
                        (!conflicts.is_empty()).then(|| mtxfleet_import::abbreviate(&conflicts)),
                    );
                }
            }
        }
        (merged.digest() != history.digest()).then_some(merged)
    }
}

/// Returns the merged text, and the entries that the two sides have changed differently.
fn merge(branch: &Branch<'_>) -> Option<(String, Vec<String>)> {
    let [base, lost, current] = [
        Entries::parse(branch.base)?,
        Entries::parse(branch.lost)?,
        Entries::parse(branch.current)?,
    ];
    let mut changed_here = base.differences(&current);
    for [before, after] in &branch.changes {
        changed_here.extend(Entries::parse(before)?.differences(&Entries::parse(after)?));
    }

    let mut merged = current.clone();
    let mut conflicts = Vec::new();
    for name in base
        .differences(&lost)
        .intersection(&current.differences(&lost))
    {
        if changed_here.contains(name) {
            conflicts.push(name.to_string());
            merged.set(name, conflict::resolve(name, [&base, &current, &lost]));
        } else {
            merged.set(name, lost.get(name));
        }
    }
    Some((merged.render(branch.current)?, conflicts))
}

#[cfg(test)]
mod tests;
