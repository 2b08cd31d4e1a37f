//! The benchmark result type, and helpers for quantiles, settings, CPU time and memory.

use std::time::Duration;

use anyhow::{Context as _, Result};
pub use mtxfleet_tests::cluster::process::cpu_seconds;
use serde::Serialize;

/// One benchmark result. The baseline fields are `null` if there is no baseline.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Measurement {
    /// A description of what was measured, and under which conditions.
    pub figure: String,
    pub value: f64,
    pub unit: &'static str,
    /// The name of the baseline that the value is compared with.
    pub peer: Option<String>,
    pub peer_value: Option<f64>,
    /// The target as text, such as `0`.
    pub goal: String,
}

impl Measurement {
    #[must_use]
    pub fn new(
        figure: impl Into<String>,
        value: f64,
        unit: &'static str,
        goal: impl Into<String>,
    ) -> Self {
        Self {
            figure: figure.into(),
            value,
            unit,
            peer: None,
            peer_value: None,
            goal: goal.into(),
        }
    }

    #[must_use]
    pub fn with_baseline(mut self, peer: impl Into<String>, value: f64) -> Self {
        self.peer = Some(peer.into());
        self.peer_value = Some(value);
        self
    }

    /// Prints the result as one line of JSON.
    pub fn print(&self) {
        println!("{}", serde_json::to_string(self).expect("numbers and text"));
    }
}

/// Returns a quantile of sorted values, using the nearest-rank method.
#[must_use]
pub fn quantile(sorted: &[f64], share: f64) -> f64 {
    let rank = (sorted.len() as f64 * share).ceil() as usize;
    sorted
        .get(rank.saturating_sub(1))
        .copied()
        .unwrap_or(f64::NAN)
}

/// Reads a positive number from an environment variable, or returns `default` if it is unset.
///
/// # Errors
/// Fails if the value is not a positive number.
pub fn number(variable: &str, default: usize) -> Result<usize> {
    let number = match std::env::var(variable) {
        Ok(text) => text
            .parse()
            .with_context(|| format!("{variable} is not a number"))?,
        Err(_) => default,
    };
    anyhow::ensure!(number > 0, "{variable} is 0: nothing to measure");
    Ok(number)
}

/// Returns this thread's CPU time, which is unaffected by other load on the machine. It reads the
/// first field of Linux's schedstat, which is updated when the thread yields.
///
/// # Panics
/// Panics on systems other than Linux.
#[must_use]
pub fn cpu_time() -> Duration {
    std::thread::yield_now();
    let schedstat =
        std::fs::read_to_string("/proc/thread-self/schedstat").expect("Linux' /proc is mounted");
    let nanos = schedstat
        .split_whitespace()
        .next()
        .and_then(|field| field.parse().ok());
    Duration::from_nanos(nanos.expect("schedstat begins with a number"))
}

/// Returns a process's resident memory in KiB (`VmRSS` in proc(5)).
///
/// # Errors
/// Fails if the process has exited.
pub fn resident_kib(pid: u32) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .context("no VmRSS")?;
    line.split_whitespace()
        .next()
        .and_then(|kib| kib.parse().ok())
        .context("invalid VmRSS")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_99_of_100_values_is_not_the_maximum() {
        let sorted: Vec<f64> = (1..=100).map(f64::from).collect();
        let found = [0.5, 0.99, 1.0].map(|share| quantile(&sorted, share) as u32);
        assert_eq!(found, [50, 99, 100]);
    }
}
