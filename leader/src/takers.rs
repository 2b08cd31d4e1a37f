//! Tracks which nodes are eligible to pull cameras, with hysteresis. A node that leaves service is removed immediately,
//! a new node is added once it has been healthy for a while, and a briefly unhealthy node keeps its status. Otherwise a
//! flapping node would move its share of the cameras on every change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{Mono, NodeId};

use crate::health::DOUBTED_FOR;

/// A node's current ability to pull cameras.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fitness {
    /// The node is in service.
    Fit,
    /// The node is unresponsive or unhealthy, has no inventory, or cannot reach its MediaMTX. It may recover sooner
    /// than its cameras could be moved.
    InDoubt,
    /// The node is draining, offline or dead.
    Out,
}

#[derive(Debug, Clone, Default)]
pub struct Takers {
    in_use: BTreeSet<NodeId>,
    /// Each node's fitness, and since when it has had that fitness.
    since: BTreeMap<NodeId, (Fitness, Mono)>,
}

impl Takers {
    /// Updates and returns the eligible nodes. `seen` lists every ingestion node including this one, and any node not
    /// listed is removed. A node must be fit for `settle` before it gets cameras.
    pub fn look(&mut self, now: Mono, settle: Duration, seen: &BTreeMap<NodeId, Fitness>) -> &BTreeSet<NodeId> {
        let known = |node: &NodeId| seen.get(node).is_some_and(|fitness| *fitness != Fitness::Out);
        self.in_use.retain(known);
        self.since.retain(|node, (fitness, _)| seen.get(node) == Some(fitness));
        let knew_nobody = self.in_use.is_empty();
        for (node, fitness) in seen {
            let (_, since) = *self.since.entry(node.clone()).or_insert((*fitness, now));
            match fitness {
                Fitness::Fit if now.since(since) >= settle => _ = self.in_use.insert(node.clone()),
                Fitness::InDoubt if now.since(since) >= DOUBTED_FOR => _ = self.in_use.remove(node),
                _ => {}
            }
        }
        // A newly started agent sees itself slightly before it sees the other nodes. Add all fit nodes together, or it
        // would briefly take every camera.
        if knew_nobody && !self.in_use.is_empty() {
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

    fn look(takers: &mut Takers, seconds: u64, seen: &[(&str, Fitness)]) -> Vec<String> {
        let seen = seen.iter().map(|(node, fitness)| (NodeId::new(*node).expect("valid"), *fitness)).collect();
        takers.look(Mono(Duration::from_secs(seconds)), SETTLE, &seen).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_node_takes_cameras_when_it_was_fit_for_a_while_and_none_the_moment_it_is_out() {
        use Fitness::{Fit, Out};
        let mut takers = Takers::default();
        assert!(look(&mut takers, 0, &[("a", Fit)]).is_empty());
        assert_eq!(look(&mut takers, 5, &[("a", Fit)]), ["a"]);
        assert_eq!(look(&mut takers, 6, &[("a", Fit), ("b", Fit)]), ["a"]);
        assert_eq!(look(&mut takers, 11, &[("a", Fit), ("b", Fit)]), ["a", "b"]);
        assert_eq!(look(&mut takers, 12, &[("a", Out), ("b", Fit)]), ["b"]);
        assert_eq!(look(&mut takers, 13, &[("a", Fit), ("b", Fit)]), ["b"], "the node must settle again");
        assert_eq!(look(&mut takers, 18, &[("a", Fit)]), ["a"], "an unlisted node is removed");
    }

    #[test]
    fn a_node_that_has_just_started_does_not_take_what_belongs_to_others_that_it_hears_of_later() {
        use Fitness::{Fit, InDoubt};
        let mut takers = Takers::default();
        assert!(look(&mut takers, 0, &[("new", Fit)]).is_empty());
        assert!(look(&mut takers, 1, &[("new", Fit), ("old", Fit), ("ill", InDoubt)]).is_empty());
        let seen = [("new", Fit), ("old", Fit), ("ill", InDoubt)];
        assert_eq!(look(&mut takers, 5, &seen), ["new", "old"]);
    }

    #[test]
    fn a_node_in_doubt_stays_what_it_was_for_a_while() {
        use Fitness::{Fit, InDoubt};
        let mut takers = Takers::default();
        look(&mut takers, 0, &[("a", Fit)]);
        assert_eq!(look(&mut takers, 5, &[("a", Fit), ("b", InDoubt)]), ["a"]);
        assert_eq!(look(&mut takers, 6, &[("a", InDoubt), ("b", InDoubt)]), ["a"]);
        assert_eq!(look(&mut takers, 20, &[("a", InDoubt)]), ["a"]);
        assert!(look(&mut takers, 21, &[("a", InDoubt)]).is_empty());
    }
}
