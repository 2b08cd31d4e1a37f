//! Remembers which nodes hold recordings, because gossip forgets a node minutes after it has
//! stopped, and reports the recordings that are gone. A node that had the only copy of recordings
//! is remembered until an operator forgets it, and any other until its recordings have expired.

mod holder;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mtxfleet_node::problems::kinds;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{
    KeptRecordings, Liveness, MemberView, NodeId, ProblemReport, StreamName, UnansweredNode,
    UnixMillis,
};

use self::holder::{Cause, Holder, Loss};
use crate::fleet::ingestion_nodes;
use crate::{Fleet, ListQuery, lock};

const MAX_NODES: usize = 1_000;
/// A starting agent may take a dead node for alive, or miss a live one, for this long.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// A drained node has this long to reboot before its recordings are reported as missing.
const REBOOT_TIME: Duration = Duration::from_secs(60);
pub(crate) const IS_DOWN: &str = "the node is down";

/// It is cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Holders(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    nodes: Saved,
    saved: Saved,
    /// The liveness of each node, and since when it has had that.
    liveness: BTreeMap<NodeId, (Liveness, UnixMillis)>,
}

/// The contents of [`Holders::FILE`].
pub type Saved = BTreeMap<NodeId, Holder>;

impl Holders {
    /// The name of the file in the state directory.
    pub const FILE: &str = "holders.json";

    pub fn new(saved: Saved) -> Self {
        Self(Arc::new(Mutex::new(State {
            nodes: saved.clone(),
            saved,
            liveness: BTreeMap::new(),
        })))
    }

    /// Returns the nodes that may still have recordings.
    pub fn nodes(&self, now: UnixMillis) -> BTreeSet<NodeId> {
        let nodes = &lock(&self.0).nodes;
        nodes
            .iter()
            .filter(|(_, holder)| holder.is_current(now))
            .map(|(node, _)| node.clone())
            .collect()
    }

    /// Learns from gossip, and returns the state if it should be saved.
    pub fn update(
        &self,
        members: &[MemberView],
        has_archive: bool,
        now: UnixMillis,
    ) -> Option<Saved> {
        let State {
            nodes,
            saved,
            liveness,
        } = &mut *lock(&self.0);
        for (member, _) in ingestion_nodes(members) {
            if let Some(load) = &member.load
                && !nodes.contains_key(&member.node)
                && nodes.len() < MAX_NODES
            {
                let holder = nodes.entry(member.node.clone()).or_insert(Holder::EMPTY);
                // The node may be dead already, and its disk may return under another name.
                holder.disk = load.recording.as_ref().and_then(|it| it.disk.clone());
                holder.update_period(load, has_archive, now);
            }
        }

        // A live node inherits the recordings of the departed nodes that used its volume or disk.
        let live = members.iter().filter(|it| it.liveness == Liveness::Alive);
        let reports = live.filter_map(|it| it.load.as_ref()?.recording.as_deref());
        let mounted: Vec<&String> = reports
            .clone()
            .flat_map(|it| {
                // Until a node knows its retention, it does not report what its disk has.
                let disk = it.disk.iter().filter(|_| it.retention_seconds.is_some());
                it.volume.iter().chain(disk)
            })
            .collect();

        let mut is_saved = true;
        nodes.retain(|node, holder| {
            let member = ingestion_nodes(members).find(|(member, _)| member.node == *node);
            let current = member.map_or(Liveness::Dead, |(member, _)| member.liveness);
            let (known, since) = liveness.entry(node.clone()).or_insert((current, now));
            if std::mem::replace(known, current) != current || now < *since {
                *since = now;
                is_saved &= current != Liveness::Dead;
            }

            for report in reports.clone() {
                holder.note_older_copy(report, current == Liveness::Dead);
            }
            if let Some((
                MemberView {
                    load: Some(load), ..
                },
                facts,
            )) = member
                && current == Liveness::Alive
                && now.since(*since) >= SETTLING_TIME
            {
                if let Some(report) = &load.recording {
                    holder.update_contents(report, facts.instance.is_some(), now);
                    let with_its_name = reports.clone().filter(|it| it.disk == report.disk);
                    holder.is_disk_copied |= report.disk.is_some() && with_its_name.count() > 1;
                }
                holder.update_period(load, has_archive, now);
            }

            let is_inherited = current == Liveness::Dead && holder.is_on(&mounted);
            holder.only_copy.take_if(|_| is_inherited);
            holder.losses.retain(|loss| {
                loss.disk
                    .as_ref()
                    .is_none_or(|disk| !mounted.contains(&disk))
            });
            member.is_some()
                || holder.only_copy.is_some()
                || !holder.losses.is_empty()
                || (holder.is_current(now) && !is_inherited)
        });
        liveness.retain(|node, _| nodes.contains_key(node));

        is_saved &= nodes.keys().eq(saved.keys())
            && nodes
                .values()
                .zip(saved.values())
                .all(|(new, old)| new.is_close_to(old));
        (!is_saved).then(|| {
            saved.clone_from(nodes);
            nodes.clone()
        })
    }

    /// Notes that a full disk has forced this node to delete recordings that were not archived.
    pub(crate) fn note_overflow(&self, own: &NodeId, recordings: &KeptRecordings) {
        let loss = Loss {
            cause: Cause::Overflow,
            disk: None,
            recordings: recordings.clone(),
            until: recordings.to.unwrap_or_default(),
        };
        lock(&self.0)
            .nodes
            .entry(own.clone())
            .or_insert(Holder::EMPTY)
            .add(loss);
    }

    /// Returns the losses that no operator has acknowledged.
    pub fn problems(&self, now: UnixMillis) -> Vec<ProblemReport> {
        let State {
            nodes, liveness, ..
        } = &*lock(&self.0);
        let of_node = |(node, holder): (&NodeId, &Holder)| {
            let delay = holder.until.map_or(SETTLING_TIME, |_| REBOOT_TIME);
            let is_down = matches!(liveness.get(node), Some((Liveness::Dead, since)) if now.since(*since) >= delay);
            let missing = holder
                .only_copy
                .iter()
                .filter(|_| is_down)
                .map(|it| format!("{IS_DOWN}: {it}"));
            let lost = holder
                .losses
                .iter()
                .map(|loss| format!("{}: {}", loss.cause, loss.recordings));
            kinds::RECORDINGS_LOST.found_for(node, missing.chain(lost))
        };
        nodes
            .iter()
            .filter_map(of_node)
            .take(ProblemReport::MAX_PER_NODE / 2)
            .collect()
    }

    /// Returns whether the node was absent or had lost recordings.
    pub fn forget(&self, name: &str) -> bool {
        let State {
            nodes, liveness, ..
        } = &mut *lock(&self.0);
        let holder = nodes.iter_mut().find(|(node, holder)| {
            let is_alive = matches!(liveness.get(*node), Some((Liveness::Alive, _)));
            node.as_str() == name && !(is_alive && holder.losses.is_empty())
        });
        holder.map(|(_, holder)| *holder = Holder::EMPTY).is_some()
    }

    /// Returns the nodes that may have recordings for this query, but cannot be asked or have
    /// lost them.
    pub(crate) fn absent(
        &self,
        fleet: &Fleet,
        stream: &StreamName,
        query: &ListQuery,
    ) -> Vec<UnansweredNode> {
        let nodes = &lock(&self.0).nodes;
        let period = query.period();
        // A worker needs only the last moments, so nodes that left long ago do not concern it.
        let is_for_worker = query.ago.is_some();
        let asked = nodes
            .iter()
            .filter(|(node, _)| fleet.source(node.as_str()).is_ok());
        let mounted: Vec<&String> = asked
            .flat_map(|(_, it)| it.volume.iter().chain(&it.disk))
            .collect();

        let remembered = nodes.iter().filter(|(node, holder)| {
            !is_for_worker
                && !holder.is_on(&mounted)
                && fleet.source(node.as_str()).is_err()
                && holder.may_cover(&period, Clock::wall())
        });
        let dead = fleet
            .dead
            .iter()
            .filter(|node| !query.here && (is_for_worker || !nodes.contains_key(*node)));
        let lost = nodes
            .iter()
            .filter(|_| !is_for_worker)
            .filter_map(|(node, holder)| {
                let loss = holder.losses.iter().find(|loss| {
                    loss.may_include(stream)
                        && loss.recordings.from < Some(period.end)
                        && period.start < loss.until
                })?;
                Some(UnansweredNode {
                    node: node.clone(),
                    why: loss.cause.to_string(),
                })
            });
        remembered
            .map(|(node, _)| node)
            .chain(dead)
            .map(|node| UnansweredNode {
                node: node.clone(),
                why: IS_DOWN.to_owned(),
            })
            .chain(lost)
            .collect()
    }
}

#[cfg(test)]
pub(crate) mod tests;
