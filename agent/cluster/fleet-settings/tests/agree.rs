//! Simulates nodes that change the settings concurrently, are partitioned, restart and join, using
//! seeded random schedules. All nodes must converge, and every lost change must be reported.
//!
//! Set `MTXFLEET_SETTINGS_SEED` to replay one schedule and print its log.

use std::collections::BTreeSet;

use mtxfleet_fleet_settings::{Change, History};
use mtxfleet_wire::{SettingsId, UnixMillis};

const SCHEDULES: u64 = 400;
const STEPS: usize = 60;

/// SplitMix64 (Steele, Lea and Flood, 2014).
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }
}

struct Node {
    history: History,
    /// The serialized history, which is saved after every change.
    disk: String,
    /// The side of the network partition that the node is on. Only nodes on the same side can
    /// communicate.
    side: usize,
    /// The node's clock offset, in milliseconds.
    clock: u64,
}

struct World {
    random: Random,
    nodes: Vec<Node>,
    /// The IDs of all changes that were acknowledged.
    made: BTreeSet<SettingsId>,
    log: Vec<String>,
    now: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self {
            random: Random(seed),
            nodes: Vec::new(),
            made: BTreeSet::new(),
            log: Vec::new(),
            now: 1_000_000,
        };
        (0..3).for_each(|_| world.join());
        world
    }

    fn join(&mut self) {
        let clock = self.random.below(5_000) as u64;
        let disk = serde_json::to_string(&History::default()).expect("written");
        self.nodes.push(Node {
            history: History::default(),
            disk,
            side: 0,
            clock,
        });
        self.log.push(format!("{} joins", self.nodes.len() - 1));
    }

    fn step(&mut self) {
        self.now += self.random.below(500) as u64;
        let at = self.random.below(self.nodes.len());
        match self.random.below(12) {
            0..=3 => self.change(at),
            4..=8 => {
                let other = self.random.below(self.nodes.len());
                self.sync(at, other);
            }
            9 => {
                self.nodes[at].side = self.random.below(3);
                self.log
                    .push(format!("{at} goes to side {}", self.nodes[at].side));
            }
            10 => {
                let node = &mut self.nodes[at];
                node.history = serde_json::from_str(&node.disk).expect("readable");
                self.log.push(format!("{at} restarts"));
            }
            _ if self.nodes.len() < 6 => self.join(),
            _ => {}
        }
    }

    /// Makes a change on node `at`, based on either the current version or an outdated one.
    fn change(&mut self, at: usize) {
        let random = self.random.below(1 << 32) as u32;
        let old = self.random.below(3);
        let now = self.now;
        let node = &mut self.nodes[at];
        let from = node
            .history
            .versions()
            .nth(if old == 0 { 1 } else { 0 })
            .map(|version| version.id.clone());
        let is_newest = from == node.history.newest().map(|newest| newest.id.clone());
        let text = format!("by {at} at {now}");
        let made = node.history.change(
            Change {
                from,
                text,
                ..Change::default()
            },
            random,
            UnixMillis(now + node.clock),
        );

        assert_eq!(
            made.is_ok(),
            is_newest,
            "a change is accepted only if it is based on the current version"
        );

        if let Ok(made) = made {
            node.disk = serde_json::to_string(&node.history).expect("written");
            self.log.push(format!("{at} makes {}", made.id));
            self.made.insert(made.id.clone());
        }
    }

    /// Node `at` fetches versions from `other` until it has them all.
    fn sync(&mut self, at: usize, other: usize) {
        if self.nodes[at].side != self.nodes[other].side {
            return;
        }
        while self.nodes[at].history.digest() != self.nodes[other].history.digest() {
            let piece = self.nodes[other]
                .history
                .missing_from(&self.nodes[at].history.ids(), 40);
            let node = &mut self.nodes[at];
            if !node.history.merge(piece) {
                break;
            }
            node.disk = serde_json::to_string(&node.history).expect("written");
            self.log.push(format!("{at} syncs from {other}"));
        }
    }

    fn heal(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.side = 0);
        for _ in 0..2 {
            for at in 0..self.nodes.len() {
                (0..self.nodes.len()).for_each(|other| self.sync(at, other));
            }
        }
    }

    fn check(&self) -> Result<(), String> {
        let first = &self.nodes[0].history;
        if let Some(at) = self.nodes.iter().position(|node| node.history != *first) {
            return Err(format!("0 and {at} disagree"));
        }

        let lost: BTreeSet<&SettingsId> = first.lost().map(|lost| &lost.id).collect();
        for id in &self.made {
            // Every acknowledged change must be the current version, a version that is reported as
            // having lost a conflict, or an ancestor of one of those.
            let is_known = |end: &SettingsId| {
                let mut next = Some(end.clone());
                while let Some(id_of) = next {
                    if id_of == *id {
                        return true;
                    }
                    next = first
                        .find(id_of.as_str())
                        .and_then(|version| version.from.clone());
                }
                false
            };

            let newest = first.newest().map(|newest| &newest.id);
            if !newest.into_iter().chain(lost.iter().copied()).any(is_known) {
                return Err(format!("{id} was lost without being reported"));
            }
        }

        Ok(())
    }
}

#[test]
fn nodes_converge_and_report_every_lost_change() {
    let again = std::env::var("MTXFLEET_SETTINGS_SEED")
        .ok()
        .map(|seed| seed.parse().expect("a number"));
    let seeds = again.map_or(0..SCHEDULES, |seed| seed..seed + 1);
    for seed in seeds {
        let mut world = World::new(seed);
        (0..STEPS).for_each(|_| world.step());
        world.heal();
        let judged = world.check();
        if again.is_some() {
            println!("{}", world.log.join("\n"));
        }
        if let Err(broken) = judged {
            panic!("seed {seed}: {broken}\n{}", world.log.join("\n"));
        }
    }
}
