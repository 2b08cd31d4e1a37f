//! Tracks which nodes are eligible to pull cameras, with hysteresis. A node that leaves service is
//! removed immediately, a new node is added once it has been healthy for a while, and a briefly
//! unhealthy node keeps its status. Otherwise a flapping node would move its share of the cameras
//! on every change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{Mono, NodeId};

use crate::health::UNHEALTHY_GRACE;

/// A node's current ability to pull cameras.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fitness {
    /// The node is in service.
    Fit,
    /// The node is unresponsive or unhealthy, has no list of cameras, or cannot reach its MediaMTX.
    /// It keeps its cameras for now, because it may recover before they could be moved.
    Uncertain,
    /// The node is draining, offline or dead.
    Out,
}

#[derive(Debug, Clone, Default)]
pub struct EligibleNodes {
    in_use: BTreeSet<NodeId>,
    /// Each node's current ability to pull cameras, and the time when that last changed.
    since: BTreeMap<NodeId, (Fitness, Mono)>,
    first_update: Option<Mono>,
}

impl EligibleNodes {
    /// Updates and returns the eligible nodes. `seen` lists every ingestion node including this
    /// one, and any node that is not listed is removed. A node must be `Fit` for the duration
    /// `settle` before it gets cameras.
    pub fn update(
        &mut self,
        now: Mono,
        settle: Duration,
        seen: &BTreeMap<NodeId, Fitness>,
    ) -> &BTreeSet<NodeId> {
        let known = |node: &NodeId| {
            seen.get(node)
                .is_some_and(|fitness| *fitness != Fitness::Out)
        };
        self.in_use.retain(known);
        self.since
            .retain(|node, (fitness, _)| seen.get(node) == Some(fitness));

        let was_empty = self.in_use.is_empty();
        // While no node pulls cameras, waiting helps only if the agent has just started or a node's
        // state is unclear.
        let first_update = *self.first_update.get_or_insert(now);
        let is_clear = was_empty
            && now.since(first_update) >= settle
            && seen.values().all(|fitness| *fitness != Fitness::Uncertain);

        for (node, fitness) in seen {
            let (_, since) = *self.since.entry(node.clone()).or_insert((*fitness, now));
            match fitness {
                Fitness::Fit if is_clear || now.since(since) >= settle => {
                    _ = self.in_use.insert(node.clone())
                }
                Fitness::Uncertain if now.since(since) >= UNHEALTHY_GRACE => {
                    _ = self.in_use.remove(node)
                }
                _ => {}
            }
        }

        // A newly started agent sees itself slightly before it sees the other nodes. Add all fit
        // nodes together, or this node would briefly be the only eligible one and take every
        // camera.
        if was_empty && !self.in_use.is_empty() {
            let fit = seen.iter().filter(|(_, fitness)| **fitness == Fitness::Fit);
            self.in_use.extend(fit.map(|(node, _)| node.clone()));
        }
        &self.in_use
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTLE: Duration = Duration::from_secs(5);

    fn update(eligible: &mut EligibleNodes, seconds: u64, seen: &[(&str, Fitness)]) -> Vec<String> {
        let seen = seen
            .iter()
            .map(|(node, fitness)| (NodeId::new(*node).expect("valid"), *fitness))
            .collect();
        eligible
            .update(Mono(Duration::from_secs(seconds)), SETTLE, &seen)
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn node_is_added_after_settling_and_removed_immediately() {
        use Fitness::{Fit, Out};
        let mut eligible = EligibleNodes::default();
        assert!(update(&mut eligible, 0, &[("a", Fit)]).is_empty());
        assert_eq!(update(&mut eligible, 5, &[("a", Fit)]), ["a"]);
        assert_eq!(update(&mut eligible, 6, &[("a", Fit), ("b", Fit)]), ["a"]);
        assert_eq!(
            update(&mut eligible, 11, &[("a", Fit), ("b", Fit)]),
            ["a", "b"]
        );
        assert_eq!(update(&mut eligible, 12, &[("a", Out), ("b", Fit)]), ["b"]);
        assert_eq!(
            update(&mut eligible, 13, &[("a", Fit), ("b", Fit)]),
            ["b"],
            "the node must settle again"
        );
        assert_eq!(
            update(&mut eligible, 18, &[("a", Fit)]),
            ["a"],
            "an unlisted node is removed"
        );
    }

    #[test]
    fn new_node_does_not_take_cameras_of_peers_that_it_sees_later() {
        use Fitness::{Fit, Uncertain};
        let mut eligible = EligibleNodes::default();
        assert!(update(&mut eligible, 0, &[("new", Fit)]).is_empty());
        assert!(
            update(
                &mut eligible,
                1,
                &[("new", Fit), ("old", Fit), ("ill", Uncertain)]
            )
            .is_empty()
        );
        let seen = [("new", Fit), ("old", Fit), ("ill", Uncertain)];

        assert_eq!(update(&mut eligible, 5, &seen), ["new", "old"]);
    }

    #[test]
    fn uncertain_node_keeps_its_status_during_the_grace_period() {
        use Fitness::{Fit, Uncertain};
        let mut eligible = EligibleNodes::default();
        update(&mut eligible, 0, &[("a", Fit)]);
        assert_eq!(
            update(&mut eligible, 5, &[("a", Fit), ("b", Uncertain)]),
            ["a"]
        );
        assert_eq!(
            update(&mut eligible, 6, &[("a", Uncertain), ("b", Uncertain)]),
            ["a"]
        );
        assert_eq!(update(&mut eligible, 20, &[("a", Uncertain)]), ["a"]);
        assert!(update(&mut eligible, 21, &[("a", Uncertain)]).is_empty());
    }

    #[test]
    fn only_node_takes_cameras_as_soon_as_its_server_has_started() {
        let mut eligible = EligibleNodes::default();
        assert!(update(&mut eligible, 0, &[("a", Fitness::Uncertain)]).is_empty());
        assert_eq!(update(&mut eligible, 6, &[("a", Fitness::Fit)]), ["a"]);
    }
}
