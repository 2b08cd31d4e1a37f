//! Tracks recent moves of cameras between ingestion nodes, for the status page. It detects moves
//! from changes of owner, whatever their cause.

use std::collections::{BTreeMap, VecDeque};

use mtxfleet_wire::{NodeId, StreamName, UnixMillis};
use serde::Serialize;

/// The number of recent camera moves between nodes that the status page shows. The cameras of one
/// drain normally count as one move.
const MAX_MOVES: usize = 20;
/// Cameras that move between the same two nodes within this time are grouped.
const GROUP_WINDOW_MS: u64 = 60_000;
/// The maximum number of camera names in one entry of the status page's list of moves between
/// nodes.
const MAX_NAMES: usize = 5;
/// The maximum number of vanished streams whose last owner is remembered. Their cameras may soon
/// reconnect to another node, which counts as a move.
const MAX_VANISHED: usize = 1_000;

#[derive(Debug, Default)]
pub struct Moves {
    owners: BTreeMap<StreamName, NodeId>,
    last: VecDeque<Move>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Move {
    pub from: NodeId,
    pub to: NodeId,
    /// When the first camera arrived, by the target node's clock.
    pub at: UnixMillis,
    pub streams: Vec<StreamName>,
    pub more: usize,
}

impl Moves {
    /// Records the current owner of each stream and the time at which it became the owner.
    pub fn observe<'a>(
        &mut self,
        owned: impl Iterator<Item = (&'a StreamName, &'a NodeId, UnixMillis)>,
    ) {
        let mut now = BTreeMap::new();
        for (stream, owner, since) in owned {
            now.insert(stream.clone(), owner.clone());
            if let Some(before) = self.owners.remove(stream).filter(|before| before != owner) {
                self.add(stream, before, owner, since);
            }
        }

        now.extend(
            std::mem::take(&mut self.owners)
                .into_iter()
                .take(MAX_VANISHED),
        );
        self.owners = now;
    }

    fn add(&mut self, stream: &StreamName, from: NodeId, to: &NodeId, at: UnixMillis) {
        let is_one = |known: &&mut Move| {
            known.from == from && known.to == *to && known.at.0.abs_diff(at.0) < GROUP_WINDOW_MS
        };
        match self.last.iter_mut().find(is_one) {
            Some(known) if known.streams.len() < MAX_NAMES => known.streams.push(stream.clone()),
            Some(known) => known.more += 1,
            None => self.last.push_front(Move {
                from,
                to: to.clone(),
                at,
                streams: vec![stream.clone()],
                more: 0,
            }),
        }

        self.last.truncate(MAX_MOVES);
    }

    /// Returns the recent moves, newest first.
    pub const fn last(&self) -> &VecDeque<Move> {
        &self.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cameras_on_the_same_route_are_grouped_and_reconnects_are_not_moves() {
        let [one, two] = ["i1", "i2"].map(|name| NodeId::new(name).expect("valid"));
        let cameras: Vec<StreamName> = (0..9)
            .map(|n| StreamName::new(format!("cam{n}")).expect("valid"))
            .collect();
        let mut moves = Moves::default();
        moves.observe(cameras.iter().map(|camera| (camera, &one, UnixMillis(1))));

        // The cameras are disconnected for a moment.
        moves.observe(std::iter::empty());
        assert_eq!(moves.last().len(), 0);

        moves.observe(
            cameras
                .iter()
                .take(1)
                .map(|camera| (camera, &one, UnixMillis(4_000))),
        );
        moves.observe(
            cameras
                .iter()
                .skip(1)
                .map(|camera| (camera, &two, UnixMillis(5_000))),
        );

        assert_eq!(moves.last().len(), 1, "{moves:?}");
        let first = &moves.last()[0];
        assert_eq!(
            (&first.from, &first.to, first.streams.len(), first.more),
            (&one, &two, MAX_NAMES, 3)
        );

        moves.observe(
            cameras
                .iter()
                .map(|camera| (camera, &one, UnixMillis(100_000))),
        );

        let last: Vec<(&NodeId, usize)> = moves
            .last()
            .iter()
            .map(|of| (&of.to, of.streams.len() + of.more))
            .collect();
        assert_eq!(last, [(&one, 8), (&two, 8)]);
    }
}
