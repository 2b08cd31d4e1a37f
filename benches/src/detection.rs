//! Measures how quickly 30 agents on real UDP suspect and confirm a crash, and checks that live
//! nodes are never declared dead.
//!
//! Each agent is a separate process that runs only gossip and failure detection. One agent at a
//! time is killed with SIGKILL, frozen with SIGSTOP (which leaves its socket open), or stalled for
//! a second. The test is repeated with 25% packet loss. If Go is installed, hashicorp/memberlist
//! with its LAN defaults is the baseline.
//!
//! `MTXFLEET_BENCH_CRASHES` sets the number of SIGKILLs (default 30). The other faults run a third
//! as often. `MTXFLEET_BENCH_NODES` sets the number of agents (30). `MTXFLEET_BENCH_PARTS` selects
//! the tests (`kill,stop,loss`). The optional part `soak` leaves the agents idle for
//! `MTXFLEET_BENCH_SOAK` seconds (3600).

mod member;
pub mod swarm;

use std::time::{Duration, Instant};

use crate::measurement::{Measurement, number, quantile};
use anyhow::{Result, bail, ensure};
use swarm::{Crash, Kind, Swarm};

const CRASHES: usize = 30;
pub const NODES: usize = 30;
const PARTS: &str = "kill,stop,loss";
/// The number of crashes for the baseline, hashicorp/memberlist. It is lower than for the agents,
/// because memberlist takes longer to detect a crash.
const PEER_CRASHES: usize = 5;
const SUSPECTED_WITHIN: Duration = Duration::from_secs(20);
/// The duration of the idle phase, in which no node should be suspected.
pub const AT_REST: Duration = Duration::from_secs(60);
const SOAK: usize = 3600;
const STALL: Duration = Duration::from_secs(1);

pub fn run(arguments: &[String]) -> Result<()> {
    if let [name, loss, seeds @ ..] = arguments {
        return member::run(name, loss.parse()?, seeds);
    }
    let crashes = number("MTXFLEET_BENCH_CRASHES", CRASHES)?;
    let nodes = number("MTXFLEET_BENCH_NODES", NODES)?;
    let parts = std::env::var("MTXFLEET_BENCH_PARTS").unwrap_or_else(|_| PARTS.to_owned());
    let of_others = crashes.div_ceil(3);
    let mut missed = Vec::new();
    for part in parts.split(',') {
        match part {
            "kill" => {
                // Measure the baseline in the same run.
                let peer = match swarm::memberlist() {
                    Ok(program) => Some(memberlist(&program, nodes, crashes.min(PEER_CRASHES))?),
                    Err(why) => {
                        eprintln!("NOT MEASURED with memberlist: {why}");
                        None
                    }
                };
                let mut run = Run::start(nodes, 0, "no loss", &mut missed)?;
                run.crash(
                    Crash::Kill,
                    "SIGKILL",
                    crashes,
                    SUSPECTED_WITHIN,
                    true,
                    peer.as_ref(),
                )?;

                run.end();
            }
            "stop" => {
                let mut run = Run::start(nodes, 0, "no loss", &mut missed)?;
                run.crash(
                    Crash::Stop,
                    "SIGSTOP",
                    of_others,
                    SUSPECTED_WITHIN,
                    true,
                    None,
                )?;
                run.stall(of_others)?;
                run.rest(AT_REST);
                run.end();
            }
            "loss" => {
                let mut run = Run::start(nodes, 250, "25 % loss", &mut missed)?;
                run.crash(
                    Crash::Kill,
                    "SIGKILL",
                    of_others,
                    SUSPECTED_WITHIN,
                    false,
                    None,
                )?;
                run.stall(of_others)?;
                run.rest(AT_REST);
                run.end();
            }
            "soak" => {
                let mut run = Run::start(nodes, 0, "at rest", &mut missed)?;
                run.rest(Duration::from_secs(
                    number("MTXFLEET_BENCH_SOAK", SOAK)? as u64
                ));
                run.end();
            }
            other => bail!("MTXFLEET_BENCH_PARTS contains {other:?}; expected one of {PARTS},soak"),
        }
    }

    ensure!(missed.is_empty(), "{}", missed.join("\n"));
    Ok(())
}

/// A group of agent processes that monitor each other under one network condition, such as packet
/// loss, and the results measured for them.
pub struct Run<'a> {
    swarm: Swarm,
    nodes: usize,
    condition: &'static str,
    began: Instant,
    missed: &'a mut Vec<String>,
}

impl<'a> Run<'a> {
    pub fn start(
        nodes: usize,
        lose_in_1000: u32,
        condition: &'static str,
        missed: &'a mut Vec<String>,
    ) -> Result<Self> {
        eprintln!("== {nodes} agents, {condition}");
        let swarm = Swarm::start(Kind::Agents { lose_in_1000 }, nodes)?;
        Ok(Self {
            swarm,
            nodes,
            condition,
            began: Instant::now(),
            missed,
        })
    }

    pub fn crash(
        &mut self,
        crash: Crash,
        how: &str,
        count: usize,
        within: Duration,
        is_goal: bool,
        peer: Option<&(f64, f64)>,
    ) -> Result<()> {
        let mut seen = Seen::default();
        for number in 1..=count {
            seen.add(&self.swarm.crash(crash, "silent", within)?);
            let silent = seen.newest("silent");
            let dead = seen.newest("dead");
            eprintln!(
                "{how} {number}/{count}: suspected by the last after {silent:.2} s, dead \
                 {dead:.2} s"
            );
        }

        let what = format!("{how} x {count}, {} agents, {}", self.nodes, self.condition);
        seen.print(&what, peer, is_goal, self.missed);
        Ok(())
    }

    /// Stalls agents for one second each. They may be suspected but must never be declared dead.
    pub fn stall(&mut self, count: usize) -> Result<()> {
        let before = self.swarm.wrong();
        for _ in 0..count {
            self.swarm.stall(STALL)?;
        }
        let dead = self.swarm.wrong().dead - before.dead;
        let figure = format!("deaths seen in {count} stalls of 1 s, {}", self.condition);
        Measurement::new(figure, dead as f64, "count", "0").print();
        Ok(())
    }

    pub fn rest(&mut self, time: Duration) {
        let before = self.swarm.wrong();
        self.swarm.rest(time);
        let suspected = self.swarm.wrong().suspected - before.suspected;
        let node_seconds = time.as_secs() * self.nodes as u64;
        let figure = format!(
            "suspicions in {node_seconds} node-seconds at rest, {}",
            self.condition
        );
        Measurement::new(figure, suspected as f64, "count", "counted").print();
    }

    /// Prints how often a live node was wrongly suspected or declared dead during the whole run,
    /// including the crash and stall phases.
    pub fn end(self) {
        let wrong = self.swarm.wrong();
        let node_seconds = self.began.elapsed().as_secs() * self.nodes as u64;
        let of = format!("in {node_seconds} node-seconds, {}", self.condition);
        Measurement::new(
            format!("suspicions of live nodes {of}"),
            wrong.suspected as f64,
            "count",
            "counted",
        )
        .print();
        Measurement::new(
            format!("wrong deaths {of}"),
            wrong.dead as f64,
            "count",
            "0",
        )
        .print();

        if wrong.dead > 0 {
            self.missed
                .push(format!("{} wrong deaths {of}", wrong.dead));
        }
    }
}

/// Measures the time until the last memberlist node declares a crashed node dead. Returns the
/// median and the 99th percentile.
fn memberlist(program: &std::path::Path, nodes: usize, crashes: usize) -> Result<(f64, f64)> {
    eprintln!("== {nodes} members of memberlist");
    let mut swarm = Swarm::start(
        Kind::Memberlist {
            program: program.to_owned(),
        },
        nodes,
    )?;
    let mut last = Vec::new();
    for number in 1..=crashes {
        let seen = swarm.crash(Crash::Kill, "dead", Duration::from_secs(60))?;
        last.extend(seen.times("dead").last().copied());
        eprintln!(
            "memberlist {number}/{crashes}: dead for the last after {:.2} s",
            last.last().copied().unwrap_or_default()
        );
    }

    last.sort_by(f64::total_cmp);
    Ok((quantile(&last, 0.5), quantile(&last, 0.99)))
}

/// For each crash, the seconds until the first, the median and the last of the other nodes detected
/// it.
#[derive(Default)]
struct Seen {
    suspected: [Vec<f64>; 3],
    dead: [Vec<f64>; 3],
}

impl Seen {
    fn add(&mut self, seen: &swarm::Outcome) {
        for (state, into) in [("silent", &mut self.suspected), ("dead", &mut self.dead)] {
            let times = seen.times(state);
            let of = |at: usize| {
                times
                    .get(at.min(times.len().saturating_sub(1)))
                    .copied()
                    .unwrap_or(f64::INFINITY)
            };
            for (which, at) in [0, times.len() / 2, usize::MAX].into_iter().enumerate() {
                into[which].push(of(at));
            }
        }
    }

    fn newest(&self, state: &str) -> f64 {
        let of = if state == "dead" {
            &self.dead
        } else {
            &self.suspected
        };
        of[2].last().copied().unwrap_or(f64::INFINITY)
    }

    fn print(
        mut self,
        how: &str,
        peer: Option<&(f64, f64)>,
        is_goal: bool,
        missed: &mut Vec<String>,
    ) {
        for (what, times, goal) in [
            ("suspected", &mut self.suspected, 1.5),
            ("dead", &mut self.dead, 6.0),
        ] {
            for (rank, times) in ["first", "median", "last"]
                .into_iter()
                .zip(times.iter_mut())
            {
                times.sort_by(f64::total_cmp);
                for (name, share) in [("p50", 0.5), ("p99", 0.99), ("max", 1.0)] {
                    let value = quantile(times, share);
                    let is_the_goal = is_goal && rank == "last" && name == "p99";
                    let goal_text = if is_the_goal {
                        format!("at most {goal} s")
                    } else {
                        "counted".to_owned()
                    };
                    let mut figure = Measurement::new(
                        format!("{what} by the {rank} agent after {how}, {name}"),
                        value,
                        "s",
                        goal_text,
                    );

                    if let (Some((median, worst)), "dead", "last") = (peer, what, rank) {
                        figure = figure.with_baseline(
                            "memberlist, LAN defaults, dead for the last",
                            if name == "p50" { *median } else { *worst },
                        );
                    }

                    figure.print();
                    if is_the_goal && value > goal {
                        missed.push(format!(
                            "{what} by the last agent after {value:.2} s at p99 ({how}); {goal} \
                             s is the goal"
                        ));
                    }
                }
            }
        }
    }
}
