//! Rolling replacement of machines. The orchestrator launches one extra node and, once that node
//! serves, drains an old one. It repeats this until no old machine remains.
//!
//! ```text
//!  N serving, some old --> target N + 1 --> N + 1 serving --> target N, drain an old node --> repeat
//! ```
//! [`NodeView::outdated`] marks the old machines, and [`Plan::renews`] records the progress. A new
//! orchestrator can therefore continue a renewal, and stopping a renewal needs no cleanup.
//!
//! [`Plan::renews`]: crate::plan::Plan::renews

use mtxfleet_wire::NodeId;

use crate::engine::victim::{self, VictimReason};
use crate::engine::{Condition, Decision, NodeView};

/// The next step of a rolling replacement of machines. It is added to the plan only when the load
/// requires no change in size.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Launch an extra node: keep the cluster's target size at `size` until more than `from` nodes
    /// are serving.
    Launch { from: u32, size: u32 },
    /// The extra node is serving, so drain this old node.
    Drain { node: NodeId, why: VictimReason },
}

/// Returns the next step of a rolling replacement of machines, or `None` if there is nothing to
/// replace right now.
///
/// `from` is the cluster's size before the current step, taken from the last plan's `renews` field.
/// `max` is the maximum cluster size, which the one extra node may exceed.
pub(crate) fn step(
    nodes: &[NodeView],
    decision: &Decision,
    from: Option<u32>,
    max: u32,
) -> Option<Step> {
    let seen = &decision.inputs;
    if !nodes.iter().any(is_old) {
        return None;
    }

    let is_sure = seen.draining + seen.unhealthy + seen.launching == 0
        && seen.loads.values().all(|load| load.missing == 0);
    let is_there = is_sure && from.is_some_and(|from| seen.serving > from);

    // If the load has grown since this step began, the new node is needed for that load and is not
    // spare. Launch another extra node in that case.
    let Some(from) = from.filter(|from| !is_there || decision.wanted <= *from) else {
        // A rolling replacement needs one extra node. If the cluster is already above its maximum
        // size, its surplus node serves that purpose.
        let from = seen.size().min(max);
        return is_sure.then(|| Step::Launch {
            from,
            size: seen.size().max(from + 1),
        });
    };

    if is_there {
        let candidates: Vec<NodeView> = nodes.iter().filter(|node| is_old(node)).cloned().collect();
        // Every node in `candidates` is serving and marked for replacement, so `choose` always
        // gives replacement as the reason.
        if let Some((node, why)) = victim::choose(&candidates, 1).pop() {
            return Some(Step::Drain { node, why });
        }
    }

    Some(Step::Launch {
        from,
        size: seen.size().max(from + 1),
    })
}

/// Whether to keep the extra node that a rolling replacement launched, because old nodes remain but
/// none of them can be drained yet.
///
/// This applies only while the load still needs `from` nodes, the cluster's size before the extra
/// node was launched.
pub(crate) fn keeps_extra_node(nodes: &[NodeView], decision: &Decision, from: Option<u32>) -> bool {
    let mut old = nodes.iter().filter(|node| is_old(node)).peekable();
    let is_for_them =
        from.is_some_and(|from| decision.inputs.serving <= from + 1 && decision.wanted >= from);
    is_for_them && old.peek().is_some() && !old.any(victim::can_drain)
}

fn is_old(node: &NodeView) -> bool {
    node.outdated && node.condition == Condition::Serving
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mtxfleet_wire::{Mono, Role, RunId, Token, UnixMillis};

    use super::*;
    use crate::distribution_orchestrator;
    use crate::engine::{Lead, Metric, Policy};
    use crate::plan::Plan;
    use crate::{Orchestrator, PlanMode};

    const TOKEN: Token = Token {
        epoch: 1,
        run: RunId(1),
    };

    fn node(name: &str, outdated: bool, readers: f64) -> NodeView {
        NodeView {
            node: NodeId::new(name).expect("valid"),
            condition: Condition::Serving,
            silent: false,
            loads: [(Metric::Readers, readers), (Metric::Outbound, 0.0)].into(),
            cpu: Some(0.1),
            zone: String::new(),
            version: "1".into(),
            protected: false,
            orchestrating: false,
            outdated,
        }
    }

    struct World {
        orchestrator: Orchestrator,
        at: u64,
    }

    impl World {
        fn new(min: u32, max: u32) -> Self {
            let usual = distribution_orchestrator::policy();
            let policy = Policy {
                min,
                max,
                spare: 0.0,
                lead: Lead {
                    gain: 0.0,
                    ..usual.lead
                },
                ..usual
            };
            Self {
                orchestrator: Orchestrator::new(Role::Distribution, policy).expect("valid policy"),
                at: 0,
            }
        }

        /// Runs one evaluation and returns the size and the drains of the resulting plan.
        fn evaluate(&mut self, nodes: &[NodeView], mode: PlanMode) -> (u32, Vec<String>) {
            self.at += 1;
            let now = Mono(Duration::from_secs(self.at));
            self.orchestrator
                .evaluate(now, UnixMillis(0), TOKEN, nodes, None, mode);
            let Plan { size, drains, .. } =
                self.orchestrator.plan().expect("a plan exists").clone();
            (size, drains.keys().map(ToString::to_string).collect())
        }
    }

    #[test]
    fn oversized_cluster_drains_an_old_node_without_launching() {
        let mut world = World::new(2, 2);
        let nodes = ["a", "b", "c"].map(|name| node(name, name != "c", 5.0));
        // The first evaluation only records the nodes, because the scale-down window has not
        // passed.
        let sizes = [(); 3].map(|()| world.evaluate(&nodes, PlanMode::Act));
        assert!(
            sizes.iter().all(|(size, _)| *size <= 3) && sizes[2].1.len() == 1,
            "{sizes:?}"
        );
    }

    #[test]
    fn old_node_drains_once_the_extra_node_serves() {
        let mut world = World::new(2, 2);
        let mut nodes = vec![node("a", true, 5.0), node("b", true, 5.0)];
        world.evaluate(&nodes, PlanMode::Act);
        assert_eq!(world.evaluate(&nodes, PlanMode::Act), (3, vec![]));
        assert_eq!(
            world.evaluate(&nodes, PlanMode::Act),
            (3, vec![]),
            "the target stays until the node appears"
        );

        nodes.push(NodeView {
            condition: Condition::Launching,
            ..node("c", false, 0.0)
        });
        assert_eq!(world.evaluate(&nodes, PlanMode::Act), (3, vec![]));

        nodes[2] = node("c", false, 0.0);
        let (size, drains) = world.evaluate(&nodes, PlanMode::Act);
        assert!(
            size == 2 && (drains == ["a"] || drains == ["b"]),
            "{drains:?}"
        );

        nodes.retain(|node| node.node.as_str() != drains[0]);
        assert_eq!(
            world.evaluate(&nodes, PlanMode::Act),
            (3, vec![]),
            "the next round starts"
        );
        assert_eq!(
            world.evaluate(&nodes, PlanMode::Hold).0,
            2,
            "nothing is launched while paused"
        );

        nodes.iter_mut().for_each(|node| node.outdated = false);
        assert_eq!(
            world.evaluate(&nodes, PlanMode::Act),
            (2, vec![]),
            "no old node remains"
        );
    }

    #[test]
    fn node_needed_by_new_load_is_not_the_extra_node() {
        let mut world = World::new(1, 9);
        let mut nodes = vec![node("a", true, 5.0)];
        world.evaluate(&nodes, PlanMode::Act);
        assert_eq!(world.evaluate(&nodes, PlanMode::Act), (2, vec![]));
        nodes.push(node("b", false, 190.0));
        assert_eq!(
            world.evaluate(&nodes, PlanMode::Act),
            (3, vec![]),
            "both are needed"
        );
    }
}
