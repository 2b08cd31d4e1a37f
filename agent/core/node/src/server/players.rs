//! Counts each web player only once across the fleet.
//!
//! A player whose video stalls, or whose node drains, opens a new session before it closes the old
//! one, often on another node. The session's URL contains `player=NAME.NUMBER`. The node with the
//! newer session gossips the name and number, and the node with the older session then stops
//! counting the player.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mtxfleet_wire::{Mono, fnv1a};

/// When a web player reconnects, its new session counts as a viewer only after this delay. By then,
/// the node with its previous session has stopped counting it.
const COUNTED_AFTER: Duration = Duration::from_secs(2);
/// How long a node gossips that a web player has reconnected to it. A player keeps its old session
/// for at most 40 s while it waits for video on the new one.
const REPORTED_FOR: Duration = Duration::from_secs(45);
/// The maximum number of reconnected web players that one gossip report lists.
const MAX_REPORTED: usize = 200;

/// The player that opened a session, according to the session's URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Player {
    /// A hash of the player's name.
    pub name: u32,
    /// The session's sequence number for this player, starting at 1.
    number: u32,
}

impl Player {
    pub fn from_query(query: &str) -> Option<Self> {
        let value = query
            .split('&')
            .find_map(|pair| pair.strip_prefix("player="))?;
        let (name, number) = value.split_once('.').unwrap_or((value, ""));
        Some(Self {
            name: fnv1a(name.as_bytes()) as u32,
            number: number.parse().unwrap_or(1),
        })
    }
}

/// The viewers on one node.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Counted {
    pub viewers: u32,
    /// The name hashes of the web players among them.
    pub named: BTreeSet<u32>,
    /// The web players that have just reconnected to this node, as name hash and session number.
    /// They are gossiped in [`mtxfleet_wire::LoadReport::arrived`].
    pub arrived: Vec<(u32, u32)>,
}

/// Counts this node's viewers, so that a reconnecting web player counts only once across the fleet.
///
/// `sessions` gives each viewer session's player, if known, and its start time. `elsewhere` lists
/// the players that have just reconnected to other nodes, as name hash and session number.
pub fn count(
    now: Mono,
    sessions: impl Iterator<Item = (Option<Player>, Mono)>,
    elsewhere: impl Iterator<Item = (u32, u32)>,
) -> Counted {
    let elsewhere: BTreeSet<(u32, u32)> = elsewhere.collect();
    let mut nameless = 0;
    let mut named = BTreeSet::new();
    let mut arrived = BTreeMap::new();
    for (player, began) in sessions {
        let Some(Player { name, number }) = player else {
            nameless += 1;
            continue;
        };

        let is_within = |time| number > 1 && now.since(began) < time;
        if is_within(REPORTED_FOR) && arrived.len() < MAX_REPORTED {
            let newest = arrived.entry(name).or_insert(number);
            *newest = number.max(*newest);
        }

        let has_moved_on = elsewhere
            .range((name, number)..=(name, u32::MAX))
            .any(|(_, there)| *there > number);
        if !has_moved_on && !is_within(COUNTED_AFTER) {
            named.insert(name);
        }
    }

    Counted {
        viewers: nameless + named.len() as u32,
        named,
        arrived: arrived.into_iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counted(now: u64, sessions: &[(&str, u64)], other: &Counted) -> Counted {
        let at = |seconds| Mono(Duration::from_secs(seconds));
        let sessions = sessions
            .iter()
            .map(|(query, began)| (Player::from_query(query), at(*began)));
        count(at(now), sessions, other.arrived.iter().copied())
    }

    #[test]
    fn a_player_with_two_sessions_at_one_node_counts_once() {
        let sessions = [
            ("player=a.1", 0),
            ("jwt=x&player=a.2", 0),
            ("player=b", 0),
            ("", 0),
            ("", 0),
        ];
        assert_eq!(counted(10, &sessions, &Counted::default()).viewers, 4);
    }

    #[test]
    fn a_player_with_sessions_at_two_nodes_is_never_counted_at_both() {
        let mut old = Counted::default();
        let mut new = Counted::default();
        let mut sums = Vec::new();
        for now in 10..16 {
            // Each node sees the other's report one second late. After four seconds, the player
            // abandons the new session.
            let sessions = if now < 14 {
                &[("player=a.3", 10)][..]
            } else {
                &[]
            };
            (old, new) = (
                counted(now, &[("player=a.2", 0)], &new),
                counted(now, sessions, &old),
            );
            sums.push((old.viewers, new.viewers));
        }

        assert_eq!(sums, [(1, 0), (0, 0), (0, 1), (0, 1), (0, 0), (1, 0)]);
    }

    #[test]
    fn first_and_old_sessions_are_not_gossiped() {
        assert_eq!(
            counted(
                60,
                &[("player=a.1", 59), ("player=b.7", 0)],
                &Counted::default()
            )
            .arrived,
            []
        );
    }
}
