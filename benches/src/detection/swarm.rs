//! Runs a swarm of processes that monitor each other, injects faults, and collects their liveness
//! reports.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use super::member::micros;

const STARTED_WITHIN: Duration = Duration::from_secs(120);
/// The pause between two crashes, which lets heartbeat samples refresh and pending probes finish.
const SETTLE: Duration = Duration::from_secs(2);

#[derive(Debug, Clone)]
pub enum Kind {
    Agents { lose_in_1000: u32 },
    Memberlist { program: PathBuf },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Crash {
    /// Kills the process with SIGKILL.
    Kill,
    /// Freezes the process with SIGSTOP, which leaves its socket open. The process is killed once
    /// all other members have noticed.
    Stop,
}

/// How often a live node was wrongly suspected or declared dead.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FalsePositives {
    pub suspected: usize,
    pub dead: usize,
}

/// The reports about a crashed node, as (state, seconds after the crash). The time is infinite for
/// nodes that never reported.
#[derive(Debug, Default)]
pub struct Outcome(Vec<(String, f64)>);

impl Outcome {
    /// Returns the sorted times at which nodes reported `state`.
    pub fn times(&self, state: &str) -> Vec<f64> {
        let mut times: Vec<f64> = self
            .0
            .iter()
            .filter(|(reported, _)| reported == state)
            .map(|(_, at)| *at)
            .collect();
        times.sort_by(f64::total_cmp);
        times
    }
}

struct LivenessReport {
    by: usize,
    state: String,
    about: String,
    at: u128,
}

pub struct Swarm {
    kind: Kind,
    children: Vec<Child>,
    seeds: Vec<String>,
    reports: Receiver<LivenessReport>,
    report_sender: Sender<LivenessReport>,
    /// For each member, the members that it considers alive.
    alive: Vec<BTreeSet<String>>,
    wrong: FalsePositives,
    next_victim: usize,
}

impl Swarm {
    pub fn start(kind: Kind, nodes: usize) -> Result<Self> {
        let (report_sender, reports) = mpsc::channel();
        let mut swarm = Self {
            kind,
            children: Vec::new(),
            seeds: Vec::new(),
            reports,
            report_sender,
            alive: vec![BTreeSet::new(); nodes],
            wrong: FalsePositives::default(),
            next_victim: 0,
        };
        for number in 0..nodes {
            let child = swarm.spawn(number)?;
            swarm.children.push(child);
        }

        swarm.until_all_see_all()?;
        Ok(swarm)
    }

    /// Crashes the next member, waits until all others have reported `state` and `dead`, and
    /// restarts it.
    pub fn crash(&mut self, how: Crash, state: &str, within: Duration) -> Result<Outcome> {
        self.rest(SETTLE);
        let victim = self.next_victim % self.children.len();
        self.next_victim += 1;
        let at = micros();
        match how {
            Crash::Kill => self.children[victim].kill()?,
            Crash::Stop => self.signal(victim, "STOP")?,
        }

        let mut outcome: BTreeMap<(String, usize), f64> = BTreeMap::new();
        let others = || (0..self.alive.len()).filter(move |other| *other != victim);
        // A member that already suspected the victim just before the crash will not report the
        // suspicion again, so count it as suspecting at time 0.
        for other in others().filter(|other| !self.alive[*other].contains(&name(victim))) {
            eprintln!(
                "{} suspected {} before it crashed",
                name(other),
                name(victim)
            );
            outcome.insert(("silent".to_owned(), other), 0.0);
        }

        let others: Vec<usize> = others().collect();
        let end = Instant::now() + within;
        let lack = |outcome: &BTreeMap<(String, usize), f64>, state: &str| -> Vec<usize> {
            others
                .iter()
                .copied()
                .filter(|other| !outcome.contains_key(&(state.to_owned(), *other)))
                .collect()
        };
        while !lack(&outcome, state).is_empty() || !lack(&outcome, "dead").is_empty() {
            let Some(report) = self.receive(end, Some(victim))? else {
                for state in [state, "dead"] {
                    let lack = lack(&outcome, state);
                    eprintln!(
                        "{} is not {state} to {lack:?} within {within:?}",
                        name(victim)
                    );
                    outcome.extend(
                        lack.into_iter()
                            .map(|by| ((state.to_owned(), by), f64::INFINITY)),
                    );
                }
                break;
            };

            if report.about != name(victim) || report.by == victim {
                continue;
            }
            let seconds = report.at.saturating_sub(at) as f64 / 1e6;
            if report.state == "alive" {
                // A delayed heartbeat from the crashed member made the reporting member consider it
                // alive again, so discard the earlier suspicion.
                outcome.remove(&("silent".to_owned(), report.by));
            } else {
                outcome.entry((report.state, report.by)).or_insert(seconds);
            }
        }

        self.children[victim].kill()?;
        self.children[victim].wait()?;
        self.alive[victim].clear();
        self.children[victim] = self.spawn(victim)?;
        self.until_all_see_all()?;
        Ok(Outcome(
            outcome
                .into_iter()
                .map(|((state, _), at)| (state, at))
                .collect(),
        ))
    }

    /// Freezes the next member for `time`.
    pub fn stall(&mut self, time: Duration) -> Result<()> {
        let victim = self.next_victim % self.children.len();
        self.next_victim += 1;
        self.signal(victim, "STOP")?;
        let suspected = self.wrong.suspected;
        self.rest(time);
        self.signal(victim, "CONT")?;
        self.until_all_see_all()?;
        self.rest(SETTLE * 2);

        // Suspecting a stalled member is correct, so do not count it.
        self.wrong.suspected = suspected;
        Ok(())
    }

    /// Processes reports for `time` without injecting faults.
    pub fn rest(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while let Ok(Some(_)) = self.receive(end, None) {}
    }

    pub const fn wrong(&self) -> FalsePositives {
        self.wrong
    }

    fn until_all_see_all(&mut self) -> Result<()> {
        let others = self.children.len() - 1;
        let end = Instant::now() + STARTED_WITHIN;
        while self.alive.iter().any(|alive| alive.len() < others) {
            let known: Vec<usize> = self.alive.iter().map(BTreeSet::len).collect();
            ensure!(
                self.receive(end, None)?.is_some(),
                "the members did not all see each other within {STARTED_WITHIN:?}: {known:?}"
            );
        }
        Ok(())
    }

    /// Returns the next liveness report from any member, or `None` if none arrives before `end`.
    fn receive(&mut self, end: Instant, victim: Option<usize>) -> Result<Option<LivenessReport>> {
        let report = match self
            .reports
            .recv_timeout(end.saturating_duration_since(Instant::now()))
        {
            Ok(report) => report,
            Err(RecvTimeoutError::Timeout) => return Ok(None),
            Err(RecvTimeoutError::Disconnected) => bail!("all members have ended"),
        };
        let about_victim =
            victim.is_some_and(|victim| report.about == name(victim) || report.by == victim);
        if report.state == "alive" {
            if report.about != name(report.by) {
                self.alive[report.by].insert(report.about.clone());
            }
        } else {
            self.alive[report.by].remove(&report.about);
            if !about_victim {
                eprintln!(
                    "{} wrongly reports {} as {}",
                    name(report.by),
                    report.about,
                    report.state
                );
                self.wrong.suspected += usize::from(report.state == "silent");
                self.wrong.dead += usize::from(report.state == "dead");
            }
        }

        Ok(Some(report))
    }

    fn spawn(&mut self, number: usize) -> Result<Child> {
        let mut command = match &self.kind {
            Kind::Agents { lose_in_1000 } => {
                let mut command = Command::new(std::env::current_exe()?);
                command
                    .arg("detection")
                    .arg(name(number))
                    .arg(lose_in_1000.to_string());
                command
            }
            Kind::Memberlist { program } => {
                let mut command = Command::new(program);
                command.arg(name(number));
                command
            }
        };

        let seeds: Vec<&String> = self
            .seeds
            .iter()
            .enumerate()
            .filter(|(n, _)| *n != number)
            .map(|(_, s)| s)
            .collect();
        command
            .args(seeds.iter().take(3))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());

        let mut child = command.spawn().context("cannot start a member")?;
        let mut lines = BufReader::new(child.stdout.take().context("piped")?).lines();
        // memberlist reports itself as alive before it prints its address.
        let address = loop {
            let line = lines.next().context("a member exited immediately")??;
            if let Some(address) = line.strip_prefix("up ") {
                break address.to_owned();
            }
        };
        if number < self.seeds.len() {
            self.seeds[number] = address;
        } else {
            self.seeds.push(address);
        }

        let report_sender = self.report_sender.clone();
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                let mut words = line.split(' ');
                let (Some(state), Some(about), Some(at)) =
                    (words.next(), words.next(), words.next())
                else {
                    continue;
                };

                let at = at.parse().unwrap_or_default();
                if report_sender
                    .send(LivenessReport {
                        by: number,
                        state: state.into(),
                        about: about.into(),
                        at,
                    })
                    .is_err()
                {
                    break;
                }
            }
        });

        Ok(child)
    }

    fn signal(&self, number: usize, signal: &str) -> Result<()> {
        let pid = self.children[number].id().to_string();
        let done = Command::new("kill")
            .args([&format!("-{signal}"), &pid])
            .status()?;
        ensure!(done.success(), "kill -{signal} {pid} failed");
        Ok(())
    }
}

impl Drop for Swarm {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn name(number: usize) -> String {
    format!("n{number}")
}

/// Builds `benches/memberlist` in a temporary directory. Returns the program's path, or the reason
/// why it could not be built.
pub fn memberlist() -> Result<PathBuf, String> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("memberlist");
    let folder = std::env::temp_dir().join(format!("mtxfleet-memberlist-{}", std::process::id()));
    let run = |command: &mut Command| -> Result<(), String> {
        let done = command
            .output()
            .map_err(|error| format!("{command:?}: {error}; install Go"))?;
        let stderr = String::from_utf8_lossy(&done.stderr);
        if done.status.success() {
            Ok(())
        } else {
            Err(format!("{command:?}: {}", stderr.trim()))
        }
    };

    std::fs::create_dir_all(&folder).map_err(|error| error.to_string())?;
    for file in ["go.mod", "main.go"] {
        std::fs::copy(source.join(file), folder.join(file))
            .map_err(|error| format!("{file}: {error}"))?;
    }

    run(Command::new("go")
        .args(["mod", "tidy"])
        .current_dir(&folder))?;

    // Build at low priority, because other benchmarks may be running.
    run(Command::new("nice")
        .args(["-n", "19", "go", "build", "-o", "memberlist-bench", "."])
        .current_dir(&folder))?;
    Ok(folder.join("memberlist-bench"))
}
