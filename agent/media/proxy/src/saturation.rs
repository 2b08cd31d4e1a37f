//! Notices when the proxy has nearly used up its connections or its CPU time.

use std::num::NonZeroUsize;
use std::time::Duration;

use tokio::time::Instant;

/// The share of a resource from which it is reported.
const THRESHOLD: f64 = 0.8;

pub(super) struct Saturation {
    max_connections: usize,
    cores: usize,
    /// The time of the last check, and the CPU time that the process had used by then.
    last: (Instant, Duration),
}

impl Saturation {
    pub(super) fn new(max_connections: usize, threads: Option<NonZeroUsize>) -> Self {
        let cores = std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN);
        Self {
            max_connections,
            cores: threads.map_or(cores, |threads| threads.min(cores)).get(),
            last: (Instant::now(), cpu_time()),
        }
    }

    /// Describes the resource that is nearly used up. CPU usage is averaged since the last call.
    pub(super) fn check(&mut self, connections: usize) -> Option<String> {
        let (since, before) = std::mem::replace(&mut self.last, (Instant::now(), cpu_time()));
        let elapsed = since.elapsed().max(Duration::from_secs(1));
        self.describe(
            connections,
            self.last.1.saturating_sub(before).div_duration_f64(elapsed),
        )
    }

    fn describe(&self, connections: usize, busy_cores: f64) -> Option<String> {
        let Self {
            max_connections,
            cores,
            ..
        } = *self;
        if connections as f64 >= THRESHOLD * max_connections as f64 {
            return Some(format!(
                "it has {connections} of at most {max_connections} connections"
            ));
        }

        (busy_cores >= THRESHOLD * cores as f64).then(|| {
            format!(
                "it uses {busy_cores:.1} of {}",
                mtxfleet_wire::counted(cores, "core")
            )
        })
    }
}

fn cpu_time() -> Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime)
        .try_into()
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn four_fifths_of_either_resource_are_reported() {
        let saturation = Saturation::new(100, NonZeroUsize::new(1));
        assert_eq!(saturation.describe(79, 0.79), None);
        assert_eq!(
            saturation.describe(80, 0.0).unwrap(),
            "it has 80 of at most 100 connections"
        );
        assert_eq!(
            saturation.describe(0, 0.9).unwrap(),
            "it uses 0.9 of 1 core"
        );
    }
}
