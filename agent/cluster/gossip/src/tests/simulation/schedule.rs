//! Generates a fault schedule from a seed.

use mtxfleet_leader::random::Random;

/// Virtual time, in microseconds.
pub type Micros = u64;
pub const MS: Micros = 1_000;
pub const SECOND: Micros = 1_000_000;

/// Faults start after this time, when all nodes know each other.
pub const SETTLED: Micros = 5 * SECOND;
/// No faults start during this final period, so that the fleet can recover.
pub const CALM_AT_THE_END: Micros = 45 * SECOND;

/// The background conditions of a schedule, which determine the detection time limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Conditions {
    /// No datagrams are lost and no process is delayed.
    Calm,
    /// A fraction of the datagrams is lost.
    Lossy,
    /// Processes wait up to a second for the CPU, and datagrams may be lost.
    Starved,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The node is killed with SIGKILL, and restarts after `back_after` if that is set.
    Crash {
        node: usize,
        back_after: Option<Micros>,
    },
    /// The node is paused with SIGSTOP and resumed with SIGCONT.
    Stop { node: usize, time: Micros },
    /// The nodes whose bit is set in `side` are partitioned from the others.
    Split { side: u64, time: Micros },
}

#[derive(Debug, Clone)]
pub struct Schedule {
    pub nodes: usize,
    pub conditions: Conditions,
    pub lost_in_1000: u64,
    /// The maximum network delay of a datagram.
    pub max_delay: Micros,
    /// The mean interval between process stalls, and the maximum length of a stall.
    pub stalls: Option<(Micros, Micros)>,
    pub faults: Vec<(Micros, Fault)>,
    pub end: Micros,
}

impl Schedule {
    pub fn draw(random: &mut Random) -> Self {
        let nodes = random.one_of(&[2, 3, 4, 5, 8, 12, 20, 30]);
        let conditions = random.one_of(&[Conditions::Calm, Conditions::Lossy, Conditions::Starved]);
        let lost_in_1000 = match conditions {
            Conditions::Calm => 0,
            Conditions::Lossy => random.one_of(&[50, 250, 250]),
            Conditions::Starved => random.one_of(&[0, 0, 100, 250]),
        };
        let stalls = (conditions == Conditions::Starved).then(|| {
            (
                random.between(50 * MS, 2 * SECOND),
                random.one_of(&[50 * MS, 150 * MS, 300 * MS, 600 * MS, SECOND]),
            )
        });
        let end = random.between(75 * SECOND, 140 * SECOND);
        let faulty = SETTLED..end - CALM_AT_THE_END;
        let mut faults = Vec::new();
        let mut at = faulty.start;

        // Some faults overlap and others follow one another.
        loop {
            at += random.one_of(&[0, 300 * MS, 2 * SECOND, 8 * SECOND, 20 * SECOND])
                + random.below(SECOND);
            if at >= faulty.end {
                break;
            }
            faults.push((at, Fault::draw(random, nodes)));
        }

        Self {
            nodes,
            conditions,
            lost_in_1000,
            max_delay: random.one_of(&[MS, 5 * MS, 50 * MS]),
            stalls,
            faults,
            end,
        }
    }
}

impl Fault {
    fn draw(random: &mut Random, nodes: usize) -> Self {
        let node = random.below(nodes as u64) as usize;
        match random.below(10) {
            0..4 => {
                let back = [
                    None,
                    Some(50 * MS),
                    Some(SECOND),
                    Some(3 * SECOND),
                    Some(12 * SECOND),
                ];
                Self::Crash {
                    node,
                    back_after: random.one_of(&back),
                }
            }
            4..8 => {
                let time = random.one_of(&[
                    300 * MS,
                    SECOND,
                    SECOND,
                    SECOND,
                    3 * SECOND,
                    8 * SECOND,
                    20 * SECOND,
                ]);
                Self::Stop { node, time }
            }
            8 => Self::Split {
                side: 1 << node,
                time: random.between(SECOND, 15 * SECOND),
            },
            _ => Self::Split {
                side: random.next(),
                time: random.between(SECOND, 15 * SECOND),
            },
        }
    }
}
