//! Remembers which nodes hold recordings, because gossip forgets a node minutes after it has
//! stopped. A node is remembered until its recordings have expired, or until an operator forgets
//! it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use mediamtx_config::DEFAULT_RETENTION;
use mtxfleet_sys::clock::Clock;
use mtxfleet_wire::{
    Liveness, LoadReport, MemberView, NodeId, NodeState, UnansweredNode, UnixMillis,
};
use serde::{Deserialize, Serialize};

use crate::fleet::ingestion_nodes;
use crate::{Fleet, ListQuery, lock};

/// The times of a node are saved again when they have moved by this many milliseconds.
const SAVE_STEP: u64 = 600_000;
const MAX_NODES: usize = 1_000;

/// It is cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Holders(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    nodes: Saved,
    saved: Saved,
}

/// The contents of [`Holders::FILE`].
pub type Saved = BTreeMap<NodeId, Holder>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The start of the node's oldest recording, or 0 if that is unknown.
    from: UnixMillis,
    /// When the node left service. Without that, its MediaMTX may have continued to record.
    until: Option<UnixMillis>,
    /// When the last recording expires. `None` means never.
    expires: Option<UnixMillis>,
    /// The node's `node.recording_volume`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    volume: Option<String>,
}

impl Holder {
    const EMPTY: Self = Self {
        from: UnixMillis(0),
        until: None,
        expires: Some(UnixMillis(0)),
        volume: None,
    };

    fn of(load: &LoadReport, known: Option<&Self>, has_archive: bool, now: UnixMillis) -> Self {
        let is_offline = load.state == NodeState::Offline;
        if has_archive && is_offline && load.unarchived == 0 {
            return Self::EMPTY;
        }

        let report = load.recording.clone().unwrap_or_default();
        let until = is_offline.then(|| known.and_then(|known| known.until).unwrap_or(now));
        let after = |seconds: u64| {
            Some(UnixMillis(
                until
                    .unwrap_or(now)
                    .0
                    .saturating_add(seconds.saturating_mul(1_000)),
            ))
        };
        let expires = match (
            report
                .longest_retention_seconds
                .or(report.retention_seconds),
            known,
        ) {
            (Some(0), _) => None,
            (Some(seconds), _) => after(seconds),
            // The node does not know its retention while MediaMTX is down.
            (None, Some(known)) if known.is_current(now) => known.expires,
            (None, _) => after(DEFAULT_RETENTION.as_secs()),
        };
        Self {
            from: report.oldest.unwrap_or_default(),
            until,
            expires,
            volume: report.volume,
        }
    }

    fn is_current(&self, now: UnixMillis) -> bool {
        self.expires.is_none_or(|expires| now < expires)
    }

    fn is_on(&self, volumes: &[&String]) -> bool {
        self.volume.as_ref().is_some_and(|it| volumes.contains(&it))
    }

    fn rounded(&self) -> (u64, Option<UnixMillis>, Option<u64>) {
        (
            self.from.0 / SAVE_STEP,
            self.until,
            self.expires.map(|time| time.0 / SAVE_STEP),
        )
    }
}

impl Holders {
    /// The name of the file in the state directory.
    pub const FILE: &str = "holders.json";

    pub fn new(saved: Saved) -> Self {
        Self(Arc::new(Mutex::new(State {
            nodes: saved.clone(),
            saved,
        })))
    }

    /// Learns from gossip, and returns the state if it should be saved.
    pub fn update(
        &self,
        members: &[MemberView],
        has_archive: bool,
        now: UnixMillis,
    ) -> Option<Saved> {
        let State { nodes, saved } = &mut *lock(&self.0);
        // A live node inherits the recordings of the departed nodes that used its volume.
        let live = members.iter().filter(|it| it.liveness == Liveness::Alive);
        let mounted: Vec<&String> = live
            .filter_map(|it| it.load.as_ref()?.recording.as_ref()?.volume.as_ref())
            .collect();
        nodes.retain(|node, holder| {
            (holder.is_current(now) && !holder.is_on(&mounted))
                || members.iter().any(|member| member.node == *node)
        });
        for (member, _) in ingestion_nodes(members) {
            let known = nodes.get(&member.node);
            let is_news = match known {
                Some(_) => member.liveness == Liveness::Alive,
                None => nodes.len() < MAX_NODES,
            };
            if let Some(load) = member.load.as_ref().filter(|_| is_news) {
                nodes.insert(
                    member.node.clone(),
                    Holder::of(load, known, has_archive, now),
                );
            }
        }

        let is_saved = nodes.keys().eq(saved.keys())
            && nodes
                .values()
                .map(Holder::rounded)
                .eq(saved.values().map(Holder::rounded));
        (!is_saved).then(|| {
            saved.clone_from(nodes);
            nodes.clone()
        })
    }

    /// Returns whether the node was remembered.
    pub fn forget(&self, name: &str) -> bool {
        let mut state = lock(&self.0);
        let holder = state
            .nodes
            .iter_mut()
            .find(|(node, _)| node.as_str() == name);
        holder.map(|(_, holder)| *holder = Holder::EMPTY).is_some()
    }

    /// Returns the nodes that may have recordings for this query, but cannot be asked.
    pub(crate) fn absent(&self, fleet: &Fleet, query: &ListQuery) -> Vec<UnansweredNode> {
        let nodes = &lock(&self.0).nodes;
        let period = query.period();
        // A worker needs only the last moments, so nodes that left long ago do not concern it.
        let is_for_worker = query.ago.is_some();
        let asked = nodes
            .iter()
            .filter(|(node, _)| fleet.source(node.as_str()).is_ok());
        let mounted: Vec<&String> = asked.filter_map(|(_, it)| it.volume.as_ref()).collect();

        let remembered = nodes.iter().filter(|(node, holder)| {
            !is_for_worker
                && !holder.is_on(&mounted)
                && fleet.source(node.as_str()).is_err()
                && holder.is_current(Clock::wall())
                && holder.from < period.end
                && holder.until.is_none_or(|until| period.start < until)
        });
        let dead = fleet
            .dead
            .iter()
            .filter(|node| !query.here && (is_for_worker || !nodes.contains_key(*node)));
        remembered
            .map(|(node, _)| node)
            .chain(dead)
            .map(|node| UnansweredNode {
                node: node.clone(),
                why: "the node is down".to_owned(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn departed_node_is_not_named_if_another_has_its_volume() {
        let saved = r#"{"me": {"from": 0, "volume": "a"}, "same": {"from": 0, "volume": "a"},
            "other": {"from": 0, "volume": "b"}, "local": {"from": 0}}"#;
        let absent = Holders::new(serde_json::from_str(saved).unwrap()).absent(
            &Fleet::new(&NodeId::new("me").unwrap(), &[]),
            &ListQuery::between(&(UnixMillis(0)..UnixMillis(1_000))),
        );
        let names: Vec<&str> = absent.iter().map(|it| it.node.as_str()).collect();
        assert_eq!(names, ["local", "other"]);
    }

    #[test]
    fn saved_node_is_named_for_its_period_until_it_expires_or_is_forgotten() {
        let saved = include_str!("../../../../tests/data/released/recordings/holders.json");
        let holders = Holders::new(serde_json::from_str(saved).unwrap());
        let fleet = Fleet::new(&NodeId::new("me").unwrap(), &[]);
        let absent = |from, to| -> Vec<String> {
            let query = ListQuery::between(&(UnixMillis(from)..UnixMillis(to)));
            holders
                .absent(&fleet, &query)
                .iter()
                .map(|absent| absent.node.to_string())
                .collect()
        };

        assert_eq!(absent(1_500, 2_500), ["crashed", "drained"]);
        assert_eq!(absent(2_000, 3_000), ["crashed"]);
        assert!(absent(0, 1_000).is_empty());

        assert!(holders.forget("crashed") && !holders.forget("other"));
        assert_eq!(absent(1_500, 2_500), ["drained"]);
        assert_eq!(
            holders
                .update(&[], false, Clock::wall())
                .map(|saved| saved.len()),
            Some(1)
        );
    }
}
