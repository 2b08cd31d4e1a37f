//! Runs a worker in a separate process, so that a test can kill and restart it at any moment, and
//! parses its log.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

use super::TestCluster;
use super::process::{Process, ProcessSpec};
use super::programs;
use crate::compare::Arrival;

/// A worker process that reads one stream and writes checkpoints.
#[derive(Debug)]
pub struct WorkerProcess {
    pub process: Process,
    log_state: Mutex<Progress>,
}

/// The worker's progress, parsed incrementally because tests poll logs of several megabytes twenty
/// times a second.
#[derive(Debug, Default)]
struct Progress {
    bytes: u64,
    runs: Vec<Run>,
}

/// What a worker received between one start and the next.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Run {
    pub frames: usize,
    /// Whether any frame arrived live rather than from a recording.
    pub is_live: bool,
}

impl Progress {
    /// Parses the complete lines in the next part of the log.
    fn add(&mut self, text: &str) {
        for line in text
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n'))
        {
            self.bytes += line.len() as u64;
            // Use `contains`, because a kill may have left the previous line unterminated.
            if line.contains("start ") {
                self.runs.push(Run::default());
            } else if let Some(run) = self.runs.last_mut().filter(|_| line.starts_with("F ")) {
                run.frames += 1;
                run.is_live |= [" new ", " early "].iter().any(|kind| line.contains(kind));
            }
        }
    }
}

/// The combined results of all runs of a worker, parsed from its log. A run lasts from one start of
/// the process to the next.
#[derive(Debug, Default)]
pub struct RunHistory {
    /// How the worker reported that it started, for each start of its process.
    pub starts: Vec<String>,
    /// The frames in order, excluding duplicates that the library flagged as possible duplicates.
    pub frames: Vec<Arrival>,
    /// The number of flagged duplicates that were excluded from `frames`.
    pub repeated: usize,
    /// The number of frames that came from recordings.
    pub recorded: usize,
    /// The gaps in the stream that the worker reported. A gap that is reported again after a
    /// restart, while the worker replays a recording, is listed once.
    pub gaps: Vec<Gap>,
    pub errors: Vec<String>,
    /// The furthest that the worker was behind the camera while replaying a recording, in seconds.
    pub max_backlog: f64,
    /// The best catch-up rate, in seconds of recording per second.
    pub best_rate: Option<f64>,
}

/// A gap that the library reported, in ticks of the camera's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Gap {
    /// The time of the last frame before the gap.
    pub after: Option<i64>,
    pub before: i64,
}

impl WorkerProcess {
    /// Starts a worker. `journal` is its checkpoint directory, and `redis` selects whether it uses
    /// Redis.
    ///
    /// # Errors
    /// Fails if the process cannot be started.
    pub fn start(
        cluster: &TestCluster,
        id: &str,
        stream: &str,
        journal: Option<&Path>,
        redis: bool,
    ) -> Result<Self> {
        Self::start_copy(cluster, id, id, stream, journal, redis)
    }

    /// Starts a worker as [`WorkerProcess::start`] does, but with a process and log name that
    /// differs from its ID.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be started.
    pub fn start_copy(
        cluster: &TestCluster,
        id: &str,
        process: &str,
        stream: &str,
        journal: Option<&Path>,
        redis: bool,
    ) -> Result<Self> {
        let spec = Self::spec(cluster, id, process, stream, journal, redis)?;
        Ok(Self {
            process: spec.start(&cluster.logs())?,
            log_state: Mutex::default(),
        })
    }

    /// Starts a worker that uses the library's default recording timeout.
    ///
    /// # Errors
    /// Fails if the process cannot be started.
    pub fn start_with_default_timeout(
        cluster: &TestCluster,
        id: &str,
        stream: &str,
    ) -> Result<Self> {
        let spec =
            Self::spec(cluster, id, id, stream, None, true)?.env("MTXFLEET_LAB_IMPATIENT", "yes");
        Ok(Self {
            process: spec.start(&cluster.logs())?,
            log_state: Mutex::default(),
        })
    }

    fn spec(
        cluster: &TestCluster,
        id: &str,
        process: &str,
        stream: &str,
        journal: Option<&Path>,
        redis: bool,
    ) -> Result<ProcessSpec> {
        let redis = cluster
            .redis
            .as_ref()
            .filter(|_| redis)
            .map(super::redis::Redis::url);
        let journal = journal.map_or_else(
            || "-".to_owned(),
            |directory| directory.display().to_string(),
        );
        let url = format!("rtsp://{}", cluster.balancer.live);
        let fixed = [
            &url,
            super::CLUSTER,
            stream,
            id,
            &cluster.worker_token(),
            &journal,
            redis.as_deref().unwrap_or("-"),
        ];

        let agents = cluster.nodes.iter().map(|node| node.agent.url());
        let spec = ProcessSpec::new(process, programs::of_workspace("mtxfleet-lab-worker")?);
        Ok(spec.args(fixed.map(str::to_owned)).args(agents))
    }

    /// Returns the number of frames that the worker has received so far, across all restarts.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read.
    pub fn frames(&self) -> Result<usize> {
        Ok(self.progress()?.runs.iter().map(|run| run.frames).sum())
    }

    /// Returns what the worker received between its start with this number and the next start. The
    /// first start has the number 1.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read.
    pub fn run(&self, number: usize) -> Result<Run> {
        Ok(self
            .progress()?
            .runs
            .get(number - 1)
            .copied()
            .unwrap_or_default())
    }

    fn progress(&self) -> Result<MutexGuard<'_, Progress>> {
        let mut seen = self
            .log_state
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let mut log = File::open(self.process.log_path())?;
        let mut more = String::new();
        log.seek(SeekFrom::Start(seen.bytes))?;
        log.read_to_string(&mut more)?;
        seen.add(&more);
        Ok(seen)
    }

    /// # Errors
    /// Fails if the log is malformed.
    pub fn runs(&self) -> Result<RunHistory> {
        RunHistory::parse(&self.log()?)
    }

    /// Returns the text of the worker's log.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read.
    pub fn log(&self) -> Result<String> {
        Ok(std::fs::read_to_string(self.process.log_path())?)
    }
}

impl RunHistory {
    /// Parses one log, or several concatenated logs.
    ///
    /// # Errors
    /// Fails if the log is malformed.
    pub fn parse(text: &str) -> Result<Self> {
        let mut runs = RunHistory::default();
        let mut seen = std::collections::HashSet::new();
        let mut gaps_of_earlier_runs = 0;
        let at = Instant::now();
        for line in text.lines() {
            match line.split_once(' ') {
                Some(("start", how)) => {
                    runs.starts.push(how.to_owned());
                    gaps_of_earlier_runs = runs.gaps.len();
                }
                Some(("G", gap)) => {
                    let (after, before) = gap.split_once(' ').context("a gap without its end")?;
                    let gap = Gap {
                        after: after.parse().ok(),
                        before: before.parse()?,
                    };
                    if !runs.gaps[..gaps_of_earlier_runs]
                        .iter()
                        .any(|reported| reported.after == gap.after)
                    {
                        runs.gaps.push(gap);
                    }
                }
                // A kill may truncate a line.
                Some(("R", backlog)) => {
                    runs.max_backlog = runs.max_backlog.max(backlog.parse().unwrap_or(0.0))
                }
                Some(("C", rate)) => {
                    runs.best_rate = runs
                        .best_rate
                        .into_iter()
                        .chain(rate.parse().ok())
                        .reduce(f64::max);
                }
                Some(("E", error)) => runs.errors.push(error.to_owned()),
                Some(("F", frame)) => {
                    let (hash, rest) = frame.split_once(' ').context("a frame without its kind")?;
                    let (kind, _time) = rest.split_once(' ').unwrap_or((rest, ""));
                    // A kill may truncate a line, but only for a frame that was not yet marked as
                    // done.
                    let Ok(hash) = u64::from_str_radix(hash, 16) else {
                        continue;
                    };

                    ensure!(
                        ["new", "early", "replayed", "recorded"].contains(&kind),
                        "{line}"
                    );

                    runs.recorded += usize::from(["replayed", "recorded"].contains(&kind));
                    if !seen.insert(hash) && ["early", "replayed"].contains(&kind) {
                        runs.repeated += 1;
                    } else {
                        runs.frames.push(Arrival { hash, at });
                    }
                }
                _ => {}
            }
        }

        Ok(runs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_lines_count_toward_their_run() {
        let log = "start live\nF 1 new 0\nF 2 nstart resumed 1\nF 2 replayed 1\n";
        let mut seen = Progress::default();
        for written in 0..=log.len() {
            seen.add(&log[seen.bytes as usize..written]);
        }

        assert_eq!(
            seen.runs,
            [
                Run {
                    frames: 1,
                    is_live: true
                },
                Run {
                    frames: 1,
                    is_live: false
                }
            ]
        );
    }

    #[test]
    fn gap_reported_again_after_restart_counts_once() {
        let log = "start live\nF 1 new\nG 3600 18000\nF 5 new\nstart resumed 1\nG 3600 18001\n\
             F 5 replayed\nF 6 new\n";
        let runs = RunHistory::parse(log).expect("a log");
        assert_eq!(
            runs.gaps,
            [Gap {
                after: Some(3600),
                before: 18000
            }]
        );
        assert_eq!((runs.frames.len(), runs.repeated), (3, 1));

        let twice_in_one_life =
            RunHistory::parse("start live\nG 3600 18000\nG 3600 18000\n").expect("a log");
        assert_eq!(twice_in_one_life.gaps.len(), 2);
    }
}
