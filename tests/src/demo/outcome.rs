//! Decides whether the demo passed, and formats its closing summary.

use std::fmt;
use std::time::Duration;

use super::day::Day;
use crate::cluster::audience::{ReaderResult, Results};

/// The result of the demo: whether any frames were lost, and whether the drains affected any
/// readers at all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// A description of each worker or balancer viewer that did not receive every frame once and in
    /// order.
    imperfect: Vec<String>,
    workers: usize,
    viewers: usize,
    frames: u64,
    lost_by_control: u64,
    drains: usize,
    took: Duration,
    day: Option<DayOutcome>,
}

/// The result of the simulated day.
#[derive(Debug, Clone, PartialEq, Eq)]
struct DayOutcome {
    passed: bool,
    grew_and_shrank: bool,
    handovers: u64,
    cameras_moved: usize,
    viewers: usize,
    workers: usize,
    frames: u64,
    lost: u64,
}

impl Outcome {
    pub(super) fn from_results(results: &Results, drains: usize, took: Duration) -> Self {
        Self {
            imperfect: results.imperfect().map(describe).collect(),
            workers: results.workers.len(),
            viewers: results.via_balancer.len(),
            frames: results
                .workers
                .iter()
                .chain(&results.via_balancer)
                .map(|row| row.frames.sent)
                .sum(),
            lost_by_control: results.lost_by_control(),
            drains,
            took,
            day: None,
        }
    }

    /// Adds the result of the simulated day.
    pub(super) fn with(self, day: &Day, took: Duration) -> Self {
        let rows = &day.results.workers;
        let outcome = DayOutcome {
            passed: day.passed(),
            grew_and_shrank: day.grew_and_shrank(),
            handovers: day.handovers(),
            cameras_moved: day.cameras_moved,
            viewers: day.results.via_balancer.len(),
            workers: rows.len(),
            frames: rows.iter().map(|row| row.frames.sent).sum(),
            lost: rows.iter().map(|row| row.frames.lost).sum(),
        };
        let imperfect = self
            .imperfect
            .into_iter()
            .chain(day.results.imperfect().map(describe))
            .collect();

        Self {
            imperfect,
            day: Some(outcome),
            took,
            ..self
        }
    }

    /// Returns whether the demo passed. Workers and the viewers behind `mtxfleet balancer` must
    /// receive every frame once and in order. The viewers behind plain HAProxy are the control
    /// group and must lose some frames, which shows that the drains would have interrupted an
    /// unprotected client. If the demo also ran the simulated day of autoscaling (`day`), that part
    /// must pass too.
    #[must_use]
    pub fn passed(&self) -> bool {
        let day = self.day.as_ref().is_none_or(|day| day.passed);
        self.imperfect.is_empty() && self.lost_by_control > 0 && day
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f)?;
        if !self.imperfect.is_empty() {
            writeln!(
                f,
                "FAILED: {} of {} readers did not receive every frame exactly once and in order",
                self.imperfect.len(),
                self.workers
                    + self.viewers
                    + self.day.as_ref().map_or(0, |day| day.workers + day.viewers)
            )?;
            for line in &self.imperfect {
                writeln!(f, "  {line}")?;
            }
        }

        if self.lost_by_control == 0 {
            writeln!(
                f,
                "INCONCLUSIVE: the HAProxy viewers lost no frames either, so the drain may not \
                 have affected any reader"
            )?;
        }
        if self.passed() {
            let drains = if self.drains == 1 {
                "the drain".to_owned()
            } else {
                format!("{} drains", self.drains)
            };
            writeln!(
                f,
                "OK: {} AI workers and {} viewers behind mtxfleet balancer received all {} frames during \
                 {drains}, each exactly once and in order.\n    For comparison, the viewers behind HAProxy \
                 lost {} frames.",
                self.workers, self.viewers, self.frames, self.lost_by_control
            )?;
        }

        if let Some(day) = &self.day {
            if !day.grew_and_shrank {
                writeln!(
                    f,
                    "FAILED: the cluster did not scale out and back in with its load"
                )?;
            }
            if day.handovers == 0 {
                writeln!(
                    f,
                    "INCONCLUSIVE: no drain during the simulated day moved a worker"
                )?;
            }
            if day.cameras_moved == 0 {
                writeln!(f, "FAILED: no camera moved to the new ingestion node")?;
            }
            if day.passed {
                writeln!(
                    f,
                    "OK: {} cameras moved to a new ingestion node, and their viewers received every \
                     frame.",
                    day.cameras_moved
                )?;
                writeln!(
                    f,
                    "OK: the cluster scaled with a tenfold change in viewers, and {} AI workers moved \
                     between nodes {} times.\n    Of the {} frames sent to them, they lost {}.",
                    day.workers, day.handovers, day.frames, day.lost
                )?;
            }
        }

        write!(f, "Finished in {:.0} s.", self.took.as_secs_f64())
    }
}

fn describe(row: &ReaderResult) -> String {
    let f = &row.frames;
    format!(
        "{}: {} lost, {} duplicated, {} out of order, {} corrupted",
        row.worker, f.lost, f.duplicated, f.out_of_order, f.foreign
    )
}
