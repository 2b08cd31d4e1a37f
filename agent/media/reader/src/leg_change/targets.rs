//! Chooses the targets for a new leg and the order in which to try them.

use std::collections::{BTreeSet, VecDeque};

use mtxfleet_wire::{Candidate, LegNotice, MoveReason, NodeId, rendezvous_score};

use crate::target::{Target, Via};

/// The maximum number of nodes tried per command, so that the move ends within the drain's deadline
/// even if every attempt times out.
const MAX_CANDIDATES: usize = 4;

/// The number of connection attempts through the load balancer's URL for each move command, if the
/// worker cannot reach nodes directly.
const STABLE_TRIES: usize = 3;

/// The maximum number of [`Target::Apart`] moves per drain. For each such move the load balancer
/// picks a random node, which may be the current one. With two nodes, about one worker in a million
/// is still on the same node after this many moves.
pub(super) const MOVES_APART: u32 = 20;

/// Returns the targets for a move, in the order to try them. `moves` is the number of moves already
/// made for this drain.
///
/// Candidate nodes that already have the stream ("warm") come first. A rendezvous hash spreads the
/// workers over them. The other candidates follow in the order that the draining node ranked them,
/// because each additional node that is used must pull the stream. The stable URL is last.
///
/// When a camera changes owner, the stable URL leads to a node that still pulls from the old owner.
/// Any other node would pull from the new owner, so the leg uses [`Target::Apart`] instead,
/// repeatedly if necessary.
pub(super) fn in_order(
    via: Via,
    named: &LegNotice,
    draining: &BTreeSet<NodeId>,
    moves: u32,
) -> VecDeque<Target> {
    let owner_only = named.reason == MoveReason::OwnerChanges;
    let by_balancer = match owner_only {
        true if moves >= MOVES_APART => Vec::new(),
        true => vec![Target::Apart; STABLE_TRIES],
        false if via == Via::StableUrl => vec![Target::StableUrl; STABLE_TRIES],
        false => vec![Target::StableUrl],
    };
    if via == Via::StableUrl {
        return by_balancer.into();
    }

    // A camera's next owner is in service, even if it was last seen draining.
    let usable = named
        .candidates
        .iter()
        .filter(|candidate| owner_only || !draining.contains(&candidate.node));
    let (mut warm, cold): (Vec<&Candidate>, Vec<&Candidate>) =
        usable.partition(|candidate| candidate.warm);
    let score =
        |candidate: &Candidate| rendezvous_score(named.leg.as_str(), candidate.node.as_str(), 1.0);
    warm.sort_by(|a, b| score(b).total_cmp(&score(a)));

    let nodes = warm.into_iter().chain(cold).take(MAX_CANDIDATES);
    let nodes = nodes.map(|candidate| Target::Node {
        node: candidate.node.clone(),
        rtsp: candidate.rtsp.clone(),
    });
    nodes.chain(by_balancer).collect()
}

/// Moves the load balancer's URL to the front of the remaining targets after a node was
/// unreachable.
///
/// The worker may be able to reach only the load balancer, and trying every node would exceed the
/// drain's deadline.
pub(super) fn stable_url_first(left: &mut VecDeque<Target>) {
    if let Some(at) = left.iter().position(|target| *target == Target::StableUrl) {
        left.swap(0, at);
    }
}
